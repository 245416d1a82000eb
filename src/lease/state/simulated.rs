//! The methods of [`LeaseState`] that only the simulation uses.

use std::{
    panic::Location,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{ENDED, LeaseState, Observers};
use crate::runtime::{
    guarded_work::Deadline,
    program_event::{self, LeaseIdentity, ProgramEvent},
};

impl LeaseState {
    #[track_caller]
    pub(super) fn emit_check(&self) {
        let call = Location::caller();
        program_event::emit(|| ProgramEvent::Checked(self.identity(), call, self.ttl()));
    }

    pub(super) fn emit_end(&self) {
        program_event::emit(|| ProgramEvent::Ended(self.identity()));
    }

    /// Not the state's own address, because the state moves after its first check.
    fn identity(&self) -> LeaseIdentity {
        Arc::<Observers>::downgrade(self.lock().observers.get_or_insert_default())
    }

    /// Whether a task waits in [`lost`](Self::lost).
    pub(crate) fn is_awaited(&self) -> bool {
        self.lock().observers.as_ref().is_some_and(|observers| Arc::strong_count(observers) > 1)
    }

    /// Whether [`check`](Self::check) would succeed. Has no effect on the state.
    pub(crate) fn peek(&self) -> bool {
        let now = self.clock.now().as_nanos();
        now >= self.latest.load(Ordering::Acquire) && now < self.deadline.load(Ordering::Acquire)
    }

    /// Whether the lease has ended for ever. [`peek`](Self::peek) alone doesn't show that: it can return true again
    /// if the clock goes back.
    pub(crate) fn has_ended(&self) -> bool {
        self.deadline.load(Ordering::Acquire) == ENDED
    }
}

impl Deadline for LeaseState {
    fn overdue(&self) -> Option<Duration> {
        if self.has_ended() { None } else { Some(self.clock.now().since(self.deadline())) }
    }
}
