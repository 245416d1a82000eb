//! Manages the membership of the cluster, on the leader.
//!
//! The [planner](super::planner) decides which change comes next, and this file executes it. It also
//! handles the requests of members and operators. There is one change at a time.
//!
//! - **No change costs the quorum.** The planner changes voters only if a majority of the old voters and a majority of
//!   the new ones answered a moment ago. The new ones must then answer once more, because one may have crashed just now,
//!   and the change can't be taken back.
//! - **No change is based on an old membership.** Each change names the term and the membership for which it was
//!   planned, and openraft appends it only if both are still current.
//! - **No change stays unfinished.** It runs in its own task, so it continues if its caller goes away. If an earlier
//!   leader left a joint configuration, the next leader first finishes that one.
//!
//! The manager changes nothing before the leader has applied an entry of its term and has observed the members for a
//! moment, nor while the leader has no contact to a quorum. The silence of a member counts from the start of the
//! observation, or from the moment when the leader first saw this member.

mod joins;
mod outages;
mod profiles;
mod risks;
mod stops;
mod view;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::sync::{Notify, oneshot};

pub(crate) use self::stops::Handover;
use self::{
    joins::WaitingJoin,
    outages::{Outages, TakenVotes},
    profiles::AskedProfile,
    stops::Stopping,
    view::{MembershipView, Observation},
};
use super::planner::{ChangeReason, MembershipChange, MembershipPolicy};
use crate::{
    agent::{
        context::NodeContext, fleet::discovery::Certainty, lessor::Lessor, live_state::LiveState,
        settings::AgentSettings,
    },
    config::Timing,
    raft::{ConfigChange, Consensus, FLEET_VERSION, LeaderInfo, Member, Membership, Seat},
    rpc::{Cause, Detail, DirectoryEvidence, MemberReport, MemberRole, Request, RequestError, Response},
    runtime::{self, Tasks, clock::Clock, lock},
    transport::Transport,
    types::{Moment, NodeId, limits::RECOVERY_INDEX_GAP, map_of, user},
};

/// How often in a heartbeat the leader looks for the answers that a change needs.
const LOOKS_PER_HEARTBEAT: u32 = 10;

/// Changes the membership while this node leads.
pub(crate) struct MembershipManager {
    settings: Arc<AgentSettings>,
    live: Arc<LiveState>,
    transport: Arc<dyn Transport>,
    node: NodeId,
    consensus: Consensus,
    lessor: Arc<Lessor>,
    clock: Arc<dyn Clock>,
    timing: Timing,
    policy: MembershipPolicy,
    /// Locked during a change.
    change_lock: Arc<tokio::sync::Mutex<()>>,
    observation: Mutex<Option<Observation>>,
    outages: Mutex<BTreeMap<NodeId, Outages>>,
    taken_votes: Mutex<TakenVotes>,
    /// When this node last saw that it led a quorum.
    last_led: Mutex<Option<Moment>>,
    profiles: Mutex<BTreeMap<NodeId, AskedProfile>>,
    /// The members that were reported as unreachable.
    unreachable: Mutex<BTreeSet<NodeId>>,
    /// The members whose silence deserves a warning.
    expected_voters: Mutex<BTreeMap<NodeId, view::ExpectedVoter>>,
    /// The addresses of those of them that discovery no longer lists.
    unlisted: Mutex<BTreeSet<String>>,
    /// The members that have asked to go a moment ago.
    stopping: Mutex<BTreeMap<NodeId, Stopping>>,
    /// Each belongs to a running request, so the limits of the transport bound their number.
    waiting_joins: Mutex<Vec<WaitingJoin>>,
    /// Notified when a new member has joined.
    member_joined: Notify,
    tasks: Tasks,
}

fn refused<T>(detail: impl Into<Detail>) -> Result<T, RequestError> {
    Err(RequestError::Refused(detail.into()))
}

fn shutting_down() -> RequestError {
    RequestError::Stopped("the agent is shutting down".into())
}

impl MembershipManager {
    pub(crate) fn new(context: &NodeContext, lessor: Arc<Lessor>) -> Arc<Self> {
        let NodeContext { settings, live, node_id, consensus, transport, tasks, .. } = context.clone();
        Arc::new(Self {
            node: node_id,
            consensus,
            lessor,
            clock: settings.clock.clone(),
            timing: settings.timing,
            policy: settings.membership_policy,
            change_lock: Arc::default(),
            observation: Mutex::default(),
            outages: Mutex::default(),
            taken_votes: Mutex::default(),
            last_led: Mutex::default(),
            profiles: Mutex::default(),
            unreachable: Mutex::default(),
            expected_voters: Mutex::default(),
            unlisted: Mutex::default(),
            stopping: Mutex::default(),
            waiting_joins: Mutex::default(),
            member_joined: Notify::new(),
            settings,
            live,
            transport,
            tasks,
        })
    }

    /// Handles the requests of members and operators.
    pub(crate) async fn handle(self: &Arc<Self>, request: Request) -> Result<Response, RequestError> {
        match request {
            Request::Join { .. } if self.is_in_bootstrap_wait() => {
                let text =
                    "this cluster is new, and admits no member until the leases of an older one have ended";
                return Err(RequestError::Unavailable(Cause::OlderLeases.with(text)));
            }
            Request::Join {
                node,
                agent,
                address,
                learner_only,
                in_memory,
                timing,
                start_number,
                version,
                ttl_max_ms,
            } => {
                let (agent, addr) = (agent.as_str().to_owned(), address);
                let ttl_max_ms = if self.lessor.cluster_version() >= FLEET_VERSION { ttl_max_ms } else { 0 };
                let member =
                    Member { agent, addr, learner_only, in_memory, start_number, version, ttl_max_ms };
                if self.view()?.has_later_start(&node, &member) {
                    let forgotten = Some("the cluster knows a later start of this member".to_owned());
                    return Ok(Response::DirectoryChecked(Box::new(DirectoryEvidence {
                        forgotten,
                        has_quorum: true,
                        seen_at: None,
                        node: self.node,
                        voters: BTreeSet::new(),
                    })));
                }
                self.join(node, member, timing).await?;
            }
            Request::RemoveSelf { node } => self.remove_self(node).await?,
            Request::StepDown { node, departure, start_number } => {
                self.step_down(node, departure, start_number).await?;
            }
            Request::Promote { node } => self.promote(node).await?,
            Request::Remove { node } => self.remove_unreachable(node).await?,
            _ => return self.list_members().map(Response::Members),
        }
        Ok(Response::Done)
    }

    /// Whether this node leads a healthy cluster that grants nothing yet.
    fn is_in_bootstrap_wait(&self) -> bool {
        self.lessor.deadlines().ready_term().is_some()
            && self.consensus.has_recent_quorum_ack()
            && !self.lessor.is_bootstrapped()
    }

    /// Executes the planner's changes, until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            runtime::select2(self.member_joined.notified(), self.pause_between_plans()).await;
            if !self.consensus.leadership().is_leader {
                continue;
            }

            self.ask_for_profiles();
            self.find_unlisted().await;
            let result =
                self.run_change(|manager, view| async move { manager.execute_next(&view).await }).await;
            if let Err(error @ (RequestError::Unknown(_) | RequestError::Unavailable(_))) = result {
                tracing::debug!(%error, "the membership can't be changed now");
            }
        }
    }

    async fn pause_between_plans(&self) {
        // A restarted agent in memory is not ready before it has replaced its former self.
        if self.consensus.leadership().is_leader && self.consensus.membership().has_former_member() {
            runtime::sleep(self.timing.heartbeat).await;
        } else {
            self.consensus.pause_between_checks(self.policy.reachable_within / 2).await;
        }
    }

    /// Asks discovery about the unreachable members. One that is no longer listed has ended, if it was in memory or has a namesake.
    async fn find_unlisted(&self) {
        let members = self.consensus.membership().members;
        let unreachable = lock(&self.unreachable).clone();
        let silent: Vec<&String> =
            unreachable.iter().filter_map(|node| members.get(node)).map(|seat| &seat.member.addr).collect();
        let mut unlisted = BTreeSet::new();
        if !silent.is_empty() && self.consensus.leadership().is_leader {
            let own = self.live.address.get();
            // A longer pause would be a gap in the observation of the members.
            let asking = self.live.resolver.unlisted(&*self.transport, &own, silent, Certainty::LastAnswer);
            let found = runtime::timeout(self.policy.reachable_within / 2, asking).await.unwrap_or_default();
            unlisted.extend(found.into_iter().cloned());
        }
        *lock(&self.unlisted) = unlisted;
    }

    async fn execute_next(&self, view: &MembershipView) -> Result<(), RequestError> {
        if !view.membership.members.get(&self.node).is_some_and(|seat| seat.is_voter) {
            // This node's vote went to a better place, or an earlier leader began a change that removed it. This node could
            // still lead, but it could not change the membership.
            tracing::info!("this leader is not a voter any more, and transfers its leadership");
            self.consensus.transfer_leadership(self.timing.election_timeout_max).await;
            return Ok(());
        }
        match view.cluster_view(self).next_change() {
            Some(change) => self.execute(view, change).await,
            None => Ok(()),
        }
    }

    /// Calls `change` with the present membership, in a task of its own. So a change that has begun continues if its
    /// caller goes away. Fails if other changes don't end soon.
    async fn run_change<F>(
        self: &Arc<Self>,
        change: impl FnOnce(Arc<Self>, MembershipView) -> F + Send + 'static,
    ) -> Result<(), RequestError>
    where
        F: Future<Output = Result<(), RequestError>> + Send + 'static,
    {
        // The lock is fair, and all waiting joins share an entry. So no stream of joins delays a change by more than two commits.
        let within = self.timing.heartbeat + 2 * self.consensus.commit_delay();
        let Ok(change_lock) = runtime::timeout(within, self.change_lock.clone().lock_owned()).await else {
            return Err(RequestError::Unavailable("another change of the membership is running".into()));
        };
        let (sender, receiver) = oneshot::channel();
        let manager = self.clone();
        self.tasks.spawn(async move {
            let result = match manager.finish_joint_and_view().await {
                Ok(view) => change(manager, view).await,
                Err(error) => Err(error),
            };
            drop(change_lock);
            let _ = sender.send(result);
        });
        receiver.await.unwrap_or_else(|_| Err(shutting_down()))
    }

    /// Returns the present membership. If an earlier leader left a joint configuration, finishes it first: in a joint
    /// configuration, both the old and the new voters count as voters, which would mislead the planner.
    async fn finish_joint_and_view(&self) -> Result<MembershipView, RequestError> {
        let view = self.view()?;
        if !view.membership.is_joint {
            return Ok(view);
        }
        tracing::info!("finishing a change of voters that an earlier leader began");
        self.propose(view.term, &view.membership, ConfigChange::FinishJoint).await?;
        self.view()
    }

    async fn propose(
        &self,
        term: u64,
        current: &Membership,
        change: ConfigChange,
    ) -> Result<(), RequestError> {
        self.consensus.change(term, current, change).await.map_err(RequestError::from)
    }

    async fn execute(&self, view: &MembershipView, change: MembershipChange) -> Result<(), RequestError> {
        let MembershipChange { promote, demote, remove, reason } = change;
        if !promote.is_empty() || !demote.is_empty() {
            self.confirm_new_voters(view, &promote, &demote).await?;
        }
        if reason == ChangeReason::SpreadOverZones {
            // Shrinking relies on the steadiness of all members, so each zone must prove it for longer next time (rule L11).
            let shrinks = demote.len() > promote.len();
            let proven = view.members.iter().filter(|(node, member)| {
                promote.contains(node) || shrinks && member.may_vote && **node != self.node
            });

            let mut outages = lock(&self.outages);
            for (node, member) in proven {
                lock(&self.taken_votes).add(&member.zone, outages.entry(*node).or_default(), view.now);
            }
        }
        tracing::info!(
            promoted = ?view.names(&promote),
            demoted = ?view.names(&demote),
            removed = ?view.names(&remove),
            "changing the membership: {reason}"
        );
        if !promote.is_empty() || !demote.is_empty() {
            self.propose(view.term, &view.membership, ConfigChange::Voters { promote, demote }).await?;
            if remove.is_empty() {
                return Ok(());
            }
        }
        self.propose(view.term, &self.consensus.membership(), ConfigChange::Remove(remove)).await
    }

    /// Waits until the promoted members, and a majority of the voters after the change, have answered a new message. The change
    /// can't be taken back, and the cluster stands still if they are gone.
    async fn confirm_new_voters(
        &self,
        view: &MembershipView,
        promote: &BTreeSet<NodeId>,
        demote: &BTreeSet<NodeId>,
    ) -> Result<(), RequestError> {
        let stays = |(node, seat): &(&NodeId, &Seat)| seat.is_voter && !demote.contains(node);
        let staying = view.membership.members.iter().filter(stays).map(|(node, _)| node);
        let voters: Vec<&NodeId> = staying.chain(promote).collect();
        let began = self.clock.now();
        let answered = async {
            self.consensus.send_heartbeat().await;
            loop {
                let ((replication, _), waited) =
                    (self.consensus.replication(), self.clock.now().since(began));
                let ack_age = |node: &NodeId| replication.get(node).and_then(|it| it.accepted_age);
                let is_there =
                    |node: &NodeId| *node == self.node || ack_age(node).is_some_and(|age| age < waited);
                if promote.iter().all(is_there)
                    && voters.iter().filter(|it| is_there(it)).count() > voters.len() / 2
                {
                    return;
                }
                runtime::sleep(self.timing.heartbeat / LOOKS_PER_HEARTBEAT).await;
            }
        };
        // The heartbeat may wait for the answer to the one before.
        let slowest =
            voters.iter().filter_map(|node| self.consensus.peer_delay(**node)).map(|it| it.round_trip).max();
        let within =
            self.policy.reachable_within + 2 * slowest.unwrap_or_default().max(self.consensus.commit_delay());
        runtime::timeout(within, answered).await.map_err(|runtime::TimedOut| {
            RequestError::Unavailable("the voters after the change don't answer".into())
        })
    }

    /// Removes a member that asks for it.
    async fn remove_self(self: &Arc<Self>, node: NodeId) -> Result<(), RequestError> {
        self.note_leaving(node);
        self.run_change(move |manager, view| async move { manager.remove(view, node).await }).await
    }

    async fn remove(&self, view: MembershipView, node: NodeId) -> Result<(), RequestError> {
        if !view.membership.members.contains_key(&node) {
            return Ok(());
        }

        let cluster = view.cluster_view(self);
        match cluster.removal_of(node, self.settings.voters_min()) {
            Some(change) => self.execute(&view, change).await,
            None => refused(format!(
                "{} can't be removed now: it is the leader, or the cluster could lose its majority, \
                 because other voters can't be reached; see `members`",
                user(view.name(node))
            )),
        }
    }

    /// Removes a member on request of an operator. Refuses if the member is reachable, because it would join again.
    async fn remove_unreachable(self: &Arc<Self>, node: NodeId) -> Result<(), RequestError> {
        self.run_change(move |manager, view| async move {
            let is_member = view.membership.members.contains_key(&node);
            if is_member && view.cluster_view(&manager).is_reachable(&node) {
                return refused(format!(
                    "{} is reachable, and would join again; tell it to leave instead",
                    user(view.name(node))
                ));
            }
            manager.remove(view, node).await
        })
        .await
    }

    /// Makes a learner a voter.
    async fn promote(self: &Arc<Self>, node: NodeId) -> Result<(), RequestError> {
        self.run_change(move |manager, view| async move {
            let Some(Seat { is_voter, .. }) = view.membership.members.get(&node) else {
                return refused(format!("node {node} is not a member; see `members`"));
            };
            if *is_voter {
                return Ok(());
            }
            let (voters, voters_max) = (view.count_voters(), manager.policy.voters_max);
            if voters >= voters_max {
                return refused(format!(
                    "the cluster has {voters} voters, and the leader allows {voters_max} (`voters_max`, --voters-max); let one of them leave first"
                ));
            }
            let cluster = view.cluster_view(&manager);
            match cluster.promotion_of(node) {
                Some(change) => manager.execute(&view, change).await,
                None => refused(format!(
                    "{} can't become a voter yet: it has not caught up or can't be reached, \
                     or a majority of the voters can't be reached",
                    user(view.name(node))
                )),
            }
        })
        .await
    }

    /// Makes another member a voter if this leader is the only one. Then the leader can leave.
    pub(crate) async fn add_successor(self: &Arc<Self>) -> Result<(), RequestError> {
        self.run_change(|manager, view| async move {
            if view.count_voters() > 1 {
                return Ok(());
            }

            let cluster = view.cluster_view(&manager);
            match cluster.add_successor() {
                Some(change) => manager.execute(&view, change).await,
                None => refused(
                    "it is the only voter, and no other member can take over; to end the cluster, stop the agent",
                ),
            }
        })
        .await
    }

    /// Whether this leader is changing the voters, is about to, or can't tell yet.
    pub(crate) fn may_change_voters(&self) -> bool {
        let membership = self.consensus.membership();
        let is_at_rest = |view: MembershipView| {
            view.cluster_view(self)
                .next_change()
                .is_none_or(|it| it.promote.is_empty() && it.demote.is_empty())
        };
        membership.is_joint
            || !membership.is_committed
            || self.stopping_members(&membership).iter().any(|node| membership.members.contains_key(node))
            || !self.view().is_ok_and(is_at_rest)
    }

    /// Lists the members with the state of their replication. Only the leader knows it.
    pub(crate) fn list_members(&self) -> Result<Vec<MemberReport>, RequestError> {
        let leadership = self.consensus.leadership();
        if !leadership.is_leader {
            return Err(not_leader(&leadership));
        }
        let (replication, last_entry) = self.consensus.replication();
        let index_of = |entry| if entry > 0 { self.consensus.index_of(entry) } else { 0 };
        let matched: BTreeMap<_, _> =
            map_of(replication.iter().map(|(node, it)| (*node, index_of(it.matched_index))));
        let (last_index, now) = (index_of(last_entry), self.clock.now());
        let observation = self.observation();
        let stalled_for = |node: &NodeId| {
            let progress = observation.as_ref()?.progress.get(node)?;
            Some(now.since(progress.since)).filter(|span| *span >= self.policy.reachable_within)
        };
        let members = self.consensus.membership().members.into_iter();
        // An operator stops an old voter as soon as a new one is listed. During the change, that could cost the majority.
        let voters = self.consensus.committed_voters();
        let reports = members.map(|(node, Seat { member, is_voter })| {
            let is_voter = voters.as_ref().map_or(is_voter, |voters| voters.contains(&node));
            let is_leader = node == self.node;
            let replication = replication.get(&node);
            let (last_contact, log_index) = if is_leader {
                (Some(Duration::ZERO), last_index)
            } else {
                (replication.and_then(|it| it.last_ack_age), matched.get(&node).copied().unwrap_or(0))
            };
            MemberReport {
                node,
                agent: member.agent,
                address: member.addr,
                role: MemberRole::new(is_leader, is_voter),
                may_vote: !member.learner_only,
                last_contact,
                log_index,
                // A disaster recovery has skipped this many indexes.
                behind: last_index.saturating_sub(log_index) % RECOVERY_INDEX_GAP,
                stalled_for: stalled_for(&node).filter(|_| log_index < last_index),
                problem: None,
            }
        });
        Ok(reports.collect())
    }
}

fn not_leader(leadership: &LeaderInfo) -> RequestError {
    RequestError::NotLeader { leader: leadership.leader.map(|node| (node, String::new())) }
}

/// Describes how the timing of an agent differs from the cluster's. `None` if they agree. The ttl may differ, because
/// each lease has its own.
pub(crate) fn timing_difference(agent: &Timing, cluster: &Timing) -> Option<String> {
    if (Timing { ttl: cluster.ttl, ..*agent }) == *cluster {
        return None;
    }
    let describe = |timing: &Timing| {
        format!(
            "heartbeat {:?}, election timeout {:?} to {:?}, drift {} ppm",
            timing.heartbeat,
            timing.election_timeout_min,
            timing.election_timeout_max,
            timing.clock_drift_max.ppm()
        )
    };
    Some(format!("the cluster has {}; this agent has {}", describe(cluster), describe(agent)))
}
