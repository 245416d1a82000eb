//! What the machine and its driver tell each other. Each [`Question`] is answered by one [`Event`].

use std::{collections::BTreeSet, time::Duration};

use super::{
    copy_check::{CheckAnswers, Directory},
    founders::Founders,
    reasons::Wait,
    round::Round,
    succession::OwnCluster,
    voters::{Sightings, Voters},
};
use crate::{
    error::StartError,
    rpc::{InitReply, Introduction},
    types::{ClusterId, Moment, Token},
};

/// A step of the node's start, or an answer.
pub(crate) enum Event {
    /// A new node has opened its storage.
    Opened {
        /// `None` in memory.
        directory: Option<Directory>,
        stored: Option<StoredCluster>,
    },
    /// Its Raft node exists, and is silent.
    Recovered {
        /// Whether it has joined a cluster, or has a log.
        is_member: bool,
    },
    /// It votes and answers in this cluster. The driver has no open question.
    Running(ClusterId),
    /// The leader knows a later start of this member. Only at the first registration: later, the node stops.
    Superseded,
    Met(Box<Meeting>),
    Checked(CheckAnswers),
    /// It has promised to join the plan of a coordinator.
    Promised,
    Formed(Formation),
    /// The cluster to join is stored, unless the agent has promised to join a plan meanwhile.
    Joined {
        is_stored: bool,
    },
    LeaderContact(LeaderContact),
    RollCall(Box<RollCall>),
    Reported,
    /// A question has found an error that only an operator can mend.
    Failed(StartError),
}

/// The cluster in a data directory.
pub(crate) struct StoredCluster {
    pub(crate) cluster: OwnCluster,
    /// The addresses of its members.
    pub(crate) members: Vec<String>,
}

/// One round, and the agent at its end.
pub(crate) struct Meeting {
    pub(crate) own: Introduction,
    pub(crate) round: Round,
    /// Whether an operator's command to form a cluster came before the round, and still waits.
    pub(crate) is_commanded: bool,
    /// The default unless the node runs.
    pub(crate) node: RunningNode,
}

/// What a running node knows of its cluster.
#[derive(Default)]
pub(crate) struct RunningNode {
    pub(crate) has_leader: bool,
    pub(crate) is_leader: bool,
    /// Whether it has stored an entry for the lease table.
    pub(crate) has_commands: bool,
    pub(crate) last_token: Option<Token>,
    pub(crate) voters: Voters,
    /// The addresses of all members.
    pub(crate) members: Vec<String>,
}

/// The answer to [`Question::Form`].
pub(crate) enum Formation {
    /// All founders have promised to join this cluster.
    Promised(ClusterId),
    /// There is no plan of this agent: a founder was silent, a lookup has failed, or another coordinator came first.
    NotPlanned,
    /// A promise is missing.
    Abandoned,
}

/// The answer to [`Question::LeaderContact`].
pub(crate) struct LeaderContact {
    /// It changes with each message of a leader.
    pub(crate) last_message: Option<Moment>,
    /// The time since then.
    pub(crate) age: Duration,
    /// How much later than the voters this agent may hear of a new leader.
    pub(crate) learner_delay: Duration,
    pub(crate) leads_quorum: bool,
    /// Whether most voters have no data directory.
    pub(crate) are_voters_in_memory: bool,
    pub(crate) has_commands: bool,
}

/// The answer to [`Question::RollCall`].
#[derive(Default)]
pub(crate) struct RollCall {
    /// Whether this agent is one of the voters.
    pub(crate) is_voter: bool,
    /// How many hosts a sample has left out. It never leaves out a voter.
    pub(crate) unasked: usize,
    /// How many of the asked hosts didn't answer in time.
    pub(crate) silent: usize,
    /// Empty if the agent has joined the cluster, and has no log yet.
    pub(crate) voters: Voters,
    pub(crate) sightings: Sightings,
    /// Whether another member hears a leader, or waits for one as long as it takes.
    pub(crate) has_living_member: bool,
    pub(crate) node: RunningNode,
}

/// What the driver does next.
#[derive(Debug)]
pub(crate) enum Action {
    /// Replaces an open question of the same kind. Those of other kinds go on.
    Ask(Pause, Question),
    CancelQuestions,
    Wait(Wait),
    /// Answers the operator's commands. `None` tells them what the agent waits for.
    AnswerCommands(Option<InitReply>),
    /// The next cluster of this agent must start above this token.
    NoteToken(Option<Token>),
    /// The cluster of this agent grants nothing for this long, so that an older one can report its leases.
    AwaitReport {
        older: ClusterId,
        within: Duration,
    },
    Log(Notice),
    /// The start goes on with its next phase.
    Proceed,
    /// The agent starts again as a new member.
    GiveUp(Loss),
    Fail(StartError),
}

/// The time before a question.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Pause {
    None,
    /// A short random time, multiplied by this.
    Backoff(u32),
    For(Duration),
    /// At least half of this. It ends when the node wakes anyway.
    AtMost(Duration),
}

#[derive(Debug)]
pub(crate) enum Question {
    /// Asks the listed agents and the contacts who they are.
    Meet,
    /// Asks the other members about the data directory, also at these addresses.
    CheckDirectory(BTreeSet<String>),
    /// Waits until this agent has promised to join a plan.
    Promise,
    /// Creates a plan, and collects the promises.
    Form(Founders),
    /// Stores that the agent joins this cluster.
    Join(ClusterId),
    /// Reads whether the node hears a leader.
    LeaderContact,
    /// Asks which agents run at the addresses of the voters, and at the listed ones.
    RollCall {
        /// Whether a few of the listed ones are not enough.
        is_whole: bool,
    },
    Report(Vec<Report>),
}

/// Tells the agents of a newer cluster how long the leases of this one are.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) hosts: Vec<String>,
    /// For a cluster that may be of another fleet, which a long lease must not hold back beyond the next report.
    pub(crate) ttl_max: Option<Duration>,
    /// If this cluster has a leader and goes on: for how long it may renew its leases before the next report.
    pub(crate) renews_for: Option<Duration>,
    /// If this cluster follows a later generation: the time of the recovery, in milliseconds since 1970. The operator has vouched for
    /// earlier grants.
    pub(crate) granted_after: Option<u64>,
    pub(crate) ttl_min: Duration,
}

/// What an operator must know.
#[derive(Debug)]
pub(crate) enum Notice {
    /// The data directory is an old copy, for this reason.
    OldCopy(String),
    /// Both clusters work, and neither gives way.
    Conflict { own: ClusterId, other: ClusterId, hosts: Vec<String> },
    /// The cluster of another fleet has the secret and a name of this one.
    Twin { other: ClusterId, hosts: Vec<String> },
}

/// Why an agent gives up its cluster, or its place in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    MajorityEnded,
    NeverFormed,
    NoMemberFound,
    /// It has joined, and has stopped before it had a log.
    NoLog,
    OldCopy,
    /// By this newer cluster.
    Replaced(ClusterId),
    /// As this later generation, whose tokens start at this time.
    Recovered {
        cluster: ClusterId,
        at_unix_ms: u64,
    },
}

impl Loss {
    /// The cluster that the agent joins instead.
    pub(crate) fn successor(self) -> Option<ClusterId> {
        match self {
            Self::Replaced(cluster) | Self::Recovered { cluster, .. } => Some(cluster),
            Self::MajorityEnded | Self::NeverFormed | Self::NoMemberFound | Self::NoLog | Self::OldCopy => {
                None
            }
        }
    }
}
