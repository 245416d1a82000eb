//! What each cluster of a run has done. The [log](super::History::log) can't tell that, because each cluster numbers its
//! entries anew.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    state_machine::{EndReason, Event},
    types::{AgentName, LeaseId, Name},
};

/// One cluster.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterRun {
    pub(crate) leases: BTreeMap<LeaseId, LeaseRun>,
    /// For each process, by its index: the last time at which it was the first to apply an entry.
    pub(crate) last_commits: BTreeMap<usize, Duration>,
    /// The time of its bootstrap, or after a recovery that of its first entry.
    pub(crate) began: Option<Duration>,
    /// The runs of jobs that have ended with exit code 0.
    pub(crate) successes: BTreeSet<LeaseId>,
    /// The leases that their holders have released, with any result.
    pub(crate) releases: BTreeSet<LeaseId>,
    pub(crate) waiters: BTreeMap<LeaseId, WaiterRun>,
    last_index: u64,
}

/// One request in a queue of its cluster.
#[derive(Debug, Clone)]
pub(crate) struct WaiterRun {
    pub(crate) holder: AgentName,
    pub(crate) name: Name,
    pub(crate) from: Duration,
    pub(crate) until: Option<Duration>,
}

/// One lease in the log of its cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseRun {
    pub(crate) granted: Duration,
    pub(crate) ttl: Duration,
    pub(crate) ended: Option<Duration>,
}

/// A program has got the lease for a slot of a scheduled job.
#[derive(Debug, Clone)]
pub(crate) struct JobRun {
    pub(crate) at: Duration,
    pub(crate) name: Name,
    pub(crate) id: LeaseId,
    pub(crate) slot_unix_ms: u64,
    pub(crate) retry_failed: bool,
}

/// The work of a run has ended, by its own word.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WorkEnd {
    pub(crate) at: Duration,
    pub(crate) id: LeaseId,
    /// Whether it has done all that it should, under a valid lease.
    pub(crate) is_finished: bool,
}

impl ClusterRun {
    /// A process has applied an entry.
    pub(in crate::chaos) fn add(&mut self, process: usize, at: Duration, index: u64, events: &[Event]) {
        // Every member applies each entry, and the first time counts.
        self.began.get_or_insert(at);
        for event in events {
            self.follow_queues(event, at);
            match event {
                Event::Granted { lease_id, ttl_ms, .. } => {
                    let ttl = Duration::from_millis(*ttl_ms);
                    self.leases.entry(*lease_id).or_insert(LeaseRun { granted: at, ttl, ended: None });
                }
                Event::Bootstrapped { .. } if index > self.last_index => self.began = Some(at),
                Event::Ended { lease_id, exit_code, reason, .. } => {
                    self.releases.extend((*reason == EndReason::Released).then_some(*lease_id));
                    self.successes.extend((*exit_code == Some(0)).then_some(*lease_id));
                    self.leases.entry(*lease_id).and_modify(|lease| lease.ended = lease.ended.or(Some(at)));
                }
                _ => {}
            }
        }

        if index > self.last_index {
            self.last_index = index;
            self.last_commits.insert(process, at);
        }
    }

    fn follow_queues(&mut self, event: &Event, at: Duration) {
        match event {
            Event::Queued { name, lease_id, owner, .. } => {
                let (holder, name) = (owner.agent.clone(), name.clone());
                self.waiters.entry(*lease_id).or_insert(WaiterRun { holder, name, from: at, until: None });
            }
            Event::Granted { lease_id, .. } | Event::LeftQueue { lease_id, .. } => {
                self.waiters.entry(*lease_id).and_modify(|waiter| waiter.until = waiter.until.or(Some(at)));
            }
            _ => {}
        }
    }

    pub(crate) fn first_grant(&self) -> Option<Duration> {
        self.leases.values().map(|lease| lease.granted).min()
    }
}
