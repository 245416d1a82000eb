//! Recognizes a data directory that is an old copy, before its member takes part in the cluster again.
//!
//! An old copy has forgotten votes and log entries that the member acknowledged: a restored backup or disk snapshot, or
//! an image of a machine that was started twice. With it, the member could help to elect a second leader, or grant a
//! lease again with the same token. There are five kinds of evidence:
//!
//! 1. **Another file.** The file `identity` says on which file it was written. A copy is another file, which
//!    `src/storage/identity_file.rs` notices.
//! 2. **A later start.** Each start gets a larger number, which the directory and the membership contain. A directory
//!    that has a smaller number than the membership is older than that start. A running voter gets a new number from
//!    time to time ([`START_NUMBER_INTERVAL`]), because a disk can be copied while the agent runs.
//! 3. **A missing acknowledgement.** The leader knows up to which index the member has acknowledged its log.
//! 4. **A missing log.** The membership lists the member, and its directory is from before the first log entry. It may
//!    also have crashed before it received that entry. Then nothing is lost if it comes back as a new member.
//! 5. **Another agent is the same member.** It says so at the address that the directory lists for this member, or at one
//!    from which it asked, too. An agent whose own directory is a copy, and not newer, says nothing.
//!
//! So a member asks the others before it starts its Raft node, and starts it only after so many have answered that they
//! could be a quorum with it, or one of them that has a quorum, or after [`DOUBT_ELECTIONS`]. Before that, it could do
//! nothing useful.
//! A single answer may come from a member that missed the same start. The others answer while they start themselves, from
//! their own directories. A founder without a log answers from its promise.
//!
//! With evidence, the directory counts as lost. If a majority lives without this member, its agent comes back as a new
//! member. Otherwise all members may have been moved to other disks at once, and if all became new members, the cluster
//! would be lost. So the agent refuses to start, and an operator decides.
//!
//! `docs/recovery.md` lists the copies that can't be recognized.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use super::bootstrap::{BootstrapPlan, REQUEST_TIMEOUT, RETRY_PAUSE, sleep_between};
use crate::{
    agent::{
        progress_log::{Failures, ProgressLog},
        settings::{AgentSettings, OwnAddress},
    },
    config::Timing,
    error::StartError,
    lease::try_call_once,
    raft::{Consensus, JournalSummary},
    rpc::{Call, DirectoryEvidence, DirectoryState},
    runtime::{self, injected_bug::injected},
    storage::LastStart,
    transport::{CallError, Transport},
    types::NodeId,
};

/// How often a running voter gets a new start number.
pub(crate) const START_NUMBER_INTERVAL: Duration = Duration::from_secs(600);
/// The shortest [`answer_time`].
const ANSWER_TIME_MIN: Duration = Duration::from_millis(500);
/// An agent waits for a majority for this many of the longest election timeouts.
const DOUBT_ELECTIONS: u32 = 20;

/// How long all members have for their answers, if one of them answers.
fn answer_time(timing: &Timing) -> Duration {
    timing.election_timeout_max.max(ANSWER_TIME_MIN)
}

/// How long a member that is asked looks for a quorum. Its answer must arrive in time, even if there is none.
pub(crate) fn quorum_timeout(timing: &Timing) -> Duration {
    (answer_time(timing) / 2).min(REQUEST_TIMEOUT / 4)
}

/// The state of a member according to its data directory.
pub(crate) struct CheckedDirectory {
    /// Whether the member belongs to a cluster, or has promised to.
    pub(crate) has_cluster: bool,
    /// Whether the member is a founder, and has promised to join the cluster.
    pub(crate) has_promised: bool,
}

/// Asks other members about this member's directory, and answers their questions.
pub(crate) struct DirectoryCheck {
    node: NodeId,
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
        address: OwnAddress,
        journal: JournalSummary,
        last_start: LastStart,
    ) -> Arc<Self> {
        Arc::new(Self { node, address, journal, last_start, callers: Mutex::default() })
    }

    /// Whether this member has received log entries.
    pub(crate) fn has_log(&self) -> bool {
        !self.journal.members.is_empty()
    }

    /// See [`Consensus::has_commands`].
    pub(crate) fn has_commands(&self) -> bool {
        self.journal.has_commands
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
        asked: &DirectoryState,
    ) -> Option<DirectoryEvidence> {
        if asked.node == self.node && asked.address == self.address.get() {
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
            [self.journal.members.get(&asked.node), present.get(&asked.node).map(|(member, _)| member)];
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
                present.iter().filter(|(_, (_, votes))| *votes).map(|(node, _)| *node).collect()
            }
            (None, None) => self.journal.voters.clone(),
        };
        let forgotten = forgotten.or_else(lacks_log);
        Some(DirectoryEvidence { forgotten, has_quorum, seen_at, node: self.node, voters })
    }

    /// Whether a quorum knows this directory, or this member and those that answered could be one. Before that, this member
    /// is of no use, and all that answered may have missed its last start.
    fn has_enough(&self, answers: &[DirectoryEvidence]) -> bool {
        let present: BTreeSet<NodeId> = answers.iter().map(|answer| answer.node).chain([self.node]).collect();
        // The directories of this member and of the others may list former voters.
        let may_be_quorum = |voters: &BTreeSet<NodeId>| {
            voters.is_empty() || 2 * voters.intersection(&present).count() > voters.len()
        };
        answers.iter().any(|answer| answer.has_quorum || may_be_quorum(&answer.voters))
            || !answers.is_empty() && may_be_quorum(&self.journal.voters)
    }

    /// Whether this member may use its directory. If not, its agent has to come back as a new member.
    ///
    /// # Errors
    /// [`StartError::CopiedDirectory`] and [`StartError::OutdatedDirectory`] if an operator has to decide.
    pub(crate) async fn run(
        &self,
        transport: &dyn Transport,
        settings: &AgentSettings,
        progress: &ProgressLog,
        directory: CheckedDirectory,
    ) -> Result<bool, StartError> {
        let CheckedDirectory { has_cluster, has_promised } = directory;
        let LastStart { number: start_number, is_copy, .. } = self.last_start;
        let has_log = self.has_log();
        let log_new_member = |reason: Option<&str>| {
            tracing::warn!(
                dir = settings.backends.storage_name(),
                reason = reason.unwrap_or("the directory was copied or moved"),
                "the data directory is not the newest state of this member; the agent comes back as a new member"
            );
        };
        // The original may be running or starting. Without log entries and without a promise to other founders, nothing is
        // lost with this member.
        if is_copy && !has_log && !has_promised && !settings.fixed_membership {
            log_new_member(None);
            return Ok(false);
        }
        injected!(DirectoryNotChecked => return Ok(true));
        let copied = || StartError::CopiedDirectory { dir: settings.backends.storage_name() };
        let is_copy = is_copy && has_log;
        let is_unused = !has_log && (start_number == 0 || settings.fixed_membership);
        if is_unused || !self.has_others() && (has_log || self.addresses(settings).is_empty()) {
            return if is_copy { Err(copied()) } else { Ok(true) };
        }
        let is_only_voter = self.journal.voters.iter().eq([&self.node]);
        let clock = settings.clock.as_ref();
        let (start, patience) = (clock.now(), settings.timing.election_timeout_max * DOUBT_ELECTIONS);
        let mut forgotten = None;
        let mut addresses = self.addresses(settings);
        let question = Call::check_directory(DirectoryState {
            node: self.node,
            address: settings.address.get(),
            start_number,
            last_index: self.journal.last_index,
            term: self.journal.term,
            is_copy,
        });
        loop {
            if let Some(discovery) = settings.discovery() {
                // The members may have come back at other addresses.
                discovery.list(transport).await;
            }
            let (answers, mut failures) =
                self.ask(transport, settings, &question, is_copy, addresses.clone()).await;
            forgotten = forgotten.or_else(|| answers.iter().find_map(|answer| answer.forgotten.clone()));
            let is_doubtful = is_copy || forgotten.is_some();
            let known = addresses.len();
            addresses.extend(self.addresses(settings));
            addresses.extend(answers.iter().filter_map(|answer| answer.seen_at.clone()));
            // If all members have new addresses, they may find each other only after the start.
            let is_patient = !answers.is_empty() && clock.now().since(start) >= patience;
            if !is_doubtful && (is_only_voter || !has_cluster || is_patient || self.has_enough(&answers)) {
                if addresses.len() == known {
                    return Ok(true);
                }
                continue;
            }
            if is_doubtful && !settings.fixed_membership && answers.iter().any(|answer| answer.has_quorum) {
                log_new_member(forgotten.as_deref());
                return Ok(false);
            }
            if is_doubtful && clock.now().since(start) >= patience {
                return Err(match forgotten {
                    Some(detail) => {
                        StartError::OutdatedDirectory { dir: settings.backends.storage_name(), detail }
                    }
                    None => copied(),
                });
            }
            let wait = "waiting for other members, to check that the data directory is not an old copy";
            let remedy = "start them; if the data of a majority is lost, see `leasehold disaster-recovery --help`; if they \
                 have formed another cluster, start this agent with an empty directory";
            failures.extend(settings.lan_failure());
            progress.report(clock, wait, remedy, &failures);
            sleep_between(RETRY_PAUSE).await;
        }
    }

    /// Asks the agents at these addresses once. Returns the answers that arrive in time, and why others are missing.
    async fn ask(
        &self,
        transport: &dyn Transport,
        settings: &AgentSettings,
        question: &Call<DirectoryEvidence>,
        is_copy: bool,
        addresses: BTreeSet<String>,
    ) -> (Vec<DirectoryEvidence>, Failures) {
        let answers = Mutex::new((Vec::new(), Failures::new()));
        let lock = || answers.lock().unwrap_or_else(PoisonError::into_inner);
        let ask = |address: String| async move {
            let answer = match try_call_once(transport, &address, question, REQUEST_TIMEOUT).await {
                Ok(Ok(evidence)) => evidence,
                // For a copy, this is the reason that an operator must know. Otherwise the registration reports it.
                Err(CallError::NotSent { reason, .. }) if reason.is_outdated_generation() => {
                    let forgotten =
                        is_copy.then(|| format!("the cluster at {address} was recovered by force since"));
                    let (node, voters) = (self.node, BTreeSet::new());
                    DirectoryEvidence { forgotten, has_quorum: false, seen_at: None, node, voters }
                }
                Ok(Err(error)) => return drop(lock().1.insert(address, error.to_string())),
                Err(error) => return drop(lock().1.insert(address, error.reason())),
            };
            lock().0.push(answer);
        };
        let mut all = pin!(futures_util::future::join_all(addresses.into_iter().map(ask)));
        let answer_time = async {
            runtime::sleep(answer_time(&settings.timing)).await;
            // Now the first connections have measured the links.
            runtime::sleep(crate::lease::slow_link_allowance(transport)).await;
        };
        let is_late =
            matches!(runtime::select2(all.as_mut(), answer_time).await, runtime::Either::Second(()));
        if is_late && lock().0.is_empty() {
            all.await;
        }
        std::mem::take(&mut *lock())
    }

    /// The addresses at which other members may be.
    fn addresses(&self, settings: &AgentSettings) -> BTreeSet<String> {
        // This member's own address, too: if it has another one now, the original of its directory may run there.
        let listed = self.journal.members.values();
        let mut addresses: BTreeSet<String> = listed.map(|member| member.addr.clone()).collect();
        addresses.extend(settings.known_addresses());
        addresses.extend(self.callers().values().cloned());
        addresses.remove(&settings.address.get());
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
        let check = DirectoryCheck::new(own, address, JournalSummary::default(), LastStart::default());
        let answer = async |promised: Option<&BootstrapPlan>, node: NodeId| {
            let address = "a:1".to_owned();
            let asked =
                DirectoryState { node, address, start_number: 1, last_index: 1, term: 1, is_copy: false };
            check.answer(None::<(&Consensus, Pending<bool>)>, promised.cloned(), &asked).await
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
