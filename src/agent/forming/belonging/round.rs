//! [`Round`]: what an agent has learned by asking its peers once, and what their list proves.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    protocol::Pause,
    reasons::{Failures, Hindrances, Wait, WaitFor},
    sampling::SAMPLE_SIZE,
};
use crate::{config::AddressKind, rpc::Introduction, types::ClusterId};

/// One agent asks all others, and all ask it. So the pause between two rounds grows with each of this many hosts.
const HOSTS_PER_PAUSE: usize = 8;

/// What a source of peers proves. DNS, mDNS, gossip and the settings differ in nothing else.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ListKind {
    /// It has every agent that runs, so a missing one has ended.
    #[default]
    Complete,
    /// It may lack any agent. Once it has settled, it has those that can be found now.
    Hints,
}

/// The hosts of all complete lists, after one more answer.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Listing {
    /// Those of this answer, and of earlier ones that still count.
    pub(crate) hosts: BTreeSet<String>,
    /// Those of them that the last answer lacks, although it looks like the whole list.
    pub(crate) remembered: BTreeSet<String>,
    /// The IPv6 addresses of names that also have IPv4 addresses (`transport/dual_stack.rs`), in this answer and in earlier ones.
    pub(crate) secondary: BTreeSet<String>,
    /// The names whose hosts are missing, and why. Then the listing proves nothing about agents that it lacks.
    pub(crate) failures: Failures,
    /// Whether each answer has only some of the hosts.
    pub(crate) is_capped: bool,
    /// Whether it is only addresses in the settings. Then it never changes.
    pub(crate) is_plain: bool,
    /// Only a complete list has hosts.
    pub(crate) list: ListKind,
    pub(crate) kind: AddressKind,
}

impl Listing {
    pub(crate) fn is_complete(&self) -> bool {
        self.list == ListKind::Complete
    }
}

/// Whether hints that are still on their way may lead to a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Settling {
    #[default]
    Settled,
    /// A hint is new, or waits for its first turn.
    NewHints,
    /// The machine has no network yet.
    Offline,
}

/// The pause of an agent that waits, and has this many hosts to ask.
pub(super) fn backoff_for(hosts: usize) -> Pause {
    Pause::Backoff(u32::try_from(1 + hosts / HOSTS_PER_PAUSE).unwrap_or(1))
}

/// The answers of the listed hosts and the contacts.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Round {
    pub(crate) listing: Listing,
    /// The hosts of the listing, and those that other agents list.
    pub(crate) hosts: BTreeSet<String>,
    /// The hosts of the listing that are this agent.
    pub(crate) own_hosts: Vec<String>,
    /// The hosts at which another process has the node id of this one.
    pub(crate) clones: BTreeSet<String>,
    /// The other agents that answered, by host. An unlisted one is here only if it
    /// [counts](super::kinship::View::counts_although_unlisted).
    pub(crate) agents: BTreeMap<String, Introduction>,
    /// The other unlisted agents that answered. They count only for the lists (`coverage.rs`).
    pub(crate) outsiders: BTreeMap<String, Introduction>,
    /// The asked hosts to which the agent's own source of peers doesn't lead: callers, and members.
    pub(crate) beyond_source: BTreeSet<String>,
    /// The listed hosts that didn't answer, and why. With only hints, the former members that didn't.
    pub(crate) silent: Hindrances,
    /// The asked hosts at which an agent has refused this one, as for another secret. For decisions, they are silent.
    pub(crate) refusing: BTreeSet<String>,
    /// With only hints: those at which no agent of this fleet has answered, and why. Only for messages.
    pub(crate) useless_hints: Hindrances,
    pub(crate) settling: Settling,
    /// Whether the agent knows no address yet at which others can call it.
    pub(crate) lacks_address: bool,
    /// Whether agents may have been silent only because the round didn't know their slow links yet.
    pub(crate) was_too_short: bool,
    /// The cluster that the agent has forgotten, or for which it has given up its own.
    pub(crate) former_cluster: Option<ClusterId>,
    /// The number of addresses that were worth asking.
    pub(crate) due: usize,
    /// How many of them a sample has left out (`sampling.rs`). They are neither among the agents nor silent.
    pub(crate) unasked: usize,
    /// Further members of [contested](super::kinship::View::contested) clusters, and of those
    /// [to check](super::kinship::View::clusters_to_check).
    pub(crate) witnesses: Vec<Introduction>,
    /// Those of these clusters that didn't name their members.
    pub(crate) unchecked: BTreeSet<ClusterId>,
    /// How many voters of each contested cluster didn't answer.
    pub(crate) silent_voters: BTreeMap<ClusterId, usize>,
    /// The clusters that may still turn out to be of another fleet. The machine sets this (`twins.rs`).
    pub(crate) possible_twins: Vec<ClusterId>,
}

impl Round {
    pub(crate) fn has_met_itself(&self) -> bool {
        !self.own_hosts.is_empty()
    }

    /// Whether a complete list lacks this agent. An agent with only hints needs no listing.
    pub(super) fn is_unlisted(&self) -> bool {
        self.listing.is_complete() && !self.has_met_itself()
    }

    /// For the choice of the next calls, and of the advice. A decision takes a [`WholeRound`](super::whole_round::WholeRound).
    pub(super) fn is_partial(&self) -> bool {
        self.unasked > 0
    }

    /// Whether more hosts were worth asking than a sample has.
    pub(super) fn has_many_hosts(&self) -> bool {
        self.due > SAMPLE_SIZE
    }

    /// The time until the next round of an agent that waits.
    pub(super) fn backoff(&self) -> Pause {
        backoff_for(self.due.max(self.listing.hosts.len()))
    }

    /// `None` if the hints have settled.
    pub(super) fn wait_for_hints(&self) -> Option<Wait> {
        match self.settling {
            Settling::Settled => None,
            Settling::NewHints => Some(WaitFor::SettledHints.into()),
            Settling::Offline => Some(WaitFor::Network.at(self.useless_hints.clone())),
        }
    }
}
