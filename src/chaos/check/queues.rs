//! The holders, waiters and lock delays at one point of the log, and the queue rule: which request may be granted then.
//!
//! A request *waits for* the leases that exclude it, and for the earlier waiters that it is behind. A lease waits for all
//! waiting requests of its program. A request may pass an earlier waiter that waits for it, directly or not. There are two
//! limits: plain requests for one name keep their order, and a set doesn't pass a waiter on the strength of a set that asked
//! later than this waiter.
//!
//! A plain request must pass, or programs that take names in one order could deadlock. A set must pass from format 7 on. Before,
//! the table may give up the search.
//!
//! The checkers share no code with the lease table for this rule and for overlap, so that its mistakes can't hide in them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    chaos::history::{LoggedChange, Scope},
    types::{AgentName, LeaseId, Mode, Name, Token},
};

/// A lease or a waiter.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    /// The change that granted or queued it.
    pub(super) changed: &'a LoggedChange,
    pub(super) agent: &'a AgentName,
    pub(super) scope: Scope<'a>,
    pub(super) mode: Mode,
    /// The index of the entry that first had the request.
    pub(super) arrival: u64,
}

impl<'a> Request<'a> {
    pub(super) fn id(&self) -> LeaseId {
        self.changed.lease_id
    }

    pub(super) fn is_plain(&self) -> bool {
        self.changed.set.is_none()
    }

    fn is_set(&self) -> bool {
        self.changed.set.as_ref().is_some_and(|set| !set.is_any)
    }

    /// What the waiter can be granted: all of its scope, or any one of its names.
    pub(super) fn choices(&self) -> Vec<Scope<'a>> {
        match &self.changed.set {
            Some(set) if set.is_any => set.names.iter().map(Scope::of_name).collect(),
            _ => vec![self.scope],
        }
    }

    fn shares_with(&self, other: &Self) -> bool {
        self.mode == Mode::Shared && other.mode == Mode::Shared
    }
}

/// Leases or waiters.
#[derive(Clone, Default)]
pub(super) struct Requests<'a> {
    /// Those of one name, in order. A history without sets needs no search.
    by_name: BTreeMap<&'a Name, Vec<Request<'a>>>,
    sets: Vec<Request<'a>>,
}

impl<'a> Requests<'a> {
    pub(super) fn insert(&mut self, request: Request<'a>) {
        match request.scope.plain_name() {
            Some(name) => self.by_name.entry(name).or_default().push(request),
            None => self.sets.push(request),
        }
    }

    /// Removes the request with this id, which has this name among others.
    pub(super) fn remove(&mut self, name: &Name, id: LeaseId) -> Option<Request<'a>> {
        let remove_from = |requests: &mut Vec<Request<'a>>| {
            let position = requests.iter().position(|request| request.id() == id)?;
            Some(requests.remove(position))
        };
        let removed = self.by_name.get_mut(name).and_then(remove_from);
        if self.by_name.get(name).is_some_and(Vec::is_empty) {
            self.by_name.remove(name);
        }
        removed.or_else(|| remove_from(&mut self.sets))
    }

    pub(super) fn has_sets(&self) -> bool {
        !self.sets.is_empty()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = Request<'a>> {
        self.by_name.values().flatten().chain(&self.sets).copied()
    }

    /// Those that cover a name of this scope, in the order of their arrival.
    pub(super) fn overlapping(&self, scope: Scope<'a>) -> Vec<Request<'a>> {
        let overlaps = |request: &Request<'a>| request.scope.overlaps(scope);
        let mut found: Vec<_> = match scope.plain_name() {
            Some(name) => {
                let of_name = self.by_name.get(name).into_iter().flatten();
                of_name.chain(&self.sets).copied().filter(overlaps).collect()
            }
            None => self.all().filter(overlaps).collect(),
        };
        found.sort_by_key(|request| request.arrival);
        found
    }
}

#[derive(Clone)]
pub(super) struct LockDelay<'a> {
    pub(super) until: Duration,
    /// The last holder.
    pub(super) agent: &'a AgentName,
    pub(super) token: Token,
}

#[derive(Clone, Default)]
pub(super) struct Queues<'a> {
    pub(super) holders: Requests<'a>,
    pub(super) waiters: Requests<'a>,
    pub(super) closed: BTreeMap<&'a Name, LockDelay<'a>>,
}

impl<'a> Queues<'a> {
    /// A name of this scope that is in a lock delay.
    pub(super) fn closed_name(&self, scope: Scope<'a>) -> Option<(&'a Name, &LockDelay<'a>)> {
        self.closed.iter().map(|(name, closed)| (*name, closed)).find(|(name, _)| scope.covers(name))
    }

    /// The leases that keep the request from holding this scope.
    pub(super) fn excluding(&self, request: &Request<'a>, scope: Scope<'a>) -> Vec<Request<'a>> {
        let mut holders = self.holders.overlapping(scope);
        let count = holders.len();
        holders.retain(|holder| !request.mode.is_compatible(holder.mode, count));
        holders
    }

    /// The earlier waiters that the request is behind, for this scope.
    pub(super) fn ahead_of(&self, request: &Request<'a>, scope: Scope<'a>) -> Vec<Request<'a>> {
        let mut waiters = self.waiters.overlapping(scope);
        waiters.retain(|waiter| {
            let is_same_queue = waiter.is_plain() && request.is_plain();
            waiter.arrival < request.arrival && (is_same_queue || !waiter.shares_with(request))
        });
        waiters
    }

    /// Whether no lease, no lock delay and no waiter keeps the request from this scope.
    pub(super) fn is_free_for(&self, request: &Request<'a>, scope: Scope<'a>) -> bool {
        !self.is_blocked(request, scope) && self.ahead_of(request, scope).is_empty()
    }

    fn is_blocked(&self, request: &Request<'a>, scope: Scope<'a>) -> bool {
        self.closed_name(scope).is_some() || !self.excluding(request, scope).is_empty()
    }

    /// Whether only waiters keep the request from this scope, which all wait for it.
    pub(super) fn must_pass(&self, request: &Request<'a>, scope: Scope<'a>) -> bool {
        let waits_for_it = |waiter: &Request<'a>| {
            !(request.is_plain() && waiter.is_plain()) && self.waits_for(waiter, request, |next| *next)
        };
        !self.is_blocked(request, scope) && self.ahead_of(request, scope).iter().all(waits_for_it)
    }

    /// Whether the request may pass this earlier waiter. The table may take a waiter for an exclusive one, if it asks for a
    /// permit or is behind a plain waiter. That saves it the walk through a whole queue.
    pub(super) fn may_pass(&self, request: &Request<'a>, waiter: &Request<'a>) -> bool {
        let widen = |next: &Request<'a>| {
            let is_behind_plain = self.ahead_of(next, next.scope).iter().any(Request::is_plain);
            let stays_shared = next.mode == Mode::Shared && !is_behind_plain;
            if stays_shared { *next } else { Request { mode: Mode::Exclusive, ..*next } }
        };
        !(request.is_plain() && waiter.is_plain()) && self.waits_for(waiter, request, widen)
    }

    /// Whether the waiter waits for the request. Each waiter on the way counts as what `count_as` returns for it.
    fn waits_for(
        &self,
        waiter: &Request<'a>,
        request: &Request<'a>,
        count_as: impl Fn(&Request<'a>) -> Request<'a>,
    ) -> bool {
        // The request may be new.
        let waiters: Vec<_> = self.waiters.all().chain([*request]).collect();
        let mut reached = BTreeSet::new();
        // Each waiter with whether later sets count. For a set, they do only after the way has led through another lease.
        let mut open = vec![(*waiter, request.is_plain())];
        while let Some((next, later_sets_count)) = open.pop() {
            if next.id() == request.id() {
                return true;
            }
            if !reached.insert((next.id(), later_sets_count)) {
                continue;
            }
            let next = count_as(&next);
            let mut leases = self.excluding(&next, next.scope);
            leases.retain(|lease| later_sets_count || !lease.is_set() || lease.arrival < waiter.arrival);
            let is_of_a_lease = |other: &&Request<'a>| {
                leases.iter().any(|lease| lease.changed.program == other.changed.program)
            };
            open.extend(waiters.iter().filter(is_of_a_lease).map(|other| (*other, true)));
            open.extend(self.ahead_of(&next, next.scope).into_iter().map(|other| (other, later_sets_count)));
        }
        false
    }
}
