//! `__isolate COMMAND…`: runs a command in new namespaces for the network, mounts, System V IPC and process ids. The help doesn't show it.
//!
//! ```text
//! leasehold __isolate      outside; the process that the user has started
//! └─ leasehold __init      process 1 of the namespace; collects orphans
//!    └─ COMMAND            may create hosts
//! ```
//!
//! **No process stays behind:** the kernel kills all processes of the namespace when its first one ends. That one ends with the
//! command, and gets SIGKILL when its parent dies. **No packet leaves:** no device leads out of the network namespace.
//! The shared memory and the semaphores of System V end with their namespace, too.
//!
//! A user without root also gets a user namespace, with the same user id, because some programs refuse to run as root. The
//! command keeps the capabilities that it needs there as ambient ones.

use std::{
    ffi::{OsStr, OsString},
    fs, io,
    os::unix::process::CommandExt as _,
    process::{Child, Command, ExitCode, Stdio},
};

use nix::sched::{CloneFlags, unshare};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    mount::{MountFlags, MountPropagationFlags, mount, mount_change},
    process::{
        Pid, Signal, WaitOptions, getegid, geteuid, getpid, kill_process, set_parent_process_death_signal,
        wait,
    },
    thread::{CapabilitySet, capabilities, configure_capability_in_ambient_set, set_capabilities},
};

use super::{
    harness::{ISOLATED, failed_to},
    rights::{needed_capabilities, no_user_namespace, refused},
};
use crate::{
    error::{CliError, FAILURE, UNAVAILABLE, signal_exit_code},
    runtime::{Either, select2},
    signals::Signals,
    standard_error,
};

const ISOLATE: &str = "__isolate";
const INIT: &str = "__init";
/// The signals that end a run early. They are passed on to the command.
pub(super) const ENDING_SIGNALS: [Signal; 3] = [Signal::INT, Signal::TERM, Signal::HUP];

/// Whether this first argument is one of the two commands.
pub(crate) fn is_command(arg: &OsStr) -> bool {
    arg == ISOLATE || arg == INIT
}

/// Replaces this process by the same command line in new namespaces, without these variables. Returns only after a failure.
pub(super) fn restart_isolated(without: Vec<OsString>) -> CliError {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => return unavailable(failed_to("find this program")(error)),
    };
    let mut command = Command::new(&program);
    command.arg(ISOLATE).arg(&program).args(std::env::args_os().skip(1));
    for name in without {
        command.env_remove(name);
    }
    standard_error::flush();
    unavailable(failed_to("start this program again")(command.exec()))
}

/// Runs one of the two commands. The process must have only one thread.
pub(crate) async fn run(args: &[OsString]) -> Result<ExitCode, CliError> {
    let [own, program, arguments @ ..] = args else {
        return Err(CliError::usage("only `chaos exec` starts this"));
    };
    let mut signals = Signals::listen(&ENDING_SIGNALS)?;
    let mut child_ends = Signals::listen_always([Signal::CHILD])?;
    let child = if own == ISOLATE {
        start_init(&args[1..])
    } else {
        prepare_namespaces().and_then(|()| Command::new(program).args(arguments).env(ISOLATED, "1").spawn())
    };
    let code = wait_for(&child.map_err(unavailable)?, &mut signals, &mut child_ends).await;
    // A shell stops its script after Ctrl-C only if the signal has ended the present step.
    if own == ISOLATE && signals.has_received(Signal::INT) && !getpid().is_init() {
        let _ = signal_hook::low_level::emulate_default_handler(Signal::INT.as_raw());
    }
    Ok(ExitCode::from(code))
}

/// The error for a system that can't have hosts.
pub(super) fn unavailable(error: io::Error) -> CliError {
    CliError::with_exit_code(UNAVAILABLE, "`chaos exec` can't create its hosts").because(error)
}

fn start_init(command: &[OsString]) -> io::Result<Child> {
    let effective = capabilities(None)?.effective;
    if !effective.contains(needed_capabilities()) {
        enter_user_namespace().map_err(|error| no_user_namespace(effective, &error))?;
    }
    unshare(CloneFlags::CLONE_NEWPID).map_err(|error| {
        refused("create a namespace for process ids", error, Some("user.max_pid_namespaces"))
    })?;
    Command::new(std::env::current_exe()?).arg(INIT).args(command).stdin(Stdio::piped()).spawn()
}

fn enter_user_namespace() -> io::Result<()> {
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    unshare(CloneFlags::CLONE_NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    let mut rights = capabilities(None)?;
    // The last one shows the namespace of a process that forbids debuggers.
    rights.inheritable = needed_capabilities() | CapabilitySet::SYS_PTRACE;
    set_capabilities(None, rights)?;
    Ok(rights.inheritable.iter().try_for_each(|right| configure_capability_in_ambient_set(right, true))?)
}

fn prepare_namespaces() -> io::Result<()> {
    if !getpid().is_init() {
        return Err(io::Error::other("only `chaos exec` starts this"));
    }
    set_parent_process_death_signal(Some(Signal::KILL))?;
    // The parent may have died before that. Then its end of the pipe is closed.
    if poll(&mut [PollFd::new(&io::stdin(), PollFlags::empty())], Some(&Timespec::default()))? > 0 {
        return Err(io::Error::other("it was killed"));
    }
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).map_err(|error| {
        let limits = "user.max_net_namespaces user.max_mnt_namespaces";
        refused("create namespaces for the network and for mounts", error, Some(limits))
    })?;
    if let Err(error) = unshare(CloneFlags::CLONE_NEWIPC) {
        let warning = format!(
            "warning: can't create a namespace for shared memory ({error}), so a killed service may leave some behind; see `sysctl user.max_ipc_namespaces`"
        );
        crate::output::try_print_line(&warning)?;
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
        .and_then(|()| mount("proc", "/proc", "proc", flags, None))
        .map_err(|error| refused("mount /proc", error, None))
}

/// Passes signals on to the child, and collects all children, until that one has ended. Returns its exit code.
async fn wait_for(child: &Child, signals: &mut Signals, child_ends: &mut Signals) -> u8 {
    let child = Pid::from_child(child);
    loop {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if pid == child {
                let code = status.exit_status().and_then(|code| u8::try_from(code).ok());
                return code.or(status.terminating_signal().map(signal_exit_code)).unwrap_or(FAILURE);
            }
        }
        if let Either::First(signal) = select2(signals.next(), child_ends.next()).await {
            let _ = kill_process(child, signal);
        }
    }
}
