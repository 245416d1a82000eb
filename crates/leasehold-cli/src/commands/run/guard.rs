//! The guard: a process beside `run` that ends the command when the lease does.
//!
//! # The problem
//!
//! The command must not outlive the lease. But `run` can be killed or stopped, and then it can't end anything. A
//! command that keeps running would write while the next holder does, and only storage that refuses old tokens would
//! notice.
//!
//! # The solution
//!
//! `run` starts this program once more, as the leader of a new process group. This guard starts the command in its
//! group, so it can find every descendant of the command ([`ProcessTree`]).
//!
//! The guard knows the deadline of the lease, and `run` sends it each later one
//! ([`guard_protocol`](super::guard_protocol)). If no later deadline arrives in time, the guard sends SIGTERM to all
//! processes of the command, and SIGKILL after the grace period, a margin before the deadline. If the socket closes,
//! `run` is gone, and the guard does the same at once.
//!
//! - `run` and the guard read the same clock, so the deadline needs no conversion.
//! - Once the guard has begun to end the command it never stops: a later deadline doesn't bring a terminated command
//!   back.
//! - The guard doesn't start a command that it would have to end at once. On an overloaded machine, the next holder may
//!   already have the lease when the guard gets to run.
//!
//! If the guard is killed, `run` notices and ends the command; its processes are then `run`'s own children. If the
//! guard is stopped, `run` kills everything shortly before the deadline, the guard included.
//!
//! # Limits
//!
//! If `run` and the guard are stopped together, or the machine is too loaded to run either, only the watchdog ends the
//! command in time (`watchdog.rs`). Systems other than Linux have none, and don't reach processes that leave the group
//! (`setsid`). Only storage that checks tokens protects against that.
//!
//! # Rejected alternatives
//!
//! - *PR_SET_PDEATHSIG instead of a guard*: it reaches only the command and not its descendants, and does nothing while
//!   `run` is stopped.
//! - *The command as a child of `run`*: if `run` were killed, no process could find descendants that left the group.

mod leftovers;

use std::{
    collections::BTreeSet,
    convert::identity,
    future::ready,
    os::{fd::AsFd, unix::net::UnixStream as StdUnixStream},
    time::Duration,
};

use leasehold::time::{Clock as _, Moment, SystemClock};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    net::{UnixStream, unix::OwnedReadHalf},
};

use super::{
    exit::{ENDING_SIGNALS, KEYBOARD_SIGNALS},
    guard_protocol::{FromGuard, Sender, ToGuard, decode, receive_with_streams},
    launch::{Launched, launch},
    process_group::ProcessGroup,
    process_tree::{ProcessTree, become_subreaper},
    terminal::{self, Terminal},
    watchdog::Watchdog,
};
use crate::{
    args::GuardArgs,
    error::CliError,
    runtime::{Either, race, select2, sleep, timeout},
    signals::Signals,
};

/// The hidden command that starts a guard.
pub(crate) const COMMAND: &str = "__guard";

/// The longest sleep between two readings of the clock. Timers don't count the time in which the machine is suspended,
/// and NTP can make them slower; the clock is right.
pub(super) const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// When the deadline is near, the guard still reads messages for this long. After it was stopped, a later deadline may
/// be waiting in the socket.
const FINAL_READ_TIME: Duration = Duration::from_millis(5);
/// How often to check whether the command's processes have ended.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How long killed processes may take to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// Reap at most this many processes before reading the clock again.
const REAPED_AT_ONCE_MAX: usize = 64;

/// The grace period between SIGTERM and SIGKILL, and whether it is shorter than requested.
///
/// It begins at most half a ttl before the deadline. A renewal is sent after a third of the ttl, and must have the time
/// for a second attempt before the command is ended for the lack of one.
pub(super) fn grace_period(ttl: Duration, requested: Option<Duration>) -> (Duration, bool) {
    let longest = ttl / 2 - kill_margin(ttl);
    // By default, SIGTERM comes a quarter of the ttl before the deadline.
    let wanted = requested.unwrap_or_else(|| (ttl / 4).min(Duration::from_secs(5)) - kill_margin(ttl));
    (wanted.min(longest), wanted > longest)
}

/// The time between SIGKILL and the deadline, in which the processes disappear.
pub(super) fn kill_margin(ttl: Duration) -> Duration {
    (ttl / 16).min(Duration::from_millis(500))
}

/// Starts the command, and guards it until its job is over.
pub(crate) async fn guard(args: GuardArgs) -> Result<(), CliError> {
    let misused = || CliError::new(format!("{COMMAND} is an internal command")).help("use `leasehold run`");
    let group = ProcessGroup::own().filter(|group| Some(*group) == ProcessGroup::led_by(std::process::id()));
    let group = group.ok_or_else(misused)?;
    // These are sent to the whole group, and the guard must survive them.
    let survived = Signals::listen(&[
        Signal::TERM,
        Signal::INT,
        Signal::HUP,
        Signal::QUIT,
        Signal::USR1,
        Signal::USR2,
        Signal::ALARM,
        Signal::TSTP,
    ])?;
    let terminal_wanted = Signals::listen_always([Signal::TTIN, Signal::TTOU])?;
    let child_changed = Signals::listen_always([Signal::CHILD])?;
    // Process lists would show "exe", from /proc/self/exe.
    let _ = std::fs::write("/proc/self/comm", "leasehold");
    become_subreaper();
    // Nothing is excluded: a new process has no children.
    let mut tree = ProcessTree::new(group, BTreeSet::new());

    // The guard's standard input is the socket to `run`. The command's streams come with the first message.
    let socket =
        std::io::stdin().as_fd().try_clone_to_owned().map(StdUnixStream::from).map_err(|_| misused())?;
    let Some((ToGuard::Deadline(deadline), streams)) = receive_with_streams(&socket) else {
        return Err(misused());
    };
    socket.set_nonblocking(true).map_err(|_| misused())?;
    let (reader, writer) = UnixStream::from_std(socket).map_err(|_| misused())?.into_split();
    let (messages, mut to_run) = (BufReader::new(reader).lines(), Sender::new(writer));

    let owners = args.terminal_owners.iter().filter_map(|&id| Pid::from_raw(id)).map(ProcessGroup::new);
    let owners: Vec<ProcessGroup> = owners.collect();
    // As late as possible, because a Ctrl-C between this and the start of the command reaches only the guard.
    if args.take_terminal
        && let Some(mut terminal) = owners.first().copied().and_then(Terminal::open)
    {
        terminal.lend_to(group);
    }

    let (grace, margin) = (Duration::from_millis(args.grace_ms), Duration::from_millis(args.margin_ms));
    if SystemClock.now() >= deadline - (grace + margin) {
        to_run.send(FromGuard::TooLate);
        return Ok(());
    }

    let Launched { process: command, pipe, watchdog } = match launch(&args, streams, deadline, &mut to_run) {
        Ok(launched) => launched,
        Err(failure) => {
            to_run.send(failure);
            return Ok(());
        }
    };
    // This also measures how long a scan takes.
    let can_scan = tree.is_alive().is_some();
    let mut guard = Guard {
        command: Some(command),
        watchdog,
        started: SystemClock.now(),
        next_look: Moment::ZERO,
        messages,
        to_run,
        terminal_wanted,
        child_changed,
        survived,
        has_unreaped: false,
        exit_code: None,
        is_stopping: false,
        forwarded_end: None,
        deadline,
        deadline_near_since: None,
        grace,
        margin: margin + tree.scan_time().min(margin),
        tree,
    };
    let mut reason = guard.wait().await;

    // If a signal has ended the command, the others may be in the middle of its work, and must not be left running.
    if let (Reason::Exited, Some(code)) = (&reason, guard.exit_code) {
        if args.leave_running {
            reason = Reason::Finished;
        } else if code == 0 {
            let linger = args.linger_ms.map(Duration::from_millis);
            reason = guard.wait_for_leftovers(command, &pipe, linger, &owners).await;
        }

        if matches!(reason, Reason::Finished) {
            guard.watchdog = None;
            guard.to_run.send(FromGuard::Exited(code));
            guard.to_run.send(FromGuard::AllEnded);
            return Ok(());
        }
        if matches!(reason, Reason::Exited) {
            guard.to_run.send(FromGuard::Exited(code));
        }
    }
    if matches!(reason, Reason::Exited) && guard.tree.is_alive() == Some(true) {
        guard.to_run.send(FromGuard::LeftBehind(i32::try_from(guard.tree.count()).unwrap_or(i32::MAX)));
    }

    // If the system can't list the processes, don't wait for the grace period after an ordinary exit.
    let skip_grace = matches!(reason, Reason::Exited | Reason::CutShort) && !can_scan;
    let grace = if skip_grace { Duration::ZERO } else { grace };
    let until = (SystemClock.now() + grace).min(guard.deadline - guard.margin);
    guard.terminate(until).await;
    if matches!(reason, Reason::RunIsGone) {
        terminal::restore(group, &owners);
    }
    guard.tree.kill(&owners);
    guard.watchdog = None;
    let all_gone = async {
        while guard.tree.kill_one_by_one() {
            sleep(EXIT_CHECK_INTERVAL).await;
        }
    };
    if timeout(KILL_TIMEOUT, all_gone).await.is_some() && can_scan {
        guard.to_run.send(FromGuard::AllEnded);
    }
    Ok(())
}

/// Why the guard stops waiting.
enum Reason {
    /// The job is over, and other processes may go on. For any other reason, the guard ends them all.
    Finished,
    /// The command has exited. It may have left processes behind.
    Exited,
    /// The command has succeeded, but the wait for its leftovers has not.
    CutShort,
    RunIsGone,
    /// The deadline is near, or `run` has requested the end of the command.
    LeaseEnds,
}

enum Event {
    /// `None` if `run` is gone.
    Message(Option<ToGuard>),
    ChildChanged,
    TerminalWanted,
    Signal(Signal),
    Timer,
}

/// The guard while the command runs.
struct Guard {
    /// `None` once it is reaped, because its id may then be reused.
    command: Option<Pid>,
    tree: ProcessTree,
    watchdog: Option<Watchdog>,
    started: Moment,
    /// When to look for process groups that the watchdog lacks.
    next_look: Moment,
    messages: Lines<BufReader<OwnedReadHalf>>,
    to_run: Sender,
    terminal_wanted: Signals,
    child_changed: Signals,
    /// The signals that are meant for the command.
    survived: Signals,
    has_unreaped: bool,
    /// The code with which the command has exited by itself.
    exit_code: Option<i32>,
    /// The command has exited after SIGTERM.
    is_stopping: bool,
    /// The last signal by which `run` has asked the job to end. The exit of the command clears it.
    forwarded_end: Option<Signal>,
    deadline: Moment,
    /// When the deadline became near; see [`FINAL_READ_TIME`].
    deadline_near_since: Option<Moment>,
    /// The guard begins to end the command this long before the deadline, plus the margin.
    grace: Duration,
    margin: Duration,
}

impl Guard {
    /// Resolves when the processes of the command have to end.
    async fn wait(&mut self) -> Reason {
        loop {
            if let Some(reason) = self.handle_next_event(CLOCK_CHECK_INTERVAL).await {
                return reason;
            }
        }
    }

    /// Asks all processes to end, and waits until they have, or until this moment.
    async fn terminate(&mut self, until: Moment) {
        if self.tree.is_alive() != Some(false) {
            self.tree.terminate();
        }
        while self.tree.is_alive() != Some(false) && SystemClock.now() < until {
            self.postpone_kill();
            sleep(until.since(SystemClock.now()).min(EXIT_CHECK_INTERVAL)).await;
        }
    }

    /// Gives new process groups to the watchdog, if that is due. Returns the time until the next look.
    fn look_for_groups(&mut self) -> Duration {
        let Some(watchdog) = &mut self.watchdog else { return CLOCK_CHECK_INTERVAL };
        let now = SystemClock.now();
        if now >= self.next_look {
            watchdog.cover(&self.tree.find_other_groups());

            // Launchers make their groups right after the start.
            let pause = (now.since(self.started) / 4).clamp(EXIT_CHECK_INTERVAL, CLOCK_CHECK_INTERVAL);
            self.next_look = now + pause;
        }
        self.next_look.since(now).max(FINAL_READ_TIME)
    }

    /// Waits for one event, at most for this time. Returns the reason if the processes of the command have to end.
    async fn handle_next_event(&mut self, within: Duration) -> Option<Reason> {
        self.postpone_kill();

        // Checked first, so that many events can't delay it.
        if self.is_deadline_near() {
            self.to_run.send(FromGuard::DeadlineNear);
            return Some(Reason::LeaseEnds);
        }

        let within = within.min(self.look_for_groups());
        match self.next_event(within).await {
            Event::Message(Some(ToGuard::Deadline(deadline))) => {
                if deadline > self.deadline {
                    self.deadline = deadline;
                    self.deadline_near_since = None;
                    self.to_run.send_now_or_never(FromGuard::HasDeadline(deadline));
                }
            }
            Event::Message(Some(ToGuard::EndCommand)) => return Some(Reason::LeaseEnds),
            Event::Message(Some(ToGuard::SignalCommand(signal))) => {
                self.forward(Signal::from_named_raw(signal)?)
            }
            Event::Message(None) => return Some(Reason::RunIsGone),
            Event::ChildChanged => {
                if self.reap() {
                    return Some(Reason::Exited);
                }
            }
            Event::TerminalWanted => self.to_run.send_now_or_never(FromGuard::WantsTerminal),
            Event::Signal(Signal::TSTP) => self.to_run.send_now_or_never(FromGuard::StopRequested),
            Event::Signal(_) => {}
            Event::Timer => drop(self.to_run.flush()),
        }
        None
    }

    fn forward(&mut self, signal: Signal) {
        // To a service, SIGHUP means a reload.
        if ENDING_SIGNALS.contains(&signal) && signal != Signal::HUP {
            self.forwarded_end = Some(signal);
        }
        if let Some(command) = self.command {
            let _ = kill_process(command, signal);
        }
    }

    fn postpone_kill(&mut self) {
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.postpone(self.deadline);
        }
    }

    fn is_deadline_near(&mut self) -> bool {
        let now = SystemClock.now();
        if now < self.deadline - (self.grace + self.margin) {
            self.deadline_near_since = None;
            return false;
        }
        now >= *self.deadline_near_since.get_or_insert(now) + FINAL_READ_TIME
    }

    async fn next_event(&mut self, within: Duration) -> Event {
        let message = async {
            let line = self.messages.next_line().await;
            // An unknown message counts as a closed socket.
            Event::Message(line.ok().flatten().and_then(|line| decode(&line)))
        };
        if self.has_unreaped {
            return match select2(message, ready(())).await {
                Either::First(event) => event,
                Either::Second(()) => {
                    self.has_unreaped = false;
                    Event::ChildChanged
                }
            };
        }

        // The watchdog's kill comes a tenth early. After half of the time, the guard is sure to postpone it.
        let left = (self.deadline - (self.grace + self.margin)).since(SystemClock.now());
        let timer = sleep((left / 2).clamp(FINAL_READ_TIME, within));
        race(message, identity)
            .or(self.child_changed.next(), |_| Event::ChildChanged)
            .or(self.terminal_wanted.next(), |_| Event::TerminalWanted)
            .or(self.survived.next(), Event::Signal)
            .or(timer, |()| Event::Timer)
            .await
    }

    /// Reaps ended processes, including orphans, and reports changes of the command. Returns whether the command has
    /// ended.
    fn reap(&mut self) -> bool {
        for _ in 0..REAPED_AT_ONCE_MAX {
            let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) else {
                return false;
            };
            if Some(pid) != self.command {
                continue;
            }
            if let Some(signal) = status.stopping_signal() {
                self.to_run.send_now_or_never(FromGuard::Stopped(signal));
                continue;
            }

            self.command = None;
            self.exit_code = status.exit_status();
            self.report_keyboard_signals();
            if let Some(signal) = status.terminating_signal() {
                self.to_run.send(FromGuard::Killed(signal));
            }

            // The command has had its say on the signals so far. Only later ones interrupt the wait for its leftovers.
            let forwarded = self.forwarded_end.take();
            self.is_stopping = forwarded == Some(Signal::TERM) || self.survived.has_received(Signal::TERM);
            self.survived.forget_received();
            return true;
        }
        self.has_unreaped = true;
        false
    }

    fn report_keyboard_signals(&mut self) {
        for signal in KEYBOARD_SIGNALS.into_iter().filter(|&signal| self.survived.has_received(signal)) {
            self.to_run.send(FromGuard::Received(signal.as_raw()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grace_period_fits_before_the_deadline() {
        let ms = Duration::from_millis;
        for ttl in [ms(1_100), ms(2_000), ms(10_000), ms(86_400_000)] {
            for requested in [None, Some(Duration::ZERO), Some(ms(300)), Some(ttl), Some(Duration::MAX)] {
                let (grace, is_cut) = grace_period(ttl, requested);
                assert!(grace + kill_margin(ttl) <= ttl / 2, "{ttl:?} {requested:?}");
                assert_eq!(is_cut, requested.is_some_and(|requested| requested != grace), "{ttl:?}");
            }
        }
        assert_eq!(grace_period(ms(10_000), None), (ms(2_000), false));
        assert_eq!(grace_period(ms(100_000), None), (ms(4_500), false));
        assert_eq!(grace_period(ms(10_000), Some(ms(9_000))), (ms(4_500), true));
    }
}
