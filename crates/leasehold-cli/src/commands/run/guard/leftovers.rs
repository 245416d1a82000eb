//! What the guard does between the command's success and the end of its other processes.
//!
//! In `dump > >(gzip > file)`, the shell exits before gzip has written the file. Ending gzip would cut the backup short,
//! and so would returning at once, if a container ends with `run`. But waiting for all descendants would hang behind
//! `gpg -c`, which leaves its agent.
//!
//! So the command inherits a pipe, as it inherits the lock of `flock`. **The job lasts while a descendant has that pipe,
//! or is in the command's session.** The guard waits for these *leftovers*, and lets all other processes go.
//!
//! | left behind | has the pipe | is in the session |
//! | --- | --- | --- |
//! | `> >(gzip)` | yes | yes |
//! | a child from Python's `Popen` | no | yes |
//! | a shell's child behind `su -c`; most daemons | yes | no |
//! | the master of ssh, gpg-agent | no | no |
//!
//! `run` learns of the success only after this wait. So nothing that interrupts the wait can look like a success.

use std::time::Duration;

use leasehold::time::{Clock as _, SystemClock};
use rustix::process::{Pid, Signal};

use super::{EXIT_CHECK_INTERVAL, FromGuard, Guard, ProcessGroup, Reason};
use crate::commands::run::{exit::ENDING_SIGNALS, job_pipe::JobPipe};

/// A shorter wait isn't worth a message, for which cron would send a mail.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// How often to look for leftovers after that time. The end of the last one also wakes the guard.
const LEFTOVER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A message names at most this many processes.
const LISTED_MAX: usize = 8;

impl Guard {
    /// Waits for the leftovers of the command, which has started as process `first`. `linger` limits the wait.
    pub(super) async fn wait_for_leftovers(
        &mut self,
        first: Pid,
        pipe: &JobPipe,
        linger: Option<Duration>,
        owners: &[ProcessGroup],
    ) -> Reason {
        let exited = SystemClock.now();
        let mut is_reported = false;
        let mut leftovers = Vec::new();

        // A service that is being stopped must not keep its successor waiting.
        let limit = linger.unwrap_or(Duration::MAX);
        let limit = if self.is_stopping { limit.min(self.grace) } else { limit };

        loop {
            let earlier = std::mem::replace(&mut leftovers, self.tree.describe_job(first, pipe, owners));
            if linger == Some(Duration::ZERO) && !leftovers.is_empty() {
                return Reason::Exited;
            }

            // The signal has gone to the leftovers, too, so their end proves nothing. Read it after the scan: a signal
            // to the group has reached the guard before it has ended any of them.
            if let Some(signal) = self.interruption() {
                return self
                    .cut_short(if leftovers.is_empty() { &earlier } else { &leftovers }, Some(signal));
            }

            if leftovers.is_empty() {
                for others in self.tree.describe_all().chunks(LISTED_MAX) {
                    self.to_run.send(FromGuard::LetGo(list(others)));
                }
                return Reason::Finished;
            }

            let waited = SystemClock.now().since(exited);
            if waited >= limit {
                return self.cut_short(&leftovers, self.is_stopping.then_some(Signal::TERM));
            }
            if waited >= QUIET_TIME && !is_reported {
                is_reported = true;
                self.to_run.send(FromGuard::Lingering(list(&leftovers)));
            }

            let interval = if waited < QUIET_TIME { EXIT_CHECK_INTERVAL } else { LEFTOVER_CHECK_INTERVAL };
            if let Some(reason) = self.handle_next_event(interval).await {
                return reason;
            }
        }
    }

    /// The signal that has asked the job to end since the command has exited.
    fn interruption(&self) -> Option<Signal> {
        let is_received = |&signal: &Signal| self.survived.has_received(signal);
        self.forwarded_end.or_else(|| ENDING_SIGNALS.into_iter().find(is_received))
    }

    /// Gives the leftovers up. With a signal, the command counts as ended by it.
    fn cut_short(&mut self, leftovers: &[String], signal: Option<Signal>) -> Reason {
        if !leftovers.is_empty() {
            self.to_run.send(FromGuard::CutShort(list(leftovers)));
        }
        if let Some(signal) = signal {
            self.exit_code = None;
            self.report_keyboard_signals();
            self.to_run.send(FromGuard::Killed(signal.as_raw()));
        }
        Reason::CutShort
    }
}

fn list(processes: &[String]) -> String {
    match processes.split_at_checked(LISTED_MAX) {
        Some((listed, others @ [_, ..])) => format!("{} and {} more", listed.join(", "), others.len()),
        _ => processes.join(", "),
    }
}
