//! Supervises the command while the lease is held.

use std::{future::pending, pin::pin, time::Duration};

use leasehold::{
    Client, Lease,
    errors::{LeaseLost, LossReason},
    time::{Clock as _, Moment, SystemClock},
};
use rustix::process::{Signal, getpid, kill_process};

use super::{
    guard::{self, grace_period},
    guard_handle::{GuardHandle, WATCHDOG_KILL},
    guard_protocol::FromGuard,
    is_reload,
    nesting::Nesting,
    process_group::ProcessGroup,
    process_tree::has_job_control,
    reporter::Reporter,
    revocation::renew_on_revocation,
    terminal::Terminal,
    termination_signal,
};
use crate::{
    args::{RunArgs, SignalTarget},
    error::{CliError, FAILURE, LEASE_LOST, describe_error, signal_exit_code},
    runtime::{self, Either, race, select2},
    signals::Signals,
};

/// `run` sends the deadline to the guard this many times within a ttl.
const DEADLINE_UPDATES_PER_TTL: u32 = 24;
/// After Ctrl-Z, a command that handles SIGTSTP has this long to restore the terminal, before the shell gets it.
const STOP_DELAY: Duration = Duration::from_millis(200);

/// How the command ended.
pub(super) struct Outcome {
    /// The exit code of `run`.
    pub(super) exit_code: Result<u8, CliError>,
    /// Processes that are alive although they were killed. The lease must not be released while there are any.
    pub(super) survivors: Vec<i32>,
    /// The signals from the keyboard that the command has received while it had the terminal.
    pub(super) typed: Vec<Signal>,
}

/// Runs the command while the lease is held. When this returns, all processes of its job are gone, except for the
/// survivors in the outcome.
pub(super) async fn supervise(
    client: &Client,
    lease: &Lease,
    nesting: &Nesting,
    args: &RunArgs,
    signals: &mut Signals,
    reporter: &Reporter,
) -> Outcome {
    let (grace, is_cut) = grace_period(lease.ttl(), args.grace);
    if is_cut {
        reporter.note(&format!(
            "a grace period of {:?} doesn't fit into a ttl of {:?}; it is shortened to {grace:?}",
            args.grace.unwrap_or_default(),
            lease.ttl()
        ));
    }

    // The terminal sends Ctrl-C to its whole foreground group, which would end the workers of a service.
    let mut terminal = ProcessGroup::own().and_then(Terminal::open);
    let lends_unasked = args.forward_signals == SignalTarget::Group
        && terminal.as_ref().is_some_and(Terminal::is_only_for_this_process);
    if lends_unasked && let Some(terminal) = &mut terminal {
        terminal.leave_to_guard();
    }

    let variables = nesting.variables(client, args.leave_running);
    let guard = match GuardHandle::spawn(lease, variables, args, grace, lends_unasked) {
        Ok(guard) => guard,
        Err(error) => return Outcome { exit_code: Err(error), survivors: Vec::new(), typed: Vec::new() },
    };
    let mut supervisor = Supervisor {
        guard,
        lease,
        reporter,
        signal_target: args.forward_signals,
        linger: args.linger,
        hold_at_most: args.hold_at_most,
        cut_short: None,
        terminal,
        lends_unasked,
        stop_at: None,
        has_forwarded_stop: false,
        wants_terminal: false,
        exit_code: None,
        is_lost: false,
        is_killed: false,
        is_signalled: false,
        typed: Vec::new(),
    };
    let started = supervisor.guard.start_command(lease, args, reporter).await;
    if started.is_ok() {
        supervisor.wait(client, signals).await;
    }
    supervisor.guard.end_all().await;
    supervisor.take_terminal_back();
    // Signals that have arrived so far were meant for the command.
    signals.discard_pending();
    let survivors = supervisor.guard.survivors();
    if !survivors.is_empty() {
        reporter.note(&format!(
            "can't kill process {} of the command; the lease is kept until it has ended; if the command uses sudo, start it with `sudo leasehold run` instead",
            list(&survivors)
        ));
        let _ = select2(supervisor.guard.wait_for_survivors(lease), termination_signal(signals, args)).await;
    }
    Outcome {
        exit_code: started.and_then(|()| supervisor.exit_code()),
        survivors: supervisor.guard.survivors(),
        typed: supervisor.typed,
    }
}

/// Process ids for a message.
pub(super) fn list(pids: &[i32]) -> String {
    pids.iter().map(i32::to_string).collect::<Vec<_>>().join(", ")
}

/// Stops this process like Ctrl-Z does, if a shell can resume it.
pub(super) fn stop_self() {
    if has_job_control() {
        let _ = kill_process(getpid(), Signal::STOP);
    }
}

enum Event {
    /// `None` if the guard is gone.
    Guard(Option<FromGuard>),
    Signal(Signal),
    LeaseLost(LeaseLost),
    Recalled,
    Timer,
}

struct Supervisor<'a> {
    guard: GuardHandle,
    lease: &'a Lease,
    reporter: &'a Reporter,
    signal_target: SignalTarget,
    linger: Option<Duration>,
    /// `None` without a limit, and after its recall.
    hold_at_most: Option<Duration>,
    /// The processes that the command's success has left behind, if they were ended before they had finished.
    cut_short: Option<String>,
    terminal: Option<Terminal>,
    /// The command has the terminal whenever the job is in the foreground.
    lends_unasked: bool,
    /// After Ctrl-Z: when the job stops, even if SIGTSTP has not stopped the command.
    stop_at: Option<Moment>,
    /// The next SIGTSTP that the guard reports is from `run`, and not from the keyboard.
    has_forwarded_stop: bool,
    /// The command is stopped until it gets the terminal.
    wants_terminal: bool,
    /// The command's exit code.
    exit_code: Option<u8>,
    /// The lease is lost, or the command is being ended because it is about to be.
    is_lost: bool,
    /// `run` itself has killed the command, because the guard didn't.
    is_killed: bool,
    /// The command was asked to end by a signal, or a signal has ended it.
    is_signalled: bool,
    /// See [`Outcome::typed`].
    typed: Vec<Signal>,
}

impl Supervisor<'_> {
    /// Resolves when the guard is gone.
    async fn wait(&mut self, client: &Client, signals: &mut Signals) {
        let lease = self.lease;
        let update_interval = lease.ttl() / DEADLINE_UPDATES_PER_TTL;
        let mut next_update = SystemClock.now() + update_interval;
        let mut revocation = pin!(renew_on_revocation(client, lease));
        loop {
            // Checked first, so that many events can't delay it.
            if self.guard.time_until_overdue().is_zero() && !self.is_killed {
                self.is_killed = true;
                self.guard.kill();
                self.report_deadline();
            }
            let now = SystemClock.now();
            if now >= next_update {
                next_update = now + update_interval;
                if self.is_lost {
                    self.guard.flush();
                } else {
                    self.guard.update_deadline(lease);
                }
            }
            if self.stop_at.take_if(|stop_at| now >= *stop_at).is_some() {
                self.handle_terminal_stop();
            }
            let until_overdue = if self.is_killed {
                update_interval
            } else {
                self.guard.time_until_overdue().max(Duration::from_millis(1))
            };
            let timer =
                runtime::sleep(next_update.since(now).min(until_overdue).min(guard::CLOCK_CHECK_INTERVAL));
            let is_lost = self.is_lost;
            let loss = async {
                if is_lost {
                    return pending().await;
                }
                match select2(lease.lost(), revocation.as_mut()).await {
                    Either::First(lost) => lost,
                    Either::Second(never) => match never {},
                }
            };
            let has_limit = self.hold_at_most.is_some() && !is_lost;
            let recall = async { if has_limit { lease.recalled().await } else { pending().await } };
            let event = race(loss, Event::LeaseLost)
                .or(recall, |()| Event::Recalled)
                .or(self.guard.next_message(), Event::Guard)
                .or(signals.next(), Event::Signal)
                .or(timer, |()| Event::Timer)
                .await;

            match event {
                Event::Guard(None) => return,
                Event::Guard(Some(message)) => self.handle_message(message),
                Event::Signal(signal) => self.handle_signal(signal),
                Event::LeaseLost(lost) => self.handle_loss(&lost),
                Event::Recalled => self.handle_recall(),
                Event::Timer => {}
            }
        }
    }

    fn handle_message(&mut self, message: FromGuard) {
        match message {
            FromGuard::Exited(code) => self.exit_code = Some(u8::try_from(code).unwrap_or(FAILURE)),
            FromGuard::Killed(signal) => {
                self.is_signalled = true;
                self.exit_code = Some(signal_exit_code(signal));
            }
            FromGuard::Lingering(processes) => {
                let limit = self.linger.map_or_default(|span| format!(" for up to {span:?}"));
                self.reporter.note(&format!(
                    "the command has exited, and has left {processes} running; `run` keeps the lease and waits{limit}; if they don't need the lease, add --leave-running; to limit the wait, give --linger"
                ));
            }
            FromGuard::LetGo(processes) => self.reporter.note(&format!(
                "the job has ended, and has left {processes} running without the lease"
            )),
            FromGuard::CutShort(processes) => self.cut_short = Some(processes),
            // After a signal, the other processes may just be a little slower.
            FromGuard::LeftBehind(_) if self.is_signalled || self.is_lost => {}
            FromGuard::LeftBehind(count) => self.reporter.note(&format!(
                "the command has exited and left {count} of its processes running; they are ended, because the lease is released now; if one doesn't need the lease, add --leave-running"
            )),
            FromGuard::Received(signal) if self.terminal.as_ref().is_some_and(Terminal::is_lent) => {
                self.is_signalled = true;
                self.typed.extend(Signal::from_named_raw(signal));
            }
            FromGuard::DeadlineNear => self.report_deadline(),
            FromGuard::WantsTerminal => {
                self.wants_terminal = true;
                self.lend_terminal();
            }
            FromGuard::StopRequested if self.has_forwarded_stop => self.has_forwarded_stop = false,
            FromGuard::StopRequested if self.lends_unasked => {
                self.stop_at.get_or_insert(SystemClock.now() + STOP_DELAY);
            }
            FromGuard::Stopped(signal) if signal == Signal::TSTP.as_raw() => self.handle_terminal_stop(),
            _ => {}
        }
    }

    fn report_deadline(&mut self) {
        if !self.is_lost {
            self.is_lost = true;
            self.reporter
                .lost("the lease was not renewed in time; the command is ended before the lease expires");
        }
    }

    /// A command learns of a recall only by a signal. It keeps its exit code if it ends within the grace period.
    fn handle_recall(&mut self) {
        let Some(limit) = self.hold_at_most.take() else { return };
        if self.lease.check().is_ok() {
            self.reporter
                .note(&format!("the command has run for {limit:?} (--hold-at-most), and gets SIGTERM"));
            self.forward(Signal::TERM);
        }
    }

    fn handle_loss(&mut self, lost: &LeaseLost) {
        self.is_lost = true;
        self.reporter.lost(&format!("{}; the command is being ended", describe_error(lost)));
        match lost.reason {
            // The next holder gets the lease when `run` releases it, or after the deadline. So there is time for
            // SIGTERM. A new cluster in memory also waits for the old deadlines.
            LossReason::Revoked { .. } | LossReason::Transferred { .. } | LossReason::ClusterLost => {
                self.guard.end_command();
            }
            // The next holder may have the lease already, or the command has had its grace period.
            _ => self.guard.kill(),
        }
    }

    fn handle_signal(&mut self, signal: Signal) {
        match signal {
            Signal::TSTP if !has_job_control() => {}
            Signal::TSTP => {
                self.guard.signal(Signal::TSTP);
                self.has_forwarded_stop = true;
                self.take_terminal_back();
                stop_self();
            }
            Signal::CONT => {
                self.stop_at = None;
                if let Some(terminal) = &mut self.terminal {
                    terminal.leave_to_shell();
                    if self.lends_unasked {
                        terminal.lend_to(self.guard.group());
                    }
                }
                if self.wants_terminal {
                    self.lend_terminal();
                }
                self.guard.signal(Signal::CONT);
            }
            signal => self.forward(signal),
        }
    }

    fn forward(&mut self, signal: Signal) {
        if !is_reload(signal, self.signal_target) {
            self.is_signalled |= matches!(signal, Signal::TERM | Signal::INT | Signal::HUP | Signal::QUIT);
        }

        match self.signal_target {
            SignalTarget::Group => self.guard.signal(signal),
            SignalTarget::Command => self.guard.signal_command(signal),
        }
    }

    /// Lends the terminal to the command. If `run` is in the background, it stops its job with SIGTTIN instead, as a
    /// read from the terminal would. Then the shell, or an outer `run`, can bring the job to the foreground.
    fn lend_terminal(&mut self) {
        let Some(terminal) = &mut self.terminal else { return };
        if terminal.lend_to(self.guard.group()) {
            self.wants_terminal = false;
            self.guard.signal(Signal::CONT);
        } else if let Some(job) = ProcessGroup::own().filter(|_| has_job_control()) {
            job.signal(Signal::TTIN);
        }
    }

    fn take_terminal_back(&mut self) {
        if let Some(terminal) = &mut self.terminal {
            terminal.take_back();
        }
    }

    /// Handles Ctrl-Z while the command has the terminal. It is meant for the whole job.
    fn handle_terminal_stop(&mut self) {
        if !self.terminal.as_ref().is_some_and(Terminal::is_lent) {
            return;
        }
        match ProcessGroup::own() {
            // This process gets the signal, too, and handles it as above.
            Some(group) if has_job_control() => group.signal(Signal::TSTP),
            _ => self.guard.signal(Signal::CONT),
        }
    }

    fn exit_code(&self) -> Result<u8, CliError> {
        if self.is_lost {
            return Ok(LEASE_LOST);
        }
        if let Err(lost) = self.lease.check() {
            self.reporter.lost(&format!("{}; the command was ended", describe_error(lost)));
            return Ok(LEASE_LOST);
        }
        if let Some(processes) = &self.cut_short {
            let what = format!("the command had left {processes} running, and `run` has ended them");
            if let (None, Some(linger)) = (self.exit_code, self.linger) {
                return Err(CliError::new(what)
                    .because(format!("they had not finished {linger:?} after the command"))
                    .help("let the command wait for them, or give a longer --linger; if they do no work that counts, give --linger 0"));
            }
            self.reporter.note(&what);
        }
        if self.exit_code.is_none() && self.guard.has_stalled(self.lease) {
            self.reporter.lost(WATCHDOG_KILL);
            return Ok(LEASE_LOST);
        }
        self.exit_code.ok_or_else(|| {
            CliError::new("the command was ended, because its guard process was killed").help("run it again")
        })
    }
}
