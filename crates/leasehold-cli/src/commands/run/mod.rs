//! `run`: runs a command while holding a lease, like `flock` for a cluster.
//!
//! The command's job must be over before anyone else gets the lease. Two processes ensure this: `run`
//! itself, and a [guard](guard) that ends the command if `run` can't.
//!
//! | event | what ends the command | how |
//! | --- | --- | --- |
//! | the lease can't be renewed, and its deadline is near | the guard | SIGTERM, then SIGKILL before the deadline |
//! | `run` is stopped or too slow | the guard, which receives no later deadline | the same |
//! | `run` is killed | the guard, whose socket closes | the same, at once |
//! | the lease is revoked or transferred | the guard, on request | the same, at once |
//! | the lease has expired already | `run` | SIGKILL |
//! | the guard is killed, or stopped until the deadline is near | `run` | SIGKILL |
//! | `run` and the guard are stopped together | on Linux, the kernel | SIGKILL to the command and its process groups |
//! | the command fails and leaves processes behind | the guard | SIGTERM, then SIGKILL |
//!
//! After a success, the guard waits for the rest of the job, and kills nothing (`guard/leftovers.rs`). With
//! `--leave-running`, the processes that an exited command leaves behind don't count as a part of it.
//!
//! `run` releases the lease only when no process of the job is left. If a process can't be killed, `run` keeps the
//! lease until it has ended.
//!
//! A process of another user can't be killed, also not when the lease is lost. So `run` refuses commands such as `sudo`,
//! unless it runs as root.
//!
//! Both processes must always be able to check the clock. So they never wait for each other, nor for a reader of their
//! messages.
//!
//! | file | content |
//! | --- | --- |
//! | `request.rs` | the names and subtrees of the command line, and the request for them |
//! | `acquire.rs`, `queue.rs` | connects, acquires the lease, and reports the position in the queue |
//! | `time_limit.rs` | `--wait`, for all steps before the command |
//! | `nesting.rs` | the `run`s around this one, and whether it could only wait for them |
//! | `supervisor.rs` | supervises the command while the lease is held |
//! | `revocation.rs` | notices a revocation at once |
//! | `exit.rs` | ends `run` with an exit code, or by a signal |
//! | `reporter.rs` | reports on standard error |
//! | `guard.rs`, `launch.rs` | the guard process, and how it starts the command |
//! | `guard/leftovers.rs`, `job_pipe.rs` | waits for the processes that a successful command leaves behind |
//! | `watchdog.rs` | kills the command if the guard is frozen |
//! | `guard_handle.rs`, `guard_protocol.rs` | the guard as `run` sees it, and their messages |
//! | `process_tree.rs`, `process_group.rs`, `terminal.rs` | the command's processes, and the terminal that they may need |

mod acquire;
mod exit;
pub(crate) mod guard;
mod guard_handle;
mod guard_protocol;
mod job_pipe;
mod launch;
mod nesting;
mod process_group;
mod process_tree;
mod queue;
mod reporter;
mod request;
mod revocation;
mod supervisor;
mod terminal;
mod time_limit;
#[cfg(target_os = "linux")]
mod watchdog;
#[cfg(not(target_os = "linux"))]
#[path = "no_watchdog.rs"]
mod watchdog;

use std::{
    ffi::{OsStr, OsString},
    path::Path,
    time::Duration,
};

use leasehold::{
    Client, Lease,
    diagnostics::Diagnostic,
    errors::AcquireError,
    leases::Released,
    loops::{TermEnd, Terms},
};
use rustix::process::{Signal, geteuid};

use self::{
    acquire::NotAcquired,
    exit::{ENDING_SIGNALS, Exit},
    nesting::Nesting,
    reporter::Reporter,
    request::RequestedNames,
    supervisor::Outcome,
    time_limit::TimeLimit,
};
use crate::{
    args::{RunArgs, SignalTarget},
    error::{COMMAND_NOT_FOUND, CliError, LEASE_LOST, NOT_EXECUTABLE, SLOT_FAILED, describe_error},
    runtime::{self, Either, select2},
    signals::Signals,
    standard_error,
};

/// How long to try to release a lease that is lost. It expires anyway.
const RELEASE_LOST_TIMEOUT: Duration = Duration::from_secs(2);

/// Programs that start a command as another user.
const CHANGE_USER: [&str; 4] = ["sudo", "doas", "su", "pkexec"];

const HANDLED_SIGNALS: [Signal; 9] = [
    Signal::TERM,
    Signal::INT,
    Signal::HUP,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::WINCH,
    Signal::CONT,
    Signal::TSTP,
];

/// Runs the command. Returns the exit code of this program, unless a signal ends it.
pub(crate) async fn run(args: RunArgs, warnings: &[String]) -> Result<u8, CliError> {
    let reporter =
        Reporter::new(args.json, args.names.iter().chain(&args.subtrees).next().map_or("", String::as_str));
    warnings.iter().for_each(|warning| reporter.note(warning));
    let exit = acquire_and_run(args, &reporter).await.unwrap_or_else(|error| {
        reporter.failed(&error);
        Exit::Code(error.exit_code())
    });
    // A signal may end the process in the next step.
    standard_error::flush();
    Ok(exit.finish())
}

async fn acquire_and_run(mut args: RunArgs, reporter: &Reporter) -> Result<Exit, CliError> {
    // Check the arguments before connecting.
    let requested = RequestedNames::new(&args)?;
    reporter.set_subject(&requested);
    if args.cron.is_some() {
        let (is_json, name) = (args.json, requested.first.clone());
        crate::log::init_for_jobs(move |warning| Reporter::new(is_json, name.as_str()).note(warning));
    }
    let outer_program = nesting::outer_program()?;
    if args.ttl.is_some_and(|ttl| ttl.is_zero()) {
        return Err(CliError::usage("a ttl of 0 is too short").help("try --ttl 10s, or leave --ttl out"));
    }
    if args.hold_at_most.is_some_and(|span| span.is_zero()) {
        return Err(CliError::usage("--hold-at-most 0 would end each command at once")
            .help("give a longer time, or leave it out"));
    }
    if args.watchdog && !cfg!(target_os = "linux") {
        return Err(CliError::usage("--watchdog needs a timer that only Linux has")
            .help("run the command on Linux, or protect its storage with a fence"));
    }
    check_user(&args.command)?;
    args.no_wait |= args.wait.is_some_and(|wait| wait.is_zero());
    let mut signals = Signals::listen(&HANDLED_SIGNALS)?;
    // If SIGCHLD is ignored, the system reaps the guard by itself, and the id of its group may be reused.
    let _child_signals = Signals::listen_always([Signal::CHILD])?;
    let mut limit = TimeLimit::start(&args);
    let connect = acquire::connect(&args, limit, reporter);
    let client = match select2(connect, termination_signal(&mut signals, &args)).await {
        Either::First(client) => client?,
        Either::Second(signal) => return Ok(Exit::after_signal(signal)),
    };
    let nesting = Nesting::new(outer_program, &client);
    let mut terms = Terms::default();
    let result = loop {
        let acquire = acquire::acquire(&client, &requested, &nesting, &args, limit, &mut terms, reporter);
        break match select2(acquire, termination_signal(&mut signals, &args)).await {
            Either::First(Ok(lease)) => {
                limit.wait = None;
                let (result, is_final) =
                    run_and_release(&client, lease, &nesting, &args, &mut signals, reporter).await;
                if args.repeats && !is_final {
                    end_term(result, &args, &mut terms, reporter);
                    continue;
                }
                result
            }
            Either::First(Err(NotAcquired::AlreadyRan(run))) => {
                reporter.already_ran(&run);

                // A supervisor that starts a failed job again must not see a success. Any other skip is no failure: cron
                // would send a mail for each one.
                if run.has_failed() {
                    let error = AcquireError::AlreadyRan { name: requested.first.clone(), run };
                    Err(CliError::with_exit_code(SLOT_FAILED, error))
                } else {
                    Ok(Exit::Code(0))
                }
            }
            Either::First(Err(NotAcquired::Failed(error))) => Err(error),
            Either::Second(signal) => Ok(Exit::after_signal(signal)),
        };
    };

    // A second signal ends the program at once.
    match select2(limit.run(client.close()), termination_signal(&mut signals, &args)).await {
        Either::First(_) => result,
        Either::Second(signal) => result.map(|exit| interrupt(exit, signal)),
    }
}

/// Reports a command of `--loop` that has failed, and notes the pause before the next one.
fn end_term(result: Result<Exit, CliError>, args: &RunArgs, terms: &mut Terms, reporter: &Reporter) {
    let failure = match result {
        Ok(Exit::Code(0)) => {
            terms.end(TermEnd::Returned);
            return;
        }
        Ok(Exit::Code(LEASE_LOST)) => "the command was ended".to_owned(),
        Ok(Exit::Code(code)) => format!("the command has failed with exit code {code}"),
        Ok(Exit::Signal(_) | Exit::SignalForJob(_)) => "a signal has ended the command".to_owned(),
        Err(error) => error.message(),
    };
    let pause = terms.end(TermEnd::Failed);
    if args.cron.is_some() && !args.retry_failed {
        return reporter.note(&format!("{failure}; waiting for the next slot"));
    }
    reporter.note(&format!("{failure}; queuing again in {pause:?}"));
}

/// Ctrl-C also stops the calling script while `run` waits for the cluster after the command.
fn interrupt(exit: Exit, signal: Signal) -> Exit {
    match exit {
        Exit::Code(code) if signal == Signal::INT && code != LEASE_LOST => Exit::Signal(signal),
        exit => exit,
    }
}

/// Refuses a command that would run as another user: it couldn't be ended when the lease is lost.
fn check_user(command: &[OsString]) -> Result<(), CliError> {
    let program = command.first().and_then(|program| Path::new(program).file_name()).and_then(OsStr::to_str);
    match program.filter(|program| CHANGE_USER.contains(program)) {
        Some(program) if !geteuid().is_root() => Err(CliError::usage(format!(
            "`run` can't end a command that {program} starts as another user, so it could go on after the \
             lease is lost"
        ))
        .help("run leasehold itself as that user: `sudo leasehold run … -- COMMAND`")),
        _ => Ok(()),
    }
}

/// The next signal that ends `run` while there is no command.
async fn termination_signal(signals: &mut Signals, args: &RunArgs) -> Signal {
    loop {
        match signals.next().await {
            Signal::TSTP => supervisor::stop_self(),
            Signal::WINCH | Signal::CONT => {}
            // A service that starts later reads its new settings anyway.
            signal if is_reload(signal, args.forward_signals) => {}
            signal => return signal,
        }
    }
}

/// Whether the signal asks a service to read its settings or to open its logs again, and not to end.
fn is_reload(signal: Signal, target: SignalTarget) -> bool {
    target == SignalTarget::Command && matches!(signal, Signal::HUP | Signal::USR1 | Signal::USR2)
}

/// Also returns whether a loop must end: after a signal, and if the command can't be started or killed.
async fn run_and_release(
    client: &Client,
    lease: Lease,
    nesting: &Nesting,
    args: &RunArgs,
    signals: &mut Signals,
    reporter: &Reporter,
) -> (Result<Exit, CliError>, bool) {
    // The command may have started work that `run` can't end, such as a container. After a loss, that work gets the rest of the ttl.
    lease.expire_if_lost();
    reporter.acquired(client, &lease);
    let Outcome { exit_code, survivors, typed } =
        supervisor::supervise(client, &lease, nesting, args, signals, reporter).await;
    if let Some(expiry) = client.expired_credentials() {
        reporter.note(&expiry);
    }
    if !survivors.is_empty() {
        if let Err(error) = &exit_code {
            reporter.note(&error.message());
        }
        // Dropping the lease doesn't release it.
        let pids = supervisor::list(&survivors);
        let error = CliError::with_exit_code(
            LEASE_LOST,
            format!(
                "can't kill process {pids} of the command, so the lease on {:?} is not released, but \
                 expires after its ttl of {:?}",
                lease.name(),
                lease.ttl()
            ),
        );
        return (Err(error.help("end the process before that")), true);
    }
    let is_lost = exit_code.as_ref().is_ok_and(|code| *code == LEASE_LOST);
    let name = lease.name().clone();
    let release_timeout = if is_lost { RELEASE_LOST_TIMEOUT } else { Duration::MAX };
    let result = exit_code.as_ref().map_or_else(CliError::exit_code, |code| *code);
    let cannot_start = exit_code.is_err() && [NOT_EXECUTABLE, COMMAND_NOT_FOUND].contains(&result);
    let exit = exit_code.map(|code| Exit::after_command(code, signals, &typed));
    let release = runtime::timeout(release_timeout, lease.release_with_exit_code(result.into()));
    match select2(release, termination_signal(signals, args)).await {
        Either::First(Some(Ok(Released::Released))) if !is_lost => reporter.released(),
        Either::First(Some(Err(error))) if !is_lost => {
            reporter.note(&describe_error(Diagnostic::of(format!("{name:?}")).because(error)))
        }
        Either::First(_) => {}
        Either::Second(signal) => return (exit.map(|exit| interrupt(exit, signal)), true),
    }

    // The command may have handled the signal, and exited with any code.
    let asks_to_end = |signal| {
        typed.contains(&signal) || signals.has_received(signal) && !is_reload(signal, args.forward_signals)
    };
    (exit, cannot_start || ENDING_SIGNALS.into_iter().any(asks_to_end))
}
