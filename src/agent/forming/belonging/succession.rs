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
//!
//! `round_calls.rs` says how soon they meet. The rule of the larger tokens has two exceptions.
//!
//! # A trial
//!
//! Say that the replacement for c is tried alone, with a list of only itself, and is then plugged in. Its cluster is
//! the newer one, and would end the leases of a and b for nothing. But it has never asked a and b, as the successor of
//! their cluster would have. So for a candidate with a complete list (`coverage.rs`):
//!
//! - **Only a cluster whose list covers the candidate replaces its cluster.**
//! - **A data directory that is its cluster's only voter replaces no working cluster,** because it may have got the
//!   fleet's list after its trial. Nor does anybody wait for it to get a leader.
//! - **Such a newer cluster stops** when it meets a working one that has all of its hosts. An only voter also stops when
//!   its own list leads to a working cluster. It gives nothing up, because the address may have passed to a stranger.
//!
//! Only the newer cluster stops, and only for one that it can't replace. So the two never both end.
//!
//! If neither list has all of the other, the agents can't tell which cluster is meant. Then the older one doesn't reopen.
//! If it runs, both warn, and its reports keep the newer one from granting.
//!
//! Learners and agents with hints follow the larger tokens: no list needs to have them.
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
    coverage::{is_candidate, is_running},
    kinship::{Kinship, SeenCluster, Verdict, View, has_complete_list},
    protocol::{Loss, Report},
    reasons::{Hindrance, Hindrances, StartRefusal, Stray, Wait, WaitFor},
    voters::Voters,
    whole_round::WholeRound,
};
use crate::{
    error::StartError,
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

/// The clusters that the agent's own list leads to, and that are no generation of the own one. Without data, it would join
/// them.
pub(super) fn listed_unrelated_clusters(view: View<'_>, own: ClusterId) -> Vec<SeenCluster<'_>> {
    let mut clusters = other_clusters(view, own);
    clusters.retain(|seen| {
        !seen.known.id.has_same_origin(own) && seen.hosts.iter().any(|host| view.round.hosts.contains(*host))
    });
    clusters
}

/// Whether the rules for a trial apply to this agent.
fn relies_on_list(agent: &Introduction) -> bool {
    injected!(TrialReplacesCluster => return false);
    is_candidate(agent) && has_complete_list(agent)
}

/// Whether this newer cluster may take the place of the own one, as soon as it has a leader.
pub(super) fn may_replace(view: View<'_>, newer: &SeenCluster<'_>, own: ClusterId) -> bool {
    if !relies_on_list(view.own) {
        return true;
    }

    let mut members = view.answered_of(newer.known.id).map(|(_, member)| member);
    let is_only_voter = members.clone().any(|member| member.is_only_voter);
    if is_only_voter && (has_leader(view, own) || !newer.known.has_leader) {
        return false;
    }
    members.any(|member| view.covers(member, view.own))
}

/// Whether members of this older cluster won't follow the own one, because this agent's list lacks them.
pub(super) fn is_spared(view: View<'_>, older: &SeenCluster<'_>) -> bool {
    view.members_of(older.known.id)
        .any(|(_, member)| relies_on_list(member) && !view.covers(view.own, member))
}

/// Whether this newer cluster may not replace the own one, and will stop when that one works.
pub(super) fn is_trial(view: View<'_>, newer: &SeenCluster<'_>, own: ClusterId) -> bool {
    let members = || view.members_of(newer.known.id).map(|(_, member)| member);
    let will_stop = members().any(|member| member.is_only_voter)
        || members().all(|member| view.has_hosts_of(view.own, member));
    will_stop && !may_replace(view, newer, own)
}

/// The loss of the own cluster, if one of these newer ones replaces it.
pub(super) fn replacement(view: View<'_>, newer: &[SeenCluster<'_>], own: ClusterId) -> Option<Loss> {
    injected!(OlderClusterGoesOn => return None);
    let successor = newer.iter().find(|seen| seen.can_take_over() && may_replace(view, seen, own))?;
    Some(Loss::Replaced(successor.known.id))
}

/// The error that stops this agent, if its cluster is a trial beside a working one.
pub(super) fn refuse_trial(view: View<'_>, cluster: OwnCluster) -> Option<StartError> {
    let View { own, round } = view;
    if !relies_on_list(own) {
        return None;
    }

    let clusters = view.clusters();
    let may_be_stranger = |id: ClusterId| {
        round.possible_twins.contains(&id)
            || clusters.iter().any(|seen| seen.known.id == id && seen.verdict == Verdict::Strangers)
    };
    for (host, member) in view.answered() {
        let Some(other) = member.cluster else { continue };
        let works = other.has_leader && other.tokens_above.is_some();
        if !works
            || other.id.has_same_origin(cluster.id)
            || is_newer(&other, cluster)
            || may_be_stranger(other.id)
        {
            continue;
        }

        // A stale record in the name of another fleet must not stop this one.
        let is_kin = view.kinship(member) == Kinship::Same || round.listing.is_plain;
        let is_listed_there = is_kin && relies_on_list(member) && view.has_hosts_of(member, own);

        let hosts = vec![host.clone()];
        if own.is_only_voter && round.hosts.contains(host) {
            return Some(StartRefusal::OnlyVoter { own: cluster.id, hosts }.into_error(other.id));
        }
        if is_listed_there && !view.covers(own, member) {
            return Some(StartRefusal::Trial { own: cluster.id, hosts }.into_error(other.id));
        }
    }
    None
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
pub(super) fn has_running_member(view: View<'_>, cluster: ClusterId) -> bool {
    members(view, cluster).any(is_running)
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

        let running = members(view, own.id).filter(|member| is_running(member));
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
