//! Reads and changes the cluster membership that openraft keeps.
//!
//! In `src/agent/membership/`, `planner.rs` decides which change is next, and `manager.rs` carries it out.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use openraft::{
    ChangeMembers, EntryPayload, Precondition,
    async_runtime::watch::WatchReceiver as _,
    errors::{ClientWriteError, RaftError},
    type_config::alias::WatchReceiverOf,
};

use super::{
    Consensus, ConsensusError,
    types::{LogId, Member, Metrics, Types, leader_of},
};
use crate::{
    runtime::lock,
    transport::{CallError, ConnectionClass, Method, Payload, Peer, Transport},
    types::{NodeId, map_of, sort_by_key},
};

/// The place of a member in a membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Seat {
    pub(crate) member: Member,
    /// In a joint configuration: whether it is among the old or the new voters.
    pub(crate) is_voter: bool,
}

/// The membership that is in effect on this node: the last one in its log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Membership {
    pub(crate) members: BTreeMap<NodeId, Seat>,
    /// Whether it is a joint configuration: the change of voters has not finished.
    pub(crate) is_joint: bool,
    /// Whether its log entry is committed. No other change may begin before.
    pub(crate) is_committed: bool,
    /// The log entry that set it.
    log_id: Option<LogId>,
}

impl Membership {
    /// Whether it still has the former node id of a restarted agent in memory.
    pub(crate) fn has_former_member(&self) -> bool {
        let in_memory = || self.members.values().map(|seat| &seat.member).filter(|member| member.in_memory);
        let names: BTreeSet<&str> = in_memory().map(|member| member.agent.as_str()).collect();
        names.len() < in_memory().count()
    }

    /// The joint configuration that leads from its voters to others.
    fn joint(
        &self,
        promote: &BTreeSet<NodeId>,
        demote: &BTreeSet<NodeId>,
    ) -> Result<openraft::Membership<NodeId, Member>, ConsensusError> {
        let old: BTreeSet<NodeId> =
            self.members.iter().filter(|(_, seat)| seat.is_voter).map(|(node, _)| *node).collect();
        let new = &(&old | promote) - demote;
        let members = map_of(self.members.iter().map(|(node, seat)| (*node, seat.member.clone())));
        openraft::Membership::new(vec![old, new], members)
            .map_err(|error| ConsensusError::Unknown(error.to_string()))
    }

    /// Whether it lists a later start of this member than the one with this number.
    pub(crate) fn has_start_after(&self, node: NodeId, start_number: u64) -> bool {
        self.members.get(&node).is_some_and(|seat| seat.member.start_number > start_number)
    }
}

/// The [`ttl_max_ms`](Member::ttl_max_ms) of the members in one log entry.
#[derive(Clone, Copy)]
pub(crate) struct TtlLimits {
    log_id: Option<LogId>,
    /// Of the members that have one.
    pub(crate) shortest: Option<Duration>,
    pub(crate) longest: Option<Duration>,
    pub(crate) all_have_one: bool,
}

/// The leader's view of the replication to one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Replication {
    /// Time since the member last answered, with a disk that works. `None` if it has not in this term.
    pub(crate) last_ack_age: Option<Duration>,
    /// Time since the leader sent the last Raft message that the member has accepted, with nothing left to write. It includes the
    /// round trip.
    pub(crate) accepted_age: Option<Duration>,
    /// The last log index that the member is known to have.
    pub(crate) matched_index: u64,
}

/// A change of the membership: one log entry, or two if voters change (joint consensus).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConfigChange {
    /// Adds learners, or updates the data of known members.
    Set(BTreeMap<NodeId, Member>),
    /// Changes which members vote.
    Voters {
        /// Learners that become voters.
        promote: BTreeSet<NodeId>,
        /// Voters that become learners.
        demote: BTreeSet<NodeId>,
    },
    /// Removes learners from the cluster.
    Remove(BTreeSet<NodeId>),
    /// Leaves a joint configuration that an earlier leader did not finish.
    FinishJoint,
}

impl Consensus {
    /// The present membership.
    pub(crate) fn membership(&self) -> Membership {
        let metrics = self.metrics.borrow_watched();
        let (effective, committed) = (&metrics.membership_config, &metrics.committed_membership_config);
        let membership = effective.membership();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        Membership {
            members: map_of(membership.nodes().map(|(node, member)| {
                (*node, Seat { member: member.clone(), is_voter: voters.contains(node) })
            })),
            is_joint: membership.get_joint_config().len() > 1,
            is_committed: effective.log_id() == committed.log_id(),
            log_id: *effective.log_id(),
        }
    }

    /// The number of voters and learners.
    pub(crate) fn count_members(&self) -> usize {
        let metrics = self.metrics.borrow_watched();
        metrics.membership_config.membership().nodes().count()
    }

    /// The voters after the last change that has finished. Until a change has, the cluster needs a majority of them.
    /// `None` before the first membership is committed.
    pub(crate) fn committed_voters(&self) -> Option<BTreeSet<NodeId>> {
        let metrics = self.metrics.borrow_watched();
        // A joint configuration has the old voters first.
        metrics.committed_membership_config.membership().get_joint_config().first().cloned()
    }

    /// The sets of voters of which the cluster needs a majority: two during a change, and none before the first entry.
    pub(crate) fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        let metrics = self.metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().clone()
    }

    pub(crate) fn ttl_limits(&self) -> TtlLimits {
        let metrics = self.metrics.borrow_watched();
        let effective = &metrics.membership_config;

        // Each acquire asks, so the members are read only once for each membership.
        let mut known = lock(&self.ttl_limits);
        known.take_if(|known| known.log_id != *effective.log_id());
        *known.get_or_insert_with(|| {
            let limits = || effective.membership().nodes().map(|(_, member)| member.ttl_max_ms);
            TtlLimits {
                log_id: *effective.log_id(),
                shortest: limits().filter(|ms| *ms > 0).min().map(Duration::from_millis),
                longest: limits().max().map(Duration::from_millis),
                all_have_one: limits().all(|ms| ms > 0),
            }
        })
    }

    /// Whether a majority of the voters has no data directory. Then a restart of all agents can lose the cluster.
    pub(crate) fn is_in_memory(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let is_in_memory = |node: &NodeId| membership.get_node(node).is_some_and(|member| member.in_memory);
        membership.voter_ids().filter(is_in_memory).count() > membership.voter_ids().count() / 2
    }

    /// The replication to each other member, and this node's own last log index. The map is empty on a follower.
    pub(crate) fn replication(&self) -> (BTreeMap<NodeId, Replication>, u64) {
        let metrics = self.metrics.borrow_watched();
        let (term, elections, now) = (metrics.current_term, self.elections.lock(), self.elections.now());
        let others = metrics.replication.iter().flatten().filter(|(node, _)| **node != metrics.id);
        let replication = others.map(|(node, matched)| {
            let replication = Replication {
                last_ack_age: elections.peers.working_age(now, term, *node),
                accepted_age: elections.peers.accepted_age(now, term, *node),
                matched_index: matched.map_or(0, |id| id.index),
            };
            (*node, replication)
        });
        (map_of(replication), metrics.last_log_index.unwrap_or(0))
    }

    /// Changes the membership, if this node leads `term` and `current` is still the present membership. Returns when
    /// the change is committed, and [`membership`](Self::membership) shows it.
    ///
    /// Not cancel-safe: a dropped future may leave a joint configuration behind, which [`ConfigChange::FinishJoint`] ends.
    pub(crate) async fn change(
        &self,
        term: u64,
        current: &Membership,
        change: ConfigChange,
    ) -> Result<(), ConsensusError> {
        let conditions = |last_membership_log_id| {
            [
                Precondition::CommittedLeaderId { committed_leader_id: leader_of(term) },
                Precondition::LastMembershipLogId { last_membership_log_id },
            ]
        };
        let finish_joint = ChangeMembers::AddVoterIds(BTreeSet::new());
        let (change, after) = match change {
            ConfigChange::Set(members) => (ChangeMembers::SetNodes(members), current.log_id),
            ConfigChange::Remove(nodes) => (ChangeMembers::RemoveNodes(nodes), current.log_id),
            ConfigChange::FinishJoint => (finish_joint, current.log_id),
            // openraft would change a single voter without a joint configuration. But the planner, and the evidence that a cluster
            // is lost, rely on a majority of the old voters knowing the new ones.
            ConfigChange::Voters { promote, demote } => {
                let joint = current.joint(&promote, &demote)?;
                let append =
                    self.raft.append_membership(joint, EntryPayload::Blank, conditions(current.log_id));
                (finish_joint, Some(append.await.map_err(failed_change)?.log_id))
            }
        };
        let response = self.raft.change_membership_if(change, true, conditions(after)).await;
        let log_id = Some(response.map_err(failed_change)?.log_id);
        // openraft can respond before it updates its metrics. The change is committed, also if the node stops meanwhile.
        let _ = self.raft.metrics().wait_until(|it| *it.committed_membership_config.log_id() >= log_id).await;
        Ok(())
    }
}

/// A change may have several entries, and the next leader finishes it if the first one is committed. Other members may also have
/// the entry of a node that has stopped.
fn failed_change(error: RaftError<Types, ClientWriteError<Types>>) -> ConsensusError {
    ConsensusError::Unknown(match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => {
            "the leader has changed meanwhile".to_owned()
        }
        RaftError::APIError(error) => error.to_string(),
        RaftError::Fatal(error) => error.to_string(),
    })
}

/// The candidates for a leadership transfer: voters that answered within the span. The one with the longest log comes
/// first; of several, the one that answered last.
pub(super) fn transfer_targets(
    membership: &Membership,
    replication: &BTreeMap<NodeId, Replication>,
    within: Duration,
) -> Vec<NodeId> {
    let votes = |node: &NodeId| membership.members.get(node).is_some_and(|seat| seat.is_voter);
    let voters = replication.iter().filter(|(node, _)| votes(node));
    let mut targets: Vec<(u64, Duration, NodeId)> = voters
        .filter_map(|(node, progress)| Some((progress.matched_index, progress.last_ack_age?, *node)))
        .filter(|(_, age, _)| *age <= within)
        .collect();
    sort_by_key(&mut targets, |(matched, age, _)| (std::cmp::Reverse(*matched), *age));
    targets.into_iter().map(|(_, _, node)| node).collect()
}

/// The addresses of the members, looked up at each call. So a connection that openraft keeps follows a member to its new
/// address.
///
/// A member that moves announces its new address to all members it knows. The membership can record it only when there is
/// a leader. Until then the announced address counts here; otherwise a majority that moved at once could not elect a
/// leader. An address that leads to another node does no harm: the handshake verifies the node id.
#[derive(Clone, Default)]
pub(crate) struct AddressBook {
    /// Empty until the node is built. It holds a receiver, because the node owns this book.
    metrics: Arc<OnceLock<WatchReceiverOf<Types, Metrics>>>,
    /// Addresses that members announced; at most one for each member.
    announced: Arc<Mutex<BTreeMap<NodeId, AnnouncedAddress>>>,
}

struct AnnouncedAddress {
    /// The address in the membership when the announcement came. It counts until the membership changes it.
    listed: String,
    address: String,
}

impl AddressBook {
    pub(super) fn fill(&self, metrics: WatchReceiverOf<Types, Metrics>) {
        let _ = self.metrics.set(metrics);
    }

    /// Calls `f` with the address of the node, if it is a member. `f` must be quick: openraft's metrics are locked meanwhile.
    pub(super) fn with_address<T>(&self, node: NodeId, f: impl FnOnce(&str) -> T) -> Option<T> {
        let metrics = self.metrics.get()?.borrow_watched();
        let listed = &metrics.membership_config.membership().get_node(&node)?.addr;
        let announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        let newer = announced.get(&node).filter(|announced| announced.listed == *listed);
        Some(f(newer.map_or(listed, |newer| &newer.address)))
    }

    /// Calls a member, and forgets its announced address if it was not found there.
    pub(crate) async fn call(
        &self,
        transport: &dyn Transport,
        to: &Peer,
        class: ConnectionClass,
        method: Method,
        payload: Payload<'_>,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        let response = transport.call_versioned(to, class, method, payload, within).await;
        if let (Err(CallError::NotSent { .. }), Some(node)) = (&response, to.node) {
            self.forget(node, &to.address);
        }
        response
    }

    /// Forgets an announced address. The node may have moved back to the listed address, which it doesn't announce.
    /// Otherwise it announces the new one again within a second or two.
    fn forget(&self, node: NodeId, address: &str) {
        let mut announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        if announced.get(&node).is_some_and(|announced| announced.address == address) {
            announced.remove(&node);
        }
    }

    /// The number of learners in the cluster if `node` is one of them, else 0.
    pub(super) fn learners_with(&self, node: NodeId) -> u32 {
        let Some(metrics) = self.metrics.get() else { return 0 };
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        if membership.voter_ids().any(|voter| voter == node) {
            return 0;
        }

        // This runs for each message, so it must not walk through the members. The iterator of a map knows its length.
        let (members, _) = membership.nodes().size_hint();
        u32::try_from(members.saturating_sub(membership.voter_ids().count())).unwrap_or(u32::MAX)
    }

    /// Remembers the address that a member announces. Ignored for a node that is no member.
    pub(super) fn announce(&self, node: NodeId, start_number: u64, address: &str) {
        let Some(metrics) = self.metrics.get() else { return };
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let mut announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        announced
            .retain(|node, old| membership.get_node(node).is_some_and(|member| member.addr == old.listed));
        let Some(member) = membership.get_node(&node) else { return };

        // An agent whose copy has taken its place has the same node id, but lacks the copy's votes and log entries.
        if member.start_number > start_number {
            return;
        }

        let listed = member.addr.clone();
        if listed == address {
            announced.remove(&node);
        } else {
            announced.insert(node, AnnouncedAddress { listed, address: address.to_owned() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_is_transferred_to_the_reachable_voter_with_the_longest_log() {
        let ms = Duration::from_millis;
        let members = [(1, true), (2, true), (3, true), (4, true), (5, false)];
        let members = members
            .map(|(n, votes)| (NodeId::from_bits(n), Seat { member: Member::default(), is_voter: votes }));
        let membership = Membership {
            members: BTreeMap::from(members),
            is_joint: false,
            is_committed: true,
            log_id: None,
        };
        let targets = |progress: &[(u64, Option<Duration>, u64)]| -> Vec<u64> {
            let replication = progress.iter().map(|&(n, last_ack_age, matched_index)| {
                (NodeId::from_bits(n), Replication { last_ack_age, accepted_age: None, matched_index })
            });
            let targets = transfer_targets(&membership, &replication.collect(), ms(200));
            targets.into_iter().map(NodeId::to_bits).collect()
        };
        // Node 1 leads. Nodes 3 (silent) and 5 (a learner) are no targets, however long their logs are.
        assert_eq!(
            targets(&[(2, Some(ms(5)), 7), (3, Some(ms(900)), 9), (4, Some(ms(10)), 8), (5, Some(ms(1)), 9)]),
            [4, 2]
        );
        assert_eq!(targets(&[(2, Some(ms(50)), 7), (3, Some(ms(5)), 7), (4, None, 9)]), [3, 2]);
        assert!(targets(&[(2, Some(ms(201)), 7), (4, None, 9)]).is_empty());
    }
}
