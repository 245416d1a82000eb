//! The leader's side of members that stop: it takes their votes, and hands over to a member that stays when it stops itself.
//!
//! Many members may stop at once. A new leader observes the members for a moment before it changes anything. So a leader that stops
//! first serves all others that have asked: otherwise leadership could pass from one stopping member to the next, and none would
//! get its answer.
//!
//! # The request to step down
//!
//! The request has one number, `voters_min`. Besides a minimum, that number encodes what the member wants:
//!
//! | member | `voters_min` | what the leader does |
//! | --- | --- | --- |
//! | in memory | 0 | removes the member, which never returns under its node id |
//! | in memory | above 0 | makes the member a learner, which goes on running (standby) |
//! | durable | [`ONLY_GOODBYE`] | leaves the member its vote, and notes its goodbye |
//! | durable | any other | makes the member a learner, unless fewer voters than that would remain |
//!
//! `planner/departures.rs` chooses the change, which may take a second vote to keep the number of voters odd. Learners
//! in memory that stop together are removed in one log entry, because each entry goes to all members.
//!
//! # A goodbye
//!
//! A durable voter keeps its vote if nobody can take it, or if the durable majority needs it. The membership then
//! records that the voter has stopped on purpose: its *goodbye*. The record is the flag `learner_only` on a member that
//! still votes, and reads as "wants no vote". So every later leader gives the vote to the next learner that may take
//! it. When the member starts again, it registers with its own setting, which ends the goodbye.
//!
//! # A late request
//!
//! A request can outlive its process. For example, d asks to step down, loses power, starts again and is ready before
//! the request arrives. The leader must not take the vote of the healthy d. So each start of a member registers a
//! higher start number, and the request carries the number of its own start. **A request to step down has no effect on
//! a later start.**

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::sync::oneshot;

use super::{MembershipManager, refused, view::MembershipView};
use crate::{
    agent::membership::planner::MembershipChange,
    raft::{ConfigChange, Member, Membership, Seat},
    rpc::RequestError,
    runtime::{self, lock},
    types::{Moment, NodeId, limits::MEMBERS_MAX, map_of},
};

/// The `voters_min` of a voter that only announces its stop, and hands no vote over. No cluster has so many voters, so
/// the value is no real minimum.
pub(crate) const ONLY_GOODBYE: usize = MEMBERS_MAX + 1;

/// A new leader has connected to a learner, and has compared their logs, within this many commits.
const CONTACT_COMMITS: u32 = 8;
/// A member that stops asks again within this many commits.
const RETRY_COMMITS: u32 = 4;

/// A member that has asked to go, and so gets neither a vote nor leadership.
pub(super) struct Stopping {
    asked_at: Moment,
    /// From the request to step down. `None` if the member has asked to leave.
    voters_min: Option<usize>,
    /// The start of the member that stops. Each restart registers a higher number, at this leader or at another.
    start_number: u64,
}

/// What a leader that stops has achieved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handover {
    /// The leader has made a step, and must go on.
    Continues,
    /// The leader keeps its vote, because nobody can take it.
    KeepsVote,
}

impl MembershipManager {
    /// A request to leave names no start, so it counts for the one that is listed.
    pub(super) fn note_leaving(&self, node: NodeId) {
        if let Some(Seat { member, .. }) = self.consensus.membership().members.get(&node) {
            self.note_stopping(node, None, member.start_number);
        }
    }

    fn note_stopping(&self, node: NodeId, voters_min: Option<usize>, start_number: u64) {
        let membership = self.consensus.membership();
        if membership.members.contains_key(&node) && !membership.has_start_after(node, start_number) {
            let stop = Stopping { asked_at: self.clock.now(), voters_min, start_number };
            lock(&self.stopping).insert(node, stop);
        }
    }

    /// The members that have asked to go a moment ago. They ask again and again, until they have their answer. One that has
    /// started again since then is not among them, so it can take the vote of the next one that stops.
    pub(super) fn stopping_members(&self, membership: &Membership) -> BTreeSet<NodeId> {
        let recent = self.policy.reachable_within * 2 + self.consensus.commit_delay() * RETRY_COMMITS;
        let (mut stopping, now) = (lock(&self.stopping), self.clock.now());
        stopping.retain(|node, it| {
            let is_recent = it.asked_at <= now && now.since(it.asked_at) < recent;
            is_recent && !membership.has_start_after(*node, it.start_number)
        });
        stopping.keys().copied().collect()
    }

    /// The time since this node last led a quorum. [`Duration::MAX`] if it never has.
    pub(crate) fn time_since_leading(&self) -> Duration {
        lock(&self.last_led).map_or(Duration::MAX, |at| self.clock.now().since(at))
    }

    pub(crate) fn has_stopping_members(&self) -> bool {
        !self.stopping_members(&self.consensus.membership()).is_empty()
    }

    /// Handles [`Request::StepDown`](crate::rpc::Request::StepDown).
    pub(super) async fn step_down(
        self: &Arc<Self>,
        node: NodeId,
        voters_min: usize,
        start_number: u64,
    ) -> Result<(), RequestError> {
        self.note_stopping(node, Some(voters_min), start_number);

        // No quorum depends on a learner, so its removal can wait for those of others.
        let is_voter = self.consensus.voter_sets().iter().any(|voters| voters.contains(&node));
        if voters_min == 0
            && !is_voter
            && let Some(time) = self.gathering_time()
        {
            runtime::sleep(time).await;
        }

        self.run_change(move |manager, view| async move {
            if view.membership.has_start_after(node, start_number) {
                // The request was delayed, and its process has ended.
                return Ok(());
            }

            if is_voter && voters_min != ONLY_GOODBYE && manager.may_find_learner(&view) {
                return Err(RequestError::Unavailable("the leader has not reached its learners yet".into()));
            }

            let listed = view.membership.members.get(&node);
            let must_go =
                listed.is_some_and(|seat| seat.member.in_memory && (seat.is_voter || voters_min == 0));
            match manager.change_for_stop(&view, node, voters_min) {
                Some(change) => manager.execute(&view, change).await,
                None if must_go || node == manager.node => {
                    refused("it leads, or too few voters can be reached")
                }
                None => manager.note_goodbye(&view, node).await,
            }
        })
        .await
    }

    /// Over slow links, a new leader hears its voters long before the learners that could take a vote.
    fn may_find_learner(&self, view: &MembershipView) -> bool {
        let learners = || view.members.values().filter(|member| !member.is_voter && member.may_vote);
        view.observed_for < self.consensus.commit_delay() * CONTACT_COMMITS
            && learners().next().is_some()
            && !learners().any(|learner| learner.caught_up)
    }

    /// Notes in the membership that this leader stops, although it keeps its vote.
    pub(crate) async fn say_goodbye(self: &Arc<Self>) -> Result<(), RequestError> {
        self.run_change(|manager, view| async move { manager.note_goodbye(&view, manager.node).await }).await
    }

    /// Sets `learner_only` on a voter that stops and keeps its vote.
    async fn note_goodbye(&self, view: &MembershipView, node: NodeId) -> Result<(), RequestError> {
        match view.membership.members.get(&node) {
            Some(Seat { member, is_voter: true }) if !member.learner_only => {
                let member = Member { learner_only: true, ..member.clone() };
                self.propose(view.term, &view.membership, ConfigChange::Set(map_of([(node, member)]))).await
            }
            _ => Ok(()),
        }
    }

    /// The change for a request to step down, by the table in the module's documentation.
    fn change_for_stop(
        &self,
        view: &MembershipView,
        node: NodeId,
        voters_min: usize,
    ) -> Option<MembershipChange> {
        let Seat { member, is_voter } = view.membership.members.get(&node)?;
        let cluster = view.cluster_view(self);
        match (member.in_memory, voters_min) {
            (true, 0) => {
                let mut change = cluster.stop_in_memory(node)?;
                if !is_voter {
                    change.remove.extend(self.ending_learners(&view.membership));
                }
                Some(change)
            }
            (true, _) => cluster.standby_in_memory(node),
            (false, ONLY_GOODBYE) => None,
            (false, _) => cluster.stop_with_data(node, voters_min),
        }
    }

    /// The other learners in memory that have asked to be removed.
    fn ending_learners(&self, membership: &Membership) -> Vec<NodeId> {
        let is_learner_in_memory = |node: &NodeId| {
            membership.members.get(node).is_some_and(|seat| seat.member.in_memory && !seat.is_voter)
        };
        let stopping = lock(&self.stopping);
        let ending = stopping.iter().filter(|(node, stop)| **node != self.node && stop.voters_min == Some(0));
        ending.map(|(node, _)| *node).filter(is_learner_in_memory).collect()
    }

    /// Makes one step towards another leader, because this one stops. At least `voters_min` voters must remain without
    /// it. For a durable leader, 0 means that it leaves the cluster for good.
    pub(crate) async fn hand_over(self: &Arc<Self>, voters_min: usize) -> Result<Handover, RequestError> {
        let (sender, result) = oneshot::channel();
        self.run_change(move |manager, view| async move {
            let _ = sender.send(manager.hand_over_step(&view, voters_min).await?);
            Ok(())
        })
        .await?;
        Ok(result.await.unwrap_or(Handover::Continues))
    }

    async fn hand_over_step(
        &self,
        view: &MembershipView,
        voters_min: usize,
    ) -> Result<Handover, RequestError> {
        let cluster = view.cluster_view(self);
        let asked: Vec<(NodeId, usize)> =
            lock(&self.stopping).iter().filter_map(|(node, it)| Some((*node, it.voters_min?))).collect();
        let is_leaving = voters_min == 0 && self.settings.backends.is_durable();
        let has_voter = cluster.has_staying(true);
        let has_learner =
            if has_voter { cluster.has_staying(false) } else { cluster.may_get_successor(is_leaving) };
        let for_others = asked.into_iter().find_map(|(node, min)| self.change_for_stop(view, node, min));
        let successor = || cluster.add_successor(is_leaving).filter(|_| !has_voter);
        if let Some(change) = for_others.or_else(successor) {
            self.execute(view, change).await?;
        } else if !has_learner && (!has_voter || view.count_voters() <= voters_min) {
            return Ok(Handover::KeepsVote);
        } else if has_voter {
            let within = self.timing.election_timeout_max;
            let stopping = self.stopping_members(&view.membership);
            self.consensus.transfer_leadership_except(&stopping, within).await;
        } else {
            return Err(RequestError::Unavailable("no member that stays has caught up yet".into()));
        }
        Ok(Handover::Continues)
    }
}
