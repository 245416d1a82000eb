//! Frequent events must not keep `run` or its guard from watching the clock, and a silent cluster must not keep `run`
//! from ending.

#[cfg(target_os = "linux")]
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use std::time::{Duration, Instant};

use rustix::process::Signal;
#[cfg(target_os = "linux")]
use rustix::process::{Pid, kill_process};

use crate::{
    harness::{Cluster, LONG_TTL, Process, SHORT_TTL, is_alive, pause, wait_for},
    single_agent::SingleAgent,
};

#[test]
fn frequent_signals_to_run_do_not_cost_the_lease() {
    let agent = SingleAgent::start(SHORT_TTL);
    let script = "trap '' USR1; echo started; exec sleep 600";
    let mut run = agent.spawn(&["run", "x", "--", "sh", "-c", script]);
    wait_for("the command to start", || run.stdout().contains("started").then_some(()));
    let start = Instant::now();
    // Longer than the ttl, and more often than the guard is told a deadline.
    while start.elapsed() < Duration::from_secs(5) {
        run.signal(Signal::USR1);
        assert!(run.is_running(), "{}", run.stderr());
        pause(Duration::from_millis(10));
    }
    run.signal(Signal::TERM);
    let output = run.wait();
    assert_eq!(output.code, 128 + 15, "{output:?}");
}

/// The guard gets SIGCHLD for every descendant that ends. Here it gets as many as possible.
#[test]
#[cfg(target_os = "linux")]
fn frequent_signals_to_the_guard_do_not_delay_the_end_of_the_command() {
    let cluster = Cluster::start_one(SHORT_TTL);
    let script = "trap '' TERM; echo $$ $PPID; while :; do sleep 0.05; done";
    let run = Process::spawn(&mut cluster.command(&["run", "x", "--", "sh", "-c", script]));
    let (pid, guard): (i32, i32) = wait_for("the command to start", || {
        let stdout = run.stdout();
        let (pid, guard) = stdout.trim().split_once(' ')?;
        Some((pid.parse().ok()?, guard.parse().ok()?))
    });
    let next = cluster.run("x", "second", &[]);
    cluster.wait_for_waiters("x", 1);
    run.signal(Signal::STOP);
    let is_done = Arc::new(AtomicBool::new(false));
    let signalling = std::thread::spawn({
        let (guard, is_done) = (Pid::from_raw(guard).unwrap(), is_done.clone());
        move || {
            while !is_done.load(Ordering::Relaxed) && kill_process(guard, Signal::CHILD).is_ok() {
                std::thread::yield_now();
            }
        }
    });
    let overlap = wait_for("the command to end", || {
        let overlap = next.started().is_some() && is_alive(pid);
        (overlap || !is_alive(pid)).then_some(overlap)
    });
    is_done.store(true, Ordering::Relaxed);
    signalling.join().unwrap();
    assert!(!overlap, "two commands at once");
    next.wait_started();
    run.signal(Signal::CONT);
    assert_eq!(run.wait().code, 76);
}

#[test]
fn a_signal_ends_run_while_it_tries_to_release_the_lease() {
    let cluster = Cluster::start_one(LONG_TTL);
    let script = "trap 'exit 3' HUP; echo $$; while :; do sleep 0.02; done";
    let mut run = Process::spawn(&mut cluster.command(&["run", "x", "--", "sh", "-c", script]));
    let pid: i32 = wait_for("the command to start", || run.stdout().trim().parse().ok());
    cluster.signal_all(Signal::STOP);
    run.signal(Signal::HUP);
    wait_for("the command to end", || (!is_alive(pid)).then_some(()));
    let command_ended = Instant::now();
    while run.is_running() {
        run.signal(Signal::TERM);
        pause(Duration::from_millis(200));
        // Without the signals, releasing takes up to 10 s, and closing the client 2 s.
        assert!(command_ended.elapsed() < Duration::from_secs(8), "{:?}", command_ended.elapsed());
    }
    cluster.signal_all(Signal::CONT);
    assert_eq!(run.wait().code, 3);
}
