//! The reference model, continued: whether an acquire is granted, queued or refused.

use super::*;

impl ModelLease {
    pub(in crate::state_machine) fn new(a: &Acquire, index: u64, tick: Option<u64>) -> Self {
        Self {
            name: a.set.as_ref().map_or(&a.name, NameSet::first).clone(),
            set: a.set.clone(),
            is_any: a.set.as_ref().is_some_and(NameSet::is_any),
            program: a.program.clone(),
            order: index,
            id: a.lease_id,
            owner: a.owner.clone(),
            ttl_ms: a.ttl_ms,
            metadata: a.metadata.clone(),
            token: None,
            since: 0,
            revocation: None,
            last_failed_transfer: 0,
            mode: a.mode,
            delay_ms: a.lock_delay_ms,
            period_ms: a.period_ms,
            retry_failed: a.retry_failed,
            tick,
            watchdog: a.watchdog,
        }
    }
}

impl ReferenceModel {
    pub(super) fn acquire(
        &mut self,
        index: u64,
        wall: u64,
        a: &Acquire,
        verdict: Option<Verdict>,
        out: &mut Vec<Event>,
    ) -> Outcome {
        if a.ttl_ms == 0 || a.ttl_ms > 86_400_000 {
            return Outcome::Refused(CommandError::Ttl { ttl_ms: a.ttl_ms });
        }
        if a.metadata.len() > 4096 {
            return Outcome::Refused(CommandError::Metadata { bytes: a.metadata.len() as u64 });
        }
        match a.mode {
            Mode::Permits { of } if of == 0 || of > 100_000 => {
                return Outcome::Refused(CommandError::Permits { of });
            }
            mode if a.lock_delay_ms > 86_400_000 || (a.lock_delay_ms > 0 && mode != Mode::Exclusive) => {
                let error = CommandError::LockDelay { lock_delay_ms: a.lock_delay_ms, mode };
                return Outcome::Refused(error);
            }
            mode if a.period_ms > 31_622_400_000 || (a.period_ms > 0 && mode != Mode::Exclusive) => {
                return Outcome::Refused(CommandError::Period { period_ms: a.period_ms, mode });
            }
            _ => {}
        }
        let is_any = a.set.as_ref().is_some_and(NameSet::is_any);
        if let Some(set) = &a.set
            && (a.period_ms > 0 || !is_any && (a.lock_delay_ms > 0 || matches!(a.mode, Mode::Permits { .. })))
        {
            let error = set.check_options(a.mode, a.lock_delay_ms > 0, a.period_ms > 0).unwrap_err();
            return Outcome::Refused(CommandError::InvalidSet(error.to_string()));
        }
        if let Some(lease) = self.find(a.lease_id) {
            let has_same_names = match &a.set {
                Some(set) if lease.is_any && lease.token.is_some() => {
                    is_any && set.members().iter().any(|member| member.name == lease.name)
                }
                Some(set) => lease.set.as_ref() == Some(set),
                None => lease.set.is_none() && !lease.is_any && lease.name == a.name,
            };
            if !has_same_names || lease.owner.agent != a.owner.agent {
                return Outcome::Refused(CommandError::LeaseIdTaken);
            }
            return self.answer(a.lease_id, false);
        }
        let tick = (self.version >= 4 && a.period_ms > 0).then(|| wall.saturating_sub(a.late_ms).max(1));
        let new = ModelLease::new(a, index, tick);
        let started_delay = self.lock_delays.iter().any(|(_, delay)| delay.lease_id == a.lease_id);
        let state = self.final_state(a.lease_id).or(started_delay.then_some(FinalState::Expired));
        let can_run = self.can_run(&a.name, a.lease_id, a.period_ms, a.retry_failed, tick.unwrap_or(wall));
        let ran = self.run_in_the_way(&a.name, a.period_ms).filter(|_| !can_run);
        match (
            state,
            ran.map(|run| Outcome::AlreadyRan(Box::new(run)))
                .or_else(|| self.second_refusal(a, &new, verdict)),
        ) {
            (Some(FinalState::Refused), Some(outcome)) => return outcome,
            (Some(state), _) => return Outcome::AlreadyEnded { state },
            (None, _) => {}
        }
        if a.seen < self.horizon(a.lease_id) {
            return Outcome::TooOld { horizon: self.horizon(a.lease_id) };
        }
        let is_valid = a.seen < index && self.last_token.is_some();
        if is_valid && a.period_ms > 0 {
            self.update_runs(wall, &a.name);
            self.note_attempt(a);
        }
        let can_run = self.can_run(&a.name, a.lease_id, a.period_ms, a.retry_failed, tick.unwrap_or(wall));
        let has_run = self.runs.iter().any(|run| run.name == a.name);
        let names: usize = self.leases.iter().chain([&new]).map(|l| l.members().len()).sum();
        let full = names + self.lock_delays.len() > self.limits.leases;
        let used = self.memory_used();
        let needed = new.memory() + if a.period_ms > 0 { 1_664 } else { 0 };
        let in_line = |member: &SetMember| {
            let is_in_line =
                |l: &&ModelLease| l.set.is_some() == a.set.is_some() && l.members().contains(member);
            self.leases.iter().filter(|l| l.token.is_none()).filter(is_in_line).count()
        };
        let queue = new.members().iter().map(in_line).max().unwrap();
        let delay = self.lock_delay(&a.name).filter(|_| a.set.is_none());
        let has_delay = delay.is_some();
        let granted = match delay {
            Some(delay) => {
                let is_last_holder = delay.revocation.is_none() && delay.owner.agent == a.owner.agent;
                (is_last_holder && self.version < 7).then(|| a.name.clone())
            }
            None if self.version >= 7 => self.free_name(&new, verdict),
            None => self.grantable(&new).filter(|_| a.set.is_some() || queue == 0),
        };
        let free = granted.is_some();
        let refusal = if a.seen >= index {
            Some(Outcome::Refused(CommandError::SeenAhead { seen: a.seen, index }))
        } else if self.last_token.is_none() {
            Some(Outcome::Refused(CommandError::NotBootstrapped))
        } else if a.set.is_some() && self.version < 4 {
            Some(Outcome::Refused(CommandError::NoSetsYet))
        } else if !can_run {
            Some(Outcome::AlreadyRan(Box::new(self.run_in_the_way(&a.name, a.period_ms).unwrap())))
        } else if !free && !a.wait && self.version < 7 {
            self.obstacle(&new)
        } else if !free && !a.wait {
            match self.refusal(a, &new, verdict) {
                (refusal, true) => Some(refusal),
                (undecided, false) => return undecided,
            }
        } else if full {
            Some(Outcome::Refused(CommandError::TableFull { max: self.limits.leases as u64 }))
        } else if !free && queue >= self.limits.waiters_per_name {
            Some(Outcome::Refused(CommandError::QueueFull { max: self.limits.waiters_per_name as u64 }))
        } else if free && self.next_token().is_none() {
            Some(Outcome::Refused(CommandError::OutOfTokens))
        } else if a.period_ms > 0 && !has_run && self.run_count() >= self.limits.runs {
            Some(Outcome::Refused(CommandError::RunsFull { max: self.limits.runs as u64 }))
        } else if used + needed > self.memory_budget {
            Some(Outcome::Refused(CommandError::MemoryUsedUp { used, budget: self.memory_budget }))
        } else {
            None
        };
        if let Some(refusal) = refusal {
            self.remember(index, a.lease_id, FinalState::Refused);
            return refusal;
        }
        self.leases.push(new.clone());
        let Some(name) = granted else {
            let (name, lease_id, set) = (new.name.clone(), a.lease_id, a.set.clone());
            out.push(Event::Queued { name, lease_id, owner: a.owner.clone(), ttl_ms: a.ttl_ms, set });
            self.grant_to_awaited((index, wall), &new, out);
            return self.answer(a.lease_id, self.version >= 8);
        };
        if has_delay {
            self.end_lock_delay(&name, out);
        }
        self.grant(self.leases.len() - 1, &name, wall, false, out).unwrap();
        if has_delay {
            self.grant_to_chosen_then_next((index, wall), &name, None, out);
        }
        self.answer(a.lease_id, self.version >= 8)
    }

    /// The answer for a lease id that was granted or queued.
    fn answer(&self, id: LeaseId, is_first: bool) -> Outcome {
        match self.find(id) {
            Some(&ModelLease { token: Some(token), is_any: true, ref name, .. }) => {
                Outcome::GrantedAny { name: name.clone(), token, is_first }
            }
            Some(&ModelLease { token: Some(token), .. }) => Outcome::Granted { token, is_first },
            Some(_) => Outcome::Queued { position: self.position(id) },
            None => Outcome::Refused(CommandError::OutOfTokens),
        }
    }
}
