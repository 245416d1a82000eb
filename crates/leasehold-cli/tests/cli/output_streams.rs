//! Standard output or standard error without a reader, or on a full disk: nothing blocks, and no failure looks like
//! success.

#[cfg(target_os = "linux")]
use std::fs::OpenOptions;
use std::{
    io::{ErrorKind, Write as _},
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Stdio,
};

use rustix::process::Signal;

#[cfg(target_os = "linux")]
use crate::harness::{free_addresses, leasehold};
use crate::{
    harness::{Process, signal_bit, signal_mask, wait_for},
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
    let agent = SingleAgent::start("2s");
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
    let agent = SingleAgent::start("2s");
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

#[cfg(target_os = "linux")]
fn full_disk() -> Stdio {
    Stdio::from(OpenOptions::new().write(true).open("/dev/full").unwrap())
}

#[test]
#[cfg(target_os = "linux")]
fn run_and_agent_work_with_standard_error_on_a_full_disk() {
    let agent = SingleAgent::start("2s");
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
    let agent = SingleAgent::start("2s");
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
