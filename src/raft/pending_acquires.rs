//! [`PendingAcquires`]: checks the quotas of the acquires that `proposal_queue.rs` proposes.
//!
//! The leader enforces those of the [`Quotas`] that limit leases, waiters and metadata. It checks them
//! before it proposes an acquire. The lease table can't do this, because its limits must be the same on every member.
//! Each name of a set counts as a lease. Acquires without a response count as well, so that parallel requests can't exceed the quotas of an agent
//! and of the cluster. They can exceed `waiters_per_name`, up to a fixed limit of the table. A known lease id is
//! always accepted, so that a retry gets the response to the first request (rule L7).

use std::collections::BTreeMap;

use super::ConsensusError;
use crate::{
    config::Quotas,
    state_machine::{Acquire, Entry, LeaseIdState, LeaseTable},
    types::{AgentName, limits::METADATA_BYTES_MAX, user},
};

/// The number of names in the acquires without a response, for each agent. The lease table counts the others.
#[derive(Debug, Default)]
pub(super) struct PendingAcquires {
    by_agent: BTreeMap<AgentName, usize>,
    total: usize,
}

/// Consecutive acquires of one agent. The table is asked only once for what that agent has.
pub(super) struct AgentRun {
    agent: AgentName,
    /// The number of names that count.
    names: usize,
}

/// What the acquires of one request are checked against.
///
/// A node that is not ready to lead ignores the agent's leases in its table. They may have been released, and the
/// leader checks them anyway.
#[derive(Clone, Copy)]
pub(super) struct QuotaCheck<'a> {
    pub(super) table: &'a LeaseTable,
    pub(super) is_ready: bool,
    pub(super) quotas: &'a Quotas,
}

impl PendingAcquires {
    /// Checks the quotas, and replaces each acquire that exceeds one by its refusal. The others count until the returned runs are
    /// [removed](Self::remove), unless their lease ids are known.
    pub(super) fn add<E: From<ConsensusError>>(
        &mut self,
        commands: &mut [Result<Entry, E>],
        check: QuotaCheck<'_>,
    ) -> Vec<AgentRun> {
        let mut runs = Vec::new();
        for commands in commands.chunk_by_mut(|one, next| agent_of(one) == agent_of(next)) {
            let Some(agent) = agent_of(&commands[0]).cloned() else { continue };
            let in_table = if check.is_ready { check.table.count_of_agent(&agent) } else { 0 };
            let pending = self.by_agent.entry(agent.clone()).or_default();

            let mut names = 0;
            for command in commands {
                let Some(acquire) = acquire_of(command) else { continue };
                match check.count(acquire, in_table + *pending + names, self.total + names) {
                    Ok(more) => names += more,
                    Err(quota) => *command = Err(ConsensusError::Refused(quota).into()),
                }
            }

            *pending += names;
            self.total += names;
            runs.push(AgentRun { agent, names });
        }
        runs
    }

    /// Removes acquires that have their responses, or were given up.
    pub(super) fn remove(&mut self, AgentRun { agent, names }: &AgentRun) {
        if let Some(count) = self.by_agent.get_mut(agent) {
            *count -= names;
            if *count == 0 {
                self.by_agent.remove(agent);
            }
        }
        self.total -= names;
    }
}

fn acquire_of<E>(command: &Result<Entry, E>) -> Option<&Acquire> {
    command.as_ref().ok()?.command.acquire()
}

fn agent_of<E>(command: &Result<Entry, E>) -> Option<&AgentName> {
    Some(&acquire_of(command)?.owner.agent)
}

impl QuotaCheck<'_> {
    /// The names that an acquire adds: none if its lease id is known. Its agent has `of_agent` names so far, and the acquires
    /// without a response have `pending` together.
    ///
    /// # Errors
    /// The quota that is used up, and what to do.
    fn count(self, acquire: &Acquire, of_agent: usize, pending: usize) -> Result<usize, String> {
        let Self { table, is_ready, quotas } = self;
        let is_known = !matches!(table.state(&acquire.lease_id), LeaseIdState::Unknown);
        // This limit applies to retries as well, because an entry that is larger than a frame would stop replication.
        let metadata_bytes = if is_known { METADATA_BYTES_MAX } else { quotas.metadata_bytes };
        if acquire.metadata.len() > metadata_bytes {
            return Err(format!(
                "the metadata has {} bytes, and the quota `metadata_bytes` is {metadata_bytes}; store the data elsewhere, and a reference to it in the metadata",
                acquire.metadata.len(),
            ));
        }
        if is_known {
            return Ok(0);
        }
        let (agent, names) = (&acquire.owner.agent, acquire.names().count());
        let advice = || match names {
            1 => "release some".to_owned(),
            _ => format!("each of the request's {names} names counts, so release some, or ask for fewer"),
        };
        if of_agent + names > quotas.leases_per_agent {
            return Err(format!(
                "{} has {of_agent} leases and waiters, and the quota `leases_per_agent` is {}; {}",
                user(agent),
                quotas.leases_per_agent,
                advice()
            ));
        }
        let total = table.name_count() + pending;
        if total + names > quotas.leases {
            return Err(format!(
                "the cluster has {total} leases and waiters, and the quota `leases` is {}; {}",
                quotas.leases,
                advice()
            ));
        }
        let mut queues =
            acquire.names().filter(|_| acquire.wait).map(|name| (name, table.waiter_count(name)));
        if let Some((name, waiters)) = queues.find(|(_, waiters)| *waiters >= quotas.waiters_per_name) {
            return Err(format!(
                "{name:?} has {waiters} waiters, and the quota `waiters_per_name` is {}; try again later",
                quotas.waiters_per_name
            ));
        }
        // The table would refuse it as well, but the log would grow.
        if is_ready && let Some(refusal) = table.memory_refusal(acquire) {
            return Err(refusal);
        }
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        Token,
        state_machine::{AcquireParams, Command},
        types::{LeaseId, NodeId},
    };

    fn acquire(id: u128, agent: &str, name: &str) -> Acquire {
        Acquire::sample(name, id, agent)
    }

    impl PendingAcquires {
        /// Adds the acquires as one request. Returns the refusal of each.
        fn add_all(
            &mut self,
            acquires: &[Acquire],
            check: QuotaCheck<'_>,
        ) -> (Vec<AgentRun>, Vec<Option<String>>) {
            let entry =
                |acquire: &Acquire| Entry { wall_unix_ms: 0, command: Command::Acquire(acquire.clone()) };
            let mut commands = Vec::from_iter(acquires.iter().map(entry).map(Ok::<_, ConsensusError>));
            let runs = self.add(&mut commands, check);
            (runs, commands.into_iter().map(|command| Some(command.err()?.to_string())).collect())
        }

        /// Returns whether it counts.
        fn add_one(
            &mut self,
            acquire: &Acquire,
            table: &LeaseTable,
            is_ready: bool,
            quotas: &Quotas,
        ) -> Result<bool, String> {
            let (runs, mut refusals) =
                self.add_all(std::slice::from_ref(acquire), QuotaCheck { table, is_ready, quotas });
            refusals.remove(0).map_or(Ok(runs[0].names > 0), Err)
        }
    }

    /// A table after these acquires.
    fn table_with(acquires: &[Acquire]) -> LeaseTable {
        let mut table = LeaseTable::new();
        let bootstrap = Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false };
        let commands = std::iter::once(bootstrap).chain(acquires.iter().cloned().map(Command::Acquire));
        for (index, command) in (1..).zip(commands) {
            table.apply(index, 1, &Entry { wall_unix_ms: 0, command }, &mut Vec::new());
        }
        table
    }

    #[test]
    fn table_counts_leases_and_waiters_of_each_agent() {
        let agents = ["a", "b", "c"];
        let mut acquires: Vec<_> = (1..=6).map(|id| acquire(id, agents[id as usize % 3], "one")).collect();
        acquires.push(acquire(7, "a", "two"));
        // The same agent after a restart with a new node id.
        acquires.push(acquire(8, "a", "three"));
        acquires[7].params_mut().owner.node = NodeId::from_bits(2);
        let mut table = table_with(&acquires);
        let counts =
            |table: &LeaseTable| agents.map(|agent| table.count_of_agent(&AgentName::new(agent).unwrap()));
        assert_eq!(counts(&table), [4, 2, 2]);
        let mut index = 10;
        let mut apply = |table: &mut LeaseTable, command| {
            index += 1;
            table.apply(index, 1, &Entry { wall_unix_ms: 0, command }, &mut Vec::new());
            counts(table)
        };
        assert_eq!(apply(&mut table, Command::Cancel { lease_id: LeaseId::from_bits(2) }), [4, 2, 1]);
        assert_eq!(
            apply(&mut table, Command::Release { lease_id: LeaseId::from_bits(1), exit_code: None }),
            [4, 1, 1]
        );
        let ended = table.expiry_targets().map(|(id, live)| (id, live.token)).collect();
        assert_eq!(apply(&mut table, Command::Expire { term: 1, targets: ended, causes: vec![] }), [0, 0, 0]);
    }

    #[test]
    fn pending_acquires_count_unless_the_lease_id_is_known() {
        let quotas = Quotas { leases_per_agent: 2, ..Quotas::default() };
        let (table, mut pending) = (table_with(&[acquire(1, "a", "one")]), PendingAcquires::default());
        let add = |pending: &mut PendingAcquires, id, agent| {
            pending.add_one(&acquire(id, agent, "one"), &table, true, &quotas)
        };
        assert_eq!(add(&mut pending, 2, "a"), Ok(true));
        let error = add(&mut pending, 3, "a").unwrap_err();
        assert!(error.contains("leases_per_agent"), "{error}");
        assert_eq!(add(&mut pending, 4, "b"), Ok(true), "another agent");
        assert_eq!(add(&mut pending, 1, "a"), Ok(false), "a retry");
        pending.remove(&AgentRun { agent: AgentName::new("a").unwrap(), names: 1 });
        assert_eq!(add(&mut pending, 3, "a"), Ok(true), "after the second acquire was given up");
    }

    #[test]
    fn acquires_of_one_request_count_against_each_other() {
        let quotas = Quotas { leases_per_agent: 3, leases: 6, ..Quotas::default() };
        let (table, mut pending) = (table_with(&[acquire(1, "a", "one")]), PendingAcquires::default());
        let agents = ["a", "a", "a", "b", "a", "c", "c", "c"];
        let acquires = Vec::from_iter((2..).zip(agents).map(|(id, agent)| acquire(id, agent, "two")));

        let (runs, refusals) =
            pending.add_all(&acquires, QuotaCheck { table: &table, is_ready: true, quotas: &quotas });
        let quota_of = |refusal: &Option<String>| {
            refusal.iter().find_map(|text| text.split('`').nth(1)).unwrap_or("").to_owned()
        };
        assert_eq!(
            Vec::from_iter(refusals.iter().map(quota_of)),
            ["", "", "leases_per_agent", "", "leases_per_agent", "", "", "leases"]
        );

        runs.iter().for_each(|run| pending.remove(run));
        assert!(pending.total == 0 && pending.by_agent.is_empty(), "{pending:?}");
    }

    #[test]
    fn node_that_is_not_ready_ignores_the_leases_in_its_table() {
        let quotas = Quotas { leases_per_agent: 1, ..Quotas::default() };
        let (table, mut pending) = (table_with(&[acquire(1, "a", "one")]), PendingAcquires::default());
        let second = acquire(2, "a", "two");
        assert!(pending.add_one(&second, &table, true, &quotas).is_err());
        assert_eq!(pending.add_one(&second, &table, false, &quotas), Ok(true));
    }

    #[test]
    fn refusal_names_the_quota() {
        let table = table_with(&[acquire(1, "a", "one"), acquire(2, "a", "one")]);
        let mut pending = PendingAcquires::default();
        let default = Quotas::default();
        let mut large = acquire(3, "b", "one");
        large.params_mut().metadata = Bytes::from_static(b"abc");
        for (quotas, name) in [
            (Quotas { leases: 2, ..default }, "`leases`"),
            (Quotas { waiters_per_name: 1, ..default }, "`waiters_per_name`"),
            (Quotas { metadata_bytes: 2, ..default }, "`metadata_bytes`"),
        ] {
            let error = pending.add_one(&large, &table, true, &quotas).unwrap_err();
            assert!(error.contains(name), "{error}");
        }
        assert_eq!(pending.add_one(&large, &table, true, &default), Ok(true));
        let known = |metadata| acquire(1, "a", "one").with(|rest| AcquireParams { metadata, ..rest });
        let no_metadata = Quotas { metadata_bytes: 0, ..default };
        assert_eq!(pending.add_one(&known(large.metadata.clone()), &table, true, &no_metadata), Ok(false));
        let too_large = known(Bytes::from(vec![0; METADATA_BYTES_MAX + 1]));
        assert!(pending.add_one(&too_large, &table, true, &no_metadata).is_err());
    }

    #[test]
    fn runs_that_fill_the_budget_are_named_and_can_be_forgotten() {
        let job = |id| {
            acquire(id, "a", &format!("job-{id}")).with(|rest| AcquireParams { period_ms: 1_000, ..rest })
        };
        let apply = |table: &mut LeaseTable, index, wall_unix_ms, command| {
            table.apply(index, 1, &Entry { wall_unix_ms, command }, &mut Vec::new());
        };
        let check = |table: &LeaseTable, acquire: Acquire| {
            PendingAcquires::default().add_one(&acquire, table, true, &Quotas::default())
        };
        let mut table = table_with(&[1, 2, 3].map(job));
        for id in 1..=3_u8 {
            let release = Command::Release { lease_id: LeaseId::from_bits(id.into()), exit_code: Some(0) };
            apply(&mut table, 10 + u64::from(id), 0, release);
        }
        let bytes = table.memory_used();
        apply(&mut table, 20, 0, Command::SetMemoryBudget { bytes, seen: 0 });

        let refusal = check(&table, acquire(4, "a", "plain")).unwrap_err();
        assert!(refusal.starts_with("the remembered runs of 3 jobs"), "{refusal}");

        assert_eq!(check(&table, job(5)), Ok(true));
        apply(&mut table, 21, 60_000, Command::Acquire(job(5)));
        assert_eq!(check(&table, acquire(4, "a", "plain")), Ok(true));
    }
}
