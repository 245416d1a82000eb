//! The steps of a comparison between the lease table and its reference model.

/// The lease id of an operation.
#[derive(Debug, Clone, Copy)]
pub(in crate::state_machine) enum IdChoice {
    /// Any lease id that was ever drawn.
    Any(usize),
    /// A lease id that holds or waits.
    Live(usize),
}

/// One step of a comparison.
#[derive(Debug, Clone)]
pub(in crate::state_machine) enum Operation {
    Bootstrap(u8),
    /// Sends an acquire with a new lease id.
    Acquire {
        name: usize,
        agent: usize,
        wait: bool,
        /// How far `seen` is behind the last applied index.
        lag: u64,
        /// Whether it reaches the log now. If not, only a later duplicate of it does.
        sent: bool,
        mode: u8,
        has_lock_delay: bool,
        /// For an exclusive lease: whether it is a run (1, 2), and repeats a failed one (2).
        run: u8,
    },
    /// Sends an acquire that may have a set. Each bit stands for one of the names.
    AcquireSet {
        names: u8,
        subtrees: u8,
        is_any: bool,
        agent: usize,
        wait: bool,
        mode: u8,
        /// 1 gives it a lock delay, 2 a period, 3 the name of a program.
        option: u8,
    },
    /// Sends an earlier acquire with a change that no correct agent makes.
    Invalid {
        like: usize,
        kind: u8,
    },
    /// Sends an earlier command again.
    Duplicate(usize),
    /// Sends a command that is given in its encoded form, without the version. No effect if it can't be
    /// decoded.
    #[cfg(feature = "test-support")]
    Encoded(Vec<u8>),
    Release(IdChoice),
    Cancel(IdChoice),
    /// Each lease id comes with its token (0), a wrong token (1), or none (2).
    Expire {
        own_term: bool,
        targets: Vec<(IdChoice, u8)>,
    },
    Transfer {
        from: IdChoice,
        to: u8,
        attempt: u64,
    },
    Revoke {
        name: usize,
        /// The position of the holder. If there is none, the command names an unknown token.
        holder: usize,
        successor: Option<usize>,
    },
    /// Expires the oldest lock delay, with its key or a wrong one.
    EndLockDelay {
        right_key: bool,
    },
    /// Sets the budget to so many KiB, with a `seen` that is so far behind the last applied index.
    SetMemoryBudget {
        kib: u64,
        lag: u64,
    },
    /// Sweeps, with a verdict on the last request that needs one. If the result is late, it reaches the log only as a duplicate:
    /// after any other commands, also in a later term.
    Sweep {
        is_late: bool,
    },
    /// Sends grants that no sweep has found, each with the number of a choice.
    WrongGrants(Vec<(IdChoice, u16)>),
    /// Replaces the table by what its snapshot restores to.
    Restore,
    /// Applies an entry without a command, and starts a new term. The cluster gets the next format version, if there is one.
    Skip,
}
