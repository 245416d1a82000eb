//! Takes this agent out of the membership, or takes its vote when it stops. `manager/stops.rs` has the leader's side.
//!
//! An agent that is shut down gives up its vote first: in memory always, and with a data directory only while enough voters
//! remain.

use std::{sync::Arc, time::Duration};

use super::{
    departure_kind::Departure,
    manager::{Handover, MembershipManager},
};
use crate::{
    agent::{
        context::NodeContext,
        forming::bootstrap::{REQUEST_TIMEOUT, RESPONSE_GRACE, RETRY_PAUSE, sleep_between},
        requests::router::Router,
    },
    config::{Timing, timers::MEASURED_DELAY_MAX},
    lease::Requester,
    raft::{Consensus, FLEET_VERSION, Seat},
    rpc::{Call, MemberReport, MemberRole, RequestError},
    runtime::{self, Either, injected_bug::injected},
};

/// How long an agent tries to leave.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(4);
/// This many of the longest election timeouts are added to [`LEAVE_TIMEOUT`], because a new leader needs some time
/// before it can change the membership.
const LEAVE_ELECTIONS: u32 = 5;

/// A transfer of the leadership and a change of the voters take this many round trips with a sync.
const LEAVE_COMMITS: u32 = 8;
/// A leader needs this many more: it may have to promote its successor, which must then be elected.
const HANDOVER_COMMITS: u32 = 8;
/// An election takes at most this many (rule L11).
const ELECTION_COMMITS: u32 = 6;

fn leave_timeout_min(timing: &Timing) -> Duration {
    LEAVE_TIMEOUT + timing.election_timeout_max * LEAVE_ELECTIONS
}

fn leave_timeout(timing: &Timing, consensus: &Consensus) -> Duration {
    let commits =
        if consensus.leadership().is_leader { LEAVE_COMMITS + HANDOVER_COMMITS } else { LEAVE_COMMITS };
    leave_timeout_min(timing) + commit_delay_while_leaving(consensus) * commits
}

/// A leader's own commits may be quick, as when it is the only voter, although its successor is far away.
fn commit_delay_while_leaving(consensus: &Consensus) -> Duration {
    let members = consensus.membership().members;
    let may_vote = |node| members.get(node).is_some_and(|seat| !seat.member.learner_only);

    let peers = consensus.peer_delays();
    let round_trips = peers.iter().filter(|(node, _)| may_vote(node)).map(|(_, delay)| delay.round_trip);
    round_trips.fold(consensus.commit_delay(), Duration::max).min(MEASURED_DELAY_MAX)
}

/// Runs a step of a stop for up to `longest`, but not beyond `shortest` without a quorum. Measured delays stretch the time of a step,
/// and they stay high when the others have stopped answering. Then waiting for longer would only use up the grace period.
pub(crate) async fn run_stop_step<T>(
    context: &NodeContext,
    shortest: Duration,
    longest: Duration,
    step: impl Future<Output = T>,
) -> Option<T> {
    let no_quorum = async {
        let (pause, mut missing_for) = (context.settings.timing.heartbeat, Duration::ZERO);
        while missing_for < shortest {
            runtime::sleep(pause).await;
            missing_for = if context.consensus.has_quorum() { Duration::ZERO } else { missing_for + pause };
        }
    };
    match runtime::timeout(longest, runtime::select2(step, no_quorum)).await {
        Ok(Either::First(result)) => Some(result),
        Ok(Either::Second(())) | Err(runtime::TimedOut) => None,
    }
}

/// Gives up what this node has in the membership, as far as its settings say so, and as far as that is possible in time. A node
/// that fails to do so looks like one that has crashed. Logs what the stop means for the others.
pub(crate) async fn depart(
    context: &NodeContext,
    router: &Router,
    manager: &Arc<MembershipManager>,
    start_number: u64,
) {
    let departure = context.live.departure_on_stop();
    injected!(StopsWithoutLeaving => return);
    if !give_up_vote(context, router, manager, departure, start_number).await {
        return;
    }
    match departure {
        Departure::ForGood => log_too_few_replicas(context),
        Departure::MayReturn { .. } => {
            say_goodbye(context, router, manager, departure, start_number).await;
            warn_of_lost_majority(context, router).await;
        }
        Departure::Leave | Departure::Standby => {}
    }
    let NodeContext { settings, node_id, consensus, .. } = context;
    if settings.backends.is_durable() {
        let members = consensus.membership().members;
        let voters = members
            .iter()
            .filter(|(node, seat)| seat.is_voter && (*node != node_id || departure != Departure::Leave));
        let voters: Vec<&str> = voters.map(|(_, seat)| seat.member.agent.as_str()).collect();
        tracing::info!(
            ?voters,
            "after a stop of all agents, a majority of the last voters must return with their data"
        );
    }
}

/// Returns false if there is no cluster to depart from.
pub(crate) async fn give_up_vote(
    context: &NodeContext,
    router: &Router,
    manager: &Arc<MembershipManager>,
    departure: Departure,
    start_number: u64,
) -> bool {
    let NodeContext { settings, consensus, replica, .. } = context;
    // A node that no leader has contacted has no vote, and gets none.
    if consensus.membership().members.is_empty() {
        return false;
    }
    let is_bootstrapped = || replica.read().table().is_bootstrapped();
    if !is_bootstrapped() {
        // Before its first grant, a cluster changes no members, and has nothing to lose.
        let _ = router.leader().catch_up(settings.timing.election_timeout_max).await;
        if !is_bootstrapped() {
            return false;
        }
    }
    let (shortest, longest) =
        (leave_timeout_min(&settings.timing), leave_timeout(&settings.timing, consensus));
    // Measured now, because a node forgets its measurements when it no longer leads.
    let commit_delay = commit_delay_while_leaving(consensus);
    let mut failure = None;
    let mut fewest_led = usize::MAX;
    let stepping_down = async {
        // Other agents may have got their signals at the same moment, and none of them should take over.
        if consensus.leadership().is_leader && consensus.membership().members.len() > 1 {
            runtime::sleep(settings.timing.heartbeat).await;
        }
        loop {
            let voters = consensus.membership().members.values().filter(|seat| seat.is_voter).count();
            if consensus.leadership().is_leader {
                fewest_led = fewest_led.min(voters);
            }
            let departure = departure.allowing_for_successor(fewest_led, voters);
            match step_down(context, router, manager, departure, start_number, commit_delay).await {
                Ok(true) => return true,
                Ok(false) => {}
                Err(RequestError::Stopped(_)) => return false,
                Err(error) => failure = Some(error),
            }
            sleep_between(RETRY_PAUSE).await;
        }
    };
    if run_stop_step(context, shortest, longest, stepping_down).await != Some(true) {
        let reason = failure.map(|error| error.to_string());
        tracing::warn!(agent = %settings.name, reason, "this agent has not given up its vote; its end will look like a crash");
    }
    true
}

/// Tells the leader of a voter that stops and keeps its vote. Without that, its replacement waits as after a crash.
async fn say_goodbye(
    context: &NodeContext,
    router: &Router,
    manager: &Arc<MembershipManager>,
    departure: Departure,
    start_number: u64,
) {
    let NodeContext { settings, node_id, consensus, replica, .. } = context;
    let is_needed = || {
        let members = consensus.membership().members;
        let votes = members.get(node_id).is_some_and(|seat| seat.is_voter && !seat.member.learner_only);
        votes && members.len() > 1 && consensus.has_quorum() && replica.version() >= FLEET_VERSION
    };
    let call = Call::step_down(*node_id, departure.to_wire(), start_number);
    let attempts = async {
        while is_needed() {
            let result = match consensus.leadership().is_leader {
                true => manager.say_goodbye().await,
                false => call.send(router, settings.timing.election_timeout_max).await.result,
            };
            if matches!(result, Ok(()) | Err(RequestError::Stopped(_))) {
                return;
            }
            sleep_between(RETRY_PAUSE).await;
        }
    };
    // A new leader observes the members for half of this time.
    let _ = runtime::timeout(settings.timing.reachable_within() * 2, attempts).await;
}

/// For a voter with a data directory, which may be needed for the majority.
async fn warn_of_lost_majority(context: &NodeContext, router: &Router) {
    let NodeContext { settings, node_id, consensus, .. } = context;
    if !consensus.has_quorum() {
        return;
    }
    let Ok(members) = Call::members().send(router, settings.timing.election_timeout_max).await.result else {
        return;
    };
    let votes = |member: &&MemberReport| member.role != MemberRole::Learner;
    let stays = |member: &&MemberReport| {
        member.node != *node_id && member.may_vote && member.is_reachable(&settings.timing)
    };
    let voters = || members.iter().filter(votes);
    if members.iter().any(|member| stays(&member)) && 2 * voters().filter(stays).count() <= voters().count() {
        let stopped: Vec<&str> =
            voters().filter(|voter| !stays(voter)).map(|voter| voter.agent.as_str()).collect();
        tracing::warn!(
            ?stopped,
            "this stop takes the majority away: the other agents grant nothing until one of these voters starts again with its data \
             directory; to shrink the cluster for good, use `leasehold leave` or `leave_on_stop` (--leave-on-stop)"
        );
    }
}

/// For an agent in memory, without which the others may be too few to form the next cluster. Every stop of a whole
/// fleet passes through this, so it is no warning.
fn log_too_few_replicas(context: &NodeContext) {
    let NodeContext { settings, node_id, consensus, .. } = context;
    let Some(expect) = settings.discovery.expect else { return };
    let members = consensus.membership().members;
    let replicas =
        members.iter().filter(|(node, seat)| *node != node_id && !seat.member.learner_only).count();
    if (1..expect).contains(&replicas) {
        tracing::info!(
            replicas,
            expect,
            "fewer replicas than expected remain; after a crash they wait for more replicas"
        );
    }
}

/// Whether the quorum has gone with voters that stopped in order, and kept their votes. Then no election brings it back.
fn waits_for_stopped_durable_voters(consensus: &Consensus) -> bool {
    let members = consensus.membership().members;
    let voters = || members.values().filter(|seat| seat.is_voter);
    let has_stopped = |seat: &&Seat| !seat.member.in_memory && seat.member.learner_only;
    !consensus.has_quorum() && 2 * voters().filter(has_stopped).count() >= voters().count()
}

/// Makes one attempt. Returns whether the node may stop now.
async fn step_down(
    context: &NodeContext,
    router: &Router,
    manager: &Arc<MembershipManager>,
    departure: Departure,
    start_number: u64,
    commit_delay: Duration,
) -> Result<bool, RequestError> {
    let NodeContext { settings, node_id, consensus, replica, .. } = context;
    let members = consensus.membership().members;
    let votes = members.get(node_id).is_some_and(|seat| seat.is_voter);
    let is_known = replica.version() >= FLEET_VERSION;

    // Without a quorum, nobody can take the vote. But a node that has just handed over has never heard a leader, and one is being elected.
    let silence = consensus.replica_age().min(manager.time_since_leading());
    let is_cluster_gone = silence >= settings.timing.reachable_within() * 2 + commit_delay * ELECTION_COMMITS;

    match departure {
        // The last leader may have ended before its answer came.
        _ if !votes && is_cluster_gone => return Ok(true),
        Departure::ForGood if waits_for_stopped_durable_voters(consensus) => return Ok(true),
        Departure::MayReturn { voters_min } => {
            let has_learner = members.values().any(|seat| !seat.is_voter && !seat.member.learner_only);
            let is_at_floor =
                !has_learner && members.values().filter(|seat| seat.is_voter).count() <= voters_min;
            if !is_known || is_at_floor || is_cluster_gone {
                return Ok(true);
            }
        }
        _ => {}
    }

    if consensus.leadership().is_leader {
        let is_last = manager.hand_over(departure).await? == Handover::KeepsVote;
        if is_last && manager.has_stopping_members() {
            // They are still asking for their answers.
            runtime::sleep(RESPONSE_GRACE).await;
        }
        return Ok(is_last);
    }
    let call = if is_known && departure != Departure::Leave {
        Call::step_down(*node_id, departure.to_wire(), start_number)
    } else {
        Call::remove_self(*node_id)
    };
    // Short, because this node may become the leader meanwhile.
    call.send(router, settings.timing.election_timeout_max + 2 * consensus.commit_delay().max(commit_delay))
        .await
        .result
        .map(|()| true)
}

/// Asks the leader to remove this node, until it does or the time is over. If this node leads, it first hands leadership over.
pub(crate) async fn leave_membership(
    requester: &dyn Requester,
    consensus: &Consensus,
    manager: &Arc<MembershipManager>,
) -> Result<(), RequestError> {
    let (timing, clock) = (requester.timing(), requester.clock());
    let timeout = leave_timeout(&timing, consensus);
    let mut deadline = clock.now() + timeout;
    let call = Call::remove_self(requester.node_id());
    let (voters, mut earlier) = (consensus.voter_sets(), None);
    loop {
        let result = if consensus.leadership().is_leader {
            // The timeout is needed, because without a majority this never ends. The change itself continues in its
            // own task.
            match runtime::timeout(REQUEST_TIMEOUT, manager.add_successor()).await {
                Err(runtime::TimedOut) => Err(RequestError::Unknown(
                    format!("no other member became a voter within {REQUEST_TIMEOUT:?}").into(),
                )),
                Ok(Err(error)) => Err(error),
                Ok(Ok(())) => {
                    consensus.transfer_leadership(timing.election_timeout_max).await;
                    Err(RequestError::Unavailable("no other member took over leadership".into()))
                }
            }
        } else {
            call.send(requester, REQUEST_TIMEOUT).await.result
        };
        let Err(error) = result else { return Ok(()) };
        let error = failure_to_report(earlier, error, consensus.voter_sets() != voters);
        // Even a refusal may be temporary: another member may be restarting, or the leader may be new.
        let now = clock.now();
        deadline = deadline.min(now + timeout);
        if matches!(error, RequestError::Stopped(_)) || now >= deadline {
            return Err(error);
        }
        earlier = Some(error);
        sleep_between(RETRY_PAUSE).await;
    }
}

/// Sums up the failed attempts to leave. An attempt that found no leader, or a busy one, says little: an earlier one may still
/// have removed this node or added its successor, and the reason of a refusal stands while the voters are the same.
fn failure_to_report(
    earlier: Option<RequestError>,
    latest: RequestError,
    have_voters_changed: bool,
) -> RequestError {
    let detail = match latest {
        RequestError::Unavailable(detail) => detail,
        RequestError::NotLeader { .. } => "no leader was found".into(),
        answer => return answer,
    };
    match earlier {
        _ if have_voters_changed => RequestError::Unknown(detail),
        Some(earlier @ (RequestError::Unknown(_) | RequestError::Refused(_))) => earlier,
        _ => RequestError::Unavailable(detail),
    }
}
