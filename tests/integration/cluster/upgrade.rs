//! Upgrades: unsupported format versions are refused, and a rolling restart loses no lease.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use leasehold::{Agent, Client, errors::StartError, settings::Timing};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    runtime::Handle,
};

use super::{
    fixture::{Cluster, free_addresses, simulate_time, with_timeout},
    load::Load,
};

/// Bytes that a program of version [`OTHER_VERSION`] sent, or wrote to the disk.
fn golden(name: &str) -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/other_version/{name}.hex"));
    let text: String = fs::read_to_string(path).unwrap().split_whitespace().collect();
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

/// A version of the protocol and the disk format that this program does not support.
const OTHER_VERSION: u8 = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_with_another_protocol_version_is_refused() {
    let mut cluster = Cluster::new_durable(1).start_with(|_, builder| builder.danger_plaintext()).await;
    for version in [OTHER_VERSION] {
        let mut stream = TcpStream::connect(&cluster.addresses[0]).await.unwrap();
        stream.write_all(&golden("transport/hello_member_request")).await.unwrap();
        let mut answer = Vec::new();
        with_timeout("the refusal", stream.read_to_end(&mut answer)).await.unwrap();
        // A refusal has the same format in all versions, so the other program can read it.
        let expected = golden("transport/refuse_version");
        let (header, code) = (..8 + 1, 17..19);
        assert_eq!((&answer[header], &answer[code.clone()]), (&expected[header], &expected[code]));
        let text = String::from_utf8_lossy(&answer[19..]).into_owned();
        for part in [&format!("the caller {version} to {version}"), "upgrade the older program"] {
            assert!(text.contains(part), "{part:?} is missing: {text}");
        }
    }
    cluster.stop_all().await;
}

/// Starts a listener that answers handshakes like an agent of the other version.
async fn start_other_version(answer: &'static str) -> (String, tokio::task::JoinHandle<()>) {
    let address = free_addresses(1).remove(0);
    let listener = TcpListener::bind(&address).await.unwrap();
    let answering = tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = [0; 17];
            if stream.read_exact(&mut head).await.is_ok() {
                let mut body = vec![0; usize::from(u16::from_le_bytes([head[13], head[14]]))];
                let _ = stream.read_exact(&mut body).await;
                let _ = stream.write_all(&golden(answer)).await;
                let _ = stream.shutdown().await;
            }
        }
    });
    (address, answering)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_error_names_the_protocol_version_of_the_other_agent() {
    for version in [OTHER_VERSION] {
        for (answer, message) in [
            ("transport/refuse_version", "format version".to_owned()),
            ("transport/welcome", format!("format version {version}, which was not offered")),
        ] {
            let (address, listening) = start_other_version(answer).await;
            let client = Client::builder("c")
                .danger_plaintext()
                .agents([&address])
                .connect_within(Duration::from_secs(1));
            let refused = with_timeout("the client's error", client.connect()).await.unwrap_err().to_string();
            assert!(refused.contains(&message), "{message:?} is missing: {refused}");
            let builder = Agent::builder("j")
                .danger_plaintext()
                .listen(free_addresses(1).remove(0))
                .join([&address])
                .learner_only(true)
                .start_within(Duration::from_secs(1));
            let refused = with_timeout("the agent's error", builder.start()).await.unwrap_err();
            assert!(matches!(refused, StartError::NotReady { .. }), "{refused}");
            assert!(refused.to_string().contains(&message), "{message:?} is missing: {refused}");
            assert!(refused.to_string().contains(&address), "{refused}");
            listening.abort();
        }
    }
}

/// All files in a directory and below it, with their contents.
pub fn read_files(folder: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    for item in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = item.file_name().into_string().unwrap();
        if item.path().is_dir() {
            let below = read_files(&item.path());
            files.extend(below.into_iter().map(|(path, bytes)| (format!("{name}/{path}"), bytes)));
        } else {
            files.insert(name, fs::read(item.path()).unwrap());
        }
    }
    files
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directory_of_another_format_version_is_refused_and_not_changed() {
    for version in [OTHER_VERSION] {
        let folder = tempfile::tempdir().unwrap();
        for (path, bytes) in [
            ("identity", golden("storage/identity")),
            ("lock", Vec::new()),
            ("log/acknowledged", golden("storage/acknowledged")),
            ("log/db", b"the file of sled".to_vec()),
            ("snapshots/snapshot-0000000000000001", golden("storage/snapshot")),
        ] {
            let path = folder.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        let before = read_files(folder.path());
        let address = free_addresses(1).remove(0);
        let agent = Agent::builder("a").listen(&address).founders([&address]).data_dir(folder.path());
        let refused = agent.start().await.unwrap_err();
        assert!(matches!(refused, StartError::Storage(_)), "{refused}");
        let surveyed = leasehold::disaster_recovery::survey(folder.path()).await.unwrap_err();
        for text in [refused.to_string(), surveyed.to_string()] {
            for part in
                ["identity\" has", &format!("format version {version}"), "leasehold migrate --data-dir"]
            {
                assert!(text.contains(part), "{part:?} is missing: {text}");
            }
        }
        assert_eq!(read_files(folder.path()), before);
    }
}

/// Restarts one member after the other, under load.
async fn check_rolling_restart(count: usize) {
    let mut cluster = Cluster::start_durable(count).await;
    let load = Load::start(&cluster, &[Handle::current()]).await;
    // Restart the leader last, as an operator would do. Then restart all again, in the order of the list.
    let leader = cluster.leader().await;
    let mut order: Vec<usize> = (0..count).filter(|n| *n != leader).chain([leader]).collect();
    order.extend(0..count);
    for n in order {
        with_timeout("an agent to stop", cluster.agents[n].shutdown()).await;
        cluster.agents[n] = with_timeout("an agent to start", cluster.builder(n).start()).await.unwrap();
        load.check().await;
    }
    load.finish().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restart_of_three_members_loses_no_lease() {
    check_rolling_restart(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "opens 150 files, too many beside other tests under a limit of 256; .ci/full runs it"]
async fn rolling_restart_of_five_members_loses_no_lease() {
    check_rolling_restart(5).await;
}

/// A leader that shuts down must not choose an unreachable voter as its successor.
#[tokio::test]
async fn leadership_is_transferred_at_once_although_a_voter_is_unreachable() {
    simulate_time();
    let mut cluster = Cluster::new_in_process(5);
    cluster.timing = Timing::default();
    cluster.timing.election_timeout_min = Duration::from_millis(1_900);
    cluster.timing.election_timeout_max = Duration::from_secs(2);
    cluster.timing.ttl = Duration::from_secs(8);
    cluster.start_all().await;
    for _ in 0..2 {
        let leader = cluster.leader().await;
        // A new leader observes the members for two election timeouts before it chooses among them.
        tokio::time::sleep(cluster.timing.election_timeout_max * 3).await;
        let followers = cluster.followers().await;
        // The leader once chose the largest node id among the voters with equally long logs. So isolate this one.
        let isolated = *followers.iter().max_by_key(|n| cluster.agents[**n].status().node).unwrap();
        let others: Vec<usize> = followers.into_iter().filter(|n| *n != isolated).collect();
        cluster.isolate(isolated);
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        let start = tokio::time::Instant::now();
        // The shutdown goes on after the transfer, until the agent has left.
        let transfer = async {
            cluster.leader_among(&others).await;
            start.elapsed()
        };
        let (took, ()) = tokio::join!(transfer, cluster.agents[leader].shutdown());
        assert!(took < Duration::from_millis(1_500), "{took:?}");
        cluster.rejoin(isolated);
        cluster.agents[leader] =
            with_timeout("the learner to return", cluster.builder(leader).start()).await.unwrap();
    }
    cluster.stop_all().await;
}
