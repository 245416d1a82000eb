//! Standard output or standard error without a reader, or on a full disk: nothing blocks, and no failure looks like
//! success.

#[cfg(target_os = "linux")]
use std::fs::OpenOptions;
use std::{
    io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _},
    net::TcpStream,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Stdio,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    harness::{
        LONG_TTL, NO_EARLIER_CLUSTER, Process, TIMEOUT, free_addresses, leasehold, pause, signal_bit,
        signal_mask, wait_for,
    },
    single_agent::SingleAgent,
};

/// A stream whose buffer is full, and its reader, which doesn't read.
fn blocked_stream() -> (UnixStream, Stdio) {
    let (reader, mut writer) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    for bytes in [4096, 1] {
        loop {
            match writer.write(&vec![b'x'; bytes]) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => panic!("{error}"),
            }
        }
    }
    writer.set_nonblocking(false).unwrap();
    (reader, Stdio::from(OwnedFd::from(writer)))
}

#[test]
fn a_blocked_standard_error_does_not_delay_run() {
    let agent = SingleAgent::start(LONG_TTL);
    let first = agent.hold("x", "first", &[]);
    let (_reader, stream) = blocked_stream();
    let mut command =
        agent.command(&["run", "x", "--as", "blocked", "--json", "--", "sh", "-c", "echo started"]);
    let blocked = Process::spawn_with(&mut command, None, Some(stream));
    agent.wait_for_waiters("x", 1);
    // This changes the queue, which `run` reports.
    let last = agent.queue("x", "last", &[]);
    first.signal(Signal::TERM);
    let output = blocked.wait();
    assert_eq!((output.code, output.stdout.as_str()), (0, "started\n"));
    wait_for("the last one", || last.stdout().contains("started").then_some(()));
}

#[test]
fn a_blocked_standard_output_does_not_keep_watch_from_ending() {
    let agent = SingleAgent::start(LONG_TTL);
    for signal in [Signal::TERM, Signal::INT] {
        let (_reader, stream) = blocked_stream();
        let mut command = agent.command(&["watch", "--json", "--current"]);
        let watch = Process::spawn_with(&mut command, Some(stream), None);
        wait_for("a signal handler", || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", watch.pid())).unwrap_or_default();
            let caught = signal_mask(&status, "SigCgt:");
            caught.is_none_or(|caught| caught & signal_bit(signal) != 0).then_some(())
        });
        for _ in 0..3 {
            assert_eq!(agent.output(&["run", "x", "--", "true"]).code, 0);
        }
        watch.signal(signal);
        assert_eq!(watch.wait().code, 0);
    }
}

/// An agent that logs as much as it can, with its addresses for clients and for HTTP.
fn talkative_agent(dir: &TempDir, stdout: Option<Stdio>, stderr: Stdio) -> (Process, [String; 2]) {
    let [address, http] = free_addresses();
    let mut command = leasehold(&["agent", "--listen", &address, "--founder", &address, "--http", &http]);
    command
        .args(NO_EARLIER_CLUSTER)
        .args(["--log-format", "json", "--data-dir"])
        .arg(dir.path().join("data"));
    (
        Process::spawn_with(command.env("RUST_LOG", "trace,openraft=trace"), stdout, Some(stderr)),
        [address, http],
    )
}

fn is_granted(address: &str) -> bool {
    let args = ["run", "x", "--connect", address, "--", "true"];
    Process::spawn(&mut leasehold(&args)).wait().code == 0
}

fn dropped_lines(http: &str) -> u64 {
    let (mut stream, mut answer) = (TcpStream::connect(http).unwrap(), String::new());
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "GET /metrics HTTP/1.0\r\nHost: {http}\r\n\r\n").unwrap();
    stream.read_to_string(&mut answer).unwrap();
    let count = answer.lines().find_map(|line| line.strip_prefix("leasehold_log_lines_dropped_total "));
    count.unwrap_or_else(|| panic!("{answer}")).parse().unwrap()
}

#[test]
fn agent_grants_and_ends_while_nobody_reads_its_output() {
    let ((_stdout_reader, stdout), (_stderr_reader, stderr)) = (blocked_stream(), blocked_stream());
    let dir = tempfile::tempdir().unwrap();
    let (agent, [address, _]) = talkative_agent(&dir, Some(stdout), stderr);
    wait_for("a grant", || is_granted(&address).then_some(()));
    agent.signal(Signal::TERM);
    assert_eq!(agent.wait().code, 0);
}

#[test]
fn agent_counts_dropped_lines_and_writes_its_last_ones() {
    let (reader, stderr) = blocked_stream();
    let dir = tempfile::tempdir().unwrap();
    let (agent, [address, http]) = talkative_agent(&dir, None, stderr);
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
    let counted = wait_for("a dropped line", || {
        assert!(is_granted(&address));
        Some(dropped_lines(&http)).filter(|count| *count > 0)
    });

    reader.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
    let notice = lines.find(|line| line.contains("lines were dropped")).unwrap();
    let notice: Value = notice.parse().unwrap();
    assert!(notice["fields"]["lines"].as_u64().unwrap() >= counted, "{notice}, after {counted}");
    // The reader catches up, so that the end has little to write.
    agent.signal(Signal::HUP);
    lines.find(|line| line.contains("read the permissions again")).unwrap();
    agent.signal(Signal::TERM);
    assert!(lines.filter(|line| line.contains(r#""message":"stopping""#)).count() > 0);
    assert_eq!(agent.wait().code, 0);
}

#[test]
fn long_running_commands_fail_with_their_exit_code_while_nobody_reads_the_error() {
    let commands: &[&[&str]] = &[
        &["agent", "--listen", "127.0.0.1:0"],
        &["run", "", "--connect", "127.0.0.1:1", "--", "true"],
        &["watch", "", "--connect", "127.0.0.1:1"],
        &["local-server"],
        &["__guard", "--grace-ms=1", "--margin-ms=1", "--", "true"],
        #[cfg(feature = "mcp")]
        &["mcp", "--connect", "no address"],
    ];
    for args in commands {
        let mut command = leasehold(args);
        // This causes a warning at the start.
        command.env("LEASEHOLD_UNKNOWN", "1");
        let expected = Process::spawn(&mut command).wait();
        assert!(expected.stderr.contains("leasehold: ") && expected.code != 0, "{args:?}: {expected:?}");
        let (_reader, stream) = blocked_stream();
        assert_eq!(
            Process::spawn_with(&mut command, None, Some(stream)).wait().code,
            expected.code,
            "{args:?}"
        );
    }
}

#[test]
fn error_of_a_query_waits_for_a_slow_reader() {
    let (mut reader, stream) = blocked_stream();
    let query =
        Process::spawn_with(&mut leasehold(&["holder", "", "--connect", "127.0.0.1:1"]), None, Some(stream));
    // Longer than a long-running command would wait.
    pause(Duration::from_secs(3));
    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    assert!(text.contains("leasehold: "));
    assert_eq!(query.wait().code, 2);
}

#[cfg(target_os = "linux")]
fn full_disk() -> Stdio {
    Stdio::from(OpenOptions::new().write(true).open("/dev/full").unwrap())
}

#[test]
#[cfg(target_os = "linux")]
fn run_and_agent_work_with_standard_error_on_a_full_disk() {
    let agent = SingleAgent::start(LONG_TTL);
    for json in [&["--json"][..], &[]] {
        let args = [&["run", "x"], json, &["--", "sh", "-c", "echo started; sleep 600 & wait"]].concat();
        let run = Process::spawn_with(&mut agent.command(&args), None, Some(full_disk()));
        wait_for("the command", || run.stdout().contains("started").then_some(()));
        assert_eq!(agent.output(&["revoke", "x", "--reason", "a test"]).code, 0);
        assert_eq!(run.wait().code, 76);
        assert_eq!(agent.json(&["holder", "x"])["held"], false, "the lease is released");
    }
    let [address] = free_addresses();
    let args = ["agent", "--name", "a", "--listen", &address, "--founder", &address];
    let mut command = leasehold(&args);
    command.args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(agent.path("second"));
    let second = Process::spawn_with(command.env("RUST_LOG", "debug"), None, Some(full_disk()));
    wait_for("the agent", || second.stdout().starts_with("ready ").then_some(()));
    second.signal(Signal::TERM);
    assert_eq!(second.wait().code, 0);
    // An error that can't be printed still has its exit code.
    let mut usage_error = leasehold(&["run", "", "--connect", "127.0.0.1:1", "--", "true"]);
    assert_eq!(Process::spawn_with(&mut usage_error, None, Some(full_disk())).wait().code, 2);
}

#[test]
#[cfg(target_os = "linux")]
fn an_answer_that_cannot_be_written_is_an_error() {
    let agent = SingleAgent::start(LONG_TTL);
    let _holder = agent.hold("x", "holder", &["--shared"]);
    let commands: &[&[&str]] = &[
        &["leases"],
        &["leases", "--json"],
        &["status"],
        &["status", "--json"],
        &["holder", "x"],
        &["holder", "x", "--json"],
        &["holder", "free"],
        &["man", "run"],
        &["completions", "bash"],
        &["revoke", "x", "--reason", "a test", "--json"],
    ];
    for args in commands {
        let output = Process::spawn_with(&mut agent.command(args), Some(full_disk()), None).wait();
        assert_eq!(output.code, 1, "{args:?}: {output:?}");
        assert!(output.stderr.contains("can't write to standard output"), "{args:?}: {output:?}");
    }
}
