//! The memory budget of the cluster: the limit for the memory of all leases and waiters together.
//!
//! Every agent keeps all of them, so one client could use up the memory of every agent. A setting of each
//! agent can't prevent that, because replicas with different settings would diverge (rule L8). So the budget
//! is part of the table, and a log entry changes it.
//!
//! Each lease, waiter and lock delay counts [`ENTRY_MEMORY`], plus its texts and metadata. Most take half of that
//! on the leader, which has a deadline for each. A revoked lease with a long reason takes all of it. Each name of a set counts
//! [`SET_NAME_MEMORY`] more.
//!
//! # Only an acquire can be refused
//!
//! A waiter counts as much as the lease that it becomes, and a lock delay not more than the lease before it.
//! A scheduled job counts its run from its acquire on. So renewals, releases, expiries, transfers and revocations never need room in the budget. If the budget is
//! set below what is in use, nothing is taken away.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    Acquire, LeaseTable, Outcome, Owner, apply::ApplyContext, outcome::CommandError, runs::RUN_MEMORY,
};
use crate::{
    runtime::injected_bug::injected,
    types::{AgentName, Name, NameSet, NodeId, limits::MEMORY_BUDGET_DEFAULT},
};

/// The bytes that a lease, a waiter or a lock delay counts, besides its texts and its metadata.
pub(super) const ENTRY_MEMORY: u64 = 1_024;

/// The bytes that each name of a set counts, besides its text.
const SET_NAME_MEMORY: u64 = 256;

/// The memory budget of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemoryBudget {
    pub(crate) bytes: u64,
    /// The index of the log entry that set it; 0 for the default.
    pub(super) set_at_index: u64,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self { bytes: MEMORY_BUDGET_DEFAULT, set_at_index: 0 }
    }
}

/// The memory that a lease or waiter counts, in bytes; without metadata, that of a lock delay.
pub(super) fn entry_memory(name: &Name, agent: &AgentName, metadata_len: usize) -> u64 {
    ENTRY_MEMORY + (name.as_str().len() + agent.as_str().len() + metadata_len) as u64
}

/// The memory that a lease or waiter with a set counts, in bytes.
pub(super) fn set_memory(set: &NameSet, agent: &AgentName, metadata_len: usize) -> u64 {
    ENTRY_MEMORY
        + set.len() as u64 * SET_NAME_MEMORY
        + (set.bytes() + agent.as_str().len() + metadata_len) as u64
}

/// The memory that all leases, waiters, lock delays and remembered runs use.
#[derive(Debug, Clone, Default)]
pub(super) struct Usage {
    /// One shared value for each owner of leases and waiters, and how many names they have.
    owners: BTreeMap<Owner, (Arc<Owner>, usize)>,
    pub(super) memory: u64,
    /// The remembered runs, and the leases and waiters that will become one.
    pub(super) runs: usize,
    /// The names of all sets, without the first of each.
    pub(super) more_names: usize,
}

impl Usage {
    /// Adds a lease or a waiter. Returns the shared value that equals its owner.
    pub(super) fn add(&mut self, name: &Name, owner: &Owner, metadata_len: usize) -> Arc<Owner> {
        self.memory += entry_memory(name, &owner.agent, metadata_len);
        self.add_owner(owner, 1)
    }

    /// The same for one with a set.
    pub(super) fn add_set(&mut self, set: &NameSet, owner: &Owner, metadata_len: usize) -> Arc<Owner> {
        self.memory += set_memory(set, &owner.agent, metadata_len);
        self.more_names += set.len() - 1;
        self.add_owner(owner, set.len())
    }

    fn add_owner(&mut self, owner: &Owner, names: usize) -> Arc<Owner> {
        if let Some((shared, count)) = self.owners.get_mut(owner) {
            *count += names;
            return shared.clone();
        }
        let shared = Arc::new(owner.clone());
        self.owners.insert(owner.clone(), (shared.clone(), names));
        shared
    }

    /// Removes a lease or a waiter.
    pub(super) fn remove(&mut self, name: &Name, owner: &Owner, metadata_len: usize) {
        self.memory = self.memory.saturating_sub(entry_memory(name, &owner.agent, metadata_len));
        self.remove_owner(owner, 1);
    }

    /// The same for one with a set.
    pub(super) fn remove_set(&mut self, set: &NameSet, owner: &Owner, metadata_len: usize) {
        self.memory = self.memory.saturating_sub(set_memory(set, &owner.agent, metadata_len));
        self.more_names = self.more_names.saturating_sub(set.len() - 1);
        self.remove_owner(owner, set.len());
    }

    fn remove_owner(&mut self, owner: &Owner, names: usize) {
        if let Some((_, count)) = self.owners.get_mut(owner) {
            *count = count.saturating_sub(names);
            if *count == 0 {
                self.owners.remove(owner);
            }
        }
    }

    /// Adds a run, or a lease or waiter that will become one.
    pub(super) fn add_run(&mut self) {
        self.runs += 1;
        self.memory += RUN_MEMORY;
    }

    pub(super) fn remove_run(&mut self) {
        self.runs = self.runs.saturating_sub(1);
        self.memory = self.memory.saturating_sub(RUN_MEMORY);
    }

    /// The number of names that the leases and waiters of an agent have.
    pub(super) fn count_of_agent(&self, agent: &AgentName) -> usize {
        let owner = |node| Owner { agent: agent.clone(), node: NodeId::from_bits(node) };
        self.owners.range(owner(0)..=owner(u64::MAX)).map(|(_, (_, count))| count).sum()
    }
}

impl LeaseTable {
    /// Whether the budget has room for this acquire.
    ///
    /// # Errors
    /// [`CommandError::MemoryUsedUp`].
    pub(super) fn check_memory(&self, acquire: &Acquire) -> Result<(), CommandError> {
        injected!(MemoryBudgetIgnored => return Ok(()));
        let run = if acquire.period_ms > 0 { RUN_MEMORY } else { 0 };
        let (agent, extra_bytes) = (&acquire.owner.agent, acquire.extra_bytes());
        let needed = match &acquire.set {
            Some(set) => set_memory(set, agent, extra_bytes),
            None => run + entry_memory(&acquire.name, agent, extra_bytes),
        };
        let (used, budget) = (self.usage.memory, self.memory_budget.bytes);
        if used.saturating_add(needed) > budget {
            return Err(CommandError::MemoryUsedUp { used, budget });
        }
        Ok(())
    }

    /// Why the table would refuse this acquire for lack of memory, if that is certain before its log entry.
    pub(crate) fn memory_refusal(&self, acquire: &Acquire) -> Option<String> {
        let refusal = self.check_memory(acquire).err()?;

        let runs = self.runs.len() as u64;
        if runs * RUN_MEMORY <= self.usage.memory / 2 {
            return Some(refusal.to_string());
        }

        // Only the entry of a job makes the table forget old runs. Without it, they would fill the budget for ever.
        if acquire.period_ms > 0 {
            return None;
        }

        Some(format!(
            "the remembered runs of {runs} jobs take most of the cluster's memory, and its memory budget is {} MiB; \
             raise it with `leasehold memory-budget`, and give jobs fewer names: the last run of each job stays",
            self.memory_budget.bytes >> 20
        ))
    }

    /// The memory that all leases, waiters and lock delays count, in bytes.
    pub(crate) fn memory_used(&self) -> u64 {
        self.usage.memory
    }

    pub(crate) fn memory_budget(&self) -> u64 {
        self.memory_budget.bytes
    }

    pub(super) fn set_memory_budget(&mut self, ctx: &ApplyContext<'_>, bytes: u64, seen: u64) -> Outcome {
        // Otherwise a late duplicate would undo a later change.
        if seen >= self.memory_budget.set_at_index {
            self.memory_budget = MemoryBudget { bytes, set_at_index: ctx.index };
        }
        if self.memory_budget.bytes == bytes {
            Outcome::MemoryBudgetSet
        } else {
            Outcome::Refused(CommandError::MemoryBudgetChanged)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::{
        expiry::leader::LeaderExpiry,
        state_machine::{AcquireParams, Command, Entry},
        types::{Drift, LeaseId, Mode, Moment, Token, limits::REASON_BYTES_MAX},
    };

    fn owner(agent: &str, node: u64) -> Owner {
        Owner { agent: AgentName::new(agent).unwrap(), node: NodeId::from_bits(node) }
    }

    #[test]
    fn owners_are_shared_and_counted_until_their_last_lease_ends() {
        let (mut usage, name) = (Usage::default(), Name::new("orders").unwrap());
        let shared = usage.add(&name, &owner("a", 1), 10);
        assert!(Arc::ptr_eq(&shared, &usage.add(&name, &owner("a", 1), 0)));
        usage.add(&name, &owner("a", u64::MAX), 0);
        usage.add(&name, &owner("ab", 1), 0);
        assert_eq!(usage.count_of_agent(&owner("a", 1).agent), 3);
        assert_eq!(usage.memory, 4 * (ENTRY_MEMORY + 6) + 5 + 10);
        for (agent, node, metadata_len) in [("a", 1, 10), ("a", 1, 0), ("a", u64::MAX, 0), ("ab", 1, 0)] {
            usage.remove(&name, &owner(agent, node), metadata_len);
        }
        assert_eq!((usage.owners.len(), usage.memory), (0, 0));
    }

    /// The leases on one name in the test below.
    #[derive(Debug, Clone, Copy, Default)]
    struct Leases {
        holders: u64,
        waiters: u64,
        metadata_len: usize,
        of_different_agents: bool,
        are_revoked: bool,
    }

    /// A table with these leases on each of 10,000 names, and the leader's deadlines for it.
    fn table_with(leases: Leases) -> (LeaseTable, LeaderExpiry) {
        let mut table = LeaseTable::new();
        let mut apply = |command| {
            let index = table.applied + 1;
            table.apply(index, 1, &Entry { wall_unix_ms: 0, command }, &mut Vec::new())
        };
        apply(Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false });
        let mut count = 0_u64;
        for n in 0..10_000 {
            let name = Name::new(format!("orders/{n}")).unwrap();
            for at in 0..leases.holders + leases.waiters {
                count += 1;
                let agent =
                    if leases.of_different_agents { format!("agent-{count}") } else { "a".to_owned() };
                let outcome = apply(Command::Acquire(Acquire {
                    name: name.clone(),
                    // Distributed over the maps like random ids.
                    lease_id: LeaseId::from_bits(
                        u128::from(count).wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835),
                    ),
                    params: AcquireParams {
                        owner: owner(&agent, 1),
                        ttl_ms: 10_000,
                        wait: true,
                        metadata: Bytes::from(vec![0; leases.metadata_len]),
                        seen: 0,
                        mode: if at < leases.holders && leases.holders > 1 {
                            Mode::Shared
                        } else {
                            Mode::Exclusive
                        },
                        lock_delay_ms: 0,
                        period_ms: 0,
                        retry_failed: false,
                        late_ms: 0,
                        needs_durable_voters: false,
                        unused_lease_id: None,
                        slot: None,
                        watchdog: None,
                        set: None,
                        program: None,
                    }
                    .into(),
                }));
                if let (true, Outcome::Granted { token, .. }) = (leases.are_revoked, outcome) {
                    let by = AgentName::new("operator").unwrap();
                    let reason = "r".repeat(REASON_BYTES_MAX);
                    apply(Command::Revoke { name: name.clone(), token, by, reason, successor: None });
                }
            }
        }
        let targets = table.expiry_targets();
        let targets = targets.map(|(id, target)| (id, target.token, Duration::from_millis(target.ttl_ms)));
        let deadlines = LeaderExpiry::new(1, Drift::from_ppm(10_000).unwrap(), Moment::ZERO, targets);
        (table, deadlines)
    }

    #[test]
    fn leases_and_waiters_take_less_memory_than_they_count() {
        let one = Leases { holders: 1, ..Leases::default() };
        for leases in [
            one,
            Leases { metadata_len: 1, ..one },
            Leases { metadata_len: 4_096, ..one },
            Leases { of_different_agents: true, ..one },
            Leases { are_revoked: true, ..one },
            Leases { holders: 2, ..one },
            Leases { waiters: 1, ..one },
            Leases { waiters: 1, of_different_agents: true, metadata_len: 1, ..one },
        ] {
            let mut kept = None;
            let memory = allocation_counter::measure(|| kept = Some(table_with(leases)));
            // An allocator needs up to 16 more bytes for each allocation.
            let allocated = memory.bytes_current + 16 * memory.count_current;
            let counted = kept.unwrap().0.memory_used();
            println!("{leases:?}: {} of {} bytes", allocated / 10_000, counted / 10_000);
            assert!(allocated.cast_unsigned() < counted, "{leases:?}: {allocated} of {counted} bytes");
        }
    }
}
