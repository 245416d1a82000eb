//! The kernel kills a holder with a watchdog. A holder is this binary again, with [`child`] as its only test.

use std::{
    env,
    io::{BufRead as _, BufReader, Read as _},
    os::unix::process::ExitStatusExt as _,
    path::Path,
    process::{self, Child, Command, Stdio},
    thread,
    time::Duration,
};

use futures_util::future::join_all;
use leasehold::{
    Client,
    test_cluster::TestCluster,
    write_leases::{Access, LeaseGuard, RaftLease, StoreLease, WriteLease, WriteLeaseProvider},
};
use rustix::process::{Pid, Signal, getpid, kill_process};

use crate::cluster::fixture::start_test_cluster;

/// The environment variable with the task of a child: its story, the address of the cluster, and a folder.
const CHILD_TASK: &str = "LEASEHOLD_WATCHDOG_HOLDER";
const CHILD_ARGUMENTS: [&str; 4] = ["watchdog::child", "--exact", "--nocapture", "--test-threads=1"];
const TTL: Duration = Duration::from_secs(4);
const LONG: Duration = Duration::from_secs(3_600);

/// A child process, which is killed when this value is dropped.
struct Holder(Child);

impl Holder {
    /// Returns when the child is ready. The story is also the name of its client and of its lease.
    async fn start(story: &str, cluster: &TestCluster, folder: &Path) -> Self {
        let child = Command::new(env::current_exe().unwrap())
            .args(CHILD_ARGUMENTS)
            .env(CHILD_TASK, format!("{story}\n{}\n{}", cluster.addresses()[0], folder.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut holder = Self(child.unwrap());

        let wait = tokio::task::spawn_blocking(move || {
            let output = BufReader::new(holder.0.stdout.as_mut().unwrap());
            let is_ready = output.lines().any(|line| line.unwrap().ends_with("ready"));
            assert!(is_ready, "{:?}", holder.terminate());
            holder
        });
        wait.await.unwrap()
    }

    /// Sends SIGTERM. Returns the signal that has ended the child, and its log. An earlier SIGKILL wins, however slowly the child dies.
    fn terminate(&mut self) -> (Option<i32>, String) {
        for signal in [Signal::TERM, Signal::CONT] {
            kill_process(Pid::from_child(&self.0), signal).unwrap();
        }
        self.wait()
    }

    fn wait(&mut self) -> (Option<i32>, String) {
        let mut log = String::new();
        self.0.stderr.take().unwrap().read_to_string(&mut log).unwrap();
        (self.0.wait().unwrap().signal(), log)
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A provider whose heartbeat blocks the program's runtime.
struct Blocking;

#[async_trait::async_trait]
impl WriteLeaseProvider for Blocking {
    async fn acquire(&self) -> leasehold::Result<LeaseGuard> {
        let expires_at = (std::time::SystemTime::now() + 2 * TTL).into();
        Ok(LeaseGuard { lease_id: "blocking".to_owned(), expires_at })
    }

    async fn heartbeat(&self, _: &LeaseGuard) -> leasehold::Result<()> {
        thread::sleep(LONG);
        Ok(())
    }

    async fn release(&self, _: LeaseGuard) -> leasehold::Result<()> {
        Ok(())
    }
}

fn access(story: &str, client: &Client, folder: &Path) -> Access {
    Access::read_write(if story.ends_with("file") {
        WriteLease::Store(StoreLease::file(folder.join(story)).unwrap().ttl(TTL))
    } else if story.ends_with("blocking") {
        WriteLease::Custom(Box::new(Blocking))
    } else {
        WriteLease::Raft(RaftLease::new(client, story).unwrap().ttl(TTL))
    })
    .danger_unfenced()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn child() {
    let Ok(task) = env::var(CHILD_TASK) else { return };
    let [story, address, folder] = *task.lines().collect::<Vec<_>>() else { panic!("{task}") };
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    thread::spawn(|| {
        // The input ends with the parent.
        let _ = std::io::stdin().read(&mut [0]);
        process::exit(0);
    });

    if let Some(end) = story.strip_prefix("own-cluster-") {
        return end_own_cluster(end).await;
    }

    let hung_after = if story == "hung" { Duration::from_secs(1) } else { LONG };
    let client = Client::builder(story).agents([address]).hung_after(hung_after).connect().await.unwrap();
    // The timer of the process must follow the earliest of its leases.
    let _later = client.lease(&format!("{story}-later")).ttl(LONG).watchdog().acquire().await.unwrap();

    if story.starts_with("guard") {
        hold_guard(story, access(story, &client, Path::new(folder)).watchdog()).await;
    } else {
        hold_lease(story, &client).await;
    }
}

/// Leaves the leases of a test cluster behind, as a failed test does, and outlives their ttl.
async fn end_own_cluster(end: &str) {
    let cluster = start_test_cluster(1).await;
    let client = cluster.client("client").await.unwrap();
    let _of_agent = cluster.agent(0).unwrap().lease("a").ttl(TTL).watchdog().acquire().await.unwrap();
    let _of_client = access("b", &client, Path::new(".")).watchdog().write().await.unwrap();
    println!("ready");

    match end {
        "drop" => drop(cluster),
        "shutdown" => cluster.shutdown().await,
        "kill" => cluster.kill(0).await.unwrap(),
        _ => drop(cluster.restart(0).await.unwrap()),
    }
    tokio::time::sleep(TTL).await;
    process::exit(0);
}

async fn hold_guard(story: &str, access: Access) {
    let _guard = access.write().await.unwrap();
    println!("ready");

    if story.contains("closed") {
        access.close().await.unwrap();
    } else if story.contains("stopped") {
        kill_process(getpid(), Signal::STOP).unwrap();
    }
    std::future::pending().await
}

async fn hold_lease(story: &str, client: &Client) {
    let lease = client.lease(story).ttl(TTL).watchdog().acquire().await.unwrap();
    println!("ready");

    match story {
        "stopped" => kill_process(getpid(), Signal::STOP).unwrap(),
        "shutdown" => client.close().await,
        "hung" => drop(tokio::spawn(async { thread::sleep(LONG) })),
        "left" => lease.leave_to_expire(),
        "given-up" => {
            lease.leave_to_expire();
            drop(lease);
            kill_process(getpid(), Signal::STOP).unwrap();
        }
        _ => {}
    }
    std::future::pending().await
}

#[tokio::test]
async fn holder_is_killed_before_the_next_grant() {
    let cluster = start_test_cluster(1).await;
    let successor = cluster.client("successor").await.unwrap();
    let folder = tempfile::tempdir().unwrap();

    let check = async |story: &str| {
        let mut holder = Holder::start(story, &cluster, folder.path()).await;
        if story == "cut-off" {
            cluster.partition_client(story);
        } else if story.ends_with("revoked") {
            successor.revoke(story, "maintenance").await.unwrap();
        }

        let _next = access(story, &successor, folder.path()).write_within(30 * TTL).await.unwrap();
        let (signal, log) = holder.terminate();
        assert_eq!(signal, Some(Signal::KILL.as_raw()), "{story}: {log}");
    };
    let of_leases = ["stopped", "cut-off", "revoked", "shutdown", "hung", "left"];
    let of_guards = ["guard-revoked", "guard-closed", "guard-closed-file", "guard-stopped-file"];
    join_all(of_leases.into_iter().chain(of_guards).map(&check)).await;

    successor.close().await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn holder_lives_if_it_renews_or_gives_up_in_time() {
    let cluster = start_test_cluster(1).await;
    let folder = tempfile::tempdir().unwrap();
    let renewing = Holder::start("renewing", &cluster, folder.path()).await;
    let given_up = Holder::start("given-up", &cluster, folder.path()).await;

    // This lease expires after the first alarm of both.
    drop(cluster.agent(0).unwrap().acquire("given-up").await.unwrap());
    for mut holder in [renewing, given_up] {
        let (signal, log) = holder.terminate();
        assert_eq!(signal, Some(Signal::TERM.as_raw()), "{log}");
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn provider_that_blocks_the_runtime_does_not_hold_the_warning_back() {
    let cluster = start_test_cluster(1).await;
    let mut holder = Holder::start("guard-blocking", &cluster, Path::new(".")).await;

    let (signal, log) = tokio::task::spawn_blocking(move || holder.wait()).await.unwrap();
    assert_eq!(signal, Some(Signal::KILL.as_raw()), "{log}");
    assert!(log.contains("its watchdog kills this process"), "{log}");
    cluster.shutdown().await;
}

#[tokio::test]
async fn only_the_end_of_a_test_cluster_disarms_its_leases() {
    let cluster = start_test_cluster(1).await;
    let signal_after = async |end: &str| {
        let mut holder = Holder::start(&format!("own-cluster-{end}"), &cluster, Path::new(".")).await;
        // `wait` would close its input, which ends it.
        let _input = holder.0.stdin.take();
        tokio::task::spawn_blocking(move || holder.wait().0).await.unwrap()
    };

    let killed = Some(Signal::KILL.as_raw());
    let signals = join_all(["drop", "shutdown", "kill", "restart"].map(&signal_after)).await;
    assert_eq!(signals, [None, None, killed, killed]);
    cluster.shutdown().await;
}

/// Starts a child through this command, and checks that its request fails with this remedy.
async fn assert_refused(command: &[&str], remedy: &str) {
    let cluster = start_test_cluster(1).await;
    let (input, _kept_open) = std::io::pipe().unwrap();
    let output = Command::new(command[0])
        .args(&command[1..])
        .arg(env::current_exe().unwrap())
        .args(CHILD_ARGUMENTS)
        .env(CHILD_TASK, format!("left\n{}\n.", cluster.addresses()[0]))
        .stdin(input)
        .output()
        .unwrap();

    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.contains(remedy), "{log}");
    cluster.shutdown().await;
}

#[tokio::test]
#[ignore = "needs util-linux and user namespaces"]
async fn process_that_no_timer_can_kill_is_refused() {
    assert_refused(&["unshare", "--user", "--map-root-user", "--pid", "--fork"], "shareProcessNamespace")
        .await;
    assert_refused(&["prlimit", "--sigpending=0"], "ulimit -i").await;
}
