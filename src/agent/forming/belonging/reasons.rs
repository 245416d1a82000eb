//! Why an agent waits, or refuses to start. The decisions return these reasons, and `forming/advice.rs` has their words.

use std::{collections::BTreeMap, time::Duration};

use crate::types::{ClusterId, Diagnose, Diagnostic, NodeId, map_of};

/// The errors of calls and lookups, by host or name. They are text, because another agent may have written them.
pub(crate) type Failures = BTreeMap<String, String>;

/// Hosts or names, and why each of them doesn't help.
pub(crate) type Hindrances = BTreeMap<String, Hindrance>;

/// What an agent waits for, and the hosts that are involved.
#[derive(Debug, PartialEq)]
pub(crate) struct Wait {
    pub(crate) reason: WaitFor,
    pub(crate) hosts: Hindrances,
}

/// What must happen before an agent goes on.
#[derive(Debug, PartialEq)]
pub(crate) enum WaitFor {
    // Any agent that starts.
    SettledHints,
    Network,
    RouteToPeer { listen: String },
    OwnAddressInList { list: String, listen: String, may_be_cached: bool, has_vote: bool },
    CoveringLists { list: Vec<String>, has_vote: bool },
    SameStorage { in_memory: bool },

    // An agent with a stored cluster.
    DirectoryCheck,
    ElectionOfEarlierGeneration,
    LeaderOfEarlierGeneration,
    LeaderOfLaterGeneration,
    LeaderOfNewerCluster(Vec<Stray>),
    VerdictOnTwin,
    SilentSuccessor,
    EndOfUnrelatedCluster,
    AnswersForOnlyVoter,

    // A newcomer that has found a cluster.
    EndOfRivals,
    SilentRival,
    EndOfOlderLeases,
    Witnesses,
    LeaderOfOneOfSeveral(Vec<Stray>),
    LeaderAmongHints,
    LeaderInMemory,
    LeaderWithData { may_be_lost: bool },

    // A newcomer that has found none.
    ClusterOfCaller { beside: Option<Box<WaitFor>> },
    ReturnOfDurableVoters,
    WholeRound,
    WholeAnswer,
    ListedAgents,
    ExpectedAgents { found: u64, expect: u64 },
    SteadyListing(Duration),
    Coordinator { own_address: String, has_asked_all: bool },
    OtherCoordinator,
    Command,
    CommandWithHints,
    CommandAtOtherAgent,
    ReadyPeers,

    // The coordinator of a new cluster.
    ClocksOfFounders,
    Promises,

    // An agent that registers. It has an uncalled address if it reaches the others, and gets no call from them.
    FirstLogEntry { uncalled_address: Option<String> },
    MessageOfLeader { uncalled_address: Option<String> },
    Registration,
    MissingEntries(u64),
    Readmission { refusal: String },
    VoteOfFormerSelf,
}

impl WaitFor {
    /// A wait in which these hosts are involved.
    pub(crate) fn at(self, hosts: Hindrances) -> Wait {
        Wait { reason: self, hosts }
    }
}

impl From<WaitFor> for Wait {
    fn from(reason: WaitFor) -> Self {
        reason.at(Hindrances::new())
    }
}

/// An agent of a newer cluster without a leader.
#[derive(Debug, PartialEq)]
pub(crate) struct Stray {
    pub(crate) name: String,
    pub(crate) host: String,
}

/// Why the agent at one host doesn't help, or isn't enough.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Hindrance {
    // A call or a lookup has failed.
    Failed(Diagnostic),

    // Who it is.
    Running,
    OtherAgent { name: String },
    MemberOf(ClusterId),
    CallingMember { name: String, cluster: ClusterId },
    Voter,
    FormerSelf(NodeId),
    LaterGeneration,
    OtherFleet,
    OtherClusterName,

    // Its list.
    ThisAgentIsUnlisted,
    SecondaryHost,
    NotInOwnList { name: String },
    ListLacks { list: Vec<String>, address: String },
    OtherListing,

    // Its settings.
    NoExpectedNumber,
    OtherStorage { in_memory: bool },
    LoopbackAddress(String),
    DuplicateName(String),
    OtherTiming { difference: String },

    // Its progress.
    Starting,
    NotReadyToForm,
    Forming,
    NoPlanYet,
    PromiseNotStored(String),
}

impl Hindrance {
    pub(crate) fn failed(error: impl Diagnose) -> Self {
        Self::Failed(error.diagnostic())
    }
}

/// The hindrances of the hosts that have these errors.
pub(crate) fn failed(failures: &Failures) -> Hindrances {
    map_of(failures.iter().map(|(host, error)| (host.clone(), Hindrance::failed(error))))
}

/// Why an agent can't start in a cluster. An operator has to decide.
pub(crate) enum StartRefusal {
    /// Its directory is an unused recovery of that cluster, which has a leader at these hosts.
    Rehearsal { hosts: Vec<String> },
    /// It is the only voter of the cluster `own`, and its list leads to that cluster, which has a leader at these hosts.
    OnlyVoter { own: ClusterId, hosts: Vec<String> },
    /// The list of that cluster, which has a leader at these hosts, has all of the cluster `own`, whose list lacks it.
    Trial { own: ClusterId, hosts: Vec<String> },
}
