//! What is in the way of a request: leases and lock delays that it can't be held with (rule L1), and earlier waiters (rule
//! L6).
//!
//! Two requests conflict if they cover a common name, and are not both shared. Permits of one name are the exception: several
//! can be held together, but their waiters keep their order.

use std::sync::Arc;

use super::{Lane, SWEEP_VERSION, SetLease, SetWaiter, index::below, programs::Program};
use crate::{
    runtime::injected_bug::injected,
    state_machine::{
        Acquire, LeaseLocation, LeaseRecord, LeaseTable, LockDelay, NameState, Verdict, WaitQueue, Waiter,
    },
    types::{LeaseId, Mode, Name, NameSet, SetMember},
};

/// What an acquire or a waiter asks for.
#[derive(Debug, Clone)]
pub(crate) struct Demand {
    pub(super) lease_id: LeaseId,
    names: Names,
    pub(super) mode: Mode,
    pub(super) program: Program,
    /// The index of its log entry. Waiters with a smaller one are earlier.
    pub(super) order: u64,
}

#[derive(Debug, Clone)]
enum Names {
    Plain(SetMember),
    Set(NameSet),
}

impl Demand {
    /// A new request is behind all waiters.
    pub(crate) fn of_new(acquire: &Acquire) -> Self {
        Self {
            lease_id: acquire.lease_id,
            names: acquire
                .set
                .clone()
                .map_or_else(|| Names::Plain(SetMember::plain(&acquire.name)), Names::Set),
            mode: acquire.mode,
            program: Program::new(&acquire.owner, acquire.program.as_ref()),
            order: u64::MAX,
        }
    }

    pub(super) fn of_plain(name: &Name, waiter: &Waiter) -> Self {
        Self::of_waiter(Names::Plain(SetMember::plain(name)), waiter)
    }

    pub(super) fn of_set(waiter: &SetWaiter) -> Self {
        Self::of_waiter(Names::Set(waiter.set.clone()), &waiter.waiter)
    }

    /// What a lease has asked for. A plain one counts as earlier than all waiters.
    pub(super) fn of_holder(name: &Name, lease: &LeaseRecord) -> Self {
        let names = Names::Plain(SetMember::plain(name));
        Self { lease_id: lease.lease_id, names, mode: lease.mode, program: lease.program(), order: 0 }
    }

    pub(super) fn of_set_lease(held: &SetLease) -> Self {
        let names = Names::Set(held.set.clone());
        Self { names, order: held.asked_at_index, ..Self::of_holder(held.set.first(), &held.lease) }
    }

    /// A lock delay excludes the same as an exclusive lease.
    pub(super) fn of_lock_delay(name: &Name, delay: &LockDelay) -> Self {
        let names = Names::Plain(SetMember::plain(name));
        let program = Program::new(&delay.owner, None);
        Self { lease_id: delay.lease_id, names, mode: Mode::Exclusive, program, order: 0 }
    }

    fn of_waiter(names: Names, waiter: &Waiter) -> Self {
        let (lease_id, mode, order) = (waiter.lease_id, waiter.mode, waiter.queued_at_index);
        Self { lease_id, names, mode, program: waiter.program(), order }
    }

    /// A waiter for a permit waits for all holders of its name.
    pub(super) fn search_mode(&self) -> Mode {
        if self.mode == Mode::Shared { Mode::Shared } else { Mode::Exclusive }
    }

    pub(super) fn members(&self) -> &[SetMember] {
        match &self.names {
            Names::Plain(member) => std::slice::from_ref(member),
            Names::Set(set) => set.members(),
        }
    }

    /// Its name, if it has no set.
    pub(super) fn plain_name(&self) -> Option<&Name> {
        match &self.names {
            Names::Plain(member) => Some(&member.name),
            Names::Set(_) => None,
        }
    }

    /// The parts of which it needs one: all of its members together, or each alone.
    pub(super) fn choices(&self) -> impl Iterator<Item = &[SetMember]> {
        self.members().chunks(if self.is_any() { 1 } else { usize::MAX })
    }

    pub(super) fn is_any(&self) -> bool {
        matches!(&self.names, Names::Set(set) if set.is_any())
    }
}

/// A lease or a lock delay in the way of a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Blocker<'a> {
    Lease(&'a LeaseRecord),
    Set(&'a SetLease),
    LockDelay,
}

impl Blocker<'_> {
    /// The program that holds it. Sets count only if they have asked up to this index.
    pub(super) fn program(self, asked_max: u64) -> Option<Program> {
        match self {
            Self::Lease(lease) => Some(lease.program()),
            Self::Set(held) => (held.asked_at_index <= asked_max).then(|| held.lease.program()),
            Self::LockDelay => None,
        }
    }
}

fn conflicts(mode: Mode, other: Mode) -> bool {
    mode != Mode::Shared || other != Mode::Shared
}

impl LeaseTable {
    pub(super) fn demand_of(&self, id: &LeaseId) -> Option<Demand> {
        match self.locations.get(id)? {
            LeaseLocation::Waiter(name, ticket) => {
                Some(Demand::of_plain(name, self.names.get(name)?.queue.get(*ticket)?))
            }
            LeaseLocation::SetWaiter(order) => Some(Demand::of_set(self.sets.waiters.get(order)?)),
            LeaseLocation::Holder(..) | LeaseLocation::SetHolder(_) => None,
        }
    }

    /// The plain names in the table that this name or subtree covers.
    fn names_in<'a>(
        &'a self,
        member: &SetMember,
    ) -> impl Iterator<Item = (&'a Name, &'a Arc<NameState>)> + use<'a> {
        self.names.get_key_value(&member.name).into_iter().chain(below(&self.names, member))
    }

    /// The queues of the plain names that this name or subtree covers.
    pub(super) fn queues_in<'a>(
        &'a self,
        member: &SetMember,
    ) -> impl Iterator<Item = (&'a Name, &'a WaitQueue)> + use<'a> {
        let names = self
            .queued_names
            .get_key_value(&member.name)
            .into_iter()
            .chain(below(&self.queued_names, member));
        names.filter_map(|(name, ())| Some((name, &self.names.get(name)?.queue)))
    }

    /// The leases and lock delays that exclude a lease of this mode, each with a name that both cover.
    pub(super) fn blockers<'a>(
        &'a self,
        member: &'a SetMember,
        mode: Mode,
    ) -> impl Iterator<Item = (&'a Name, Blocker<'a>)> {
        let closed = self.names_in(member).filter(move |(_, state)| !state.can_grant(mode));
        let plain = closed.flat_map(|(name, state)| {
            let lock_delay = state.lock_delay.iter().map(|_| Blocker::LockDelay);
            state.holders.iter().map(Blocker::Lease).chain(lock_delay).map(move |blocker| (name, blocker))
        });
        plain.chain(self.blocking_sets(member, mode))
    }

    pub(super) fn blocking_sets<'a>(
        &'a self,
        member: &'a SetMember,
        mode: Mode,
    ) -> impl Iterator<Item = (&'a Name, Blocker<'a>)> {
        self.sets.held.overlapping(member).flat_map(move |lane| {
            // One of the two begins with the other, so the larger one is the deeper one.
            let name = lane.name.max(&member.name);
            let leases = lane.keys_from(0).filter_map(|token| self.sets.leases.get(&token));
            // All leases of a lane have one mode.
            leases
                .take_while(move |held| conflicts(mode, held.lease.mode))
                .map(move |held| (name, Blocker::Set(held)))
        })
    }

    /// Whether a lease on a set excludes a plain lease of this mode.
    pub(crate) fn is_blocked_by_set(&self, name: &Name, mode: Mode) -> bool {
        !self.sets.leases.is_empty() && self.blocking_sets(&SetMember::plain(name), mode).next().is_some()
    }

    pub(super) fn is_blocked(&self, members: &[SetMember], mode: Mode) -> bool {
        injected!(PartialGrant => let members = &members[..1]);
        members.iter().any(|member| {
            // A shared lease on the same subtree saves the look at everything below it, for each of thousands of readers.
            let may_join = member.is_subtree
                && mode == Mode::Shared
                && self.sets.held.lane(member.name.as_str(), true).is_some_and(Lane::has_shared);
            !may_join && self.blockers(member, mode).next().is_some()
        })
    }

    /// The first waiters of the plain queues in which an earlier waiter conflicts with a request. A queue is in the way of a
    /// plain request for its name whatever the modes are.
    pub(super) fn queues_ahead<'a>(
        &'a self,
        member: &SetMember,
        demand: &Demand,
    ) -> impl Iterator<Item = (&'a Name, &'a Waiter)> + use<'a> {
        let (order, mode) = (demand.order, demand.plain_name().map_or(demand.mode, |_| Mode::Exclusive));
        self.queues_in(member).filter_map(move |(name, queue)| {
            let mut earlier = queue.iter().take_while(|waiter| waiter.queued_at_index < order);
            earlier.any(|waiter| conflicts(mode, waiter.mode)).then_some((name, queue.first()?))
        })
    }

    /// The waiting sets from this range of the log that conflict with a request.
    pub(super) fn sets_ahead<'a>(
        &'a self,
        member: &'a SetMember,
        mode: Mode,
        orders: std::ops::Range<u64>,
    ) -> impl Iterator<Item = (&'a Name, &'a SetWaiter)> {
        let (from, before) = (orders.start, orders.end);
        injected!(SetOvertaken => let before = 0);
        self.sets.wanted.overlapping(member).flat_map(move |lane| {
            let earlier = lane.conflicting_from(from, mode).take_while(move |order| *order < before);
            let name = lane.name.max(&member.name);
            earlier.filter_map(move |order| Some((name, &**self.sets.waiters.get(&order)?)))
        })
    }

    /// An earlier waiter that conflicts with these members of a request, with a name that both cover. A plain queue counts as its
    /// first waiter.
    pub(super) fn first_waiter_ahead<'a>(
        &'a self,
        members: &'a [SetMember],
        demand: &'a Demand,
    ) -> Option<(&'a Name, Demand)> {
        members.iter().find_map(move |member| {
            let queues =
                self.queues_ahead(member, demand).map(|(name, first)| (name, Demand::of_plain(name, first)));
            let sets = self.sets_ahead(member, demand.mode, 0..demand.order);
            queues.chain(sets.map(|(name, other)| (name, Demand::of_set(other)))).next()
        })
    }

    pub(super) fn has_waiter_ahead(&self, members: &[SetMember], demand: &Demand) -> bool {
        // The sets first: many shared waiters are in a plain queue only behind one of those, or behind a lease.
        members.iter().any(|member| self.sets_ahead(member, demand.mode, 0..demand.order).next().is_some())
            || members.iter().any(|member| self.queues_ahead(member, demand).next().is_some())
    }

    /// The first choice of a request that no lease, no lock delay and no earlier waiter is in the way of. With the leader's
    /// verdict, one choice passes the waiters.
    pub(super) fn free_choice<'a>(
        &self,
        demand: &'a Demand,
        verdict: Option<Verdict>,
    ) -> Option<&'a [SetMember]> {
        let is_free = |&(choice, members): &(u16, &[SetMember])| {
            let passes = verdict == Some(Verdict::Passes { choice });
            !self.is_blocked(members, demand.mode) && (passes || !self.has_waiter_ahead(members, demand))
        };
        (0..).zip(demand.choices()).find(is_free).map(|(_, members)| members)
    }

    /// The members that a new request is granted at once: all, or one of them if it asks for any.
    pub(in crate::state_machine) fn choice_of_new<'a>(
        &self,
        demand: &'a Demand,
        verdict: Option<Verdict>,
    ) -> Option<&'a [SetMember]> {
        if self.version() < SWEEP_VERSION {
            self.passable_choice(demand, &mut None)
        } else {
            self.free_choice(demand, verdict)
        }
    }
}
