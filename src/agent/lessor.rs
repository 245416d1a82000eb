//! The lessor: on the leader, it has a deadline for each holder and waiter, confirms renewals, and expires leases that
//! were not renewed. Idle on the other members.
//!
//! [`LeaderExpiry`] contains the rules for deadlines, and has no clock and no I/O. These files connect it to the node:
//!
//! | file | job |
//! | --- | --- |
//! | this one | starts and removes the deadlines of a term, and renews leases |
//! | `lessor/deadlines.rs` | updates the deadlines after each applied entry |
//! | `lessor/leadership.rs` | reports each change of the leader |
//! | `lessor/timer.rs` | finds the deadlines that have passed |
//! | `lessor/expiry_proposer.rs` | proposes their `Expire` entries |
//! | `lessor/sweeper.rs` | finds the waiters that `apply` has not granted, and proposes their grants |
//!
//! # Why no lease ends early, and none has two holders
//!
//! 1. **Deadlines exist only while this node leads.** It must lead term T and have applied an entry of T. Then its
//!    lease table contains all entries that earlier leaders committed. The deadlines start under the table's read lock,
//!    for everything in the table. Every later change is reported by [`ApplyListener`](crate::raft::ApplyListener),
//!    under the table's write lock. So the deadlines always match the applied table, and none starts before this
//!    leadership. A new leader enters them in steps, each under the read lock (`src/expiry/leader/inheritance.rs`).
//! 2. **Renewals need a quorum.** It must have been in this node's term at some time after the holder read its clock.
//!    Then any later leader starts to count later than the holder. The lessor asks a quorum after the renewal has arrived
//!    (`ReadIndex`), unless the leader and the follower that forwarded it are a quorum: then that follower's term in the
//!    request is enough. The deadline is extended only if the confirmed term is the term of the deadlines, and it counts
//!    from the arrival. So a deposed leader confirms no renewal that was sent after its successor's election. After an
//!    expiry was proposed for a lease, the lease can't be renewed. So no `Expire` on its way can hit a lease that was
//!    confirmed later.
//! 3. **Expiries need the term.** They are proposed for term T only, and the state machine checks the term again. While
//!    no quorum answers, the deadlines are paused and nothing is proposed.
//! 4. **Stalls extend deadlines.** If the timer wakes up late, it first adds the delay to every deadline. The timer
//!    never waits for a proposal, which runs in its own task. So a slow commit doesn't look like a stall.
//! 5. **Each term gets deadlines once.** They are never created again for the same term, because an `Expire` of this
//!    term may still be on its way for a lease that new deadlines would treat as renewable.

pub(super) mod deadlines;
mod expiry_proposer;
pub(super) mod leadership;
mod sweeper;
mod timer;

use std::{
    sync::{Arc, Mutex, OnceLock, atomic::Ordering},
    time::Duration,
};

use tokio::sync::oneshot;

use self::{deadlines::Deadlines, expiry_proposer::ExpiryProposer};
use super::context::NodeContext;
use crate::{
    expiry::leader::LeaderExpiry,
    raft::{Consensus, ConsensusError, LeadershipProof, Replica},
    rpc::{RenewRejection, RenewResult, RequestError},
    runtime::{self, Tasks, clock::Clock, lock},
    types::{Drift, LeaseId, Moment, round_to_ms},
};

/// Renews and expires leases while this node leads.
pub(crate) struct Lessor {
    consensus: Consensus,
    replica: Arc<Replica>,
    clock: Arc<dyn Clock>,
    drift: Drift,
    heartbeat: Duration,
    /// The timeout for applying a committed entry, and for a transfer of the leadership.
    commit_timeout: Duration,
    deadlines: Arc<Deadlines>,
    confirmations: Mutex<PendingConfirmations>,
    undecided: sweeper::Undecided,
    /// Only a founder has it.
    earliest_bootstrap: OnceLock<Moment>,
    tasks: Tasks,
}

/// The callers that wait for the next confirmation of the leadership.
#[derive(Default)]
struct PendingConfirmations {
    /// Whether a task is asking for confirmations.
    is_running: bool,
    callers: Vec<oneshot::Sender<Result<LeadershipProof, ConsensusError>>>,
}

impl Lessor {
    pub(crate) fn new(context: &NodeContext, deadlines: Arc<Deadlines>) -> Arc<Self> {
        let NodeContext { settings, consensus, replica, tasks, .. } = context.clone();
        Arc::new(Self {
            consensus,
            replica,
            clock: settings.clock.clone(),
            drift: settings.timing.clock_drift_max,
            heartbeat: settings.timing.heartbeat,
            commit_timeout: settings.attempt_timeout(),
            deadlines,
            confirmations: Mutex::default(),
            undecided: sweeper::Undecided::default(),
            earliest_bootstrap: OnceLock::new(),
            tasks,
        })
    }

    pub(crate) fn deadlines(&self) -> &Deadlines {
        &self.deadlines
    }

    /// Whether this replica has applied the bootstrap of the cluster.
    pub(crate) fn is_bootstrapped(&self) -> bool {
        self.replica.read().table().is_bootstrapped()
    }

    /// What is left of the bootstrap wait. `None` after it.
    pub(crate) fn time_to_bootstrap(&self) -> Option<Duration> {
        if self.is_bootstrapped() {
            return None;
        }
        Some(
            self.earliest_bootstrap.get().map_or(Duration::ZERO, |earliest| earliest.since(self.clock.now())),
        )
    }

    /// The format version that the cluster uses.
    pub(crate) fn cluster_version(&self) -> u8 {
        self.replica.version()
    }

    /// Starts or removes the deadlines. Call this when the leader changes: with the term if this node leads, otherwise
    /// with `None`. Returns the removed deadlines, which take a while to drop.
    pub(crate) fn update_leadership(&self, led_term: Option<u64>) -> Option<LeaderExpiry> {
        let reading = self.replica.read();
        let mut state = lock(&self.deadlines.state);
        // The read lock keeps entries from being applied between this check and the next ones.
        let pending = led_term.filter(|term| reading.term() < *term).unwrap_or(0);
        self.deadlines.pending_term.store(pending, Ordering::Release);

        let term = reading.term();
        if led_term != Some(term) {
            let ended = state.end_term()?;
            tracing::info!(term = ended.term(), "this agent is no longer the leader");
            return Some(ended);
        }

        // Each term gets deadlines once.
        if term <= state.last_ended_term || state.expiry.as_ref().is_some_and(|old| old.term() == term) {
            return None;
        }

        let ended = state.end_term();
        let counts = reading.table().counts();
        tracing::info!(term, leases = counts.leases, waiters = counts.waiters, "this agent is the leader");
        state.expiry = Some(LeaderExpiry::take_over(term, self.drift, self.clock.now(), reading.table()));
        self.deadlines.wake_timer.notify_one();
        self.replica.wake_sweeper();
        ended
    }

    /// Renews leases and waiters. `arrived` is this node's clock when the request arrived. A `proof` must be from
    /// after the holders sent the renewal. Without one, this asks a quorum.
    ///
    /// # Errors
    /// [`RequestError::NotLeader`] if this node is not the leader, or not ready yet. Then nothing was renewed.
    pub(crate) async fn renew(
        self: &Arc<Self>,
        arrived: Moment,
        leases: &[LeaseId],
        proof: Option<LeadershipProof>,
    ) -> Result<Vec<RenewResult>, RequestError> {
        let proof = match proof {
            Some(proof) => proof,
            None => self.confirm_leadership().await?,
        };
        // Entries that were committed before the confirmation count, for example a revocation that is not applied yet.
        let index = self.consensus.index_of(proof.last_entry);
        if self.replica.read().index() < index {
            let within = self.commit_timeout + self.consensus.commit_delay();
            if runtime::timeout(within, self.replica.wait_for_applied(index)).await.is_err() {
                let detail =
                    format!("the leader did not apply log index {index} within {:?}", round_to_ms(within));
                return Err(RequestError::Unavailable(detail.into()));
            }
        }
        let reading = self.replica.read();
        let mut state = lock(&self.deadlines.state);
        let expiry = match state.expiry.as_mut() {
            Some(expiry) if expiry.term() == proof.term => expiry,
            _ => return Err(RequestError::NotLeader { leader: None }),
        };
        self.deadlines.note_quorum(expiry);
        expiry.inherit(reading.table(), leases);
        Ok(leases
            .iter()
            .map(|id| match expiry.renew(id, arrived) {
                true => RenewResult::Extended,
                false => RenewResult::Rejected(RenewRejection::new(reading.table(), id)),
            })
            .collect())
    }

    /// Confirms that this node still leads. Callers that arrive during a confirmation share the next one, so that each
    /// confirmation starts after the arrival of its callers. Cancel-safe: the confirmation runs in its own task.
    pub(crate) async fn confirm_leadership(self: &Arc<Self>) -> Result<LeadershipProof, ConsensusError> {
        let (sender, receiver) = oneshot::channel();
        let was_running = {
            let mut confirmations = lock(&self.confirmations);
            confirmations.callers.push(sender);
            std::mem::replace(&mut confirmations.is_running, true)
        };
        if !was_running {
            let lessor = self.clone();
            self.tasks.spawn(async move { lessor.run_confirmations().await });
        }
        receiver
            .await
            .unwrap_or_else(|_| Err(ConsensusError::Stopped("the agent is shutting down".to_owned())))
    }

    async fn run_confirmations(&self) {
        loop {
            let callers = {
                let mut confirmations = lock(&self.confirmations);
                if confirmations.callers.is_empty() {
                    confirmations.is_running = false;
                    return;
                }
                std::mem::take(&mut confirmations.callers)
            };
            let consensus = self.consensus.clone();
            let mut confirmation = Box::pin(async move {
                let proof = consensus.confirm_leadership().await;
                for caller in callers {
                    let _ = caller.send(proof.clone());
                }
            });
            // Over slow links, the next callers would wait for two round trips.
            if runtime::timeout(self.heartbeat, confirmation.as_mut()).await.is_err() {
                self.tasks.spawn(confirmation);
            }
        }
    }

    /// Runs the timer that expires leases and the sweeper, until the node stops.
    pub(crate) async fn run_timer(self: Arc<Self>) {
        let proposer = ExpiryProposer::new(self.clone());
        let expiries = runtime::select2(timer::run(&self, &proposer), proposer.run_log());
        runtime::select2(expiries, sweeper::run(&self)).await;
    }
}
