//! Process groups, which can be signalled as a whole.

use rustix::process::{Pid, Signal, kill_current_process_group, kill_process_group, test_kill_process_group};

/// A process group. Its id is not reused while its leader exists, even as a zombie.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ProcessGroup(Pid);

impl ProcessGroup {
    pub(super) fn new(id: Pid) -> Self {
        Self(id)
    }

    /// The group that this process leads.
    pub(super) fn led_by(process: u32) -> Option<Self> {
        i32::try_from(process).ok().and_then(Pid::from_raw).map(Self)
    }

    /// The group of this process; see [`of`](Self::of).
    pub(super) fn own() -> Option<Self> {
        Self::of(rustix::process::getpid())
    }

    /// The group of a process. `None` if the process is gone, or if its group belongs to another PID namespace.
    pub(super) fn of(process: Pid) -> Option<Self> {
        // Not rustix's `getpgid`: it requires that the id isn't 0, as it is for a group of another namespace.
        let id = nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(process.as_raw_pid()))).ok()?;
        Pid::from_raw(id.as_raw()).map(Self)
    }

    pub(super) fn id(self) -> Pid {
        self.0
    }

    pub(super) fn raw_id(self) -> i32 {
        self.0.as_raw_pid()
    }

    /// Whether the group has a process that this one may signal.
    pub(super) fn exists(self) -> bool {
        test_kill_process_group(self.0).is_ok()
    }

    /// Sends a signal to every process of the group. An empty group is not an error.
    pub(super) fn signal(self, signal: Signal) {
        // In a container, `run` can be in group 1. To `kill`, that number means all processes of all groups.
        let _ = if Self::own() == Some(self) {
            kill_current_process_group(signal)
        } else {
            kill_process_group(self.0, signal)
        };
    }
}
