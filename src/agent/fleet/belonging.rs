//! Which cluster does this agent belong to? [`decide`] leads from the evidence to the next step, and gives its reason. Pure: others ask
//! the agents, and carry the step out.
//!
//! | the agent | evidence from | may |
//! | --- | --- | --- |
//! | has discovery, and no cluster | `startup/discover.rs` | join, form or wait (`forming.rs`) |
//! | has a cluster in its data directory, and doesn't vote yet | `startup/stored_cluster.rs` | continue, wait or give up |
//! | is a member, and meets other agents | `other_clusters.rs` | continue or give up |
//! | is a member that can forget, and hears no leader | `membership/lost_cluster.rs` | continue or give up (`voters.rs`) |
//!
//! An agent gives its cluster up for a newer one of its fleet that has a leader (`kinship.rs`). Storage that has seen a token of the
//! newer cluster rejects all of the older one, so that one is of no use any more. For the old cluster, giving up is the same as a crash
//! with the loss of the disk. So a wrong decision costs leases, and never gives a cluster two leaders.

use std::fmt;

use super::{
    forming::{Founders, Newcomer},
    kinship::{SeenCluster, Verdict, View},
    voters::{Sightings, Voters},
};
use crate::{
    agent::progress_log::Failures,
    rpc::KnownCluster,
    runtime::injected_bug::injected,
    types::{ClusterId, Token},
};

/// What an agent knows. The module's documentation has the four cases.
pub(crate) enum Evidence<'a> {
    Newcomer(Newcomer<'a>),
    Stored {
        view: View<'a>,
        cluster: OwnCluster,
        /// Whether the other members have had their time to start.
        has_waited: bool,
    },
    Member {
        view: View<'a>,
        cluster: OwnCluster,
        /// Whether it hears a leader, or has stored an entry for the lease table.
        is_in_use: bool,
    },
    Leaderless {
        voters: &'a Voters,
        sightings: &'a Sightings,
        /// Whether another member hears a leader, or waits for one as long as it takes.
        has_living_member: bool,
        /// Whether it has stored an entry for the lease table.
        has_commands: bool,
    },
}

/// The cluster that an agent has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwnCluster {
    pub(crate) id: ClusterId,
    /// `None` if the agent has helped to grant nothing.
    pub(crate) last_token: Option<Token>,
}

/// What an agent does next.
#[derive(Debug, PartialEq)]
pub(crate) enum Decision {
    /// It keeps its cluster, or goes on as a founder.
    Continue,
    Wait(Wait),
    /// It asks these agents for their promises.
    Form(Founders),
    /// It joins the cluster of the agent at this host.
    Join {
        host: String,
        cluster: ClusterId,
    },
    /// It starts again as a new member.
    GiveUp(Loss),
}

/// Why an agent waits.
#[derive(Debug, PartialEq)]
pub(crate) struct Wait {
    pub(crate) what: String,
    pub(crate) remedy: String,
    pub(crate) failures: Failures,
}

impl Decision {
    pub(super) fn wait(what: impl Into<String>, remedy: impl Into<String>, failures: Failures) -> Self {
        Self::Wait(Wait { what: what.into(), remedy: remedy.into(), failures })
    }
}

/// Why an agent gives up its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    MajorityEnded,
    NeverFormed,
    NoMemberFound,
    /// By this cluster.
    Replaced(ClusterId),
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MajorityEnded => {
                f.write_str("a majority of the voters has ended, and they had no data directories")
            }
            Self::NeverFormed => f.write_str("its founders have changed before its first grant"),
            Self::NoMemberFound => f.write_str("none of its members answers any more"),
            Self::Replaced(newer) => {
                write!(f, "other agents have formed a newer cluster, whose tokens are larger ({newer})")
            }
        }
    }
}

/// See the module's documentation.
pub(crate) fn decide(evidence: &Evidence<'_>) -> Decision {
    match *evidence {
        Evidence::Newcomer(ref newcomer) => newcomer.decide(),
        Evidence::Stored { view, cluster, has_waited } => decide_stored(view, cluster, has_waited),
        Evidence::Member { view, cluster, is_in_use } => {
            successor(&newer_for_member(view, cluster, is_in_use)).unwrap_or(Decision::Continue)
        }
        Evidence::Leaderless { voters, sightings, has_living_member, has_commands } => {
            match !has_living_member && voters.have_probably_ended(sightings) {
                true => Decision::GiveUp(if has_commands { Loss::MajorityEnded } else { Loss::NeverFormed }),
                false => Decision::Continue,
            }
        }
    }
}

/// Whether `other` is newer than the cluster with this id and last token: it is a later generation of it, or has larger tokens.
pub(super) fn is_newer(other: &KnownCluster, than: OwnCluster) -> bool {
    match other.id.has_same_origin(than.id) {
        true => than.id.is_earlier_generation(other.id),
        false => other.tokens_above > than.last_token,
    }
}

/// The newer clusters that may be of this fleet. A later generation of the own one is left to the operator who has made it.
fn newer_clusters(view: View<'_>, own: OwnCluster) -> Vec<SeenCluster<'_>> {
    let mut clusters = view.clusters();
    clusters.retain(|it| {
        !it.known.id.has_same_origin(own.id) && is_newer(&it.known, own) && it.verdict != Verdict::Strangers
    });
    clusters
}

/// The same for a member. A cluster that is in use and has no token yet will start above the present time, so none is newer.
pub(crate) fn newer_for_member(view: View<'_>, own: OwnCluster, is_in_use: bool) -> Vec<SeenCluster<'_>> {
    if own.last_token.is_none() && is_in_use { Vec::new() } else { newer_clusters(view, own) }
}

fn successor(newer: &[SeenCluster<'_>]) -> Option<Decision> {
    injected!(OlderClusterGoesOn => return None);
    let successor = newer.iter().find(|it| it.verdict == Verdict::Ours && it.known.has_leader)?;
    Some(Decision::GiveUp(Loss::Replaced(successor.known.id)))
}

/// The agent must know of a newer cluster before it votes: with a majority of old directories, the old cluster would grant again.
fn decide_stored(view: View<'_>, own: OwnCluster, has_waited: bool) -> Decision {
    injected!(OlderClusterGoesOn => return Decision::Continue);
    let mut newer = newer_clusters(view, own);
    newer.retain(|it| it.verdict != Verdict::Plausible);
    if let Some(decision) = successor(&newer) {
        return decision;
    }
    let View { round, .. } = view;
    let is_known = round.agents.values().any(|agent| agent.cluster.is_some_and(|it| it.id == own.id));
    // All others have started over.
    if has_waited
        && own.last_token.is_none()
        && !is_known
        && round.silent.is_empty()
        && !round.agents.is_empty()
    {
        return Decision::GiveUp(Loss::NeverFormed);
    }
    if newer.is_empty() {
        return Decision::Continue;
    }
    Decision::wait(
        "waiting for a leader of a cluster that is newer than the one in this data directory",
        "start a majority of its voters; if their data is lost, see `leasehold disaster-recovery --help`",
        members_of(&newer),
    )
}

/// The hosts of these clusters, for a [`Wait`].
pub(super) fn members_of(clusters: &[SeenCluster<'_>]) -> Failures {
    let describe = |cluster: &SeenCluster<'_>| {
        let text = format!("it belongs to cluster {}", cluster.known.id);
        cluster.hosts.iter().map(|host| ((*host).clone(), text.clone())).collect::<Vec<_>>()
    };
    clusters.iter().flat_map(describe).collect()
}
