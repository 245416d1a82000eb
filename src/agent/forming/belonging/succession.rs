//! Which of two clusters of one fleet goes on (`kinship.rs`). Only a cluster with a leader replaces another one.
//!
//! For example, the durable agents a, b and c are switched off, and DNS drops them. d, e and f start, find no cluster,
//! and form one. When a, b and c return, their directories are a majority of the old cluster. Both clusters could grant
//! the same name, so one must end.
//!
//! **The larger tokens win.** The tokens of a cluster start at the time of its bootstrap or its disaster recovery, in
//! milliseconds × 2^20, and each grant adds a little. So the cluster that began later is the *newer* one, however long the
//! older one goes on granting (rule L2). Storage that has seen a token of the newer cluster rejects all tokens of the
//! older one, which is then of no use. Each agent tells others where its cluster stands: the next token is above
//! [`KnownCluster::tokens_above`].
//!
//! Holders may still rely on leases of the older cluster. So its running members *report* the longest ttl, and the
//! newer cluster grants nothing for that long (`fleet/older_leases.rs`). They also report to a newer cluster without a
//! leader. That cluster may be restarting from its data directories, and would then grant right after its election:
//! only a new cluster has a bootstrap wait.
//!
//! | the two clusters | what happens |
//! | --- | --- |
//! | the newer one has a leader | the older one's agents keep their data aside, and join it; it waits for their leases |
//! | the newer one has none | the older one goes on; its agents wait at a restart from a directory, and name the newer one's agents (`opening.rs`) |
//! | neither complete list has an agent of the other | both go on, and warn (`twins.rs`) |
//! | they have fixed lists, which don't show that they are one fleet | both go on, and warn (`member.rs`) |
//!
//! `round_calls.rs` says how soon they meet. The rule of the larger tokens has two exceptions.
//!
//! # A provisional cluster
//!
//! Founders without data form a cluster, whichever other agents run. Say that the durable founder a returns with a new
//! disk, while b and c, which joined later, keep the cluster working. The empty cluster of a is the newer one. It would
//! end the leases of the working one for nothing, or with fixed lists run beside it for good.
//!
//! So a cluster of founders is *provisional* until it has a token: no storage has seen anything of it, and it gives way
//! to a cluster that works. A fleet's cluster doesn't: the working one could be that of old directories, whose tokens
//! the storage has long passed.
//!
//! With fixed lists, no name shows that both clusters are of one fleet. But a member calls only the addresses in its
//! membership and in its own settings, so a working cluster that calls a founder is that founder's.
//!
//! **Invariant: the provisional cluster and the working one never both give up.**
//!
//! - The members of a provisional cluster say that it has no leader. So no agent of any release gives up for it before
//!   its bootstrap entry, which sets its first token, is committed.
//! - Only its leader gives way, and only while it has neither stored nor proposed that entry. The remaining members may
//!   elect another leader, which gives way in turn, and the last ones follow when they lack a majority. Meanwhile the
//!   reports of the working cluster keep the provisional one in its bootstrap wait.
//!
//! # A cluster that has ended with its founders
//!
//! Founders in memory have most of the votes (`membership/planner/founders_majority.rs`), so their restart ends the
//! cluster. An agent in memory then forgets it (`member.rs`). A durable agent would wait for ever, so it follows the
//! founders, too: see [`has_outlived_founders`].
//!
//! # A later generation
//!
//! A disaster recovery turns one data directory into the next *generation* of its cluster, with larger tokens. But an
//! operator may only be rehearsing, on a copy of a directory. That copy calls the members, and must not end their
//! cluster. So an agent follows a later generation only if
//!
//! - its own source of peers leads there;
//! - that generation has a leader, and larger tokens;
//! - for [`LEADERLESS_ELECTIONS`], no member of its own cluster has heard a leader, and too few voters have run to
//!   elect one.
//!
//! Clients follow any later generation. So a recovered directory that has never led doesn't start while an earlier
//! generation answers with a leader (`opening.rs`). Once it has led, storage may have seen its tokens, and it always
//! starts.
//!
//! Two generations that both have a leader are *rivals*, and so are two recoveries with the same number. Only an
//! operator can choose. The earlier one reports all of its leases meanwhile, because it also renews those from before
//! the recovery.
//!
//! ## What the agents don't guarantee
//!
//! **Leases across a recovery are the operator's duty.** `docs/recovery.md` demands that all holders and all remaining
//! agents are stopped first, and that the operator confirms the end of all leases or waits them out. So a recovered
//! agent grants as soon as it leads, and doesn't wait for old members, which are meant to be gone.
//!
//! Say that an operator recovers the directory of a while b and c still run. They grant a lease afterwards, and then
//! all three restart. b and c don't vote, so a meets no leader, starts, and leads. b and c follow it under the three
//! conditions above. Only at that point do they report the leases that were granted after the recovery, and a grants
//! nothing more until those have ended. Between its election and that report, a can give such a name a second holder.
//! The report narrows this gap, and doesn't close it. Storage that checks tokens stays safe, because the tokens of a
//! are larger.
//!
//! **A rehearsal with the real secret can go unnoticed,** if its first start reaches no member with a leader. Clients
//! and agents without a quorum then follow it, if their settings lead there. Only another secret rules that out.

use std::{collections::BTreeSet, time::Duration};

use super::{
    Context, Streak,
    kinship::{SeenCluster, Verdict, View},
    newcomer::Founding,
    protocol::{Loss, Report},
    reasons::{Hindrance, Hindrances, Stray, Wait, WaitFor},
    voters::Voters,
    whole_round::WholeRound,
};
use crate::{
    rpc::{Introduction, KnownCluster},
    runtime::injected_bug::injected,
    types::{ClusterId, NodeId, Token},
};

/// An agent follows a later generation when its own cluster has been unable to elect a leader for this many of the
/// longest election timeouts.
pub(super) const LEADERLESS_ELECTIONS: u32 = 10;
/// A working cluster reports its leases within this many pauses between two rounds.
const REPORT_ROUNDS: u32 = 5;

/// The cluster that an agent has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwnCluster {
    pub(crate) id: ClusterId,
    /// `None` if the agent has helped to grant nothing.
    pub(crate) last_token: Option<Token>,
}

/// Whether `other` has larger tokens. A generation decides only if they are unknown.
pub(super) fn is_newer(other: &KnownCluster, than: OwnCluster) -> bool {
    match other.tokens_above {
        None => than.id.is_earlier_generation(other.id),
        tokens_above => tokens_above > than.last_token,
    }
}

/// The other clusters that may be of this fleet.
pub(super) fn other_clusters(view: View<'_>, own: ClusterId) -> Vec<SeenCluster<'_>> {
    let mut clusters = view.clusters();
    clusters.retain(|it| it.known.id != own && it.verdict != Verdict::Strangers);
    clusters
}

/// The other clusters that are newer, and no generation of the own one.
pub(super) fn newer_clusters(view: View<'_>, own: OwnCluster) -> Vec<SeenCluster<'_>> {
    let mut clusters = other_clusters(view, own.id);
    clusters.retain(|it| !it.known.id.has_same_origin(own.id) && is_newer(&it.known, own));
    clusters
}

/// The later generations of the own cluster.
pub(super) fn later_generations(view: View<'_>, own: OwnCluster) -> Vec<SeenCluster<'_>> {
    let mut clusters = other_clusters(view, own.id);
    clusters.retain(|it| own.id.is_earlier_generation(it.known.id) && is_newer(&it.known, own));
    clusters
}

/// The earlier generations of the own cluster. Their ids prove it, whichever names their members have.
pub(super) fn earlier_generations(view: View<'_>, own: ClusterId) -> Vec<SeenCluster<'_>> {
    let mut clusters = view.clusters();
    clusters.retain(|seen| seen.known.id.is_earlier_generation(own));
    clusters
}

/// The clusters at the addresses in the settings that are no generation of the own one. An empty agent with a fixed list would join them,
/// whichever names their members have.
pub(super) fn listed_unrelated_clusters(view: View<'_>, own: ClusterId) -> Vec<SeenCluster<'_>> {
    let mut clusters = view.clusters();
    clusters.retain(|seen| seen.is_in_source && !seen.known.id.has_same_origin(own));
    clusters
}

/// The loss of the own cluster, if one of these newer ones replaces it.
pub(super) fn replacement(newer: &[SeenCluster<'_>]) -> Option<Loss> {
    injected!(OlderClusterGoesOn => return None);
    let successor = newer.iter().find(|seen| seen.can_take_over())?;
    Some(Loss::Replaced(successor.known.id))
}

/// The cluster to which a provisional one gives way: the working one with the largest tokens.
pub(super) fn newest_working_cluster<'a>(
    context: &Context,
    view: View<'a>,
    own: ClusterId,
) -> Option<SeenCluster<'a>> {
    let has_fixed_list = !context.rules.has_discovery();
    let mut working = other_clusters(view, own);
    working.retain(|seen| seen.can_take_over() || has_fixed_list && seen.known.has_leader);
    working.into_iter().max_by_key(|seen| (seen.known.tokens_above, seen.known.id))
}

/// Whether this agent has joined founders in memory, and they have started again without the cluster.
pub(super) fn has_outlived_founders(
    context: &Context,
    view: View<'_>,
    own: ClusterId,
    voters: &Voters,
) -> bool {
    let rules = &context.rules;
    if has_leader(view, own) || !voters.are_mostly_in_memory() || !voters.are_replaced_in(view) {
        return false;
    }

    // The votes in memory may be those of joiners, beside a durable founder. Then a disaster recovery may need this
    // directory. Settings that name no founders can't tell, so the founders' next cluster must show it.
    match rules.founding {
        Founding::AsFounder => false,
        Founding::ByOthers => voters
            .members
            .values()
            .all(|voter| voter.in_memory || !rules.fixed_addresses.contains(&voter.addr)),
        Founding::WithoutFounders => {
            !rules.has_discovery() && !listed_unrelated_clusters(view, own).is_empty()
        }
    }
}

/// The agents of this cluster that have answered, and this one.
fn members(view: View<'_>, cluster: ClusterId) -> impl Iterator<Item = &Introduction> {
    view.round
        .agents
        .values()
        .chain([view.own])
        .filter(move |it| it.cluster.is_some_and(|it| it.id == cluster))
}

/// Whether this agent or another member that has answered hears a leader.
pub(super) fn has_leader(view: View<'_>, cluster: ClusterId) -> bool {
    members(view, cluster).any(|member| member.cluster.is_some_and(|it| it.has_leader))
}

/// Whether this agent or another member that has answered takes part in elections. An agent in `Opening` doesn't.
/// One that doesn't say it counts as running.
pub(super) fn has_running_member(view: View<'_>, cluster: ClusterId) -> bool {
    members(view, cluster).any(|member| member.standing.is_none_or(|standing| standing.is_running))
}

/// What a later generation means for an agent.
pub(super) enum Recovery {
    /// There is none, or the own cluster works.
    Irrelevant,
    Undecided(Wait),
    Follow(Loss, Report),
}

/// Applies the rule for later generations to one round after the other.
#[derive(Default)]
pub(super) struct RecoveryWatch {
    /// Since when the own cluster has been unable to elect a leader. The time begins only in a round that shows a later
    /// generation.
    leaderless: Streak,
}

impl RecoveryWatch {
    pub(super) fn judge(
        &mut self,
        context: &Context,
        whole: WholeRound<'_>,
        own: OwnCluster,
        voters: &Voters,
    ) -> Recovery {
        let view = whole.view();
        let mut later = later_generations(view, own);
        later.retain(|it| it.is_in_source && !has_leader(view, own.id));

        // An agent that doesn't say whether it runs counts as running.
        let running = members(view, own.id).filter(|it| it.standing.is_none_or(|it| it.is_running));
        let running: BTreeSet<NodeId> = running.map(|member| member.node).collect();
        let may_elect =
            2 * voters.members.keys().filter(|voter| running.contains(voter)).count() > voters.members.len();

        // If the time is running, an earlier round has shown the later generation. One missed answer of that generation
        // doesn't restart the time.
        let has_seen_it = !later.is_empty() || self.leaderless.0.is_some();
        let leaderless_for =
            self.leaderless.update(context.now, has_seen_it && !has_leader(view, own.id) && !may_elect);
        if later.is_empty() {
            return Recovery::Irrelevant;
        }

        let works = |it: &&SeenCluster<'_>| {
            it.known.has_leader && it.known.tokens_above.is_some() && it.verdict != Verdict::Unconfirmed
        };
        let wait = |reason: WaitFor| Recovery::Undecided(reason.at(members_of(&later)));
        match later.iter().filter(works).collect::<Vec<_>>()[..] {
            [] => wait(WaitFor::LeaderOfLaterGeneration),
            [_] if leaderless_for < context.rules.timing.election_timeout_max * LEADERLESS_ELECTIONS => {
                wait(WaitFor::LeaderOfEarlierGeneration)
            }
            [successor] => Recovery::Follow(
                Loss::Recovered { cluster: successor.known.id, at_unix_ms: recovered_at(successor) },
                report_to_generation(successor),
            ),
            _ => wait(WaitFor::EndOfRivals),
        }
    }
}

/// The time of a recovery, in milliseconds since 1970. The tokens of a generation start at that time, and it takes
/// thousands of grants to move them by one millisecond.
fn recovered_at(later: &SeenCluster<'_>) -> u64 {
    later.known.tokens_above.map_or(u64::MAX, Token::unix_ms)
}

/// Tells a later generation of the leases that were granted after its recovery. The operator has vouched for the end of
/// the earlier ones.
fn report_to_generation(later: &SeenCluster<'_>) -> Report {
    Report { granted_after: Some(recovered_at(later)), ..report_to(later) }
}

/// Tells a newer cluster of all leases.
pub(super) fn report_to(newer: &SeenCluster<'_>) -> Report {
    Report {
        hosts: newer.addresses(),
        ttl_max: None,
        renews_for: None,
        granted_after: None,
        ttl_min: Duration::ZERO,
    }
}

/// The longest time until the next report of a working cluster.
pub(super) fn report_interval(context: &Context) -> Duration {
    context.rules.timing.reachable_within() * REPORT_ROUNDS
}

/// The agents of these newer clusters without a leader.
pub(super) fn strays(view: View<'_>, newer: &[SeenCluster<'_>]) -> Vec<Stray> {
    let hosts = newer.iter().flat_map(|seen| &seen.hosts);
    let agents = hosts.filter_map(|host| view.round.agents.get_key_value(*host));
    agents.map(|(host, agent)| Stray { name: agent.member.agent.clone(), host: host.clone() }).collect()
}

/// The wait for these clusters, if they are all provisional.
pub(super) fn wait_for_provisional(clusters: &[SeenCluster<'_>]) -> Option<Wait> {
    let are_provisional = !clusters.is_empty() && clusters.iter().all(|it| it.is_provisional);
    are_provisional.then(|| WaitFor::EndOfOlderLeases.at(members_of(clusters)))
}

/// The hosts of these clusters, for a [`Wait`].
pub(super) fn members_of(clusters: &[SeenCluster<'_>]) -> Hindrances {
    let mut members = Hindrances::new();
    for seen in clusters {
        for host in seen.addresses() {
            members.insert(host, Hindrance::MemberOf(seen.known.id));
        }
    }
    members
}
