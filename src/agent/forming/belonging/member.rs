//! [`MemberState`]: the state of an agent whose node runs. The agent keeps its cluster until that is replaced or lost.
//!
//! **Replaced.** The agent keeps meeting the agents that may have another cluster, and `succession.rs` says which
//! cluster goes on. If its own is the older one, the agent tells the newer one how long its leases are
//! (`fleet/older_leases.rs`).
//!
//! **Lost.** A member in memory that hears no leader asks whether a majority of the voters has ended (`voters.rs`).
//! With discovery, so does a durable member whose log has no entry for the lease table. If the majority has ended, the
//! member forgets its cluster, and starts again as if it had crashed. So there is only one way to form a cluster.
//! `forming/bootstrap.rs` explains why that is safe, even if the decision is wrong. The member waits instead if durable
//! voters may return.
//!
//! **Refused.** The only member of a cluster stops when its fixed list leads to another cluster, for the reason in `opening.rs`.
//!
//! An agent that has joined and has no log knows no voters. It has nothing to lose, and no cluster forms while it claims one. So it
//! starts again as soon as all listed hosts have answered, and none is a member. It also does so after mere silence, but only after a
//! longer one than late answers explain.
//!
//! Rejected: continuing with the state of the survivors, which may lack the last grants; a marker file, which a container loses.

use std::time::Duration;

use super::{
    Context, State, Streak, Transition,
    kinship::{SeenCluster, Verdict, View},
    protocol::{
        Action, Event, LeaderContact, Loss, Meeting, Notice, Pause, Question, Report, RollCall, RunningNode,
    },
    reasons::{Hindrance, StartRefusal, Wait, WaitFor},
    round::ListKind,
    succession::{self, OwnCluster, Recovery, RecoveryWatch},
    whole_round::WholeRound,
};
use crate::{
    error::StartError,
    runtime::injected_bug::injected,
    types::{ClusterId, Moment, map_of},
};

/// An agent that hears no leader for this many of the longest election timeouts asks the others whether they have ended.
pub(super) const SILENT_ELECTIONS: u32 = 4;
/// An agent without a log looks for a living member for this many of the longest election timeouts.
const JOINER_ELECTIONS: u32 = 20;
/// All learners call the same voters. So the pause between two roll calls grows with each of this many hosts that they leave out.
const UNASKED_PER_PAUSE: usize = 16;
/// A conflict is over when no round has shown it for this long.
const CONFLICT_MEMORY: Duration = Duration::from_secs(8);
/// How often a conflict is logged.
const CONFLICT_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Another working cluster, which only an operator can end.
struct Conflict {
    cluster: ClusterId,
    verdict: Verdict,
    unseen: Streak,
    unlogged: Streak,
}

pub(super) struct MemberState {
    cluster: ClusterId,
    pub(super) has_proposed_bootstrap: bool,
    last_message: Option<Moment>,
    has_heard_leader: bool,
    silence: Streak,
    /// The length of that silence before which no roll call is due.
    next_roll_call: Duration,
    /// Since the roll calls of an agent without a log have found no living member.
    without_members: Streak,
    recovery: RecoveryWatch,
    conflict: Option<Conflict>,
    /// Since a round has shown a provisional cluster.
    provisional: Option<Streak>,
}

impl MemberState {
    pub(super) fn enter(context: &mut Context, cluster: ClusterId) -> Transition {
        context.contacts.asks_remaining_hints = false;
        begin_questions(context);
        Some(State::Member(Self {
            cluster,
            has_proposed_bootstrap: false,
            last_message: None,
            has_heard_leader: false,
            silence: Streak::since(context.now),
            next_roll_call: Duration::ZERO,
            without_members: Streak::default(),
            recovery: RecoveryWatch::default(),
            conflict: None,
            provisional: None,
        }))
    }

    pub(super) fn conflict(&self) -> Option<ClusterId> {
        self.conflict.as_ref().map(|conflict| conflict.cluster)
    }

    /// Whether the agent names its cluster to all agents in its settings, so that they can call back.
    pub(super) fn knows_other_cluster(&self) -> bool {
        self.conflict.is_some() || self.provisional.is_some()
    }

    pub(super) fn has_conflict_with_strangers(&self) -> bool {
        self.conflict.as_ref().is_some_and(|conflict| conflict.verdict == Verdict::Strangers)
    }

    pub(super) fn handle(&mut self, context: &mut Context, event: Event) -> Transition {
        match event {
            Event::Met(meeting) => return self.handle_round(context, *meeting),
            Event::RollCall(roll_call) => return self.handle_roll_call(context, *roll_call),
            Event::LeaderContact(contact) => self.handle_leader_contact(context, &contact),
            Event::Reported => meet_later(context),
            Event::Running(_) => begin_questions(context),
            _ => {}
        }
        None
    }

    fn handle_round(
        &mut self,
        context: &mut Context,
        Meeting { own, round, node, .. }: Meeting,
    ) -> Transition {
        let view = View { own: &own, round: &round };
        let cluster =
            OwnCluster { id: self.cluster, last_token: node.last_token.or(context.stance.stored_token) };
        if let Some(error) = self.refuse_only_member(context, view, &node) {
            return context.fail(error);
        }
        self.note_conflict(context, view, &node);

        // A sample that shows another cluster is repeated as a whole round, and never comes here.
        let Some(whole) = WholeRound::of(view) else {
            // The voters that were not asked may be running.
            self.recovery = RecoveryWatch::default();
            meet_later(context);
            return None;
        };

        // The larger tokens win. Only if no newer cluster has a leader, a provisional one gives way to an older one.
        // The first rule needs a cluster that is known to be of this fleet. So it doesn't apply with a fixed list: such
        // an agent has no discovery name by which it could know that (`kinship.rs`).
        let newer = newer_clusters(view, cluster, &node);
        let mut loss = succession::replacement(&newer).or_else(|| self.give_way(context, view, &node));
        if context.rules.is_durable
            && succession::has_outlived_founders(context, view, self.cluster, &node.voters)
        {
            loss = loss.or(Some(Loss::MajorityEnded));
        }

        self.provisional.take_if(|seen| seen.length(context.now) >= CONFLICT_MEMORY);
        if newer.iter().any(|seen| seen.is_provisional) {
            self.provisional = Some(Streak::since(context.now));
        }

        // Each cluster that may follow this one must wait for its leases.
        let mut reports = if loss.is_none() && node.has_leader {
            reports_to_possible_successors(context, view, &newer)
        } else {
            newer.iter().map(|seen| report_to_newer(context, view, seen)).collect()
        };
        if node.has_leader {
            reports.extend(reports_to_later_generations(context, view, cluster));
        }

        // A recovery comes last, because it replaces only a cluster that has long had no leader.
        if let Recovery::Follow(recovered, report) =
            self.recovery.judge(context, whole, cluster, &node.voters)
            && !context.rules.fixed_membership
        {
            loss = loss.or(Some(recovered));
            reports.push(report);
        }

        if let Some(loss) = loss {
            // No fixed list may lead to the next cluster.
            let successor = loss.successor().into_iter().flat_map(|successor| view.members_of(successor));
            let successor = successor.map(|(host, _)| host.clone());
            context.contacts.remember(None, node.members.into_iter().chain(successor));
            return context.give_up(whole, loss, reports);
        }
        if reports.is_empty() {
            meet_later(context);
        } else {
            context.ask(Pause::None, Question::Report(reports));
        }
        None
    }

    /// The rule for a provisional cluster.
    fn give_way(&self, context: &mut Context, view: View<'_>, node: &RunningNode) -> Option<Loss> {
        if !context.stance.may_give_way {
            return None;
        }

        // Others may give up for this cluster once its bootstrap entry is committed. Only the leader knows that none is under way.
        // The last founders can elect no leader when the others have given way, and so can commit nothing.
        let may_be_bootstrapped = node.has_commands || self.has_proposed_bootstrap;
        if may_be_bootstrapped || !node.is_leader && !node.voters.have_left_in(view) {
            return None;
        }

        let working = succession::newest_working_cluster(context, view, self.cluster)?.known;
        let tokens_above = working.tokens_above?;

        // Storage may have seen the same token as this agent, and would refuse the other cluster's. Then only this one is of use.
        let has_seen_later_token =
            node.seen_token.is_some_and(|seen| seen.unix_ms() > tokens_above.unix_ms());
        if has_seen_later_token {
            context.stance.may_give_way = false;
            return None;
        }

        Some(Loss::GaveWay(working.id))
    }

    /// The error that the start would have given, if the other cluster had answered then (`opening.rs`).
    fn refuse_only_member(
        &self,
        context: &Context,
        view: View<'_>,
        node: &RunningNode,
    ) -> Option<StartError> {
        // An agent that catches up also sees the membership from a time when its cluster had one member.
        let is_alone = node.is_leader && node.members.len() == 1;
        if !is_alone || !context.rules.is_durable || context.rules.has_discovery() {
            return None;
        }

        let listed = succession::listed_unrelated_clusters(view, self.cluster);
        let working = listed.iter().find(|seen| seen.known.has_leader)?;
        let refusal = StartRefusal::OnlyMember { own: self.cluster, hosts: working.addresses() };
        Some(refusal.into_error(working.known.id))
    }

    /// Rival generations never end each other. Nor do two clusters with fixed lists, which may be of two fleets.
    fn note_conflict(&mut self, context: &mut Context, view: View<'_>, node: &RunningNode) {
        let now = context.now;
        let is_rival = |it: &&SeenCluster<'_>| it.known.id.has_same_origin(self.cluster);
        let mut others = succession::other_clusters(view, self.cluster);

        // An only member in memory goes on, because its cluster can only be a real one that has shrunk.
        if !context.rules.has_discovery() && node.members.len() == 1 {
            others.extend(succession::listed_unrelated_clusters(view, self.cluster));
        }

        let working = others.iter().filter(|it| it.known.has_leader && node.has_leader);
        let Some(other) =
            working.filter(|it| is_rival(it) || !context.rules.has_discovery()).max_by_key(is_rival)
        else {
            self.conflict.take_if(|it| it.unseen.length(now) >= CONFLICT_MEMORY);
            return;
        };
        let cluster = other.known.id;
        self.conflict.take_if(|it| it.cluster != cluster || it.unlogged.length(now) >= CONFLICT_LOG_INTERVAL);
        let conflict = self.conflict.get_or_insert_with(|| {
            context.act(Action::Log(Notice::Conflict {
                own: self.cluster,
                other: cluster,
                hosts: other.addresses(),
            }));
            Conflict {
                cluster,
                verdict: other.verdict,
                unseen: Streak::default(),
                unlogged: Streak::since(now),
            }
        });
        conflict.unseen = Streak::since(now);
    }

    fn handle_leader_contact(&mut self, context: &mut Context, contact: &LeaderContact) {
        if !context.rules.can_forget(contact.has_commands) {
            context.stance.may_forget = false;
            return;
        }

        if contact.last_message != self.last_message || contact.leads_quorum {
            self.last_message = contact.last_message;
            self.has_heard_leader = true;
            self.next_roll_call = Duration::ZERO;
            self.without_members = Streak::default();
            let age = if contact.leads_quorum { Duration::ZERO } else { contact.age };
            self.silence = Streak::since(context.now - age);
        }
        let timing = context.rules.timing;
        let silence = self.silence.length(context.now);
        context.stance.may_forget = !self.has_heard_leader || silence >= timing.election_timeout_max;

        // Nothing changes before the leader has been silent for that long.
        if !context.stance.may_forget {
            let left = timing.election_timeout_max - silence;
            return context.ask(Pause::AtMost(left.max(timing.heartbeat)), Question::LeaderContact);
        }

        // The roll calls of others read the stance, so it must notice a leader soon.
        injected!(LostClusterNotNoticed => let silence = Duration::ZERO);
        let first_roll_call = timing.election_timeout_max * SILENT_ELECTIONS + contact.learner_delay;
        if silence >= self.next_roll_call.max(first_roll_call) {
            context.ask(Pause::None, Question::RollCall { is_whole: false });
        } else {
            context.ask(Pause::For(timing.heartbeat), Question::LeaderContact);
        }
    }

    fn handle_roll_call(&mut self, context: &mut Context, roll_call: RollCall) -> Transition {
        let pause = context.rules.timing.election_timeout_min + context.rules.timing.heartbeat;
        let pauses = u32::try_from(roll_call.unasked / UNASKED_PER_PAUSE).unwrap_or(0);
        self.next_roll_call = self.next_roll_call.max(self.silence.length(context.now) + pause * pauses);

        if !self.seems_lost(context, &roll_call) || !context.rules.can_forget(roll_call.node.has_commands) {
            context.ask(Pause::For(pause), Question::LeaderContact);
            return None;
        }

        if let Some(wait) = wait_for_durable_voters(&roll_call) {
            context.act(Action::Wait(wait));
            context.ask(Pause::For(pause), Question::LeaderContact);
            return None;
        }

        let RollCall { is_voter, unasked, voters, node, .. } = roll_call;
        if voters.members.is_empty() {
            return context.start_over(Loss::NoMemberFound);
        }

        // The evidence is about the voters, which were all asked. A host that was left out may still show that the cluster has gone on
        // with others. A learner would just join it again, but the end of a voter may cost it its majority.
        // And a voter with a data directory may be back at any host.
        let may_return = voters.members.values().any(|voter| !voter.in_memory);
        if unasked > 0 && (is_voter || may_return) {
            context.ask(Pause::None, Question::RollCall { is_whole: true });
            return None;
        }

        if !node.has_commands {
            return context.start_over(Loss::NeverFormed);
        }

        // Only an agent in memory can forget a cluster whose log has entries for the lease table.
        context.survived = Some(voters);
        context.contacts.remember(Some(self.cluster), node.members);
        context.start_over(Loss::MajorityEnded)
    }

    fn seems_lost(&mut self, context: &Context, roll_call: &RollCall) -> bool {
        if roll_call.has_living_member {
            self.without_members = Streak::default();
            return false;
        }
        if !roll_call.voters.members.is_empty() {
            return roll_call.voters.have_probably_ended(&roll_call.sightings);
        }

        // A member may be at any host that was late or left out, and hints may lack it.
        let have_all_answered =
            roll_call.silent == 0 && roll_call.unasked == 0 && context.rules.list != ListKind::Hints;
        let patience = context.rules.timing.election_timeout_max * JOINER_ELECTIONS;
        have_all_answered || self.without_members.length(context.now) >= patience
    }
}

/// While this agent keeps its cluster, the fleet can form no second one. `voters.rs` says why that matters.
fn wait_for_durable_voters(roll_call: &RollCall) -> Option<Wait> {
    // An agent that never votes can't help to form a cluster, so it needn't wait. Nor need an agent whose log has no
    // entry for the lease table: its cluster may never have got going.
    if roll_call.is_learner_only || !roll_call.node.has_commands {
        return None;
    }

    let awaited = roll_call.voters.awaited(&roll_call.sightings);
    if awaited.is_empty() {
        return None;
    }
    let hosts = awaited
        .iter()
        .map(|voter| (voter.addr.clone(), Hindrance::AbsentVoter { name: voter.agent.clone() }));
    Some(WaitFor::DurableVoters.at(map_of(hosts)))
}

/// A cluster that is in use and has no token yet will start above the present time, so none is newer.
fn newer_clusters<'a>(view: View<'a>, own: OwnCluster, node: &RunningNode) -> Vec<SeenCluster<'a>> {
    if own.last_token.is_none() && (node.has_leader || node.has_commands) {
        return Vec::new();
    }
    succession::newer_clusters(view, own)
}

fn report_to_newer(context: &Context, view: View<'_>, newer: &SeenCluster<'_>) -> Report {
    let mut report = succession::report_to(newer);
    if view.round.possible_twins.contains(&newer.known.id) {
        report.ttl_max = Some(succession::report_interval(context));
    }
    report
}

/// The reports of a cluster that goes on beside newer ones.
fn reports_to_possible_successors(
    context: &Context,
    view: View<'_>,
    newer: &[SeenCluster<'_>],
) -> Vec<Report> {
    let interval = succession::report_interval(context);
    let mut reports = Vec::new();
    for seen in newer {
        // That cluster may be of another fleet, and only have the former address of a member. But founders at an
        // address of a fixed list are about to give way.
        let gives_way = seen.is_provisional && !context.rules.has_discovery();
        if seen.verdict == Verdict::Plausible && !gives_way {
            continue;
        }
        // A cluster without a leader may get one before the next report, and this one may grant its first lease until then.
        let ttl_min = if seen.known.has_leader { Duration::ZERO } else { interval };
        reports.push(Report { renews_for: Some(interval), ttl_min, ..report_to_newer(context, view, seen) });
    }
    reports
}

/// A cluster with a leader still renews its leases from before a recovery, whatever the operator has vouched for.
fn reports_to_later_generations(context: &Context, view: View<'_>, own: OwnCluster) -> Vec<Report> {
    let renews_for = Some(succession::report_interval(context));
    let mut later = succession::later_generations(view, own);
    later.retain(|seen| seen.known.tokens_above.is_some());
    later.iter().map(|seen| Report { renews_for, ..succession::report_to(seen) }).collect()
}

fn begin_questions(context: &mut Context) {
    context.ask(Pause::None, Question::LeaderContact);
    meet_later(context);
}

fn meet_later(context: &mut Context) {
    context.ask(Pause::AtMost(context.rules.timing.reachable_within()), Question::Meet);
}
