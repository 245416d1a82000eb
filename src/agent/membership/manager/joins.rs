//! The leader's side of agents that register: it adds them as learners, or updates their entries.
//!
//! Each log entry of the membership lists all members, and goes to all of them. So joins that wait together share one entry. The leader
//! judges them one after the other, as if each had its own. A join never changes the voters.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::sync::oneshot;

use super::{MembershipManager, refused, shutting_down, timing_difference, view::MembershipView};
use crate::{
    codec::OutdatedProgram,
    config::Timing,
    raft::{ConfigChange, Member, Seat},
    rpc::RequestError,
    runtime::{self, Either, lock},
    types::{NodeId, limits::MEMBERS_MAX},
};

/// With up to this many members an entry is cheap, and a join waits for no others.
const SMALL_CLUSTER_MAX: usize = 8;

/// A join that has no log entry yet.
pub(super) struct WaitingJoin {
    node: NodeId,
    member: Member,
    answer: oneshot::Sender<Result<(), RequestError>>,
}

/// The joins of one log entry.
struct JoinBatch<'a> {
    listed: &'a BTreeMap<NodeId, Seat>,
    cluster_version: u8,
    changed: BTreeMap<NodeId, Member>,
}

impl JoinBatch<'_> {
    fn add(&mut self, node: NodeId, member: Member) -> Result<(), RequestError> {
        let present = self.changed.get(&node).or_else(|| Some(&self.listed.get(&node)?.member));
        if present == Some(&member) {
            return Ok(());
        }
        if present.is_some_and(|present| present.start_number > member.start_number) {
            return Err(RequestError::Unavailable("another start of this member was registered".into()));
        }
        if let Err(error) = OutdatedProgram::check(self.cluster_version, member.version) {
            return refused(error.to_string());
        }

        if present.is_none() {
            self.check_room()?;
        }
        self.changed.insert(node, member);
        Ok(())
    }

    fn check_room(&self) -> Result<(), RequestError> {
        let added = self.changed.keys().filter(|node| !self.listed.contains_key(node)).count();
        if self.listed.len() + added >= MEMBERS_MAX {
            return refused(format!(
                "this cluster has {MEMBERS_MAX} members, which is the maximum; remove one first"
            ));
        }
        Ok(())
    }
}

impl MembershipManager {
    /// Adds a member, or updates its address. Writes a log entry only if this changes something. If the future is dropped, the join may
    /// still take effect.
    pub(super) async fn join(
        self: &Arc<Self>,
        node: NodeId,
        member: Member,
        timing: Timing,
    ) -> Result<(), RequestError> {
        self.check_settings(&member.addr, &timing)?;

        let (answer, mut answered) = oneshot::channel();
        {
            let mut waiting = lock(&self.waiting_joins);
            // A change without a quorum never ends, and the agents ask again and again meanwhile.
            waiting.retain(|join| !join.answer.is_closed());
            waiting.push(WaitingJoin { node, member, answer });
        }

        let turn = async {
            if let Some(time) = self.gathering_time() {
                runtime::sleep(time).await;
            }
            self.change_lock.clone().lock_owned().await
        };
        // The first join that gets the lock serves all that wait.
        let first = runtime::select2(&mut answered, turn).await;
        let result = match first {
            Either::First(result) => result,
            Either::Second(change_lock) => {
                let joins = std::mem::take(&mut *lock(&self.waiting_joins));
                let manager = self.clone();
                self.tasks.spawn(async move {
                    manager.answer_joins(joins).await;
                    drop(change_lock);
                });
                answered.await
            }
        };
        result.unwrap_or_else(|_| Err(shutting_down()))
    }

    fn check_settings(&self, address: &str, timing: &Timing) -> Result<(), RequestError> {
        if self.settings.backends.address_kind().normalize(address).as_deref() != Some(address) {
            return refused(format!(
                "{address:?} is not an address of this cluster's network; for TCP, give one as host:port"
            ));
        }
        if let Some(difference) = timing_difference(timing, &self.timing) {
            return refused(format!(
                "another timing is set: {difference}. Give all agents of a cluster the same timing"
            ));
        }
        Ok(())
    }

    /// How long a request waits for others that can share its log entry. A commit needs only the voters, so it doesn't slow down when
    /// the learners are many.
    pub(super) fn gathering_time(&self) -> Option<Duration> {
        if self.consensus.count_members() > SMALL_CLUSTER_MAX { Some(self.timing.heartbeat) } else { None }
    }

    async fn answer_joins(&self, mut joins: Vec<WaitingJoin>) {
        joins.retain(|join| !join.answer.is_closed());
        let view = match self.finish_joint_and_view().await {
            Ok(view) => view,
            Err(error) => {
                for join in joins {
                    let _ = join.answer.send(Err(error.clone()));
                }
                return;
            }
        };

        let mut batch = JoinBatch {
            listed: &view.membership.members,
            // The view is based on a log that this leader has applied completely.
            cluster_version: self.lessor.cluster_version(),
            changed: BTreeMap::new(),
        };
        let verdicts: Vec<_> = joins.iter().map(|join| batch.add(join.node, join.member.clone())).collect();

        // A refusal may rest on the joins before it, so it also counts only after the commit.
        let committed = self.set_members(&view, batch.changed).await;
        for (join, verdict) in joins.into_iter().zip(verdicts) {
            let _ = join.answer.send(committed.clone().and(verdict));
        }
    }

    async fn set_members(
        &self,
        view: &MembershipView,
        changed: BTreeMap<NodeId, Member>,
    ) -> Result<(), RequestError> {
        if changed.is_empty() {
            return Ok(());
        }

        for (node, member) in &changed {
            if let Some(observation) = self.observation().as_mut() {
                observation.registered.insert(*node, view.now);
            }

            let listed = view.membership.members.get(node);
            if listed.is_some_and(|seat| seat.member.learner_only && !member.learner_only) {
                // It is back from a stop or from standby, and may take the vote of the next one that stops.
                lock(&self.stopping).remove(node);
            }
            let is_new = listed.is_none();
            tracing::info!(agent = member.agent, %node, address = member.addr, is_new, "registering a member");
        }

        self.propose(view.term, &view.membership, ConfigChange::Set(changed)).await?;
        self.member_joined.notify_one();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(start_number: u64) -> Member {
        Member { start_number, ..Member::default() }
    }

    fn learners(count: usize) -> BTreeMap<NodeId, Seat> {
        let seat = Seat { member: start(0), is_voter: false };
        (1..=count as u64).map(|node| (NodeId::from_bits(node), seat.clone())).collect()
    }

    fn batch_for(listed: &BTreeMap<NodeId, Seat>) -> JoinBatch<'_> {
        JoinBatch { listed, cluster_version: 0, changed: BTreeMap::new() }
    }

    #[test]
    fn joins_of_one_entry_count_towards_the_limit_of_members() {
        let listed = learners(MEMBERS_MAX - 1);
        let mut batch = batch_for(&listed);
        let [known, last, extra] = [1, 10_001, 10_002].map(NodeId::from_bits);

        assert_eq!(batch.add(known, start(1)), Ok(()));
        assert_eq!(batch.add(last, start(0)), Ok(()));
        assert!(matches!(batch.add(extra, start(0)), Err(RequestError::Refused(_))));
        assert_eq!(batch.add(last, start(1)), Ok(()));
        assert_eq!(batch.changed, BTreeMap::from([(known, start(1)), (last, start(1))]));
    }

    #[test]
    fn earlier_start_does_not_replace_a_later_one_in_the_same_entry() {
        let listed = learners(1);
        let mut batch = batch_for(&listed);
        let node = NodeId::from_bits(1);

        assert_eq!(batch.add(node, start(0)), Ok(()));
        assert!(batch.changed.is_empty());

        assert_eq!(batch.add(node, start(2)), Ok(()));
        assert!(matches!(batch.add(node, start(1)), Err(RequestError::Unavailable(_))));
        assert_eq!(batch.changed[&node], start(2));
    }
}
