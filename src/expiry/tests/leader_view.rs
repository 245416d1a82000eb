//! The state of the deadlines, for the model checker in `src/tests/model/`. The product doesn't read it.

use super::*;

/// One deadline.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeadlineView {
    pub(crate) id: LeaseId,
    pub(crate) token: Option<Token>,
    pub(crate) at: Moment,
    pub(crate) renewable: bool,
    /// Its expiry is being proposed. Its deadline doesn't matter until that fails.
    pub(crate) expiring: bool,
}

/// The readings of the clock that [`LeaderExpiry`] keeps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadingsView {
    pub(crate) latest: Moment,
    pub(crate) last_wake: Moment,
    pub(crate) paused_since: Option<Moment>,
    pub(crate) counted_delay: Duration,
}

impl LeaderExpiry {
    /// Every deadline, by lease id.
    pub(crate) fn deadline_views(&self) -> impl Iterator<Item = DeadlineView> + '_ {
        self.deadlines.iter().map(|(id, deadline)| DeadlineView {
            id: *id,
            token: deadline.token(),
            at: self.moment(deadline.at),
            renewable: deadline.state == DeadlineState::Renewable,
            expiring: deadline.state == DeadlineState::Expiring,
        })
    }

    pub(crate) fn readings_view(&self) -> ReadingsView {
        let Self { latest, last_wake, paused_since, counted_delay, .. } = *self;
        ReadingsView { latest, last_wake, paused_since, counted_delay }
    }

    /// Whether [`take_expired`](Self::take_expired) would return something.
    pub(crate) fn has_expired(&self, now: Moment) -> bool {
        self.paused_since.is_none() && self.by_time.first_if(|key| self.moment(key.at) <= now).is_some()
    }
}
