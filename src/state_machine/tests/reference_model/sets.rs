//! The reference model, continued: leases that overlap, and the order of their waiters.

use super::*;

/// Whether a name or subtree covers a name.
fn covers(member: &SetMember, name: &Name) -> bool {
    member.name == *name || member.is_subtree && name.as_str().starts_with(&format!("{}/", member.name))
}

pub(super) fn overlap(one: &SetMember, other: &SetMember) -> bool {
    covers(one, &other.name) || covers(other, &one.name)
}

pub(super) fn are_shared(one: Mode, other: Mode) -> bool {
    one == Mode::Shared && other == Mode::Shared
}

/// The order in which the table reports what overlaps a member: plain names, then sets from the top down.
fn rank(member: &SetMember, lease: &ModelLease, own: &SetMember) -> (u8, Name) {
    let kind = match (lease.set.is_some(), covers(own, &member.name), own.is_subtree) {
        (false, ..) => 0,
        (true, true, is_subtree) => 1 + u8::from(is_subtree),
        (true, false, is_subtree) => 3 + u8::from(is_subtree),
    };
    (kind, own.name.clone())
}

impl ModelLease {
    pub(in crate::state_machine) fn members(&self) -> Vec<SetMember> {
        self.set.as_ref().map_or_else(|| vec![SetMember::plain(&self.name)], |set| set.members().to_vec())
    }

    pub(super) fn freed(&self) -> Vec<Freed> {
        let order = if self.token.is_some() { 0 } else { self.order };
        self.members().into_iter().map(|member| (member, self.mode, order)).collect()
    }

    pub(super) fn program(&self) -> Result<NodeId, AgentName> {
        self.program.clone().map_or(Ok(self.owner.node), Err)
    }

    pub(super) fn memory(&self) -> u64 {
        let each = if self.set.is_some() { 256 } else { 0 };
        let names: usize = self.members().iter().map(|member| each + member.name.as_str().len()).sum();
        let program = self.program.as_ref().map_or(0, |program| program.as_str().len());
        (1_024 + names + self.owner.agent.as_str().len() + self.metadata.len() + program) as u64
    }

    fn set_info(&self, name: &Name) -> Option<SetInfo> {
        let set = self.set.as_ref()?;
        let root = set.members().iter().find(|member| member.is_subtree && covers(member, name));
        let (size, is_any) = (set.members().len() as u32, self.is_any);
        Some(SetInfo { subtree: root.map(|root| root.name.clone()), size, is_any })
    }
}

impl ReferenceModel {
    /// The holders that cover a name by token, or its waiters in order.
    pub(in crate::state_machine) fn covering(&self, name: &Name, hold: bool) -> Vec<&ModelLease> {
        let is_covering = |l: &&ModelLease| l.members().iter().any(|member| covers(member, name));
        let mut found: Vec<_> =
            self.leases.iter().filter(|l| l.token.is_some() == hold).filter(is_covering).collect();
        found.sort_by_key(|l| l.token);
        found
    }

    pub(in crate::state_machine) fn position(&self, id: LeaseId) -> u64 {
        let waiter = self.find(id).unwrap();
        let at =
            |member: SetMember| self.covering(&member.name, false).iter().position(|l| l.id == id).unwrap();
        let positions = waiter.members().into_iter().map(at);
        1 + if waiter.is_any { positions.min() } else { positions.max() }.unwrap() as u64
    }

    pub(in crate::state_machine) fn holder_info(&self, name: &Name, lease: &ModelLease) -> HolderInfo {
        HolderInfo {
            agent: lease.owner.agent.clone(),
            node: lease.owner.node,
            token: lease.token.unwrap(),
            since: time(lease.since),
            ttl: Duration::from_millis(lease.ttl_ms),
            metadata: lease.metadata.clone(),
            revoked: lease.revocation.is_some(),
            waiters: self.covering(name, false).len() as u64,
            mode: lease.mode,
            holders: self.covering(name, true).len() as u64,
            age: Duration::ZERO,
            set: lease.set_info(name),
            waiter_ahead: None,
            watchdog: lease.watchdog,
            expires_in: None,
            slot: None,
        }
    }

    /// The leases that exclude a member, each with the deeper of the two names. `None` is a lock delay.
    pub(super) fn blockers(&self, member: &SetMember, mode: Mode) -> Vec<(Name, Option<&ModelLease>)> {
        let mut found = vec![];
        for lease in self.leases.iter().filter(|l| l.token.is_some()) {
            let fits = match lease.set {
                Some(_) => are_shared(mode, lease.mode),
                None => self.fits_plain_holders(&lease.name, mode, None),
            };
            for own in lease.members().iter().filter(|own| !fits && overlap(own, member)) {
                found.push((rank(member, lease, own), lease.token, Some(lease)));
            }
        }
        let delays = self.lock_delays.iter().filter(|(name, _)| covers(member, name));
        found.extend(delays.map(|(name, _)| ((0, name.clone()), None, None)));
        found.sort_by_key(|(rank, token, _)| (rank.clone(), *token));
        found.into_iter().map(|((_, name), _, lease)| (name.max(member.name.clone()), lease)).collect()
    }

    pub(super) fn is_blocked_by_set(&self, name: &Name, mode: Mode) -> bool {
        self.covering(name, true).iter().any(|l| l.set.is_some() && !are_shared(mode, l.mode))
    }

    /// The earlier waiters in the way of a member, each with the deeper name. A plain one counts as the first of its queue.
    fn ahead(&self, waiter: &ModelLease, member: &SetMember, mode: Mode) -> Vec<(Name, &ModelLease)> {
        let mut found = vec![];
        for other in self.leases.iter().filter(|l| l.token.is_none() && l.order < waiter.order) {
            let conflicts = match other.set {
                Some(_) => !are_shared(mode, other.mode),
                None => waiter.set.is_none() || !are_shared(waiter.mode, other.mode),
            };
            let first = if other.set.is_some() { other } else { self.waiters(&other.name)[0] };
            for own in other.members().iter().filter(|own| conflicts && overlap(own, member)) {
                found.push((rank(member, other, own), first));
            }
        }
        found.sort_by_key(|(rank, other)| (rank.clone(), other.order));
        found.into_iter().map(|((_, name), other)| (name.max(member.name.clone()), other)).collect()
    }

    /// The waiters that a waiter waits for, with itself, and the leases. At first, only sets up to `asked_max` count.
    fn awaited<'a>(&'a self, from: &'a ModelLease, asked_max: u64) -> Vec<&'a ModelLease> {
        let (mut waiters, mut leases, mut next) = (vec![(from, asked_max)], vec![], 0);
        while let Some(&(waiter, asked_max)) = waiters.get(next) {
            next += 1;
            let mode = if waiter.mode == Mode::Shared { Mode::Shared } else { Mode::Exclusive };
            let mut wanted: Vec<_> = waiter.members().into_iter().map(|member| (member, mode)).collect();
            let queues = wanted.iter().flat_map(|(member, _)| self.ahead(waiter, member, mode));
            let queues: Vec<_> = queues.filter(|(_, first)| first.set.is_none()).collect();
            wanted.extend(queues.iter().map(|(name, _)| (SetMember::plain(name), Mode::Exclusive)));
            for (member, mode) in wanted {
                let mut reached: Vec<_> = self
                    .ahead(waiter, &member, mode)
                    .into_iter()
                    .map(|(_, other)| (other, asked_max))
                    .collect();
                let holders = self.blockers(&member, mode).into_iter().filter_map(|(_, lease)| lease);
                for lease in holders.filter(|lease| lease.set.is_none() || lease.order <= asked_max) {
                    leases.push(lease);
                    let own =
                        self.leases.iter().filter(|l| l.token.is_none() && l.program() == lease.program());
                    reached.extend(own.map(|own| (own, u64::MAX)));
                }
                for (other, asked_max) in reached {
                    if !waiters.iter().any(|known| (known.0.id, known.1) == (other.id, asked_max)) {
                        waiters.push((other, asked_max));
                    }
                }
            }
        }
        waiters.into_iter().map(|(waiter, _)| waiter).chain(leases).collect()
    }

    /// Whether a request can be granted this member now.
    fn can_have(&self, waiter: &ModelLease, member: &SetMember) -> bool {
        let waits_for_it = |other: &ModelLease| {
            let awaited = self.awaited(other, if waiter.set.is_some() { other.order } else { u64::MAX });
            awaited.iter().any(|l| l.id == waiter.id || l.token.is_some() && l.program() == waiter.program())
        };
        self.blockers(member, waiter.mode).is_empty()
            && self.ahead(waiter, member, waiter.mode).iter().all(|(_, other)| waits_for_it(other))
    }

    /// The name that a request can be granted now; of a set, the first.
    pub(super) fn grantable(&self, waiter: &ModelLease) -> Option<Name> {
        let is_free = |member: &SetMember| self.can_have(waiter, member);
        if waiter.is_any {
            waiter.members().into_iter().find(is_free).map(|member| member.name)
        } else {
            waiter.members().iter().all(is_free).then(|| waiter.name.clone())
        }
    }

    /// What is in the way of a request that doesn't wait.
    pub(in crate::state_machine) fn obstacle(&self, request: &ModelLease) -> Option<Outcome> {
        let blocker =
            |l: &ModelLease, mode| l.members().iter().flat_map(|member| self.blockers(member, mode)).next();
        let ahead =
            |l: &ModelLease| l.members().iter().flat_map(|member| self.ahead(l, member, l.mode)).next();
        let own = blocker(request, if request.set.is_some() { request.mode } else { Mode::Exclusive });
        let (name, first) = match &own {
            Some((name, _)) => (name.clone(), None),
            None => ahead(request).map(|(name, first)| (name, Some(first)))?,
        };
        let mut chain = std::iter::successors(first, |waiter| ahead(waiter).map(|(_, next)| next));
        let (blocked, lease) = own.or_else(|| chain.find_map(|waiter| blocker(waiter, waiter.mode)))?;
        let Some(lease) = lease else {
            let lock_delay = self.lock_delay_info(&blocked)?;
            let is_set = request.set.is_some();
            return Some(if is_set {
                Outcome::SetInLockDelay { name, lock_delay }
            } else {
                Outcome::InLockDelay(lock_delay)
            });
        };
        let mut holder = Box::new(self.holder_info(&blocked, lease));
        if let Some(first) = first {
            (holder.waiter_ahead, holder.metadata, holder.set) =
                (Some(first.owner.agent.clone()), Bytes::new(), None);
        }
        Some(if request.set.is_some() { Outcome::SetHeld { name, holder } } else { Outcome::Held(holder) })
    }

    pub(super) fn has_waiting_sets(&self) -> bool {
        self.leases.iter().any(|l| l.set.is_some() && l.token.is_none())
    }

    /// Before format 7, a new waiter gives a turn to the plain waiters that it waits for, and if it closes a circle, to the sets.
    pub(super) fn grant_to_awaited(&mut self, entry: (u64, u64), new: &ModelLease, out: &mut Vec<Event>) {
        if self.version < 7
            && self.has_waiting_sets()
            && self.leases.iter().any(|l| l.token.is_some() && l.program() == new.program())
        {
            let awaited = self.awaited(new, u64::MAX);
            let is_circle = awaited.iter().any(|l| l.token.is_some() && l.program() == new.program());
            let awaited = awaited.iter().filter(|l| l.set.is_none() || is_circle).map(|l| l.id).collect();
            self.take_turns(entry, vec![], awaited, out);
        }
    }

    /// Gives a turn to these waiters, and to all that overlap what is free, in the order of the log.
    pub(super) fn take_turns(
        &mut self,
        (index, wall): (u64, u64),
        mut freed: Vec<Freed>,
        ids: Vec<LeaseId>,
        out: &mut Vec<Event>,
    ) {
        if self.version >= 7 {
            return self.give_first_turns((index, wall), &freed, out);
        }
        for waiter in self.leases.clone().into_iter().filter(|l| l.token.is_none()) {
            let is_open = |name: &Name| {
                let mode = self.holders(name).first().map_or(Mode::Shared, |first| first.mode);
                self.blockers(&SetMember::plain(name), mode).is_empty()
            };
            let has_fewer_turns = self.version >= 6 && waiter.set.is_some();
            let is_freed = |own: &SetMember| {
                let mut overlapping = freed.iter().filter(|(member, ..)| overlap(member, own));
                is_open(&own.name)
                    && overlapping.any(|(_, mode, _)| !(has_fewer_turns && are_shared(*mode, waiter.mode)))
                    && (!(has_fewer_turns && waiter.is_any) || self.can_have(&waiter, own))
            };
            let has_turn = ids.contains(&waiter.id) || waiter.members().iter().any(is_freed);
            let is_first = waiter.set.is_some() || self.waiters(&waiter.name)[0].id == waiter.id;
            let Some(name) = self.grantable(&waiter).filter(|_| has_turn && is_first) else { continue };
            let at = self.leases.iter().position(|l| l.id == waiter.id).unwrap();
            let is_granted = self.grant(at, &name, wall, true, out).is_some();
            if !is_granted {
                self.remove_waiter(index, waiter.id, FinalState::OutOfTokens, out);
            }
            if !is_granted || waiter.set.is_none() || waiter.is_any {
                freed.extend(waiter.members().into_iter().map(|member| (member, Mode::Exclusive, 0)));
            }
        }
    }
}
