//! The terminal, and the process group that may read from it.
//!
//! A terminal has one process group in its foreground. The system stops a process of any other group when it reads from
//! the terminal (SIGTTIN). The command runs in a group of its own, so `run` has to lend it the terminal. `run` does
//! that when the command first wants to use the terminal, not before: until then Ctrl-C and Ctrl-Z reach `run` itself,
//! like any job of the shell, and in a pipeline such as `leasehold run … | less` the other program keeps the terminal.

use std::fs::File;

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use super::process_group::ProcessGroup;

/// The terminal of this process's session.
pub(super) struct Terminal {
    tty: File,
    /// The group that has the terminal when the command doesn't.
    owner: ProcessGroup,
    is_lent: bool,
}

impl Terminal {
    /// `None` if the session has no terminal.
    pub(super) fn open(owner: ProcessGroup) -> Option<Self> {
        // Read access is enough to change the foreground group.
        let tty = File::open("/dev/tty").ok()?;
        Some(Self { tty, owner, is_lent: false })
    }

    /// Lends the terminal to the group if its owner has it. Returns whether the group has it now.
    pub(super) fn lend_to(&mut self, group: ProcessGroup) -> bool {
        match self.foreground() {
            Some(current) if current == self.owner => self.is_lent = self.set_foreground(group),
            // The group already has it.
            Some(current) if current == group => self.is_lent = true,
            _ => return false,
        }
        self.is_lent
    }

    /// Takes the terminal back if it was lent, no matter which group has it now: an interactive shell passes it on to
    /// its jobs.
    pub(super) fn take_back(&mut self) {
        if self.is_lent {
            self.set_foreground(self.owner);
            self.is_lent = false;
        }
    }

    pub(super) fn is_lent(&self) -> bool {
        self.is_lent
    }

    fn foreground(&self) -> Option<ProcessGroup> {
        tcgetpgrp(&self.tty).ok().map(ProcessGroup::new)
    }

    fn set_foreground(&self, group: ProcessGroup) -> bool {
        // A background process that changes the foreground group is stopped by SIGTTOU unless it blocks that signal.
        let blocked = SigSet::from(Signal::SIGTTOU);
        let old_mask = blocked.thread_swap_mask(SigmaskHow::SIG_BLOCK);
        let is_set = tcsetpgrp(&self.tty, group.id()).is_ok();
        if let Ok(old_mask) = old_mask {
            let _ = old_mask.thread_set_mask();
        }
        is_set
    }
}

/// Gives the terminal back when `run` is gone, if the command's group or a dead group has it. The first of the owners
/// that is alive gets it.
pub(super) fn restore(command: ProcessGroup, owners: &[ProcessGroup]) {
    let Some(owner) = owners.iter().copied().find(|owner| owner.exists()) else { return };
    let Some(terminal) = Terminal::open(owner) else { return };
    if terminal.foreground().is_some_and(|current| current == command || !current.exists()) {
        terminal.set_foreground(owner);
    }
}
