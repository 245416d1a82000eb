//! [`ExpiryProposer`]: proposes the `Expire` entry for the leases whose deadlines have passed, and logs their names.
//!
//! If a proposal fails, the timer finds its leases again after a pause. They can't be renewed meanwhile, because the entry may still
//! be committed.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::Lessor;
use crate::{
    runtime::{self, SummedLog, clock, injected_bug::injected, lock},
    state_machine::{Command, Entry, ExpiryCause},
    types::{AgentName, LeaseId, Name, Token, limits::STORAGE_QUEUE_MAX},
};

/// An entry is full with this many names.
const ENTRY_NAMES_MAX: usize = 4_096;

/// See the module's documentation.
pub(super) struct ExpiryProposer {
    lessor: Arc<Lessor>,
    /// Limits the proposed expiries. While the disks stall, they must not fill the queue of the storage, which would stop Raft.
    slots: Semaphore,
    log: SummedLog<(Name, AgentName, ExpiryCause)>,
}

impl ExpiryProposer {
    pub(super) fn new(lessor: Arc<Lessor>) -> Arc<Self> {
        Arc::new(Self {
            lessor,
            slots: Semaphore::new(STORAGE_QUEUE_MAX / 4),
            log: SummedLog::new(log_expiries),
        })
    }

    /// Proposes the end of these lease ids, for the term whose deadlines have passed.
    pub(super) async fn propose(
        self: Arc<Self>,
        term: u64,
        mut targets: Vec<(LeaseId, Option<Token>)>,
        mut causes: Vec<ExpiryCause>,
    ) {
        // Large sets end in several entries, one after another, so that renewals get in between.
        while !targets.is_empty() {
            let count = self.count_for_one_entry(&targets);
            self.propose_entry(term, targets.drain(..count).collect(), causes.drain(..count).collect()).await;
        }
    }

    /// At least 1.
    fn count_for_one_entry(&self, targets: &[(LeaseId, Option<Token>)]) -> usize {
        let reading = self.lessor.replica.read();
        let mut names = 0;
        let last = targets.iter().position(|(id, _)| {
            names += reading.table().names_of_end(id);
            names >= ENTRY_NAMES_MAX
        });
        last.map_or(targets.len(), |last| last + 1)
    }

    async fn propose_entry(
        &self,
        term: u64,
        targets: Vec<(LeaseId, Option<Token>)>,
        causes: Vec<ExpiryCause>,
    ) {
        let Lessor { consensus, deadlines, .. } = &*self.lessor;

        let ids: Vec<LeaseId> = targets.iter().map(|(id, _)| *id).collect();
        self.note_expiries(&ids, &causes);
        let command = Command::Expire { term, targets, causes }.for_version(self.lessor.cluster_version());
        let entry = Entry { wall_unix_ms: clock::wall_unix_ms(), command };
        injected!(ExpiryInAnyTerm => return consensus.propose_in_any_term(entry).await);
        let _slot = self.slots.acquire().await;
        // Without a timeout: the entry stays in the log until it is committed or this node is deposed.
        let Err(error) = consensus.propose_in(term, entry).await else { return };
        let error = error.to_string();
        runtime::log_limited!(
            warn,
            term,
            leases = ids.len(),
            error,
            "leases could not be expired; trying again"
        );
        let mut state = lock(&deadlines.state);
        if let Some(expiry) = state.expiry.as_mut().filter(|expiry| expiry.term() == term) {
            expiry.retry_expiry(&ids, self.lessor.clock.now());
        }
    }

    /// Notes the holders among these for the log. The others are waiters and lock delays.
    fn note_expiries(&self, ids: &[LeaseId], causes: &[ExpiryCause]) {
        let reading = self.lessor.replica.read();
        for (id, cause) in ids.iter().zip(causes) {
            let Some(view) = reading.table().lease(id) else { continue };
            let holder = view.lease.owner.agent.clone();

            // The holder may be dead, and the other replicas have seen only that the job runs.
            if let Some(slot) = view.lease.options.slot {
                let name = &view.name;
                tracing::warn!(
                    "the run of {name:?} in {slot} has failed, because the lease of {holder:?} expires"
                );
            }
            self.log.add((view.name, holder, *cause));
        }
    }

    /// Writes the noted expiries to the log. Runs until it is dropped.
    pub(super) async fn run_log(&self) {
        self.log.run().await;
    }
}

/// No warning, because only the holder knows whether its lease was meant to expire.
fn log_expiries(count: usize, examples: &[(Name, AgentName, ExpiryCause)]) {
    let named: Vec<String> =
        examples.iter().map(|(name, holder, cause)| format!("{name:?} of {holder:?} ({cause})")).collect();
    let rest = if count > named.len() { ", …" } else { "" };
    tracing::info!(leases = count, "expiring leases that were not renewed: {}{rest}", named.join(", "));
}
