//! The answer to a request that doesn't wait, and can't be granted: the lease or the lock delay that it would wait for.
//!
//! If only waiters are in its way, that lease is at the end of a chain of them, which can be as long as the queue. And the request
//! may have the right to pass them. `apply` finds out neither. It answers [`Outcome::BehindWaiters`], and the leader proposes the
//! request again with a [`Verdict`].

use std::{collections::BTreeMap, ops::Deref};

use super::{Demand, SWEEP_VERSION, conflicts::Blocker};
use crate::{
    state_machine::{Acquire, HolderInfo, LeaseTable, LockDelayInfo, Outcome, Verdict},
    types::{LeaseId, Mode, Name, Token},
};

enum Obstacle {
    Holder(Box<HolderInfo>),
    LockDelay(LockDelayInfo),
}

impl Obstacle {
    /// The answer to a request for which this name is not free.
    fn into_outcome(self, demand: &Demand, name: Name) -> Outcome {
        match (demand.plain_name(), self) {
            (Some(_), Self::Holder(holder)) => Outcome::Held(holder),
            (Some(_), Self::LockDelay(lock_delay)) => Outcome::InLockDelay(lock_delay),
            (None, Self::Holder(holder)) => Outcome::SetHeld { name, holder },
            (None, Self::LockDelay(lock_delay)) => Outcome::SetInLockDelay { name, lock_delay },
        }
    }
}

impl LeaseTable {
    /// The answer to the first copy of such a request. `Err` is a refusal that uses up the lease id.
    pub(in crate::state_machine) fn refuse(
        &self,
        acquire: &Acquire,
        verdict: Option<Verdict>,
    ) -> Result<Outcome, Outcome> {
        let demand = Demand::of_new(acquire);
        if self.version() < SWEEP_VERSION {
            return Err(Chains::default().obstacle(|| self, &demand).unwrap_or(Outcome::NotHeld));
        }

        let behind_waiters = || Outcome::BehindWaiters(Box::new(acquire.clone()));
        if verdict == Some(Verdict::Stays) {
            return Err(self.own_obstacle(&demand).unwrap_or_else(behind_waiters));
        }

        // No request passes a lease, or the queue of its own plain name.
        let has_queue = demand.plain_name().is_some_and(|name| self.queued_names.contains_key(name));
        let may_pass = !has_queue && demand.choices().any(|members| !self.is_blocked(members, demand.mode));
        match self.own_obstacle(&demand) {
            Some(refusal) if !may_pass => Err(refusal),
            _ => Ok(behind_waiters()),
        }
    }

    /// The answer to a copy of a request that was refused: what is in its way now. `None` if nothing is.
    pub(in crate::state_machine) fn refuse_again(
        &self,
        acquire: &Acquire,
        verdict: Option<Verdict>,
    ) -> Option<Outcome> {
        let demand = Demand::of_new(acquire);
        if self.version() < SWEEP_VERSION {
            return Chains::default().obstacle(|| self, &demand);
        }

        // The lease id is used up. If it may pass, its caller needs a new one, and no other verdict.
        let needs_obstacle = !acquire.wait && !matches!(verdict, Some(Verdict::Passes { .. }));
        self.own_obstacle(&demand).or_else(|| {
            let is_behind = needs_obstacle && self.has_waiter_ahead(demand.members(), &demand);
            is_behind.then(|| Outcome::BehindWaiters(Box::new(acquire.clone())))
        })
    }

    /// A lease or a lock delay on the names of a request.
    fn own_obstacle(&self, demand: &Demand) -> Option<Outcome> {
        // Any holder of a plain name is reported, also one that only a waiter conflicts with.
        let mode = demand.plain_name().map_or(demand.mode, |_| Mode::Exclusive);
        let (name, obstacle) = self.first_blocker(demand, mode)?;
        Some(obstacle.into_outcome(demand, name))
    }

    fn first_blocker(&self, demand: &Demand, mode: Mode) -> Option<(Name, Obstacle)> {
        let (name, blocker) =
            demand.members().iter().find_map(|member| self.blockers(member, mode).next())?;
        let holder =
            |token: Token| Some(Obstacle::Holder(Box::new(self.lease_with_token(name, token)?.info())));
        let obstacle = match blocker {
            Blocker::Lease(lease) => holder(lease.token),
            Blocker::Set(held) => holder(held.lease.token),
            Blocker::LockDelay => self.lock_delay(name).map(Obstacle::LockDelay),
        };
        Some((name.clone(), obstacle?))
    }
}

/// Follows chains of waiters. It remembers where each has ended, so many requests behind one chain cost one walk.
#[derive(Default)]
pub(crate) struct Chains {
    ends: BTreeMap<LeaseId, Demand>,
}

impl Chains {
    /// The refusal of a request, with what is in its way. `None` if nothing is, or if a waiter ahead is about to be granted.
    ///
    /// It calls `read` for each step, so the table can change meanwhile.
    pub(crate) fn obstacle<T: Deref<Target = LeaseTable>>(
        &mut self,
        read: impl Fn() -> T,
        demand: &Demand,
    ) -> Option<Outcome> {
        let table = read();
        if let Some(refusal) = table.own_obstacle(demand) {
            return Some(refusal);
        }
        let (name, mut ahead) = table.first_waiter_ahead(demand.members(), demand)?;
        let (name, agent) = (name.clone(), table.waiter(&ahead.lease_id)?.owner.agent.clone());
        drop(table);

        // Each step goes back in the log, so there is an end.
        let mut chain = Vec::new();
        let obstacle = loop {
            if let Some(end) = self.ends.get(&ahead.lease_id) {
                ahead = end.clone();
            }
            let table = read();
            if let Some((_, obstacle)) = table.first_blocker(&ahead, ahead.mode) {
                break Some(obstacle);
            }
            let Some((_, next)) = table.first_waiter_ahead(ahead.members(), &ahead) else { break None };
            chain.push(std::mem::replace(&mut ahead, next).lease_id);
        };
        self.ends.extend(chain.into_iter().map(|id| (id, ahead.clone())));

        let mut obstacle = obstacle?;
        if let Obstacle::Holder(holder) = &mut obstacle {
            // The lease may be on a name that the caller has no permission to read.
            (holder.metadata, holder.set) = Default::default();
            holder.waiter_ahead = Some(agent);
        }
        Some(obstacle.into_outcome(demand, name))
    }
}
