//! The terminal, and the process group that may read from it.
//!
//! A terminal has one process group in its foreground. The system stops a process of any other group when it reads from
//! the terminal (SIGTTIN). The command runs in a group of its own, so `run` has to lend it the terminal.
//!
//! If `run` is a job of its own, the command gets the terminal before it starts: a program that handles SIGTTIN or SIGTTOU
//! may make no second attempt. Otherwise it gets the terminal when it first wants to use it, because another process of
//! the job may need it, as in `leasehold run … | less`, or in a script with two `run`s.

use std::{fs::File, io};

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

    /// Whether this process leads the foreground group, and has the terminal as its standard input and output.
    pub(super) fn is_only_for_this_process(&self) -> bool {
        // The call fails for any file but the terminal of this session.
        let foregrounds = [tcgetpgrp(io::stdin()), tcgetpgrp(io::stdout())];
        ProcessGroup::led_by(std::process::id()) == Some(self.owner)
            && foregrounds == [Ok(self.owner.id()); 2]
    }

    /// Notes that the guard takes the terminal for the command.
    pub(super) fn leave_to_guard(&mut self) {
        self.is_lent = true;
    }

    /// Call it after a stop. SIGSTOP lets the shell take the terminal, and after `bg` the shell must keep it.
    pub(super) fn leave_to_shell(&mut self) {
        if self.foreground() == rustix::process::getppid().and_then(ProcessGroup::of) {
            self.is_lent = false;
        }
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
