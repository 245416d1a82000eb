//! A lease ends with its process, and never before. A holder is this binary again, with [`child`] as its only test.
//!
//! No ttl passes in these tests, so only an executor can free a name. The Python package has the tests with forks and closed descriptors.

use std::{
    env, fs,
    future::pending,
    io::{BufRead as _, BufReader, Read as _},
    path::Path,
    process::{self, Child, Command, Stdio},
    thread,
    time::Duration,
};

use leasehold::{
    Agent, Client, ClusterHandle,
    leases::LeaseRequest,
    write_leases::{Access, RaftLease, WriteLease, WriteLeaseProvider as _},
};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::cluster::fixture::{
    Cluster, ask_until, first_cluster_timing, free_addresses, wait_until, with_timeout,
};

/// The environment variable with the task of a child: its story, and the addresses of the cluster.
const CHILD_TASK: &str = "ENDING_HOLDER";
const CHILD_ARGUMENTS: [&str; 4] = ["ends_with_process::child", "--exact", "--nocapture", "--test-threads=1"];
const LONG: Duration = Duration::from_secs(3_600);
const MANY_ACQUIRES: u64 = 500;

/// A child process, which is killed when this value is dropped.
struct Holder {
    child: Child,
    _temporary_files: TempDir,
}

impl Holder {
    /// Returns when the child is ready. The story is also the name of its lease. No agent of the cluster sees a named `folder`.
    async fn start(story: &str, cluster: &Cluster, folder: Option<&Path>) -> Self {
        let temporary_files = TempDir::new().unwrap();
        let child = Command::new(env::current_exe().unwrap())
            .args(CHILD_ARGUMENTS)
            .env("TMPDIR", temporary_files.path())
            .env(CHILD_TASK, format!("{story} {}", cluster.addresses.join(" ")))
            .envs(folder.map(|folder| ("LEASEHOLD_WILL_DIR", folder)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut holder = Self { child: child.unwrap(), _temporary_files: temporary_files };

        let wait = tokio::task::spawn_blocking(move || {
            let output = BufReader::new(holder.child.stdout.as_mut().unwrap());
            let is_ready = output.lines().any(|line| line.unwrap().ends_with("ready"));
            assert!(is_ready, "{}", holder.kill());
            holder
        });
        wait.await.unwrap()
    }

    /// Returns its log.
    fn kill(&mut self) -> String {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        let mut log = String::new();
        self.child.stderr.take().unwrap().read_to_string(&mut log).unwrap();
        log
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn request(cluster: &ClusterHandle, name: &str) -> LeaseRequest {
    cluster.lease(name).ttl(LONG).ends_with_process()
}

async fn hold<T>(_held: T) {
    println!("ready");
    pending().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn child() {
    let Ok(task) = env::var(CHILD_TASK) else { return };
    let [story, ref addresses @ ..] = *task.split(' ').collect::<Vec<_>>() else { panic!("{task}") };
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    thread::spawn(|| {
        // The input ends with the parent.
        let _ = std::io::stdin().read(&mut [0]);
        process::exit(0);
    });

    if story == "agent" {
        let builder = Agent::builder(format!("agent-of-{}", process::id()))
            .listen(free_addresses(1).remove(0))
            .timing(first_cluster_timing())
            .data_dir(env::temp_dir().join("data"));
        let agent = builder.join(addresses.iter().copied()).learner_only(true).start().await.unwrap();
        return hold(request(&agent, story).acquire().await.unwrap()).await;
    }

    let client = Client::builder(story).agents(addresses.iter().copied()).connect().await.unwrap();
    let plain = request(&client, story);
    match story {
        "without-option" => hold(client.lease(story).ttl(LONG).acquire().await.unwrap()).await,
        "set" => hold(plain.subtree("tree").acquire().await.unwrap()).await,
        "delayed" => hold(plain.lock_delay(LONG).acquire().await.unwrap()).await,
        "waiter" => drop(plain.on_wait(|_| println!("ready")).acquire().await),
        "election" => {
            let election = client.election(story).unwrap().ttl(LONG).ends_with_process();
            hold(election.campaign("me").await.unwrap()).await;
        }
        "access" => {
            let lease = RaftLease::new(&client, story).unwrap().ttl(LONG).ends_with_process();
            let access = Access::read_write(WriteLease::Raft(lease)).danger_unfenced();
            hold(access.write_when_free().await.unwrap()).await;
        }
        "closed" => {
            let lease = plain.acquire().await.unwrap();
            client.close().await;
            hold(lease).await;
        }
        "starved" => {
            // The will's write waits for a thread, as it would for a processor.
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build();
            let starved = move || {
                runtime.unwrap().block_on(async {
                    tokio::task::spawn_blocking(|| thread::sleep(Duration::from_secs(1)));
                    hold(plain.acquire().await.unwrap()).await;
                });
            };
            tokio::task::spawn_blocking(starved).await.unwrap();
        }
        "busy" => {
            let lease = plain.acquire().await.unwrap();
            request(&client, "left").acquire().await.unwrap().leave_to_expire();
            for _ in 0..MANY_ACQUIRES {
                request(&client, "short").acquire().await.unwrap().release().await.unwrap();
            }
            hold(lease).await;
        }
        _ => {
            hold((plain.acquire().await.unwrap(), request(&client, &format!("{story}-2")).acquire().await))
                .await
        }
    }
}

/// The usual folder for temporary files may be in an overlay.
fn new_folder() -> TempDir {
    TempDir::new_in("/dev/shm").unwrap()
}

async fn is_held(cluster: &ClusterHandle, name: &str) -> bool {
    cluster.holder(name).await.unwrap().is_some()
}

async fn wait_until_free(cluster: &ClusterHandle, name: &str) {
    ask_until(name, async || !is_held(cluster, name).await).await;
}

/// Returns when the agents have looked at all wills.
async fn kill_a_witness(cluster: &Cluster) {
    drop(Holder::start("witness", cluster, None).await);
    wait_until_free(&cluster.agents[0], "witness").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_holder_frees_its_name_beside_a_living_agent() {
    let cluster = Cluster::start_durable(3).await;
    let agent = cluster.agents[0].clone();
    for story in ["lease", "set", "election", "access", "closed", "agent"] {
        let holder = Holder::start(story, &cluster, None).await;
        assert!(is_held(&agent, story).await, "{story}");
        drop(holder);
        with_timeout(story, agent.acquire(story)).await.unwrap().release().await.unwrap();
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_waiter_leaves_the_queue() {
    let cluster = Cluster::start_durable(1).await;
    let agent = cluster.agents[0].clone();
    let lease = agent.lease("waiter").ttl(LONG).acquire().await.unwrap();
    let waiter = Holder::start("waiter", &cluster, None).await;
    let waiters = async || agent.holder("waiter").await.unwrap().unwrap().waiters;
    assert_eq!(waiters().await, 1);

    drop(waiter);
    ask_until("an empty queue", async || waiters().await == 0).await;
    lease.release().await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn living_process_and_lease_without_the_option_keep_their_names() {
    let cluster = Cluster::start_durable(1).await;
    let agent = cluster.agents[0].clone();
    let _running = Holder::start("running", &cluster, None).await;
    let _closed = Holder::start("closed", &cluster, None).await;
    let paused = Holder::start("paused", &cluster, None).await;
    kill_process(Pid::from_child(&paused.child), Signal::STOP).unwrap();
    drop(Holder::start("without-option", &cluster, None).await);

    kill_a_witness(&cluster).await;
    for name in ["running", "closed", "paused", "without-option"] {
        assert!(is_held(&agent, name).await, "{name}");
    }

    drop(paused);
    wait_until_free(&agent, "paused").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_delay_follows_the_end_of_the_process() {
    let cluster = Cluster::start_durable(1).await;
    let agent = cluster.agents[0].clone();
    drop(Holder::start("delayed", &cluster, None).await);
    ask_until("the delay", async || agent.inspect("delayed").await.unwrap().lock_delay.is_some()).await;

    kill_a_witness(&cluster).await;
    assert!(agent.inspect("delayed").await.unwrap().lock_delay.is_some());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn next_agent_or_client_of_a_machine_frees_the_names_of_the_last_process() {
    let cluster = Cluster::start_durable(3).await;
    let agent = cluster.agents[0].clone();
    for story in ["client", "agent"] {
        let folder = new_folder();
        drop(Holder::start(story, &cluster, Some(folder.path())).await);
        kill_a_witness(&cluster).await;
        assert!(is_held(&agent, story).await, "{story}");

        // It is ready when it has the same name.
        let _successor = with_timeout(story, Holder::start(story, &cluster, Some(folder.path()))).await;
        wait_until("one will", || fs::read_dir(&folder).unwrap().count() == 1).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_are_used_again_except_those_of_leases_that_the_cluster_still_has() {
    let cluster = Cluster::start_durable(1).await;
    let agent = cluster.agents[0].clone();
    let folder = new_folder();
    drop(Holder::start("busy", &cluster, Some(folder.path())).await);

    let will = fs::read_dir(&folder).unwrap().next().unwrap().unwrap();
    let slots = will.metadata().unwrap().len() / 32;
    assert!(slots < MANY_ACQUIRES / 4, "{slots}");

    let _executor = Holder::start("executor", &cluster, Some(folder.path())).await;
    wait_until_free(&agent, "busy").await;
    wait_until_free(&agent, "left").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_on_a_busy_machine_keeps_its_will() {
    let cluster = Cluster::start_durable(1).await;
    let folder = new_folder();
    drop(Holder::start("starved", &cluster, Some(folder.path())).await);

    let _executor = Holder::start("executor", &cluster, Some(folder.path())).await;
    wait_until_free(&cluster.agents[0], "starved").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfit_folder_costs_the_ttl_and_one_warning() {
    let cluster = Cluster::start_durable(1).await;
    let mut holder = Holder::start("unfit", &cluster, Some(Path::new("/dev/null/wills"))).await;
    let log = holder.kill();
    assert_eq!(log.matches("its leases last for their ttl").count(), 1, "{log}");
    assert!(log.contains("/dev/null/wills") && log.contains("LEASEHOLD_WILL_DIR"), "{log}");

    kill_a_witness(&cluster).await;
    assert!(is_held(&cluster.agents[0], "unfit").await);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn guard_refuses_the_option() {
    let cluster = Cluster::start_durable(1).await;
    let agent = cluster.agents[0].clone();
    let error = RaftLease::new(&agent, "db").unwrap().ends_with_process().acquire().await.unwrap_err();
    assert!(error.to_string().contains("any process can use it"), "{error}");
    assert!(!is_held(&agent, "db").await);
    cluster.stop().await;
}
