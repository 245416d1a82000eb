//! What the guard does between the command's success and the end of its other processes.
//!
//! In `dump > >(gzip > file)`, the shell exits before gzip has written the file. Ending gzip would cut the backup short.
//! So the guard waits for the *leftovers*: the processes that are still in the command's session. It can't wait for
//! ever, because `tail -f &` never ends. After `--linger`, it ends them, and `run` fails.
//!
//! `run` learns of the success only after this wait. So nothing that interrupts the wait can look like a success.
//!
//! A process in another session has detached itself on purpose. If it has the command's name, the command has become a
//! daemon, and the guard goes on with it. Otherwise the guard ends it with the lease.

use std::{path::Path, time::Duration};

use leasehold::time::{Clock as _, SystemClock};
use rustix::process::{Pid, Signal};

use super::{EXIT_CHECK_INTERVAL, FromGuard, Guard, ProcessGroup, ProcessTree, Reason};
use crate::{args::GuardArgs, commands::run::exit::ENDING_SIGNALS};

/// A daemon leaves the session of the command at most this long after the command has exited.
const DAEMON_START_TIME: Duration = Duration::from_millis(200);
/// The same while a process is busy: on a loaded machine, it may not have come that far.
const BUSY_DAEMON_START_TIME: Duration = Duration::from_secs(2);
/// A shorter wait isn't worth a message, for which cron would send a mail.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// How often to look for leftovers after that time. The end of the last one also wakes the guard.
const LEFTOVER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A message names at most this many processes.
const LISTED_MAX: usize = 8;

/// How the wait after a success has ended.
pub(super) enum AfterSuccess {
    Daemon(Pid),
    End(Reason),
}

impl Guard {
    /// Waits for the leftovers of the command, which has started as process `first`, or until it has become a daemon.
    pub(super) async fn wait_for_leftovers(
        &mut self,
        tree: &mut ProcessTree,
        first: Pid,
        args: &GuardArgs,
        owners: &[ProcessGroup],
    ) -> AfterSuccess {
        let program = args.command.first().and_then(|program| Path::new(program).file_name());
        let exited = SystemClock.now();
        let mut is_reported = false;
        let mut leftovers = Vec::new();

        // A service that is being stopped must not keep its successor waiting.
        let linger = Duration::from_millis(args.linger_ms);
        let limit = if self.is_stopping { linger.min(self.grace) } else { linger };

        loop {
            // Before the search, so that it finds a process that has fallen asleep as a daemon.
            let waited = SystemClock.now().since(exited);
            let daemon_start_time = if tree.is_busy() { BUSY_DAEMON_START_TIME } else { DAEMON_START_TIME };
            if let Some(daemon) = program.and_then(|program| tree.find_daemon(program)) {
                return AfterSuccess::Daemon(daemon);
            }

            let earlier = std::mem::take(&mut leftovers);
            if !linger.is_zero() {
                leftovers = tree.describe_session(first, owners);
            }

            // The signal has gone to the leftovers, too, so their end proves nothing. Read it after the scan: a signal
            // to the group has reached the guard before it has ended any of them.
            if let Some(signal) = self.interruption().filter(|_| !linger.is_zero()) {
                return self
                    .cut_short(if leftovers.is_empty() { &earlier } else { &leftovers }, Some(signal));
            }

            let is_daemon_possible = waited < daemon_start_time && tree.is_alive() == Some(true);
            if !is_daemon_possible && leftovers.is_empty() {
                return AfterSuccess::End(Reason::Exited);
            }
            if !is_daemon_possible && waited >= limit {
                return self.cut_short(&leftovers, self.is_stopping.then_some(Signal::TERM));
            }
            if waited >= QUIET_TIME && !leftovers.is_empty() && !is_reported {
                is_reported = true;
                self.to_run.send(FromGuard::Lingering(list(&leftovers)));
            }

            let interval = if waited < QUIET_TIME { EXIT_CHECK_INTERVAL } else { LEFTOVER_CHECK_INTERVAL };
            if let Some(reason) = self.handle_next_event(interval).await {
                return AfterSuccess::End(reason);
            }
        }
    }

    /// The signal that has asked the job to end since the command has exited.
    fn interruption(&self) -> Option<Signal> {
        let is_received = |&signal: &Signal| self.survived.has_received(signal);
        self.forwarded_end.or_else(|| ENDING_SIGNALS.into_iter().find(is_received))
    }

    /// Gives the leftovers up. With a signal, the command counts as ended by it.
    fn cut_short(&mut self, leftovers: &[String], signal: Option<Signal>) -> AfterSuccess {
        if !leftovers.is_empty() {
            self.to_run.send(FromGuard::CutShort(list(leftovers)));
        }
        if let Some(signal) = signal {
            self.exit_code = None;
            self.report_keyboard_signals();
            self.to_run.send(FromGuard::Killed(signal.as_raw()));
        }
        AfterSuccess::End(Reason::CutShort)
    }
}

fn list(processes: &[String]) -> String {
    match processes.split_at_checked(LISTED_MAX) {
        Some((listed, others @ [_, ..])) => format!("{} and {} more", listed.join(", "), others.len()),
        _ => processes.join(", "),
    }
}
