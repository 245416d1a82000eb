//! A guard that gets no time to run, before or after it has started the command. No command may start or keep running
//! after its lease has ended.

#![cfg(target_os = "linux")]

use std::{
    fs,
    io::{IoSlice, Read as _},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt as _},
    },
    process::Stdio,
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use leasehold::time::{Clock as _, SystemClock};
use rustix::{
    net::{
        AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, send, sendmsg,
        sockopt::socket_domain,
    },
    process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open},
};

use crate::{
    harness::{
        Cluster, SHORT_TTL, is_alive, leasehold, parent_of, proc_stat, report_skipped, send_signal_if_alive,
        wait_for,
    },
    single_agent::SingleAgent,
};

/// Starts a guard as `run` does, for a lease that ends this long after now, and returns all messages of the guard.
fn messages_of_guard(deadline_in_ms: i64, script: &str) -> String {
    let (mut socket, guard_socket) = UnixStream::pair().unwrap();
    let mut guard =
        leasehold(&["__guard", "--grace-ms", "400", "--margin-ms", "100", "--terminal-owners", "0"]);
    guard.args(["--", "sh", "-c", script]).process_group(0);
    guard.stdin(Stdio::from(OwnedFd::from(guard_socket))).stdout(Stdio::null());
    let mut process = guard.spawn().unwrap();
    // This closes the guard's end of the socket in this process.
    drop(guard);
    let deadline = SystemClock.now().as_nanos().saturating_add_signed(deadline_in_ms * 1_000_000);
    let message = format!("deadline {deadline}\n");
    let streams = [socket.as_fd(); 3];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&streams));
    sendmsg(&socket, &[IoSlice::new(message.as_bytes())], &mut control, SendFlags::empty()).unwrap();
    let mut messages = String::new();
    socket.read_to_string(&mut messages).unwrap();
    process.wait().unwrap();
    messages
}

#[test]
fn a_guard_that_starts_too_late_does_not_start_the_command() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("started");
    let script = format!("echo > {}", file.display());
    // The lease has ended, or is about to end.
    for deadline_in_ms in [-5_000, 400] {
        assert_eq!(messages_of_guard(deadline_in_ms, &script), "too-late\n");
        assert!(!file.exists());
    }
    assert_eq!(messages_of_guard(60_000, &script), "started\nexited 0\nall-ended\n");
    assert!(file.exists());
}

/// The guard of a `run`, as soon as it exists; `None` if it was missed. The guard starts the command within
/// milliseconds, so this doesn't sleep, and reads only processes that are a little younger than `run`.
fn find_guard(run: i32) -> Option<i32> {
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(2) {
        for pid in run + 1..run + 100 {
            let is_child = proc_stat(pid).is_some_and(|fields| fields[1] == run.to_string());
            let command_line = || fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            if is_child && command_line().contains("__guard") {
                return Some(pid);
            }
        }
    }
    None
}

fn has_children(pid: i32) -> bool {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let pids = processes.filter_map(|process| process.file_name().to_str()?.parse::<i32>().ok());
    pids.filter_map(proc_stat).any(|fields| fields[1] == pid.to_string())
}

/// The guard is stopped after its start and before that of the command. Meanwhile the lease expires, and another
/// process gets it.
#[test]
fn a_guard_that_was_stopped_until_the_lease_expired_does_not_start_the_command() {
    let cluster = Cluster::start_one(SHORT_TTL);
    let (name, first, guard) = wait_for("a guard that is stopped in time", || {
        static TRIES: AtomicU32 = AtomicU32::new(0);
        let name = format!("name{}", TRIES.fetch_add(1, Ordering::Relaxed));
        let first = cluster.run(&name, &name, &[]);
        let Some(guard) = find_guard(first.process.pid()) else {
            first.process.kill();
            return None;
        };
        send_signal_if_alive(guard, Signal::STOP);
        wait_for("the guard to stop", || proc_stat(guard).filter(|fields| fields[0] == "T"));
        if first.started().is_some() || has_children(guard) {
            send_signal_if_alive(guard, Signal::CONT);
            first.process.kill();
            return None;
        }
        Some((name, first, guard))
    });
    let second = cluster.run(&name, "second", &[]);
    second.wait_started();
    send_signal_if_alive(guard, Signal::CONT);
    assert_eq!(first.process.wait().code, 76);
    wait_for("the guard to end", || (!is_alive(guard)).then_some(()));
    assert!(!cluster.path(&name).exists(), "two commands at once");
}

/// Fills the socket from `run` to its guard, so that a blocking write would never return.
fn fill_unix_sockets(pid: i32) -> rustix::io::Result<()> {
    let process = pidfd_open(Pid::from_raw(pid).unwrap(), PidfdFlags::empty())?;
    let files = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let is_socket = |path| fs::read_link(path).is_ok_and(|to| to.to_string_lossy().starts_with("socket:"));
    let sockets = files.filter(|file| is_socket(file.path()));
    let mut sent = 0;
    for socket in sockets.map(|file| file.file_name().to_str().unwrap().parse().unwrap()) {
        let socket = pidfd_getfd(&process, socket, PidfdGetfdFlags::empty())?;
        if socket_domain(&socket)? == AddressFamily::UNIX {
            while send(&socket, b"deadline 0\n", SendFlags::DONTWAIT | SendFlags::NOSIGNAL).is_ok() {
                sent += 1;
            }
        }
    }
    assert!(sent > 0);
    Ok(())
}

/// `run` keeps telling the guard later deadlines. It must not wait until the guard reads them.
#[test]
fn run_ends_the_command_if_the_guard_is_stopped_and_its_socket_is_full() {
    let agent = SingleAgent::start(SHORT_TTL);
    let script = "trap '' TERM; echo $$; while :; do sleep 0.05; done";
    let mut run = agent.spawn(&["run", "x", "--", "sh", "-c", script]);
    let pid: i32 = wait_for("the command to start", || run.stdout().trim().parse().ok());
    let guard = parent_of(pid);
    send_signal_if_alive(guard, Signal::STOP);
    if let Err(error) = fill_unix_sockets(run.pid()) {
        send_signal_if_alive(guard, Signal::CONT);
        return report_skipped("a guard whose socket is full", &format!("can't access the socket: {error}"));
    }
    let next = agent.queue("x", "next", &[]);
    wait_for("the end of `run`", || {
        assert!(!next.stdout().contains("started") || !is_alive(pid), "two commands at once");
        (!run.is_running()).then_some(())
    });
    assert!(!is_alive(pid) && !is_alive(guard));
    assert_eq!(run.wait().code, 76);
    wait_for("the next one", || next.stdout().contains("started").then_some(()));
}
