//! [`CopyCheck`]: whether a data directory is an old copy. `forming/directory_check.rs` has the kinds of evidence, and the argument.

use std::collections::BTreeSet;

use super::{
    Context, Streak,
    protocol::Question,
    reasons::{Hindrances, Wait, WaitFor},
    voters::Voters,
};
use crate::{error::StartError, rpc::DirectoryEvidence, runtime::injected_bug::injected, types::NodeId};

/// An agent waits for a majority for this many of the longest election timeouts.
const PATIENCE_ELECTIONS: u32 = 20;
/// The reason if only the identity file shows the copy.
pub(super) const COPIED: &str = "the directory was copied or moved";

/// The state of a member according to its data directory.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    /// For messages.
    pub(crate) path: String,
    pub(crate) node: NodeId,
    /// Whether the member belongs to a cluster, or has promised to.
    pub(crate) has_cluster: bool,
    /// Whether it is a founder, and has promised to join the cluster.
    pub(crate) has_promised: bool,
    pub(crate) has_started: bool,
    /// Whether its identity file is another file than the one that was written.
    pub(crate) is_copy: bool,
    /// Whether a disaster recovery has written it, and its agent has not led since.
    pub(crate) is_unused_recovery: bool,
    pub(crate) has_log: bool,
    /// Whether the log has an entry for the lease table.
    pub(crate) has_commands: bool,
    /// Whether the log lists other members. Without a log, there may be some.
    pub(crate) has_others: bool,
    pub(crate) voters: Voters,
}

/// The answer to [`Question::CheckDirectory`].
#[derive(Default)]
pub(crate) struct CheckAnswers {
    pub(crate) evidence: Vec<DirectoryEvidence>,
    pub(crate) failures: Hindrances,
    /// The addresses of members that have become known meanwhile.
    pub(crate) unasked: BTreeSet<String>,
}

pub(super) enum Judgement {
    Usable,
    /// The agent comes back as a new member, for this reason.
    OldCopy(String),
    /// An operator has to decide.
    Refused(StartError),
    /// The members must be asked now.
    Ask,
    /// The same after a pause.
    Wait(Wait),
}

/// The evidence about one directory so far.
pub(super) struct CopyCheck {
    pub(super) directory: Directory,
    asking: Streak,
    /// The first later state that a member has known.
    forgotten: Option<String>,
    /// Those that neither the directory nor the settings may have.
    addresses: BTreeSet<String>,
}

impl CopyCheck {
    pub(super) fn new(directory: Directory) -> Self {
        Self { directory, asking: Streak::default(), forgotten: None, addresses: BTreeSet::new() }
    }

    /// Adds hosts at which clones or other members have answered.
    pub(super) fn add_addresses<'a>(&mut self, hosts: impl Iterator<Item = &'a String>) {
        self.addresses.extend(hosts.cloned());
    }

    pub(super) fn question(&self) -> Question {
        Question::CheckDirectory(self.addresses.clone())
    }

    /// Judges without any answer.
    pub(super) fn begin(&mut self, context: &Context) -> Judgement {
        injected!(DirectoryNotChecked => return Judgement::Usable);
        // A new hint makes the check begin again. It must not put off the refusal of a copy for ever.
        self.asking.update(context.now, true);
        let Directory { has_log, has_started, has_others, .. } = self.directory;
        let is_unused = !has_log && !has_started;
        if !is_unused && (has_others || !self.addresses.is_empty()) {
            Judgement::Ask
        } else if self.is_doubtful() {
            Judgement::Refused(self.refusal())
        } else {
            Judgement::Usable
        }
    }

    pub(super) fn judge(&mut self, context: &Context, answers: CheckAnswers) -> Judgement {
        let CheckAnswers { evidence, failures, unasked, .. } = answers;
        self.forgotten =
            self.forgotten.take().or_else(|| evidence.iter().find_map(|it| it.forgotten.clone()));
        self.add_addresses(unasked.iter());
        let has_waited =
            self.asking.length(context.now) >= context.rules.timing.election_timeout_max * PATIENCE_ELECTIONS;
        if self.is_doubtful() {
            if evidence.iter().any(|it| it.has_quorum) {
                return Judgement::OldCopy(self.forgotten.clone().unwrap_or_else(|| COPIED.to_owned()));
            }
            if has_waited {
                return Judgement::Refused(self.refusal());
            }
        // If all members have new addresses, they may find each other only after the start.
        } else if self.has_enough(&evidence) || has_waited && !evidence.is_empty() {
            return if unasked.is_empty() { Judgement::Usable } else { Judgement::Ask };
        }
        Judgement::Wait(WaitFor::DirectoryCheck.at(failures))
    }

    fn is_doubtful(&self) -> bool {
        self.directory.is_copy && self.directory.has_log || self.forgotten.is_some()
    }

    fn refusal(&self) -> StartError {
        let dir = self.directory.path.clone();
        match self.forgotten.clone() {
            Some(detail) => StartError::OutdatedDirectory { dir, detail },
            None => StartError::CopiedDirectory { dir },
        }
    }

    /// Whether a quorum knows this directory, or this member and those that answered could be one. Before that, this member
    /// is of no use, and all that answered may have missed its last start.
    fn has_enough(&self, answers: &[DirectoryEvidence]) -> bool {
        let Directory { node, has_cluster, voters, .. } = &self.directory;
        let voters = &voters.members.keys().copied().collect::<BTreeSet<NodeId>>();
        if !has_cluster || voters.iter().eq([node]) {
            return true;
        }
        let present: BTreeSet<NodeId> = answers.iter().map(|answer| answer.node).chain([*node]).collect();
        // The directories of this member and of the others may list former voters.
        let may_be_quorum = |voters: &BTreeSet<NodeId>| {
            voters.is_empty() || 2 * voters.intersection(&present).count() > voters.len()
        };
        answers.iter().any(|answer| answer.has_quorum || may_be_quorum(&answer.voters))
            || !answers.is_empty() && may_be_quorum(voters)
    }
}
