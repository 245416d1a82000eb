//! Recognizes a data directory that is an old copy, before its member takes part in the cluster again.
//!
//! An old copy has forgotten votes and log entries that the member acknowledged: a restored backup or disk snapshot, or
//! an image of a machine that was started twice. With it, the member could help to elect a second leader, or grant a
//! lease again with the same token. There are five kinds of evidence:
//!
//! 1. **Another file.** The file `identity` says on which file it was written. A copy is another file, which
//!    `src/storage/identity_file.rs` notices. `src/storage/seal.rs` does the same for a backup that leaves that file in place.
//! 2. **A later start.** Each start gets a larger number, which the directory and the membership contain. A directory
//!    that has a smaller number than the membership is older than that start. A running voter gets a new number from
//!    time to time ([`START_NUMBER_INTERVAL`]), because a disk can be copied while the agent runs.
//! 3. **A missing acknowledgement.** The leader knows up to which index the member has acknowledged its log.
//! 4. **A missing log.** The membership lists the member, and its directory is from before the first log entry. It may
//!    also have crashed before it received that entry. Then nothing is lost if it comes back as a new member.
//! 5. **Another agent is the same member.** It says so at the address that the directory lists for this member, or at one
//!    from which it asked, too. An agent whose own directory is a copy, and not newer, says nothing. An agent
//!    knows its own question by the id of its start, because its address may have changed since.
//!
//! So a member asks the others before it starts its Raft node. A single answer may come from a member that missed the same
//! start. So it waits until one that has a quorum has answered, or so many that they could be a quorum with it. Before
//! that, it could do nothing useful. After 20 election timeouts, any one answer is enough (`belonging/copy_check.rs`).
//!
//! The others answer while they start themselves, from their own directories. A founder without a log answers from its
//! promise.
//!
//! With evidence, the directory counts as lost. If a majority lives without this member, its agent comes back as a new
//! member. Otherwise all members may have been moved to other disks at once, and if all became new members, the cluster
//! would be lost. So the agent refuses to start, and an operator decides.
//!
//! The module `disaster_recovery` lists the copies that can't be recognized.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use super::{
    belonging::{
        copy_check::{CheckAnswers, Directory},
        reasons::Hindrance,
        voters::Voters,
    },
    bootstrap::{BootstrapPlan, Bootstrapper, REQUEST_TIMEOUT},
};
use crate::{
    agent::live_state::{LiveState, OwnAddress},
    config::Timing,
    lease::slow_link_allowance,
    raft::{Consensus, JournalSummary},
    rpc::{CHECK_DIRECTORY, DirectoryEvidence, DirectoryState, StartId, call_method},
    runtime::{self, injected_bug::injected, lock},
    storage::LastStart,
    transport::{CallError, Transport},
    types::NodeId,
};

/// How often a running voter gets a new start number.
pub(crate) const START_NUMBER_INTERVAL: Duration = Duration::from_secs(600);
/// The shortest [`answer_time`].
const ANSWER_TIME_MIN: Duration = Duration::from_millis(500);

/// How long all members have for their answers, if one of them answers.
fn answer_time(timing: &Timing) -> Duration {
    timing.election_timeout_max.max(ANSWER_TIME_MIN)
}

/// How long a member that is asked looks for a quorum. Its answer must arrive in time, even if there is none.
pub(crate) fn quorum_timeout(timing: &Timing) -> Duration {
    (answer_time(timing) / 2).min(REQUEST_TIMEOUT / 4)
}

/// Asks other members about this member's directory, and answers their questions.
pub(crate) struct DirectoryCheck {
    node: NodeId,
    start: StartId,
    address: OwnAddress,
    /// From this member's journal when the agent started.
    journal: JournalSummary,
    last_start: LastStart,
    /// The last addresses of the members that asked.
    callers: Mutex<BTreeMap<NodeId, String>>,
}

impl DirectoryCheck {
    pub(crate) fn new(
        node: NodeId,
        start: StartId,
        address: OwnAddress,
        journal: JournalSummary,
        last_start: LastStart,
    ) -> Arc<Self> {
        Arc::new(Self { node, start, address, journal, last_start, callers: Mutex::default() })
    }

    /// Whether this member has received log entries.
    fn has_log(&self) -> bool {
        !self.journal.members.is_empty()
    }

    /// Whether the journal lists other members.
    pub(crate) fn has_others(&self) -> bool {
        self.journal.members.keys().any(|node| *node != self.node)
    }

    /// This member's start number in its own journal.
    pub(crate) fn listed_start_number(&self) -> u64 {
        self.journal.members.get(&self.node).map_or(0, |member| member.start_number)
    }

    /// Whether this directory is a copy of the other one, and has nothing newer. Then this agent can't start as the same
    /// member without an operator, and must not keep the original from starting.
    fn is_copy_of(&self, other: &DirectoryState) -> bool {
        let JournalSummary { term, last_index, .. } = self.journal;
        let has_newer = self.last_start.number > other.start_number
            || (term, last_index) > (other.term, other.last_index);
        other.node == self.node && self.last_start.is_copy && self.has_log() && !has_newer
    }

    /// Compares the directory of another agent with the state that this member knows. `None` if this agent can't know
    /// anything about it.
    ///
    /// If this member's node has started, `running` has its Raft node, and a future that resolves to whether it has caught up
    /// with a quorum, within the [`quorum_timeout`]. `promised` is the plan of a founder.
    pub(crate) async fn answer(
        &self,
        running: Option<(&Consensus, impl Future<Output = bool>)>,
        promised: Option<BootstrapPlan>,
        start: StartId,
        asked: &DirectoryState,
    ) -> Option<DirectoryEvidence> {
        if start == self.start {
            // This agent has asked itself, at another of its addresses.
            return None;
        }
        if running.is_none() && self.is_copy_of(asked) {
            return None;
        }
        let (running, has_quorum) = match running {
            Some((consensus, has_quorum)) => (Some(consensus), has_quorum.await),
            None => (None, false),
        };
        let present = running.map(|consensus| consensus.membership().members).unwrap_or_default();
        let has_data = !self.journal.members.is_empty() || !present.is_empty();
        // The plan stands for the first log entry, because the founder that asks may be the only one that has it.
        let promised = promised
            .filter(|plan| !has_data && asked.node != self.node && plan.members.contains_key(&asked.node));
        if !has_data && promised.is_none() && asked.last_index > 0 {
            return None;
        }
        let is_listed = self.journal.members.contains_key(&asked.node) || present.contains_key(&asked.node);
        let seen_at = is_listed.then(|| self.callers().insert(asked.node, asked.address.clone())).flatten();
        let seen_at = seen_at.filter(|address| *address != asked.address);
        let listed =
            [self.journal.members.get(&asked.node), present.get(&asked.node).map(|seat| &seat.member)];
        let start_number = listed.into_iter().flatten().map(|member| member.start_number).max();
        injected!(StartNumbersIgnored => let start_number = None);
        let acknowledged = running.map_or(0, |consensus| {
            let is_newer = consensus.leadership().term >= asked.term;
            let (replication, _) = consensus.replication();
            // After a later term, the member may have removed entries that this leader had sent.
            replication.get(&asked.node).filter(|_| is_newer).map_or(0, |progress| progress.matched_index)
        });
        let forgotten = if asked.node == self.node {
            Some(format!("the agent at {} uses another copy of it", self.address.get()))
        } else if start_number > Some(asked.start_number) {
            Some("the cluster knows a later start of this member".to_owned())
        } else if acknowledged > asked.last_index {
            let last = asked.last_index;
            Some(format!(
                "the member has acknowledged log index {acknowledged}, and the directory ends at {last}"
            ))
        } else {
            None
        };
        let may_lack_log = asked.last_index == 0 && present.contains_key(&asked.node);
        // Without a quorum, the cluster may need this member to get one.
        let lacks_log =
            || (may_lack_log && has_quorum).then(|| "it has no log, and the cluster has one".to_owned());
        let voters = match (promised, running) {
            (Some(plan), _) => plan.voters().into_keys().collect(),
            (None, Some(_)) => {
                present.iter().filter(|(_, seat)| seat.is_voter).map(|(node, _)| *node).collect()
            }
            (None, None) => self.journal.voters.clone(),
        };
        let forgotten = forgotten.or_else(lacks_log);
        Some(DirectoryEvidence { forgotten, has_quorum, seen_at, node: self.node, voters })
    }

    pub(crate) fn describe(&self, live: &LiveState, bootstrapper: &Bootstrapper) -> Directory {
        let mut voters = self.journal.members.clone();
        voters.retain(|node, _| self.journal.voters.contains(node));

        Directory {
            path: live.settings.backends.storage_name(),
            node: self.node,
            has_cluster: bootstrapper.cluster().is_some(),
            has_promised: bootstrapper.plan().is_some(),
            has_started: self.last_start.number > 0,
            is_copy: self.last_start.is_copy,
            is_unused_recovery: self.journal.is_unused_recovery,
            has_log: self.has_log(),
            has_commands: self.journal.has_commands,
            has_others: !self.has_log() || self.has_others(),
            voters: Voters { members: voters, sets: vec![self.journal.voters.clone()] },
        }
    }

    /// Asks the other members once, also at these addresses. Returns the answers that arrive in time. Cancel-safe.
    pub(crate) async fn ask(
        &self,
        transport: &dyn Transport,
        live: &LiveState,
        mut addresses: BTreeSet<String>,
    ) -> CheckAnswers {
        addresses.extend(self.addresses(live));
        // The members may have come back at other addresses.
        live.resolver.list(transport).await;
        let state = &DirectoryState {
            node: self.node,
            address: self.address.get(),
            start_number: self.last_start.number,
            last_index: self.journal.last_index,
            term: self.journal.term,
            is_copy: self.last_start.is_copy && self.has_log(),
        };
        let found = &Mutex::new(CheckAnswers::default());
        let ask = |address: String| async move {
            let answer = self.ask_one(transport, &address, state).await;
            let answers = &mut *lock(found);
            match answer {
                Ok(Ok(evidence)) => answers.evidence.push(evidence),
                Err(CallError::NotSent { reason, .. }) if reason.is_outdated_generation() => {
                    // For a copy, this is the reason that an operator must know. Any other directory still needs its own members,
                    // because the recovery may be a rehearsal.
                    if state.is_copy {
                        answers.evidence.push(DirectoryEvidence {
                            forgotten: Some(format!("the cluster at {address} was recovered by force since")),
                            has_quorum: false,
                            seen_at: None,
                            node: self.node,
                            voters: BTreeSet::new(),
                        });
                    }
                    answers.failures.insert(address, Hindrance::LaterGeneration);
                }
                Ok(Err(reason)) => drop(answers.failures.insert(address, Hindrance::failed(reason))),
                Err(error) => drop(answers.failures.insert(address, Hindrance::of_call(&error))),
            }
        };
        let mut all = pin!(futures_util::future::join_all(addresses.clone().into_iter().map(ask)));
        let answer_time = async {
            runtime::sleep(answer_time(&live.settings.timing)).await;
            // Now the first connections have measured the links.
            runtime::sleep(slow_link_allowance(transport)).await;
        };
        let is_late =
            matches!(runtime::select2(all.as_mut(), answer_time).await, runtime::Either::Second(()));
        if is_late && lock(found).evidence.is_empty() {
            all.await;
        }
        let mut answers = std::mem::take(&mut *lock(found));
        let seen_at = answers.evidence.iter().filter_map(|answer| answer.seen_at.clone());
        answers.unasked = seen_at.chain(self.addresses(live)).filter(|it| !addresses.contains(it)).collect();
        answers.failures.extend(live.lan_failure());
        answers
    }

    /// The evidence of the agent at this address, or why it has none.
    async fn ask_one(
        &self,
        transport: &dyn Transport,
        address: &str,
        state: &DirectoryState,
    ) -> Result<Result<DirectoryEvidence, String>, CallError> {
        let within = REQUEST_TIMEOUT + slow_link_allowance(transport);
        call_method(transport, address, CHECK_DIRECTORY, &(self.start, state), within).await
    }

    /// The addresses at which other members may be.
    fn addresses(&self, live: &LiveState) -> BTreeSet<String> {
        // This member's own address, too: if it has another one now, the original of its directory may run there.
        let listed = self.journal.members.values();
        let mut addresses: BTreeSet<String> = listed.map(|member| member.addr.clone()).collect();
        addresses.extend(live.known_addresses());
        addresses.extend(self.callers().values().cloned());
        addresses.remove(&live.address.get());
        addresses
    }

    fn callers(&self) -> std::sync::MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.callers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::future::Pending;

    use super::*;
    use crate::{raft::Member, types::ClusterId};

    #[tokio::test]
    async fn agent_tells_itself_from_a_clone_by_its_start_and_not_by_the_address() {
        let node = NodeId::from_bits(1);
        let journal =
            JournalSummary { members: [(node, Member::default())].into(), ..JournalSummary::default() };
        let address = OwnAddress::new("a:1".to_owned(), false);
        let check = DirectoryCheck::new(node, StartId(1), address, journal, LastStart::default());
        for (start, address, is_clone) in [(1, "127.0.0.1:1", false), (2, "a:1", true)] {
            let asked = DirectoryState {
                node,
                address: address.to_owned(),
                start_number: 1,
                last_index: 1,
                term: 1,
                is_copy: false,
            };
            let evidence =
                check.answer(None::<(&Consensus, Pending<bool>)>, None, StartId(start), &asked).await;
            assert_eq!(evidence.is_some_and(|it| it.forgotten.is_some()), is_clone, "{start:?}");
        }
    }

    #[tokio::test]
    async fn founder_without_a_log_answers_only_the_others_in_its_plan() {
        let founders: BTreeSet<NodeId> = (1..=5).map(NodeId::from_bits).collect();
        let plan = BootstrapPlan {
            cluster: ClusterId::from_random(1),
            created_unix_ms: 0,
            coordinator: NodeId::from_bits(1),
            members: founders.iter().map(|node| (*node, Member::default())).collect(),
            missing: Vec::new(),
            fleet: None,
        };
        let (own, address) = (NodeId::from_bits(2), OwnAddress::new("b:1".to_owned(), true));
        let check =
            DirectoryCheck::new(own, StartId(1), address, JournalSummary::default(), LastStart::default());
        let answer = async |promised: Option<&BootstrapPlan>, node: NodeId| {
            let address = "a:1".to_owned();
            let asked =
                DirectoryState { node, address, start_number: 1, last_index: 1, term: 1, is_copy: false };
            check.answer(None::<(&Consensus, Pending<bool>)>, promised.cloned(), StartId(2), &asked).await
        };

        let evidence = answer(Some(&plan), plan.coordinator).await.unwrap();
        // With these voters, one answer is no quorum.
        assert_eq!((evidence.forgotten, evidence.has_quorum, evidence.voters), (None, false, founders));
        assert_eq!(answer(None, plan.coordinator).await, None);
        assert_eq!(answer(Some(&plan), NodeId::from_bits(6)).await, None);
        // An early copy of a directory must not keep the original from starting.
        assert_eq!(answer(Some(&plan), own).await, None);
    }
}
