//! Agents and clients without credentials share the default secret of their user, and admit nobody else.

use std::{
    fs::{self, Permissions},
    io::{Read as _, Write as _},
    net::TcpStream,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    process::Command,
};

use leasehold::test_cluster::TestCluster;
use rustix::process::geteuid;

use crate::{
    harness::{
        NO_EARLIER_CLUSTER, Output, Process, command, free_addresses, leasehold, program_path,
        report_skipped, wait_for,
    },
    replicas::first_line,
};

fn finish(command: &mut Command) -> Output {
    Process::spawn(command).wait()
}

fn status_line(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer.lines().next().unwrap().to_owned()
}

#[test]
fn agent_without_credentials_admits_only_processes_with_its_default_secret() {
    let dir = tempfile::tempdir().unwrap();
    let [address, other_address, http] = free_addresses();
    let with_directory = |name: &str, args: &[&str]| {
        let mut command = leasehold(args);
        command.current_dir(dir.path()).env("LEASEHOLD_LOCAL_DIR", dir.path().join(name));
        command
    };
    let args = ["agent", "--listen", &address, "--founder", &address, "--http", &http, "--data-dir", "data"];
    let mut agent = Process::spawn(with_directory("own", &args).args(NO_EARLIER_CLUSTER));
    first_line(&mut agent);

    let run = ["run", "job", "--connect", &address, "--", "true"];
    finish(&mut with_directory("own", &run)).assert(0, &[]);
    finish(&mut with_directory("other", &run)).assert(1, &["default secret", "LEASEHOLD_SECRET"]);

    let in_plaintext = ["leases", "--connect", &address, "--danger-plaintext"];
    finish(&mut with_directory("own", &in_plaintext)).assert(1, &["it speaks TLS"]);

    let join = ["agent", "--listen", &other_address, "--join", &address, "--learner-only"];
    let joiner = Process::spawn(&mut with_directory("other", &join));
    wait_for("the refusal", || joiner.stderr().contains("default secret").then_some(()));

    assert_eq!(status_line(&http, "/v1/leases"), "HTTP/1.1 401 Unauthorized");
    assert_eq!(status_line(&http, "/metrics"), "HTTP/1.1 200 OK");
}

#[test]
fn plaintext_needs_the_permission_of_both_sides() {
    let dir = tempfile::tempdir().unwrap();
    let [address, http] = free_addresses();
    let mut agent = leasehold(&["agent", "--listen", &address, "--founder", &address, "--http", &http]);
    agent.args(NO_EARLIER_CLUSTER).arg("--danger-plaintext").arg("--data-dir").arg(dir.path());
    let mut agent = Process::spawn(&mut agent);
    first_line(&mut agent);

    let leases = || leasehold(&["leases", "--connect", &address]);
    finish(&mut leases()).assert(1, &["does not use TLS", "--danger-plaintext"]);
    finish(leases().arg("--danger-plaintext")).assert(0, &[]);
    assert_eq!(status_line(&http, "/v1/leases"), "HTTP/1.1 401 Unauthorized");
}

#[test]
fn user_without_a_home_is_asked_for_a_secret() {
    // No account has this id, so it has no home directory.
    let uid = 2_000_000_000 + std::process::id();
    if !geteuid().is_root() || Command::new("true").uid(uid).status().is_err() {
        return report_skipped("the default secret of another user", "it needs root");
    }
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let (built, program) = (program_path(), dir.path().join("leasehold"));
    fs::hard_link(built, &program).or_else(|_| fs::copy(built, &program).map(drop)).unwrap();

    let [address] = free_addresses();
    for args in [&["agent", "--discover", &address, "--expect", "1"][..], &["leases", "--connect", &address]]
    {
        let mut homeless = command(&program);
        homeless.uid(uid).gid(uid).current_dir("/").env_clear().args(args);
        finish(&mut homeless).assert(2, &["no home directory", "LEASEHOLD_LOCAL_DIR", "LEASEHOLD_SECRET"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn test_cluster_admits_a_process_that_has_no_default_secret_but_no_plaintext() {
    let cluster = TestCluster::start(1).await.unwrap();
    let address = cluster.addresses().remove(0);
    let leases = || {
        let mut command = leasehold(&["leases", "--connect", &address]);
        command.env("LEASEHOLD_LOCAL_DIR", "/dev/null/none").env("TMPDIR", "/dev/null/none");
        command
    };

    finish(&mut leases()).assert(0, &[]);
    finish(leases().arg("--danger-plaintext")).assert(1, &["it speaks TLS"]);
    cluster.shutdown().await;
}
