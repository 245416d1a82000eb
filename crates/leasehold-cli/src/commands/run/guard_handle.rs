//! The [guard](super::guard) as `run` sees it.

use std::{
    io,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::{net::UnixStream as StdUnixStream, process::CommandExt as _},
    },
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use leasehold::{
    Lease,
    leases::Name,
    time::{Clock as _, Moment, SystemClock},
};
use rustix::process::Signal;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    net::{UnixStream, unix::OwnedReadHalf},
    process::Child,
};

use super::{
    guard,
    guard_protocol::{FromGuard, Sender, ToGuard, decode, send_with_streams},
    process_group::ProcessGroup,
    process_tree::{ProcessTree, become_subreaper, own_children},
    reporter::Reporter,
};
use crate::{
    args::RunArgs,
    error::{COMMAND_NOT_FOUND, CliError, LEASE_LOST, NOT_EXECUTABLE, describe_error},
    runtime,
};

pub(super) const WATCHDOG_KILL: &str =
    "the watchdog has killed the command, because its guard process was frozen";

/// How long the guard may take to start the command, if the lease lasts as long.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// How long killed processes may take to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check whether they have.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The same for processes that survive SIGKILL for a while.
const SURVIVOR_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The guard process and the command that it starts.
pub(super) struct GuardHandle {
    process: Child,
    group: ProcessGroup,
    tree: ProcessTree,
    messages: Lines<BufReader<OwnedReadHalf>>,
    to_guard: Sender,
    /// The latest deadline that was sent to the guard.
    deadline: Moment,
    /// The latest deadline that the guard has read.
    known_deadline: Moment,
    margin: Duration,
    /// The guard has reported that no process of the command is left.
    all_ended: bool,
}

impl GuardHandle {
    /// Starts the guard. The guard starts the command when [`start_command`](Self::start_command) sends it the
    /// deadline.
    pub(super) fn spawn(
        lease: &Lease,
        variables: [(&str, String); 2],
        args: &RunArgs,
        grace: Duration,
        takes_terminal: bool,
    ) -> Result<Self, CliError> {
        let (socket, guard_socket) = StdUnixStream::pair().map_err(|error| guard_error(&error))?;
        socket.set_nonblocking(true).map_err(|error| guard_error(&error))?;
        let socket = UnixStream::from_std(socket).map_err(|error| guard_error(&error))?;
        let margin = guard::kill_margin(lease.ttl());
        // Existing children don't belong to the command: a shell may have started them before `exec leasehold run`.
        let excluded = own_children();
        become_subreaper();
        let parent_group = rustix::process::getppid().and_then(ProcessGroup::of);
        let terminal_owners =
            [ProcessGroup::own(), parent_group].map(|group| group.map_or(0, ProcessGroup::raw_id));
        let mut process =
            tokio::process::Command::from(this_program())
                .arg(guard::COMMAND)
                .args(["--grace-ms", &grace.as_millis().to_string()])
                .args(["--margin-ms", &margin.as_millis().to_string()])
                .args(args.linger.map(|span| {
                    format!("--linger-ms={}", u64::try_from(span.as_millis()).unwrap_or(u64::MAX))
                }))
                .args(args.leave_running.then_some("--leave-running"))
                .args(args.watchdog.then_some("--needs-watchdog"))
                .args(takes_terminal.then_some("--take-terminal"))
                .args(["--terminal-owners", &terminal_owners.map(|id| id.to_string()).join(","), "--"])
                .args(&args.command)
                .env("LEASEHOLD_NAME", lease.name().as_str())
                .env("LEASEHOLD_NAMES", lines(&lease.names()))
                .env("LEASEHOLD_SUBTREES", lines(&lease.subtrees()))
                .envs(variables)
                .envs(
                    lease
                        .slot()
                        .map(|slot| ("LEASEHOLD_SLOT", slot.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string())),
                )
                .env("LEASEHOLD_TOKEN", lease.token().to_string())
                .env("LEASEHOLD_LEASE_ID", lease.id().reveal())
                .process_group(0)
                .stdin(Stdio::from(OwnedFd::from(guard_socket)))
                .stdout(Stdio::null())
                .spawn()
                .map_err(|error| guard_error(&error))?;
        let Some(group) = process.id().and_then(ProcessGroup::led_by) else {
            let _ = process.start_kill();
            return Err(guard_error(&io::ErrorKind::BrokenPipe.into()));
        };
        let (reader, writer) = socket.into_split();
        Ok(Self {
            process,
            group,
            tree: ProcessTree::new(group, excluded),
            messages: BufReader::new(reader).lines(),
            to_guard: Sender::new(writer),
            deadline: Moment::ZERO,
            known_deadline: Moment::ZERO,
            margin,
            all_ended: false,
        })
    }

    /// Tells the guard to start the command, and waits until it has.
    ///
    /// # Errors
    /// The command has not started, or not in time. Call [`end_all`](Self::end_all) in any case.
    pub(super) async fn start_command(
        &mut self,
        lease: &Lease,
        args: &RunArgs,
        reporter: &Reporter,
    ) -> Result<(), CliError> {
        let now = SystemClock.now();
        self.deadline = now + lease.remaining();
        self.known_deadline = self.deadline;
        let streams = (io::stdin(), io::stdout(), io::stderr());
        let streams = [streams.0.as_fd(), streams.1.as_fd(), streams.2.as_fd()];
        send_with_streams(self.to_guard.socket(), ToGuard::Deadline(self.deadline), streams)
            .map_err(|error| guard_error(&error))?;
        // After this time, the command could run beyond the end of the lease unnoticed.
        let within = START_TIMEOUT.min(self.time_until_overdue());
        let answer = runtime::timeout(within, self.messages.next_line()).await;
        let is_gone = matches!(answer, Some(Ok(None) | Err(_)));
        match answer.and_then(Result::ok).flatten().and_then(|line| decode(&line)) {
            Some(FromGuard::Started) => {
                tracing::info!(
                    "a watchdog is armed: the kernel kills the command with SIGKILL if its lease is not renewed"
                );
                Ok(())
            }
            Some(FromGuard::Unwatched(errno)) => {
                if cfg!(target_os = "linux") {
                    reporter.note(&describe_error(watchdog_error(
                        "the command runs unprotected from a freeze",
                        errno,
                    )));
                }
                Ok(())
            }
            Some(FromGuard::NotStarted(errno)) => Err(start_error(args, errno)),
            Some(FromGuard::NoWatchdog(errno)) => Err(watchdog_error("the command was not started", errno)),
            Some(FromGuard::TooLate) => Err(too_late(lease)),
            _ if self.time_until_overdue().is_zero() => Err(too_late(lease)),
            // The guard was frozen before it could answer.
            _ if is_gone && self.has_stalled(lease) => {
                Err(CliError::with_exit_code(LEASE_LOST, WATCHDOG_KILL))
            }
            _ => Err(guard_error(&io::ErrorKind::TimedOut.into())),
        }
    }

    /// The next message; `None` when the guard is gone. Cancel-safe.
    pub(super) async fn next_message(&mut self) -> Option<FromGuard> {
        loop {
            let line = self.messages.next_line().await.ok().flatten()?;
            match decode(&line) {
                Some(FromGuard::AllEnded) => self.all_ended = true,
                Some(FromGuard::HasDeadline(deadline)) => self.known_deadline = deadline,
                Some(message) => return Some(message),
                None => {}
            }
        }
    }

    /// Sends the deadline of the lease to the guard, if it is later than the one before.
    pub(super) fn update_deadline(&mut self, lease: &Lease) {
        // Read the clock first. If this process is stopped between the two readings, the deadline comes out too early.
        let now = SystemClock.now();
        let deadline = now + lease.remaining();
        // If an earlier message is still waiting, the guard has been stopped for long. Then the deadline that it knows
        // must stay, and make it overdue.
        if deadline > self.deadline
            && lease.check().is_ok()
            && self.to_guard.flush()
            && self.to_guard.send(ToGuard::Deadline(deadline))
        {
            self.deadline = deadline;
        }
    }

    /// The time until the guard must have ended the command. If it hasn't by then, it is stopped.
    pub(super) fn time_until_overdue(&self) -> Duration {
        (self.deadline - self.margin / 2).since(SystemClock.now())
    }

    /// Whether the guard has stopped reading deadlines for so long that its watchdog can have killed it. That takes
    /// until a fifth of the ttl before the last one that it has read, and a guard that runs knows a much later one.
    pub(super) fn has_stalled(&self, lease: &Lease) -> bool {
        self.known_deadline.since(SystemClock.now()) < lease.ttl() / 4
    }

    /// Tells the guard to end the command now, with SIGTERM first.
    pub(super) fn end_command(&mut self) {
        self.to_guard.send(ToGuard::EndCommand);
    }

    /// Sends the messages that the socket had no room for.
    pub(super) fn flush(&mut self) {
        self.to_guard.flush();
    }

    pub(super) fn signal(&self, signal: Signal) {
        self.group.signal(signal);
    }

    /// Only the guard can tell that the process id of the command has not been reused, so it passes the signal on.
    pub(super) fn signal_command(&mut self, signal: Signal) {
        self.to_guard.send(ToGuard::SignalCommand(signal.as_raw()));
    }

    pub(super) fn group(&self) -> ProcessGroup {
        self.group
    }

    /// Sends SIGKILL to all processes of the command, and to the guard.
    pub(super) fn kill(&mut self) {
        self.tree.kill(&[]);
    }

    /// Makes sure that no process is left, and waits for that for a moment. [`survivors`](Self::survivors) returns the
    /// exceptions.
    pub(super) async fn end_all(&mut self) {
        if !self.all_ended {
            self.kill();
        }
        if runtime::timeout(KILL_TIMEOUT, self.process.wait()).await.is_none() {
            let _ = self.process.start_kill();
            let _ = runtime::timeout(KILL_TIMEOUT, self.process.wait()).await;
        }
        let all_gone = async {
            // Other systems can't list the processes, but tell whether the group has any.
            let has_members = |group: ProcessGroup| !cfg!(target_os = "linux") && group.exists();
            while !self.survivors().is_empty() || !self.all_ended && has_members(self.group) {
                runtime::sleep(EXIT_CHECK_INTERVAL).await;
            }
        };
        let _ = runtime::timeout(KILL_TIMEOUT, all_gone).await;
    }

    /// Waits for the survivors while the lease is valid, or could be. It is renewed meanwhile. Cancel-safe.
    pub(super) async fn wait_for_survivors(&mut self, lease: &Lease) {
        while !self.survivors().is_empty() {
            // A revoked lease can't be renewed, but nobody gets it before its deadline.
            if lease.check().is_err() && SystemClock.now() >= self.deadline {
                return;
            }
            runtime::sleep(SURVIVOR_CHECK_INTERVAL).await;
        }
    }

    /// The processes that are alive although they were killed: they belong to another user, or are blocked inside the
    /// system. Also kills the processes that they have started since.
    pub(super) fn survivors(&mut self) -> Vec<i32> {
        // One by one: the guard has been reaped, so the id of its group may be reused.
        if self.all_ended || !self.tree.kill_one_by_one() { Vec::new() } else { self.tree.pids() }
    }
}

/// A name can contain spaces and commas, but no line end.
fn lines(names: &[Name]) -> String {
    names.iter().map(Name::as_str).collect::<Vec<_>>().join("\n")
}

/// Runs this program once more, even if an upgrade has replaced its file: waiting for a lease can take days.
fn this_program() -> Command {
    // On Linux, this is the running program, even if its file was replaced or deleted. Other systems need the path.
    const RUNNING_PROGRAM: &str = "/proc/self/exe";
    if cfg!(target_os = "linux") && Path::new(RUNNING_PROGRAM).exists() {
        let mut command = Command::new(RUNNING_PROGRAM);
        command.arg0("leasehold");
        return command;
    }
    Command::new(std::env::current_exe().unwrap_or_else(|_| "leasehold".into()))
}

fn guard_error(error: &io::Error) -> CliError {
    CliError::new(format!("the command was not started, because its guard process failed: {error}"))
}

fn watchdog_error(consequence: &str, errno: i32) -> CliError {
    CliError::new(format!("{consequence}, because the system has refused its watchdog"))
        .because(io::Error::from_raw_os_error(errno))
        .help("raise the limit for pending signals (`ulimit -i`), and allow the system calls timer_create, timer_settime and fcntl")
}

fn too_late(lease: &Lease) -> CliError {
    CliError::with_exit_code(LEASE_LOST, "the command was not started, because the lease was about to expire")
        .because(format!("its ttl of {:?} is too short for this machine", lease.ttl()))
        .help("ask for a longer one with --ttl")
}

fn start_error(args: &RunArgs, errno: i32) -> CliError {
    let error = io::Error::from_raw_os_error(errno);
    let exit_code = match error.kind() {
        io::ErrorKind::NotFound => COMMAND_NOT_FOUND,
        _ => NOT_EXECUTABLE,
    };
    let program = args.command.first().map(|program| program.to_string_lossy()).unwrap_or_default();
    let failure = CliError::with_exit_code(exit_code, format!("can't run {program:?}")).because(error);

    // A shell line that ends in a path can fail with another error than "not found".
    let is_shell_line = program.contains(|char: char| char.is_whitespace() || "|&;<>$`".contains(char));
    if is_shell_line && args.command.len() == 1 && !std::path::Path::new(&*program).exists() {
        // A line break or an escape sequence would garble the message.
        let line: &str = if program.contains(char::is_control) { "…" } else { &program };
        let quoted = line.replace('\'', r"'\''");
        return failure
            .detail("`run` starts no shell, so it takes the whole text for the name of a program")
            .help(format!("check the command after --; for a shell line, write: -- sh -c '{quoted}'"));
    }
    failure.help("check the command after --")
}
