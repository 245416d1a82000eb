//! The leader's side of members that stop: it takes their votes, and hands over to a member that stays when it stops itself.
//!
//! Many members may stop at once. A new leader observes the members for a moment before it changes anything. So a leader that stops
//! first serves all others that have asked: otherwise leadership could pass from one stopping member to the next, and none would
//! get its answer.
//!
//! # The request to step down
//!
//! The request names a [`Departure`].
//! `planner/departures.rs` chooses the change, which may take a second vote to keep the number of voters odd. Learners
//! in memory that stop together are removed in one log entry, because each entry goes to all members.
//!
//! # A goodbye
//!
//! A durable voter keeps its vote if nobody can take it. The membership then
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
    agent::membership::{departure_kind::Departure, planner::MembershipChange},
    raft::{ConfigChange, Member, Membership, Seat},
    rpc::RequestError,
    runtime::{self, lock},
    types::{Moment, NodeId, map_of},
};

/// A new leader has connected to a learner, and has compared their logs, within this many commits.
const CONTACT_COMMITS: u32 = 8;
/// A member that stops asks again within this many commits.
const RETRY_COMMITS: u32 = 4;

/// A member that has asked to go, and so gets neither a vote nor leadership.
pub(super) struct Stopping {
    asked_at: Moment,
    departure: Departure,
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
            self.note_stopping(node, Departure::Leave, member.start_number);
        }
    }

    fn note_stopping(&self, node: NodeId, departure: Departure, start_number: u64) {
        let membership = self.consensus.membership();
        if membership.members.contains_key(&node) && !membership.has_start_after(node, start_number) {
            let stop = Stopping { asked_at: self.clock.now(), departure, start_number };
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
        departure: u64,
        start_number: u64,
    ) -> Result<(), RequestError> {
        let is_durable =
            self.consensus.membership().members.get(&node).is_some_and(|seat| !seat.member.in_memory);
        let departure = Departure::from_wire(departure, !is_durable);
        self.note_stopping(node, departure, start_number);

        // No quorum depends on a learner, so its removal can wait for those of others.
        let is_voter = self.consensus.voter_sets().iter().any(|voters| voters.contains(&node));
        let is_listed = || self.consensus.membership().members.contains_key(&node);
        let is_ending_learner = departure == Departure::ForGood && !is_voter && is_listed();
        if is_ending_learner && let Some(time) = self.gathering_time() {
            runtime::sleep(time).await;
        }

        let change = self.run_change(move |manager, view| async move {
            if view.membership.has_start_after(node, start_number) {
                // The request was delayed, and its process has ended.
                return Ok(());
            }

            if is_voter && manager.may_find_learner(&view) {
                return Err(RequestError::Unavailable("the leader has not reached its learners yet".into()));
            }

            let listed = view.membership.members.get(&node);
            let must_go = match departure {
                Departure::ForGood => listed.is_some(),
                Departure::Standby => listed.is_some_and(|seat| seat.is_voter),
                _ => false,
            };
            match manager.change_for_stop(&view, node, departure) {
                Some(change) => manager.execute(&view, change).await,
                None if must_go || node == manager.node => {
                    refused("it leads, or too few voters can be reached")
                }
                None => manager.note_goodbye(&view, node).await,
            }
        });

        match change.await {
            // This leader has removed the learner with others, and has then handed over. The next one doesn't call it.
            Err(RequestError::NotLeader { .. }) if is_ending_learner && !is_listed() => Ok(()),
            result => result,
        }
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

    /// The change for a request to step down.
    fn change_for_stop(
        &self,
        view: &MembershipView,
        node: NodeId,
        departure: Departure,
    ) -> Option<MembershipChange> {
        let is_voter = view.membership.members.get(&node)?.is_voter;
        let cluster = view.cluster_view(self);
        match departure {
            Departure::ForGood => {
                let mut change = cluster.stop_in_memory(node)?;
                if !is_voter {
                    change.remove.extend(self.ending_learners(&view.membership));
                }
                Some(change)
            }
            Departure::Standby => cluster.standby_in_memory(node),
            Departure::MayReturn { voters_min } => cluster.stop_with_data(node, voters_min),
            // A member that leaves has a request of its own.
            Departure::Leave => None,
        }
    }

    /// The other learners in memory that have asked to be removed.
    fn ending_learners(&self, membership: &Membership) -> Vec<NodeId> {
        let is_learner_in_memory = |node: &NodeId| {
            membership.members.get(node).is_some_and(|seat| seat.member.in_memory && !seat.is_voter)
        };
        let stopping = lock(&self.stopping);
        let ending = stopping
            .iter()
            .filter(|(node, stop)| **node != self.node && stop.departure == Departure::ForGood);
        ending.map(|(node, _)| *node).filter(is_learner_in_memory).collect()
    }

    /// Makes one step towards another leader, because this one stops.
    pub(crate) async fn hand_over(self: &Arc<Self>, departure: Departure) -> Result<Handover, RequestError> {
        let (sender, result) = oneshot::channel();
        self.run_change(move |manager, view| async move {
            let _ = sender.send(manager.hand_over_step(&view, departure).await?);
            Ok(())
        })
        .await?;
        Ok(result.await.unwrap_or(Handover::Continues))
    }

    async fn hand_over_step(
        &self,
        view: &MembershipView,
        departure: Departure,
    ) -> Result<Handover, RequestError> {
        let cluster = view.cluster_view(self);
        let asked: Vec<(NodeId, Departure)> =
            lock(&self.stopping).iter().map(|(node, stop)| (*node, stop.departure)).collect();
        let has_voter = cluster.has_staying(true);
        let has_learner = cluster.has_staying(false);
        let for_others =
            asked.into_iter().find_map(|(node, departure)| self.change_for_stop(view, node, departure));
        let successor = || cluster.add_successor().filter(|_| !has_voter);
        if let Some(change) = for_others.or_else(successor) {
            self.execute(view, change).await?;
        } else if !has_learner && (!has_voter || departure.needs_successor(view.count_voters())) {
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
