//! A command on a host, with all its descendants.
//!
//! A descendant can leave its process group and lose its parent, as daemons do. But it keeps its namespace for the host name. So
//! each command gets a new one, by which its processes are found in `/proc`. A namespace for process ids would do that, too, but
//! then replicas that share a directory would have the same ids.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::unix::{fs::MetadataExt as _, process::CommandExt as _},
    process::{Child, Command, ExitStatus, Stdio},
};

use nix::sched::{CloneFlags, unshare};
use rustix::{
    io::Errno,
    process::{Pid, Signal, kill_process, kill_process_group, test_kill_process},
    thread::{CapabilitySet, capabilities, set_capabilities},
};

use super::{ISOLATED, failed_to};

/// A command that forks all the time must not keep this process busy.
const SCANS_MAX: usize = 100;

/// See the head of this file. Dropping it kills all its processes.
pub(crate) struct Process {
    child: Child,
    /// Keeps the number of the namespace from being reused.
    namespace: File,
    /// The processes that got SIGKILL; `None` before that.
    killed: Option<BTreeSet<i32>>,
}

impl Process {
    /// Changes the host name and the capabilities of the calling thread for good.
    pub(super) fn spawn(host_name: &str, command: &mut Command) -> io::Result<Self> {
        unshare(CloneFlags::CLONE_NEWUTS)
            .map_err(failed_to("create a namespace for a host name; see `sysctl user.max_uts_namespaces`"))?;
        rustix::system::sethostname(host_name.as_bytes())?;
        let namespace = File::open("/proc/thread-self/ns/uts")?;
        // The command gets no more rights than its user has.
        let mut rights = capabilities(None)?;
        rights.inheritable = CapabilitySet::empty();
        set_capabilities(None, rights)?;
        // In its own group, it doesn't get the terminal's Ctrl-C.
        let child = command.env_remove(ISOLATED).stdin(Stdio::null()).process_group(0).spawn();
        let child = child.map_err(failed_to(format!("start {:?}", command.get_program())))?;
        Ok(Self { child, namespace, killed: None })
    }

    /// How the command itself has ended. Its descendants may still run.
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Sends SIGTERM to the command alone, as a container runtime does.
    pub(super) fn terminate(&mut self) {
        if self.exit_status().is_none() {
            let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        }
    }

    /// Sends SIGTERM once to each process that runs now. A second one may mean "hurry", and a new process may do the cleaning up.
    pub(crate) fn terminate_all(&self) {
        for pid in self.members().into_iter().filter_map(Pid::from_raw) {
            let _ = kill_process(pid, Signal::TERM);
        }
    }

    /// Sends a signal to all processes, and returns their ids. Repeats the search, because they may fork meanwhile.
    pub(super) fn signal_all(&mut self, signal: Signal) -> BTreeSet<i32> {
        // First, because a killed process leaves its namespace before it has closed its files.
        let mut found = self.members();
        if self.exit_status().is_none() {
            let _ = kill_process_group(Pid::from_child(&self.child), signal);
        }
        let mut all = BTreeSet::new();
        for _ in 0..SCANS_MAX {
            for pid in found.iter().copied().filter_map(Pid::from_raw) {
                let _ = kill_process(pid, signal);
            }
            all.append(&mut found);
            found = &self.members() - &all;
            if found.is_empty() {
                break;
            }
        }
        all
    }

    pub(super) fn kill(&mut self) {
        if self.killed.is_none() {
            self.killed = Some(self.signal_all(Signal::KILL));
        }
    }

    pub(super) fn is_killed(&self) -> bool {
        self.killed.is_some()
    }

    /// Whether all processes have ended after [`kill`](Self::kill), so that their ports and file locks are free.
    pub(super) fn is_gone(&mut self) -> bool {
        let has_ended = |pid| test_kill_process(pid) == Err(Errno::SRCH);
        self.exit_status().is_some()
            && self
                .killed
                .as_ref()
                .is_some_and(|all| all.iter().copied().filter_map(Pid::from_raw).all(has_ended))
    }

    /// Whether the command or any of its descendants runs.
    pub(crate) fn has_members(&self) -> bool {
        !self.members().is_empty()
    }

    fn members(&self) -> BTreeSet<i32> {
        let Ok(own) = self.namespace.metadata() else { return BTreeSet::new() };
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter(|pid| {
            fs::metadata(format!("/proc/{pid}/ns/uts")).is_ok_and(|other| other.ino() == own.ino())
        })
        .collect()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
