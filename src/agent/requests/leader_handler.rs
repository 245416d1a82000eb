//! [`LeaderHandler`]: handles the requests that need the leader. It passes renewals to the lessor and changes of the membership
//! to the manager, and proposes the commands of the others. Next: `src/raft/proposal_queue.rs`.

use std::{sync::Arc, time::Duration};

use crate::{
    agent::{
        context::NodeContext, fleet::ttl_limit::TtlLimit, lessor::Lessor, lifecycle::Lifecycle,
        live_state::LiveState, membership::manager::MembershipManager,
    },
    codec::OLDEST_FORMAT_VERSION,
    config::Timing,
    raft::{Consensus, ConsensusError, Replica},
    rpc::{Cause, Request, RequestError, Response, Slowdown},
    runtime::clock::{self, Clock},
    state_machine::{Command, CommandError, Entry, Outcome, SETS_VERSION},
    transport::Transport,
    types::{
        Diagnostic, Moment,
        limits::{BATCHED_REQUESTS_MAX, REASON_BYTES_MAX, RENEW_MAX},
        round_to_ms,
    },
};

/// See the module's documentation.
pub(crate) struct LeaderHandler {
    timing: Timing,
    live: Arc<LiveState>,
    ttl_limit: TtlLimit,
    clock: Arc<dyn Clock>,
    lifecycle: Arc<Lifecycle>,
    consensus: Consensus,
    replica: Arc<Replica>,
    transport: Arc<dyn Transport>,
    lessor: Arc<Lessor>,
    manager: Arc<MembershipManager>,
}

impl LeaderHandler {
    pub(crate) fn new(context: &NodeContext, lessor: Arc<Lessor>, manager: Arc<MembershipManager>) -> Self {
        let NodeContext { settings, live, lifecycle, consensus, replica, transport, .. } = context.clone();
        Self {
            timing: settings.timing,
            ttl_limit: TtlLimit::new(context),
            clock: settings.clock.clone(),
            live,
            lifecycle,
            consensus,
            replica,
            transport,
            lessor,
            manager,
        }
    }

    /// Handles a request that needs the leader. Fails if this node doesn't lead. `arrived` is this node's clock when
    /// the request arrived.
    pub(super) async fn handle(&self, request: Request, arrived: Moment) -> Result<Response, RequestError> {
        self.lifecycle.check_serving()?;
        let command = match request {
            Request::Renew { leases } | Request::RenewInTerm { leases, .. } if leases.len() > RENEW_MAX => {
                return Err(RequestError::Refused(
                    format!(
                        "the request renews {} leases, and the maximum is {RENEW_MAX}; split it",
                        leases.len()
                    )
                    .into(),
                ));
            }
            Request::Renew { leases } => {
                return Ok(Response::Renewed(self.lessor.renew(arrived, &leases, None).await?));
            }
            Request::RenewInTerm { leases, member, term } => {
                let proof = self.consensus.confirm_leadership_with(member, term).await;
                return Ok(Response::Renewed(self.lessor.renew(arrived, &leases, proof).await?));
            }
            Request::ExpireNow { leases } => {
                return self.lessor.deadlines().expire_now(&leases).map(|()| Response::Done);
            }
            Request::TimeLeft { leases } => {
                return self.lessor.deadlines().time_left(&leases).map(Response::TimeLeft);
            }
            Request::ReadIndex => {
                let entry = self.lessor.confirm_leadership().await?.last_entry;
                self.replica.mark_urgent(entry, None);
                return Ok(Response::Index(self.consensus.index_of(entry)));
            }
            Request::Join { .. }
            | Request::RemoveSelf { .. }
            | Request::StepDown { .. }
            | Request::Members
            | Request::Promote { .. }
            | Request::Remove { .. } => {
                // Boxed, because these are rare, and would make the futures of all other requests larger.
                let mut response = Box::pin(self.manager.handle(request)).await?;
                if let Response::Members(members) = &mut response {
                    // A failure of a connection that nobody needs any more is no problem.
                    for member in members.iter_mut().filter(|member| !member.is_reachable(&self.timing)) {
                        let disk = self.consensus.peer_delay(member.node).map(|delay| delay.disk);
                        member.problem = match disk.filter(|disk| disk.hangs()) {
                            Some(disk) => {
                                let agent = member.agent.clone();
                                Some(
                                    Slowdown::Disk { agent, delay: disk.stalled_for, hangs: true }
                                        .to_string(),
                                )
                            }
                            None => self.transport.connection_failure(&member.address).map(|failure| {
                                Diagnostic::of(failure)
                                    .help("check that the agent runs, and the network to it")
                                    .to_string()
                            }),
                        };
                    }
                }
                return Ok(response);
            }
            Request::Batch(requests) if requests.len() > BATCHED_REQUESTS_MAX => {
                return Err(RequestError::Refused(
                    format!(
                        "the batch has {} requests, and the maximum is {BATCHED_REQUESTS_MAX}; split it",
                        requests.len()
                    )
                    .into(),
                ));
            }
            Request::Batch(requests) => {
                return Ok(Response::Batch(self.propose(requests.into_iter().map(Command::from)).await));
            }
            Request::Acquire(acquire) => Command::Acquire(acquire),
            Request::Release { lease_id, exit_code } => Command::Release { lease_id, exit_code },
            Request::Cancel { lease_id } => Command::Cancel { lease_id },
            Request::Transfer { lease_id, to, attempt } => Command::Transfer { lease_id, to, attempt },
            Request::Revoke { reason, .. } if reason.len() > REASON_BYTES_MAX => {
                return Err(RequestError::Refused(
                    format!("the reason has {} bytes, and the maximum is {REASON_BYTES_MAX}", reason.len())
                        .into(),
                ));
            }
            Request::Revoke { name, token, by, reason, successor } => {
                Command::Revoke { name, token, by, reason, successor }
            }
            Request::RetireJob { name, token } => Command::RetireJob { name, token: token.get() },
            Request::SetMemoryBudget { bytes, seen } => Command::SetMemoryBudget { bytes, seen },
            other => {
                return Err(RequestError::Refused(
                    format!("{other:?} is not a request to the leader").into(),
                ));
            }
        };
        self.propose([command]).await.remove(0).map(Response::Outcome)
    }

    /// Proposes the commands of a request, and waits until they are applied. Returns a result for each.
    async fn propose(
        &self,
        commands: impl IntoIterator<Item = Command>,
    ) -> Vec<Result<Outcome, RequestError>> {
        let (proposed_at, wall_unix_ms, mut allowed_ttl_ms) = (self.clock.now(), clock::wall_unix_ms(), None);
        let version = self.lessor.cluster_version();
        let check = |command: Command| {
            self.check(&command, proposed_at, &mut allowed_ttl_ms)?;
            Ok(Entry { wall_unix_ms, command: command.for_version(version) })
        };
        let commands = commands.into_iter().map(check).collect();
        let mut results = self.consensus.propose_all(commands).await;
        let duration = self.clock.now().since(proposed_at);
        results.iter().flatten().for_each(|_| crate::metrics::record_commit(duration));

        self.lessor.decide_all(&mut results, wall_unix_ms).await;
        results
    }

    /// Checks what the lease table can't. `allowed_ttl_ms` is the ttl of the last acquire of this request that has passed.
    fn check(
        &self,
        command: &Command,
        now: Moment,
        allowed_ttl_ms: &mut Option<u64>,
    ) -> Result<(), RequestError> {
        let needed = command.version_min();
        if needed > OLDEST_FORMAT_VERSION && self.lessor.cluster_version() < needed {
            // A member could not read the entry. The sender has seen a later version, so this replica is behind.
            return Err(RequestError::Unavailable(upgrade_needed(needed).into()));
        }

        let Command::Acquire(acquire) = command else { return Ok(()) };
        if *allowed_ttl_ms == Some(acquire.ttl_ms) {
            return Ok(());
        }
        self.ttl_limit.check(Duration::from_millis(acquire.ttl_ms))?;
        let left = self.live.older_leases.left(now, &self.replica);
        if !left.is_zero() {
            return Err(wait_for_older_leases(left));
        }
        *allowed_ttl_ms = Some(acquire.ttl_ms);
        Ok(())
    }
}

fn wait_for_older_leases(left: Duration) -> RequestError {
    let text = format!(
        "this cluster grants nothing for {:?}, until the leases of an older one have ended",
        round_to_ms(left)
    );
    RequestError::Unavailable(Cause::OlderLeases.with(text))
}

/// The message for a request that needs a later format version than the cluster has.
pub(super) fn upgrade_needed(needed: u8) -> String {
    match needed {
        SETS_VERSION => CommandError::NoSetsYet.to_string(),
        _ => format!(
            "this request needs format version {needed}, which the cluster uses only when all of its members \
             know it; upgrade every agent, and check with `leasehold status`"
        ),
    }
}

impl From<ConsensusError> for RequestError {
    fn from(error: ConsensusError) -> Self {
        match error {
            // The caller finds the leader by itself.
            ConsensusError::NotLeader { .. } => Self::NotLeader { leader: None },
            ConsensusError::Refused(quota) => Self::Refused(quota.into()),
            ConsensusError::Unknown(detail) => Self::Unknown(detail.into()),
            ConsensusError::Stopped(detail) => Self::Stopped(detail.into()),
        }
    }
}
