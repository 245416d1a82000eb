//! The local cluster, with its agent in the process of a client. `crates/leasehold-cli/tests/cli/local.rs` has a server process.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    time::{Duration, Instant},
};

use leasehold::{
    Client,
    errors::{AcquireError, ConnectError},
    local::{Local, LocalError},
    security::Secret,
};

const LONG: Duration = Duration::from_secs(3_600);

async fn connect(dir: &Path, name: &str) -> Result<Client, LocalError> {
    crate::open_files::reserve();
    Local::new().directory(dir.join("local")).connect(name).await
}

/// Where the last agent has listened.
fn address(dir: &Path) -> String {
    let endpoint = fs::read_to_string(dir.join("local/endpoint")).unwrap();
    format!("127.0.0.1:{}", endpoint.split(' ').next().unwrap())
}

#[tokio::test]
async fn tokens_and_last_runs_survive_the_end_of_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    let mut tokens = Vec::new();
    let mut clusters = Vec::new();
    for start in 0..2 {
        let begin = Instant::now();
        let client = connect(dir.path(), "a").await.unwrap();
        tokens.push(client.acquire("a").await.unwrap().token());
        println!("the first lease of start {start} took {:?}", begin.elapsed());
        clusters.push(client.status().await.unwrap().cluster);
        match client.lease("job").cron("@yearly").timezone("UTC").acquire().await {
            Ok(run) if start == 0 => drop(run.release_with_exit_code(0).await.unwrap()),
            Err(AcquireError::AlreadyRan { .. }) if start == 1 => {}
            other => panic!("{start}: {other:?}"),
        }
        client.close().await;
        assert!(std::net::TcpStream::connect(address(dir.path())).is_err());
    }
    assert!(tokens[0] < tokens[1] && clusters[0] == clusters[1]);
}

#[tokio::test]
async fn next_client_takes_the_agent_over_with_its_leases() {
    let dir = tempfile::tempdir().unwrap();
    let host = connect(dir.path(), "host").await.unwrap();
    let holder = connect(dir.path(), "holder").await.unwrap();
    let lease = holder.lease("a").ttl(LONG).acquire().await.unwrap();
    host.close().await;
    // A newcomer starts the agent, and then the holder does.
    let newcomer = connect(dir.path(), "newcomer").await.unwrap();
    assert_eq!(newcomer.holder("a").await.unwrap().unwrap().token, lease.token());
    // So the holder's next call goes to the port that is taken by then, and gets no answer.
    holder.holder("a").await.unwrap();
    newcomer.close().await;
    let _squatter = std::net::TcpListener::bind(address(dir.path()));
    assert_eq!(holder.holder("a").await.unwrap().unwrap().token, lease.token());
    lease.release().await.unwrap();
    holder.close().await;
}

#[tokio::test]
async fn client_that_has_read_the_last_port_leaves_it_when_the_new_one_appears() {
    let dir = tempfile::tempdir().unwrap();
    let _host = connect(dir.path(), "host").await.unwrap();
    let path = dir.path().join("local/endpoint");
    let endpoint = fs::read_to_string(&path).unwrap();
    let last = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = last.local_addr().unwrap().port();
    fs::write(&path, format!("{port} {}", endpoint.split_once(' ').unwrap().1)).unwrap();

    let publish = async {
        let (silent, _) = last.accept().await.unwrap();
        fs::write(&path, &endpoint).unwrap();
        (silent, Instant::now())
    };
    let (client, (_silent, published)) = tokio::join!(connect(dir.path(), "late"), publish);
    // The timeout for a port is a second.
    assert!(published.elapsed() < Duration::from_millis(700), "{:?}", published.elapsed());
    client.unwrap().close().await;
}

#[tokio::test]
async fn clients_that_start_together_share_one_agent() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["a", "b", "c", "d"];
    let clients =
        futures_util::future::try_join_all(names.map(|name| connect(dir.path(), name))).await.unwrap();
    let leases = futures_util::future::join_all(clients.iter().map(|client| client.try_acquire("a"))).await;
    assert_eq!(leases.iter().filter(|lease| lease.is_ok()).count(), 1, "{leases:?}");
}

#[tokio::test]
async fn short_program_waits_out_the_lease_of_an_earlier_one() {
    let dir = tempfile::tempdir().unwrap();
    let first = connect(dir.path(), "first").await.unwrap();
    let lease = first.lease("a").ttl(Duration::from_secs(4)).acquire().await.unwrap();
    let deadline = Instant::now() + lease.remaining();
    lease.leave_to_expire();
    first.close().await;

    let second = connect(dir.path(), "second").await.unwrap();
    assert!(second.try_acquire("a").await.unwrap().token() > lease.token());
    assert!(Instant::now() >= deadline);
    second.close().await;
}

#[tokio::test]
async fn deleted_data_gives_no_second_holder() {
    for deleted in ["local", "local/data"] {
        let dir = tempfile::tempdir().unwrap();
        let host = connect(dir.path(), "host").await.unwrap();
        let holder = connect(dir.path(), "holder").await.unwrap();
        let lease = holder.lease("a").ttl(LONG).acquire().await.unwrap();
        host.close().await;
        fs::remove_dir_all(dir.path().join(deleted)).unwrap();
        let refused = connect(dir.path(), "next").await.unwrap_err();
        assert!(matches!(refused, LocalError::Deleted { .. }) && lease.check().is_ok(), "{refused}");
        let token = lease.token();
        drop(lease);
        holder.close().await;
        let next = connect(dir.path(), "next").await.unwrap();
        assert!(next.try_acquire("a").await.unwrap().token() > token);
        next.close().await;
    }
}

#[tokio::test]
async fn agent_refuses_clients_without_its_secret() {
    let dir = tempfile::tempdir().unwrap();
    let client = connect(dir.path(), "a").await.unwrap();
    let stranger = || Client::builder("stranger").agents([address(dir.path())]);
    for builder in [stranger(), stranger().secret(Secret::generate())] {
        let error = builder.connect().await.unwrap_err();
        assert!(matches!(error, ConnectError::Refused { .. }), "{error}");
    }
    for (path, mode) in [("local", 0o700), ("local/endpoint", 0o600)] {
        assert_eq!(fs::metadata(dir.path().join(path)).unwrap().permissions().mode() & 0o777, mode);
    }
    client.close().await;
}

#[tokio::test]
async fn wrong_names_directories_and_programs_are_errors() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(connect(dir.path(), "").await, Err(LocalError::Connect(ConnectError::Config(_)))));
    for (program, text) in [("/missing/leasehold", "can't start"), ("false", "exited with 1")] {
        let local = Local::new().directory(dir.path().join("local")).program(program);
        let error = local.connect("a").await.unwrap_err();
        assert!(error.to_string().contains(text), "{error}");
    }
    fs::set_permissions(dir.path().join("local"), Permissions::from_mode(0o777)).unwrap();
    assert!(matches!(connect(dir.path(), "a").await, Err(LocalError::Directory { .. })));
    fs::write(dir.path().join("file"), "").unwrap();
    assert!(matches!(connect(&dir.path().join("file"), "a").await, Err(LocalError::Directory { .. })));
}

/// Runs `find` on the files of the cluster.
fn find(dir: &Path, arguments: &str) -> String {
    let mut find = std::process::Command::new("find");
    let output =
        find.arg(dir.join("local")).args(["-type", "f"]).args(arguments.split(' ')).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

async fn token_of_one_start(dir: &Path) -> u64 {
    let client = connect(dir, "a").await.unwrap();
    let token = client.acquire("a").await.unwrap().token();
    client.close().await;
    token.get()
}

/// On macOS, the test would also change the times of creation.
#[tokio::test]
#[cfg(target_os = "linux")]
async fn cluster_in_use_has_no_old_files() {
    let dir = tempfile::tempdir().unwrap();
    token_of_one_start(dir.path()).await;
    let foreign = dir.path().join("local/notes");
    fs::write(&foreign, "").unwrap();
    let age_all_files = || find(dir.path(), "-exec touch -c -t 200101010000 {} +");
    let old_files = || find(dir.path(), "-mtime +30");
    let only_foreign = format!("{}\n", foreign.display());

    age_all_files();
    let client = connect(dir.path(), "a").await.unwrap();
    assert_eq!(old_files(), only_foreign, "after the start");

    age_all_files();
    let begin = Instant::now();
    while old_files() != only_foreign {
        assert!(begin.elapsed() < Duration::from_secs(60), "while it runs: {}", old_files());
        client.acquire("a").await.unwrap().release().await.unwrap();
    }

    age_all_files();
    client.close().await;
    assert_eq!(old_files(), only_foreign, "after the stop");
}

#[tokio::test]
async fn cluster_starts_if_a_cleaner_has_taken_no_data_or_all_of_it() {
    let dir = tempfile::tempdir().unwrap();
    let first = token_of_one_start(dir.path()).await;
    fs::remove_file(dir.path().join("local/data/log/conf")).unwrap();
    let second = token_of_one_start(dir.path()).await;
    assert_eq!(second, (first as f64).next_up() as u64);

    fs::remove_file(dir.path().join("local/data/log/db")).unwrap();
    let refused = connect(dir.path(), "a").await.unwrap_err().to_string();
    assert!(refused.contains("log/db") && refused.contains("delete the directory"), "{refused}");

    find(dir.path(), "-delete");
    assert!(token_of_one_start(dir.path()).await > (second as f64).next_up() as u64);
}
