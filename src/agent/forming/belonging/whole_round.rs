//! [`WholeRound`]: the proof that no sample has left a host out of a round.
//!
//! Forming a cluster, and giving one up for another, rely on what *no* agent has said. A host that was not asked may know a cluster, hear
//! a leader, or be a voter that runs. So those decisions take this type, which only this file can make:
//!
//! | decision | function |
//! | --- | --- |
//! | form a cluster | `Newcomer::form`, [`Founders::choose`](super::founders::Founders::choose) |
//! | let a stored cluster go on | `Opening::find_obstacle` |
//! | count the time in which a cluster can elect no leader | `RecoveryWatch::judge` |
//! | give up a cluster because of a round | `Context::give_up` |
//!
//! It doesn't prove that the hosts have answered. Nor has it asked every hint: many hints take several rounds, and settle only then.

use super::kinship::View;

/// A round that has asked every host that was due.
#[derive(Clone, Copy)]
pub(super) struct WholeRound<'a>(View<'a>);

impl<'a> WholeRound<'a> {
    /// `None` if the round is partial.
    pub(super) fn of(view: View<'a>) -> Option<Self> {
        if view.round.is_partial() { None } else { Some(Self(view)) }
    }

    pub(super) fn view(self) -> View<'a> {
        self.0
    }
}
