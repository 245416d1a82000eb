//! Tells a run how to differ from its settings.
//!
//! `run_seeds` gives its function only a seed, and the function builds the run. So the variation reaches the run through its thread.

use std::{cell::RefCell, mem::DropGuard, time::Duration};

/// How a run differs from its settings.
#[derive(Debug, Clone, Default)]
pub(in crate::chaos) struct Variation {
    /// The numbers of the faults that are injected. `None`: all.
    pub(in crate::chaos) faults: Option<Vec<usize>>,
    /// When the workload is told to end.
    pub(in crate::chaos) cut: Option<Duration>,
}

/// One call of the function of `run_seeds`. It may make several runs.
struct Call {
    runs: usize,
    usual: Variation,
    /// The number of the run that has a variation of its own.
    special: Option<(usize, Variation)>,
}

thread_local! {
    static CALL: RefCell<Option<Call>> = const { RefCell::new(None) };
}

/// Calls a function whose runs have the usual variation, except for the special one.
pub(in crate::chaos) fn with<T>(
    usual: &Variation,
    special: Option<(usize, Variation)>,
    call: impl FnOnce() -> T,
) -> T {
    let outer = CALL.replace(Some(Call { runs: 0, usual: usual.clone(), special }));
    let _restore = DropGuard::new(outer, |outer| CALL.set(outer));
    call()
}

/// The number and the variation of the run that begins now. `None` outside of [`with`].
pub(in crate::chaos) fn of_next_run() -> Option<(usize, Variation)> {
    CALL.with_borrow_mut(|call| {
        let call = call.as_mut()?;
        let number = call.runs;
        call.runs += 1;
        let special = call.special.take_if(|(special, _)| *special == number);
        Some(special.unwrap_or_else(|| (number, call.usual.clone())))
    })
}
