//! A reference model of the lease table: the same rules over plain vectors, written to be obviously right
//! instead of fast.
//!
//! It answers every question by searching through everything. It shares commands, outcomes and events with
//! the table, but no logic. Its limits are numbers of its own.

#![expect(clippy::unwrap_used, reason = "tests and the fuzzer use it: a panic reports the failure")]

mod acquire;
mod runs;
mod sets;
mod sweep;

use std::time::Duration;

use bytes::Bytes;

use self::runs::{ModelRun, time};
use super::{outcome::CommandError, *};
use crate::types::{NameSet, NodeId, SetInfo, SetMember};

/// A lease id that holds a name (with a token) or waits for it (without).
#[derive(Debug, Clone)]
pub(super) struct ModelLease {
    /// With a set, its first name.
    pub(super) name: Name,
    /// `None` after the grant of any one name.
    set: Option<NameSet>,
    is_any: bool,
    program: Option<AgentName>,
    /// The index of its acquire.
    pub(super) order: u64,
    pub(super) id: LeaseId,
    owner: Owner,
    pub(super) ttl_ms: u64,
    metadata: Bytes,
    pub(super) token: Option<Token>,
    since: u64,
    revocation: Option<Revocation>,
    pub(super) last_failed_transfer: u64,
    pub(super) mode: Mode,
    delay_ms: u64,
    period_ms: u64,
    retry_failed: bool,
    tick: Option<u64>,
    watchdog: Option<bool>,
}

/// A member of something that has ended, the mode of its set, and its index if it was a waiter.
type Freed = (SetMember, Mode, u64);

/// Everything lives in vectors, in the order in which it came.
#[derive(Debug, Clone)]
pub(super) struct ReferenceModel {
    pub(super) limits: TableLimits,
    pub(super) last_token: Option<u64>,
    pub(super) leases: Vec<ModelLease>,
    pub(super) lock_delays: Vec<(Name, LockDelay)>,
    runs: Vec<ModelRun>,
    /// The format version of the cluster.
    pub(super) version: u8,
    /// The ended lease ids that are remembered, with the index.
    pub(super) ended: Vec<(u64, LeaseId, FinalState)>,
    /// The other ended lease ids, with the index, and the format version in which they were forgotten.
    forgotten: Vec<(u64, LeaseId, u8)>,
    /// In bytes.
    pub(super) memory_budget: u64,
    /// The index of the entry that set it.
    budget_set_at: u64,
}

/// From format version 5 on, the ended ids of retries have a list of their own.
fn share_list(one: LeaseId, other: LeaseId, version: u8) -> bool {
    version < 5 || one.is_retry() == other.is_retry()
}

impl ReferenceModel {
    pub(super) fn new(limits: TableLimits) -> Self {
        Self {
            limits,
            last_token: None,
            leases: vec![],
            lock_delays: vec![],
            runs: vec![],
            version: 1,
            ended: vec![],
            forgotten: vec![],
            memory_budget: 268_435_456,
            budget_set_at: 0,
        }
    }

    pub(super) fn memory_used(&self) -> u64 {
        let delays = self
            .lock_delays
            .iter()
            .map(|(name, delay)| 1_024 + name.as_str().len() + delay.owner.agent.as_str().len());
        let entries = self.leases.iter().map(ModelLease::memory).sum::<u64>() + delays.sum::<usize>() as u64;
        entries + 1_664 * self.run_count() as u64
    }

    pub(super) fn find(&self, id: LeaseId) -> Option<&ModelLease> {
        self.leases.iter().find(|l| l.id == id)
    }

    /// The plain holders of a name, by token.
    pub(super) fn holders(&self, name: &Name) -> Vec<&ModelLease> {
        let mut holders: Vec<_> =
            self.leases.iter().filter(|l| l.set.is_none() && l.name == *name && l.token.is_some()).collect();
        holders.sort_by_key(|l| l.token);
        holders
    }

    pub(super) fn lock_delay(&self, name: &Name) -> Option<&LockDelay> {
        self.lock_delays.iter().find(|(of, _)| of == name).map(|(_, delay)| delay)
    }

    /// Whether a lease of this mode is compatible with the holders of this name, without the one with the id
    /// `except`.
    fn is_compatible(&self, name: &Name, mode: Mode, except: Option<LeaseId>) -> bool {
        self.fits_plain_holders(name, mode, except) && !self.is_blocked_by_set(name, mode)
    }

    fn fits_plain_holders(&self, name: &Name, mode: Mode, except: Option<LeaseId>) -> bool {
        let others: Vec<_> = self.holders(name).into_iter().filter(|l| Some(l.id) != except).collect();
        match mode {
            _ if others.is_empty() => true,
            Mode::Exclusive => false,
            Mode::Shared => others.iter().all(|l| l.mode == Mode::Shared),
            Mode::Permits { of } => others.len() < of as usize && others.iter().all(|l| l.mode == mode),
        }
    }

    pub(super) fn waiters(&self, name: &Name) -> Vec<&ModelLease> {
        self.leases.iter().filter(|l| l.set.is_none() && l.name == *name && l.token.is_none()).collect()
    }

    /// The first waiter of this agent.
    fn waiter_of(&self, name: &Name, agent: &AgentName) -> Option<LeaseId> {
        self.waiters(name).iter().find(|w| w.owner.agent == *agent).map(|w| w.id)
    }

    /// Remembers an ended lease id. If its list is too long then, the oldest id in it is forgotten.
    fn remember(&mut self, index: u64, id: LeaseId, state: FinalState) {
        self.ended.push((index, id, state));

        let list: Vec<usize> =
            (0..self.ended.len()).filter(|at| share_list(self.ended[*at].1, id, self.version)).collect();
        if list.len() > self.limits.ended_ids {
            let (ended_at, oldest, _) = self.ended.remove(list[0]);
            self.forgotten.push((ended_at, oldest, self.version));
        }
    }

    /// The last index at which this lease id can have ended, if it is forgotten.
    pub(super) fn horizon(&self, id: LeaseId) -> u64 {
        let of_its_list =
            self.forgotten.iter().filter(|(_, other, version)| share_list(*other, id, *version));
        of_its_list.map(|(index, ..)| *index).max().unwrap_or(0)
    }

    pub(super) fn final_state(&self, id: LeaseId) -> Option<FinalState> {
        self.ended.iter().find(|(_, ended, _)| *ended == id).map(|(.., state)| *state)
    }

    pub(super) fn lock_delay_info(&self, name: &Name) -> Option<LockDelayInfo> {
        let LockDelay { owner, token, delay_ms, .. } = self.lock_delay(name)?.clone();
        Some(LockDelayInfo { agent: owner.agent, token, delay: Duration::from_millis(delay_ms) })
    }

    fn next_token(&self) -> Option<Token> {
        let last = self.last_token?;
        if self.version < 7 { last.checked_add(1).map(Token::new) } else { Token::new(last).next() }
    }

    fn grant(
        &mut self,
        at: usize,
        name: &Name,
        wall: u64,
        from_queue: bool,
        out: &mut Vec<Event>,
    ) -> Option<NewHolder> {
        let token = self.next_token()?;
        self.last_token = Some(token.get());
        let lease = &mut self.leases[at];
        lease.token = Some(token);
        lease.since = wall;
        lease.name = name.clone();
        let set = if lease.is_any { lease.set.take().filter(|_| from_queue) } else { lease.set.clone() };
        out.push(Event::Granted {
            name: lease.name.clone(),
            lease_id: lease.id,
            token,
            owner: lease.owner.clone(),
            ttl_ms: lease.ttl_ms,
            from_queue,
            metadata: lease.metadata.clone(),
            set,
        });
        Some(NewHolder { agent: lease.owner.agent.clone(), token })
    }

    fn take(&mut self, id: LeaseId) -> ModelLease {
        let at = self.leases.iter().position(|l| l.id == id).unwrap();
        self.leases.remove(at)
    }

    fn remove_waiter(&mut self, index: u64, id: LeaseId, reason: FinalState, out: &mut Vec<Event>) {
        let waiter = self.take(id);
        self.remember(index, id, reason);
        out.push(Event::LeftQueue {
            name: waiter.name,
            lease_id: id,
            owner: waiter.owner,
            reason,
            set: waiter.set,
            cause: None,
        });
    }

    /// Ends the lease of a holder. Returns the waiter that gets the name first, if one was chosen.
    fn end_lease(
        &mut self,
        (index, wall): (u64, u64),
        id: LeaseId,
        reason: EndReason,
        exit_code: Option<i32>,
        out: &mut Vec<Event>,
    ) -> (Name, Option<LeaseId>) {
        let lease = self.take(id);
        let has_period = lease.period_ms > 0;
        let is_run = has_period && reason != EndReason::Cancelled;
        let attempts = if reason == EndReason::Expired && self.version >= 6 { vec![id] } else { vec![] };
        let run = is_run.then(|| ModelRun { attempts, ..self.run_of(&lease) });
        let ModelLease { name, owner, revocation, delay_ms, set, .. } = lease;
        let has_delay = reason == EndReason::Expired && delay_ms > 0;
        let reason = match revocation.clone() {
            Some(revocation) if reason != EndReason::Transferred => EndReason::Revoked(revocation),
            _ => reason,
        };
        let state = match &reason {
            EndReason::Released => FinalState::Released,
            EndReason::Cancelled => FinalState::Cancelled,
            EndReason::Expired => FinalState::Expired,
            EndReason::Transferred => FinalState::Transferred,
            EndReason::Revoked(_) => FinalState::Revoked,
        };
        let token = lease.token.unwrap();
        self.remember(index, id, state);
        let exit_code = exit_code.filter(|_| run.is_some());
        out.push(Event::Ended {
            name: name.clone(),
            lease_id: id,
            token,
            owner: owner.clone(),
            reason,
            exit_code,
            set,
            cause: None,
        });
        if let Some(run) = run {
            let duration = Some(wall.saturating_sub(run.start));
            self.runs.retain(|other| other.name != name);
            self.runs.push(ModelRun { duration, exit_code, ..run });
        }
        if has_period {
            let waiters: Vec<_> = self.waiters(&name).into_iter().cloned().collect();
            for waiter in waiters.into_iter().filter(|waiter| is_run || waiter.tick.is_some()) {
                if !self.can_run(
                    &name,
                    waiter.id,
                    waiter.period_ms,
                    waiter.retry_failed,
                    waiter.tick.unwrap_or(wall),
                ) {
                    self.remove_waiter(index, waiter.id, FinalState::Refused, out);
                }
            }
        }
        let successor = revocation.as_ref().and_then(|r| r.successor.as_ref());
        let successor = successor.and_then(|agent| self.waiter_of(&name, agent));
        let is_exempt = has_delay && revocation.is_none() && self.version < 7;
        let returned = self.waiter_of(&name, &owner.agent).filter(|_| is_exempt);
        if has_delay && returned.is_none() {
            let key = self.next_token().unwrap_or(token);
            self.last_token = self.last_token.max(Some(key.get()));
            out.push(Event::LockDelayStarted {
                name: name.clone(),
                lease_id: id,
                token,
                key,
                owner: owner.clone(),
                delay_ms,
            });
            let revocation = revocation.map(Box::new);
            let delay =
                LockDelay { lease_id: id, owner, token, delay_ms, started_at_index: index, key, revocation };
            self.lock_delays.push((name.clone(), delay));
        }
        (name, successor.or(returned))
    }

    fn end_lock_delay(&mut self, name: &Name, out: &mut Vec<Event>) -> Option<LeaseId> {
        let at = self.lock_delays.iter().position(|(of, _)| of == name)?;
        let (_, delay) = self.lock_delays.remove(at);
        out.push(Event::LockDelayEnded { name: name.clone(), lease_id: delay.lease_id });
        self.waiter_of(name, &delay.revocation?.successor?)
    }

    /// Grants the name to the chosen waiter if it is compatible, and then to the next waiters as long as they
    /// are. Returns the first new holder.
    fn grant_to_chosen_then_next(
        &mut self,
        (index, wall): (u64, u64),
        name: &Name,
        mut chosen: Option<LeaseId>,
        out: &mut Vec<Event>,
    ) -> Option<NewHolder> {
        if self.has_waiting_sets() {
            let new_holder = self.grant_to_chosen(index, wall, chosen, out);
            self.take_turns((index, wall), vec![(SetMember::plain(name), Mode::Exclusive, 0)], vec![], out);
            return new_holder;
        }
        let mut new_holder = None;
        while self.lock_delay(name).is_none() {
            let waiters = self.waiters(name);
            let chosen = chosen.take().and_then(|id| waiters.iter().find(|w| w.id == id).copied());
            let chosen = chosen.filter(|w| self.is_compatible(name, w.mode, None));
            let Some(next) = chosen.or(waiters.first().copied()) else { break };
            if !self.is_compatible(name, next.mode, None) {
                break;
            }
            let id = next.id;
            let at = self.leases.iter().position(|l| l.id == id).unwrap();
            match self.grant(at, name, wall, true, out) {
                Some(granted) => new_holder = new_holder.or(Some(granted)),
                None => self.remove_waiter(index, id, FinalState::OutOfTokens, out),
            }
        }
        new_holder
    }

    fn grant_to_chosen(
        &mut self,
        index: u64,
        wall: u64,
        chosen: Option<LeaseId>,
        out: &mut Vec<Event>,
    ) -> Option<NewHolder> {
        let at = self.leases.iter().position(|l| Some(l.id) == chosen)?;
        let ModelLease { name, id, mode, .. } = self.leases[at].clone();
        if self.lock_delay(&name).is_some() || !self.is_compatible(&name, mode, None) {
            return None;
        }
        self.grant(at, &name, wall, true, out).or_else(|| {
            self.remove_waiter(index, id, FinalState::OutOfTokens, out);
            None
        })
    }

    pub(super) fn apply(&mut self, index: u64, term: u64, entry: &Entry, out: &mut Vec<Event>) -> Outcome {
        let wall = entry.wall_unix_ms;
        match &entry.command {
            Command::Bootstrap { tokens_above, .. } if self.last_token.is_some() => {
                if self.version >= 6 && self.last_token < Some(tokens_above.get()) {
                    self.last_token = Some(tokens_above.get());
                }
                Outcome::AlreadyBootstrapped
            }
            Command::Bootstrap { tokens_above, .. } => {
                self.last_token = Some(tokens_above.get());
                out.push(Event::Bootstrapped { tokens_above: *tokens_above });
                Outcome::Bootstrapped
            }
            Command::Acquire(acquire) => self.acquire(index, wall, acquire, None, out),
            Command::JudgedAcquire { acquire, verdict, .. } => {
                self.acquire(index, wall, acquire, Some(*verdict), out)
            }
            Command::Grant { grants, .. } => {
                Outcome::Swept { is_complete: self.grant_swept((index, wall), grants, out) }
            }
            Command::Release { lease_id, exit_code } => {
                self.release((index, wall), *lease_id, EndReason::Released, *exit_code, out)
            }
            Command::Cancel { lease_id } => {
                self.release((index, wall), *lease_id, EndReason::Cancelled, None, out)
            }
            Command::Expire { term: proposed, .. } if *proposed != term => {
                Outcome::WrongTerm { entry_term: term }
            }
            Command::Expire { targets, .. } if targets.len() > 512 => {
                Outcome::Refused(CommandError::ExpireTooLong { count: targets.len() as u64 })
            }
            Command::Expire { targets, causes, .. } => self.expire((index, wall), targets, causes, out),
            Command::Transfer { lease_id: id, to, attempt } => {
                let Some(lease) = self.find(*id) else {
                    let state = self.final_state(*id);
                    return state.map_or(Outcome::NotHolder, |state| Outcome::AlreadyEnded { state });
                };
                if lease.token.is_none() {
                    return Outcome::NotHolder;
                }
                if lease.set.is_some() || lease.last_failed_transfer >= *attempt {
                    return Outcome::NoSuchWaiter;
                }
                let chosen = self.waiters(&lease.name).into_iter().find(|w| match to {
                    TransferTo::First => true,
                    TransferTo::Agent(agent) => w.owner.agent == *agent,
                });
                let chosen = chosen.filter(|w| self.is_compatible(&lease.name, w.mode, Some(*id)));
                let chosen = chosen.filter(|w| lease.period_ms == 0 || w.period_ms == 0);
                match chosen.map(|w| w.id) {
                    None => {
                        let lease = self.leases.iter_mut().find(|l| l.id == *id).unwrap();
                        lease.last_failed_transfer = *attempt;
                        Outcome::NoSuchWaiter
                    }
                    Some(_) if self.next_token().is_none() => Outcome::Refused(CommandError::OutOfTokens),
                    chosen => {
                        let (name, _) = self.end_lease((index, wall), *id, EndReason::Transferred, None, out);
                        let to = self.grant_to_chosen_then_next((index, wall), &name, chosen, out).unwrap();
                        Outcome::Transferred { to }
                    }
                }
            }
            Command::Revoke { reason, .. } if reason.len() > 512 || reason.chars().any(char::is_control) => {
                Outcome::Refused(CommandError::Reason { bytes: reason.len() as u64 })
            }
            Command::Revoke { name, token, by, reason, successor } => {
                let waits = successor.as_ref().is_none_or(|agent| self.waiter_of(name, agent).is_some());
                let id = self.covering(name, true).iter().find(|l| l.token == Some(*token)).map(|l| l.id);
                let Some(lease) = self.leases.iter_mut().find(|l| Some(l.id) == id) else {
                    return Outcome::NotHeld;
                };
                if lease.revocation.is_some() {
                    return Outcome::AlreadyRevoked;
                }
                if !waits || lease.set.is_some() && successor.is_some() {
                    return Outcome::NoSuchWaiter;
                }
                let revocation =
                    Revocation { by: by.clone(), reason: reason.clone(), successor: successor.clone() };
                lease.revocation = Some(revocation.clone());
                out.push(Event::Revoked {
                    name: lease.name.clone(),
                    lease_id: lease.id,
                    token: *token,
                    owner: lease.owner.clone(),
                    revocation,
                    set: lease.set.clone(),
                });
                Outcome::Revoked
            }
            Command::SetMemoryBudget { bytes, seen } => {
                if self.budget_set_at <= *seen {
                    (self.memory_budget, self.budget_set_at) = (*bytes, index);
                }
                if self.memory_budget != *bytes {
                    return Outcome::Refused(CommandError::MemoryBudgetChanged);
                }
                Outcome::MemoryBudgetSet
            }
            Command::RetireJob { .. } => Outcome::JobRetired,
            Command::SkipTokens { .. } => Outcome::Bootstrapped,
        }
    }

    fn release(
        &mut self,
        (index, wall): (u64, u64),
        id: LeaseId,
        reason: EndReason,
        exit_code: Option<i32>,
        out: &mut Vec<Event>,
    ) -> Outcome {
        match self.find(id).cloned() {
            Some(lease) if lease.set.is_some() => {
                match lease.token {
                    Some(_) => drop(self.end_lease((index, wall), id, reason, None, out)),
                    None => self.remove_waiter(index, id, FinalState::Cancelled, out),
                }
                self.take_turns((index, wall), lease.freed(), vec![], out);
                if lease.token.is_some() { Outcome::Released } else { Outcome::LeftQueue }
            }
            Some(lease) if lease.token.is_some() => {
                let (name, chosen) = self.end_lease((index, wall), id, reason, exit_code, out);
                self.grant_to_chosen_then_next((index, wall), &name, chosen, out);
                Outcome::Released
            }
            Some(waiter) => {
                self.remove_waiter(index, id, FinalState::Cancelled, out);
                if self.has_waiting_sets() {
                    let freed = (SetMember::plain(&waiter.name), Mode::Exclusive, waiter.order);
                    self.take_turns((index, wall), vec![freed], vec![], out);
                } else {
                    self.grant_to_chosen_then_next((index, wall), &waiter.name, None, out);
                }
                Outcome::LeftQueue
            }
            None => match self.final_state(id) {
                Some(state) => Outcome::AlreadyEnded { state },
                None => {
                    self.remember(index, id, FinalState::CancelledInAdvance);
                    Outcome::CancelledInAdvance
                }
            },
        }
    }

    fn expire(
        &mut self,
        (index, wall): (u64, u64),
        targets: &[(LeaseId, Option<Token>)],
        causes: &[ExpiryCause],
        out: &mut Vec<Event>,
    ) -> Outcome {
        let (mut count, mut affected, mut of_sets) = (0, vec![], vec![]);
        let waiters = targets.iter().filter(|(_, token)| token.is_none());
        let holders = targets.iter().filter(|(_, token)| token.is_some());
        for (id, token) in waiters.chain(holders) {
            let next_event = out.len();
            let delay = self.lock_delays.iter().find(|(_, d)| d.lease_id == *id && Some(d.key) == *token);
            match (self.find(*id).cloned(), delay.cloned()) {
                (Some(lease), _) if lease.token != *token => continue,
                (Some(lease), _) if lease.set.is_some() => {
                    match lease.token {
                        Some(_) => drop(self.end_lease((index, wall), *id, EndReason::Expired, None, out)),
                        None => self.remove_waiter(index, *id, FinalState::Expired, out),
                    }
                    of_sets.extend(lease.freed());
                }
                (Some(lease), _) if lease.token.is_none() => {
                    self.remove_waiter(index, *id, FinalState::Expired, out);
                    affected.push((lease.name, None));
                }
                (Some(_), _) => {
                    affected.push(self.end_lease((index, wall), *id, EndReason::Expired, None, out))
                }
                (None, Some((name, _))) => {
                    let chosen = self.end_lock_delay(&name, out);
                    affected.push((name, chosen));
                }
                (None, None) => continue,
            }
            if let Event::Ended { cause, .. } | Event::LeftQueue { cause, .. } = &mut out[next_event] {
                *cause =
                    targets.iter().zip(causes).rfind(|(target, _)| target.0 == *id).map(|(_, cause)| *cause);
            }
            count += 1;
        }
        let mut names: Vec<_> = affected.iter().map(|(name, _)| name.clone()).collect();
        names.sort();
        names.dedup();
        let has_sets = !of_sets.is_empty() || self.has_waiting_sets();
        for name in names {
            let chosen = affected.iter().rev().filter(|(of, _)| *of == name).find_map(|(_, chosen)| *chosen);
            if has_sets {
                self.grant_to_chosen(index, wall, chosen, out);
                of_sets.push((SetMember::plain(&name), Mode::Exclusive, 0));
            } else {
                self.grant_to_chosen_then_next((index, wall), &name, chosen, out);
            }
        }
        self.take_turns((index, wall), of_sets, vec![], out);
        Outcome::Expired { count }
    }
}
