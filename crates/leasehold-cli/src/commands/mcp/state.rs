//! [`State`]: the claims and kept places of all callers.
//!
//! A caller has no record of its own. So one that has released everything takes no memory.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use leasehold::{
    Lease,
    errors::LeaseLost,
    time::{Clock as _, Moment, SystemClock},
};
use tokio_util::sync::CancellationToken;

use super::place::Place;
use crate::commands::claims::{
    party::{Caller, has_given_name},
    target::Target,
    text::{describe_loss, quote_all},
};

/// How many files, folders and other things all callers may hold together.
pub(super) const TARGETS_MAX: usize = 10_000;
/// How many unread notices, and how many ended claims, are kept. A caller may never call again.
const BACKLOG_MAX: usize = TARGETS_MAX;

/// What one call has claimed.
pub(super) struct Claim {
    pub(super) caller: Caller,
    pub(super) purpose: String,
    pub(super) is_shared: bool,
    pub(super) targets: Vec<Target>,
    /// One set, or a plain lease for each name of one file, in the order in which they were acquired.
    pub(super) leases: Vec<Arc<Lease>>,
}

impl Claim {
    pub(super) fn check(&self) -> Result<(), LeaseLost> {
        self.leases.iter().try_for_each(|lease| lease.check())
    }

    pub(super) fn overlaps(&self, caller: &Caller, targets: &[Target]) -> bool {
        self.caller == *caller && self.targets.iter().any(|own| own.overlaps_any(targets))
    }
}

#[derive(Default)]
pub(super) struct State {
    pub(super) held: Vec<Claim>,
    /// Claims that have ended here. The cluster may keep them for another ttl.
    ended: VecDeque<Claim>,
    /// The places that no call waits at, each with the end of its last call.
    kept: Vec<(Moment, Place)>,
    /// The running calls of `claim` and `wait`. A call cancels its token when it ends.
    calls: Vec<(Caller, CancellationToken)>,
    /// Unread notices of lost claims. The hook shows them, too.
    losses: VecDeque<(Caller, String)>,
    notices: VecDeque<(Caller, String)>,
}

impl State {
    /// Removes lost claims, and places that were kept for long enough.
    pub(super) fn sweep(&mut self, keep_place: Duration) {
        for mut claim in self.take_claims(|claim| claim.check().is_err()) {
            if let Err(lost) = claim.check() {
                self.notify_of_loss(
                    &claim.caller,
                    describe_loss(&claim.targets, &claim.purpose, &lost.reason),
                );
            }
            // This releases the other names of the file.
            claim.leases.retain(|lease| lease.check().is_err());
            self.add_ended(claim);
        }
        let now = SystemClock.now();
        let lapsed: Vec<_> = self.kept.extract_if(.., |(since, _)| now.since(*since) >= keep_place).collect();
        for (_, place) in lapsed {
            let names = quote_all(&place.request.targets);
            let notice = format!(
                "Your place in the queue for {names} has lapsed, because you didn't call `wait` again within {keep_place:?}."
            );
            self.notify(&place.request.note.caller, notice);
        }
    }

    pub(super) fn claims_of<'a>(&'a self, caller: &'a Caller) -> impl Iterator<Item = &'a Claim> {
        self.held.iter().filter(move |claim| claim.caller == *caller)
    }

    pub(super) fn take_claims(&mut self, is_taken: impl Fn(&Claim) -> bool) -> Vec<Claim> {
        self.held.extract_if(.., |claim| is_taken(claim)).collect()
    }

    pub(super) fn add_ended(&mut self, claim: Claim) {
        push_bounded(&mut self.ended, claim);
    }

    pub(super) fn take_ended(&mut self, caller: &Caller, targets: &[Target]) -> VecDeque<Claim> {
        let (taken, others) = self.ended.drain(..).partition(|claim| claim.overlaps(caller, targets));
        self.ended = others;
        taken
    }

    pub(super) fn keep(&mut self, place: Place) {
        self.kept.push((SystemClock.now(), place));
    }

    pub(super) fn places_of<'a>(&'a self, caller: &'a Caller) -> impl Iterator<Item = &'a Place> {
        self.kept.iter().map(|(_, place)| place).filter(move |place| place.request.note.caller == *caller)
    }

    /// The caller's kept places that overlap these targets. Dropping one gives it up.
    pub(super) fn take_places(&mut self, caller: &Caller, targets: &[Target]) -> Vec<Place> {
        let is_taken = |(_, place): &mut (Moment, Place)| {
            place.request.note.caller == *caller
                && place.request.targets.iter().any(|own| own.overlaps_any(targets))
        };
        self.kept.extract_if(.., is_taken).map(|(_, place)| place).collect()
    }

    pub(super) fn add_call(&mut self, caller: &Caller, cancelled: CancellationToken) {
        self.calls.retain(|(_, token)| !token.is_cancelled());
        self.calls.push((caller.clone(), cancelled));
    }

    /// Cancels the calls of these callers, and gives up their places.
    pub(super) fn stop_waiting(&mut self, is_chosen: impl Fn(&Caller) -> bool) {
        self.calls.iter().filter(|(caller, _)| is_chosen(caller)).for_each(|(_, token)| token.cancel());
        self.kept.retain(|(_, place)| !is_chosen(&place.request.note.caller));
    }

    /// Keeps a text for the caller's next answer or edit.
    pub(super) fn notify_of_loss(&mut self, caller: &Caller, notice: String) {
        push_bounded(&mut self.losses, (caller.clone(), notice));
    }

    /// Takes the losses for a hook.
    pub(super) fn take_losses(&mut self, caller: &Caller) -> Vec<String> {
        let losses = take_texts(&mut self.losses, caller);
        if has_given_name(caller) {
            // The editor may be another caller of the same session.
            losses.iter().for_each(|loss| self.notify(caller, loss.clone()));
        }
        losses
    }

    /// Keeps a text for the caller's next answer.
    pub(super) fn notify(&mut self, caller: &Caller, notice: String) {
        push_bounded(&mut self.notices, (caller.clone(), notice));
    }

    pub(super) fn take_notices(&mut self, caller: &Caller) -> Vec<String> {
        [take_texts(&mut self.losses, caller), take_texts(&mut self.notices, caller)].concat()
    }
}

fn take_texts(queue: &mut VecDeque<(Caller, String)>, caller: &Caller) -> Vec<String> {
    let (taken, others): (VecDeque<_>, _) = queue.drain(..).partition(|(to, _)| to == caller);
    *queue = others;
    taken.into_iter().map(|(_, text)| text).collect()
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T) {
    if queue.len() == BACKLOG_MAX {
        queue.pop_front();
    }
    queue.push_back(item);
}
