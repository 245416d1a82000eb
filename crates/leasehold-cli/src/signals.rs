//! The signals that this process handles.
//!
//! A signal that was ignored when the process started stays ignored, here and in every process that it starts. `nohup`
//! and the background jobs of a script rely on that: Ctrl-C at the terminal is not meant for them.

use std::{
    future::poll_fn,
    io::{self, Read as _},
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

use crate::error::CliError;

/// A listener for some signals. Once it exists, these signals don't end this process.
pub(crate) struct Signals(Vec<Listener>);

struct Listener {
    signal: Signal,
    stream: unix::Signal,
    /// The handler itself sets this. The stream gets a signal a little later.
    has_arrived: Arc<AtomicBool>,
}

impl Signals {
    /// Handles these signals, except those that were ignored when the process started.
    pub(crate) fn listen(signals: &[Signal]) -> Result<Self, CliError> {
        let ignored = ignored_by_proc(signals).or_else(|| ignored_by_shell(signals)).unwrap_or_default();
        Self::listen_always(signals.iter().copied().filter(|signal| !ignored.contains(signal)))
    }

    /// Handles these signals in any case. Programs that this process starts get their default action back.
    pub(crate) fn listen_always(signals: impl IntoIterator<Item = Signal>) -> Result<Self, CliError> {
        let listen = |signal: Signal| {
            let stream = unix::signal(SignalKind::from_raw(signal.as_raw()))?;
            let has_arrived = Arc::default();
            signal_hook::flag::register(signal.as_raw(), Arc::clone(&has_arrived))?;
            Ok(Listener { signal, stream, has_arrived })
        };
        let listeners: io::Result<_> = signals.into_iter().map(listen).collect();
        listeners.map(Self).map_err(|error| CliError::new(format!("can't handle signals: {error}")))
    }

    /// Whether this signal has arrived, also if it was discarded.
    pub(crate) fn has_received(&self, signal: Signal) -> bool {
        self.0.iter().any(|listener| listener.signal == signal && listener.has_arrived.load(Ordering::SeqCst))
    }

    /// Lets [`has_received`](Self::has_received) count only later signals.
    pub(crate) fn forget_received(&self) {
        for listener in &self.0 {
            listener.has_arrived.store(false, Ordering::SeqCst);
        }
    }

    /// Keeps [`next`](Self::next) from returning the signals that have arrived so far.
    pub(crate) fn discard_pending(&mut self) {
        let mut cx = Context::from_waker(Waker::noop());
        for listener in &mut self.0 {
            let _ = listener.stream.poll_recv(&mut cx);
        }
    }

    /// The next signal. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            for listener in &mut self.0 {
                if listener.stream.poll_recv(cx).is_ready() {
                    return Poll::Ready(listener.signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Those of the signals that this process ignores. `None` without the `/proc` of Linux.
fn ignored_by_proc(signals: &[Signal]) -> Option<Vec<Signal>> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    let mask = u64::from_str_radix(mask.trim(), 16).ok()?;
    Some(signals.iter().copied().filter(|signal| mask & (1 << (signal.as_raw() - 1)) != 0).collect())
}

/// The same on other systems, which have no safe call for it. A shell inherits ignored signals, and POSIX forbids it to
/// trap them. So the shell sends itself each signal, and prints those that arrive.
fn ignored_by_shell(signals: &[Signal]) -> Option<Vec<Signal>> {
    const SCRIPT: &str = r#"for signal; do trap "echo $signal" $signal; kill -$signal $$; done; echo end"#;
    let numbers = signals.iter().map(|signal| signal.as_raw().to_string());
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", SCRIPT, "sh"]).args(numbers).env_clear();
    let mut shell = shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let mut output = String::new();
    let read = shell.stdout.take().map(|mut stdout| stdout.read_to_string(&mut output));
    // This fails if SIGCHLD is ignored, because the system reaps the shell then.
    let _ = shell.wait();
    read?.ok()?;
    let has_arrived = |signal: &Signal| output.lines().any(|line| line.parse() == Ok(signal.as_raw()));
    let is_complete = output.lines().any(|line| line == "end");
    is_complete.then(|| signals.iter().copied().filter(|signal| !has_arrived(signal)).collect())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    const SIGNALS: [Signal; 6] =
        [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT, Signal::WINCH, Signal::TSTP];

    /// Also runs itself with two ignored signals.
    #[test]
    fn shell_finds_the_same_ignored_signals_as_proc() {
        const IS_CHILD: &str = "LEASEHOLD_TEST_IGNORES_SIGNALS";
        let ignored = ignored_by_shell(&SIGNALS).unwrap();
        assert_eq!(Some(&ignored), ignored_by_proc(&SIGNALS).as_ref());
        if std::env::var_os(IS_CHILD).is_some() {
            assert!(ignored.contains(&Signal::HUP) && ignored.contains(&Signal::QUIT), "{ignored:?}");
            return;
        }
        let mut child = Command::new("sh");
        child.args(["-c", "trap '' HUP QUIT; exec \"$0\" shell_finds_the_same_ignored_signals_as_proc"]);
        let output = child.arg(std::env::current_exe().unwrap()).env(IS_CHILD, "1").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    }
}
