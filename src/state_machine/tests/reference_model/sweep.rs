//! The reference model, continued: the turns from format 7 on, and the leader's sweep.
//!
//! Its tables are too small to reach the budget of the turns.

use super::{
    sets::{are_shared, overlap},
    *,
};

impl ModelLease {
    /// The parts of which it needs one.
    fn choices(&self) -> Vec<Vec<SetMember>> {
        if self.is_any {
            self.members().into_iter().map(|member| vec![member]).collect()
        } else {
            vec![self.members()]
        }
    }

    /// Whether this lease or waiter is in the way of these members of a request.
    fn conflicts_with(&self, request: &Self, members: &[SetMember]) -> bool {
        let is_same_queue = self.token.is_none() && self.set.is_none() && request.set.is_none();
        (is_same_queue || !are_shared(self.mode, request.mode))
            && self.members().iter().any(|own| members.iter().any(|member| overlap(own, member)))
    }
}

impl ReferenceModel {
    fn all_waiters(&self) -> impl Iterator<Item = &ModelLease> {
        self.leases.iter().filter(|l| l.token.is_none())
    }

    fn is_excluded(&self, request: &ModelLease, members: &[SetMember]) -> bool {
        members.iter().any(|member| !self.blockers(member, request.mode).is_empty())
    }

    fn in_the_way(&self, request: &ModelLease, members: &[SetMember]) -> Vec<&ModelLease> {
        self.all_waiters().filter(|l| l.order < request.order && l.conflicts_with(request, members)).collect()
    }

    /// The first choice that no lease excludes, and in which the request passes all waiters: its number and its first name.
    fn first_choice(
        &self,
        request: &ModelLease,
        passes: impl Fn(u16, &ModelLease) -> bool,
    ) -> Option<(u16, Name)> {
        let is_free = |(choice, members): &(u16, Vec<SetMember>)| {
            let may_pass = |other: &&ModelLease| {
                (request.set.is_some() || other.set.is_some()) && passes(*choice, other)
            };
            !self.is_excluded(request, members) && self.in_the_way(request, members).iter().all(may_pass)
        };
        (0..).zip(request.choices()).find(is_free).map(|(choice, members)| (choice, members[0].name.clone()))
    }

    /// The name that `apply` grants to a request; of a set, the first.
    pub(super) fn free_name(&self, request: &ModelLease, verdict: Option<Verdict>) -> Option<Name> {
        self.first_choice(request, |choice, _| verdict == Some(Verdict::Passes { choice }))
            .map(|(_, name)| name)
    }

    /// The answer to a request that doesn't wait, if it is a lease or a lock delay on its own names.
    fn own_obstacle(&self, request: &ModelLease) -> Option<Outcome> {
        let mode = if request.set.is_some() { request.mode } else { Mode::Exclusive };
        let is_blocked = request.members().iter().any(|member| !self.blockers(member, mode).is_empty());
        self.obstacle(request).filter(|_| is_blocked)
    }

    /// The answer to a request that doesn't wait and is not granted, and whether that uses up its lease id.
    pub(super) fn refusal(
        &self,
        a: &Acquire,
        request: &ModelLease,
        verdict: Option<Verdict>,
    ) -> (Outcome, bool) {
        let is_judged = verdict == Some(Verdict::Stays);
        let could_pass = self.first_choice(request, |_, _| true).is_some();
        match self.own_obstacle(request) {
            Some(obstacle) if is_judged || !could_pass => (obstacle, true),
            _ => (Outcome::BehindWaiters(Box::new(a.clone())), is_judged),
        }
    }

    /// The answer to a copy of a refused request.
    pub(super) fn second_refusal(
        &self,
        a: &Acquire,
        request: &ModelLease,
        verdict: Option<Verdict>,
    ) -> Option<Outcome> {
        if self.version < 7 {
            return self.obstacle(request);
        }
        let is_behind = !a.wait
            && verdict.is_none_or(|verdict| verdict == Verdict::Stays)
            && !self.in_the_way(request, &request.members()).is_empty();
        self.own_obstacle(request).or(is_behind.then(|| Outcome::BehindWaiters(Box::new(a.clone()))))
    }

    fn grant_or_end(&mut self, (index, wall): (u64, u64), id: LeaseId, name: &Name, out: &mut Vec<Event>) {
        let at = self.leases.iter().position(|l| l.id == id).unwrap();
        if self.grant(at, name, wall, true, out).is_none() {
            self.remove_waiter(index, id, FinalState::OutOfTokens, out);
        }
    }

    /// Gives a turn to the first waiter of each line that overlaps what is free, if that was in its way.
    pub(super) fn give_first_turns(&mut self, entry: (u64, u64), freed: &[Freed], out: &mut Vec<Event>) {
        let has_turn = |waiter: &&ModelLease| {
            waiter.members().iter().any(|own| {
                let is_in_line =
                    |l: &&ModelLease| l.set.is_some() == waiter.set.is_some() && l.members().contains(own);
                let gains = |(member, _, order): &Freed| {
                    let common = SetMember::plain((&own.name).max(&member.name));
                    overlap(own, member) && *order < waiter.order && !self.is_excluded(waiter, &[common])
                };
                self.all_waiters().find(is_in_line).unwrap().id == waiter.id && freed.iter().any(gains)
            })
        };

        for waiter in self.all_waiters().filter(has_turn).cloned().collect::<Vec<_>>() {
            let has_no_sets = self.covering(&waiter.name, false).iter().all(|l| l.set.is_none());
            let turns = if has_no_sets {
                self.waiters(&waiter.name).into_iter().cloned().collect()
            } else {
                vec![waiter]
            };
            for waiter in turns {
                if let Some(name) = self.free_name(&waiter, None) {
                    self.grant_or_end(entry, waiter.id, &name, out);
                }
            }
        }
    }

    pub(super) fn grant_swept(
        &mut self,
        entry: (u64, u64),
        grants: &[(LeaseId, u16)],
        out: &mut Vec<Event>,
    ) -> bool {
        if self.version < 7 || grants.len() > 512 {
            return false;
        }
        for (id, choice) in grants {
            let Some(waiter) = self.all_waiters().find(|l| l.id == *id).cloned() else { continue };
            let Some(members) = waiter.choices().into_iter().nth(usize::from(*choice)) else { return false };
            let is_first = waiter.set.is_some() || self.waiters(&waiter.name)[0].id == *id;
            if !is_first || self.is_excluded(&waiter, &members) {
                return false;
            }
            self.grant_or_end(entry, *id, &members[0].name, out);
        }
        true
    }

    /// Whether a waiter waits for a request, directly or through others.
    fn waits_for(&self, from: &ModelLease, request: &ModelLease) -> bool {
        // Each waiter comes with whether the sets count that have asked after the first one.
        let (mut reached, mut next) = (vec![(from, request.set.is_none())], 0);
        while let Some(&(waiter, later_sets_count)) = reached.get(next) {
            next += 1;
            let members = waiter.members();
            let mut found: Vec<_> =
                self.in_the_way(waiter, &members).into_iter().map(|l| (l, later_sets_count)).collect();
            for lease in
                self.leases.iter().filter(|l| l.token.is_some() && l.conflicts_with(waiter, &members))
            {
                if later_sets_count || lease.set.is_none() || lease.order < from.order {
                    let own = self.all_waiters().chain([request]).filter(|l| l.program() == lease.program());
                    found.extend(own.map(|own| (own, true)));
                }
            }
            for (other, counts) in found {
                if !reached.iter().any(|known| (known.0.id, known.1) == (other.id, counts)) {
                    reached.push((other, counts));
                }
            }
        }
        reached.iter().any(|(waiter, _)| waiter.id == request.id)
    }

    /// What a sweep finds: the grants, and the verdict on a new request.
    pub(in crate::state_machine) fn sweep(
        &self,
        new: Option<&Acquire>,
    ) -> (Vec<(LeaseId, u16)>, Option<Verdict>) {
        let (mut after, mut grants) = (self.clone(), vec![]);
        for waiter in self.all_waiters() {
            if let Some((choice, name)) = after.first_choice(waiter, |_, other| self.waits_for(other, waiter))
            {
                grants.push((waiter.id, choice));
                after.last_token = Some(0);
                after.grant_or_end((0, 0), waiter.id, &name, &mut vec![]);
            }
        }

        let verdict = new.map(|a| {
            // No lease id has two places, so a copy of a waiter's request must count as another one.
            let request = ModelLease { id: LeaseId::from_bits(0), ..ModelLease::new(a, u64::MAX, None) };
            let choice = after.first_choice(&request, |_, other| self.waits_for(other, &request));
            choice.map_or(Verdict::Stays, |(choice, _)| Verdict::Passes { choice })
        });
        (grants, verdict)
    }
}
