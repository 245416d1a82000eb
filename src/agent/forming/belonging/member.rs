//! [`MemberState`]: the state of an agent whose node runs. The agent keeps its cluster until that is replaced or lost.
//!
//! **Replaced.** The agent keeps meeting the agents that may have another cluster, and `succession.rs` says which
//! cluster goes on. If its own is the older one, the agent tells the newer one how long its leases are
//! (`fleet/older_leases.rs`).
//!
//! **Lost.** A member in memory that hears no leader asks whether a majority of the voters has ended (`voters.rs`).
//! So does a durable member that has nothing to keep (`Context::can_forget`). If the majority has ended, the member
//! forgets its cluster, and starts again as if it had crashed. So there is only one way to form a cluster.
//! `forming/bootstrap.rs` explains why that is safe, even if the decision is wrong.
//!
//! **Refused.** A trial stops when it meets a working cluster (`succession.rs`).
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
    round::ListKind,
    succession::{self, OwnCluster, Recovery, RecoveryWatch},
    whole_round::WholeRound,
};
use crate::{
    runtime::injected_bug::injected,
    types::{ClusterId, Moment},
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
    unseen: Streak,
    unlogged: Streak,
}

pub(super) struct MemberState {
    cluster: ClusterId,
    last_message: Option<Moment>,
    has_heard_leader: bool,
    silence: Streak,
    /// The length of that silence before which no roll call is due.
    next_roll_call: Duration,
    /// Since the roll calls of an agent without a log have found no living member.
    without_members: Streak,
    recovery: RecoveryWatch,
    conflict: Option<Conflict>,
}

impl MemberState {
    pub(super) fn enter(context: &mut Context, cluster: ClusterId) -> Transition {
        context.contacts.asks_remaining_hints = false;
        begin_questions(context);
        Some(State::Member(Self {
            cluster,
            last_message: None,
            has_heard_leader: false,
            silence: Streak::since(context.now),
            next_roll_call: Duration::ZERO,
            without_members: Streak::default(),
            recovery: RecoveryWatch::default(),
            conflict: None,
        }))
    }

    pub(super) fn conflict(&self) -> Option<ClusterId> {
        self.conflict.as_ref().map(|conflict| conflict.cluster)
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
        note_role(context, view, &node);
        if let Some(error) = succession::refuse_trial(view, cluster) {
            return context.fail(error);
        }
        self.note_conflict(context, view, cluster, &node);

        // A sample that shows another cluster is repeated as a whole round, and never comes here.
        let Some(whole) = WholeRound::of(view) else {
            // The voters that were not asked may be running.
            self.recovery = RecoveryWatch::default();
            meet_later(context);
            return None;
        };

        // The larger tokens win.
        let newer = newer_clusters(view, cluster, &node);
        let mut loss = succession::replacement(view, &newer, self.cluster);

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
        {
            loss = loss.or(Some(recovered));
            reports.push(report);
        }

        if let Some(loss) = loss {
            // The list may not lead to the next cluster.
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

    /// Rival generations never end each other. Nor do two clusters whose lists lack each other (`succession.rs`).
    fn note_conflict(&mut self, context: &mut Context, view: View<'_>, own: OwnCluster, node: &RunningNode) {
        let now = context.now;
        let is_rival = |it: &&SeenCluster<'_>| it.known.id.has_same_origin(own.id);
        let stays_beside = |it: &&SeenCluster<'_>| {
            if succession::is_newer(&it.known, own) {
                it.can_take_over() && !succession::may_replace(view, it, own.id)
            } else {
                it.can_take_over() && succession::is_spared(view, it)
            }
        };

        let others = succession::other_clusters(view, own.id);
        let working = others.iter().filter(|it| it.known.has_leader && node.has_leader);
        let Some(other) = working.filter(|it| is_rival(it) || stays_beside(it)).max_by_key(is_rival) else {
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
            Conflict { cluster, unseen: Streak::default(), unlogged: Streak::since(now) }
        });
        conflict.unseen = Streak::since(now);
    }

    fn handle_leader_contact(&mut self, context: &mut Context, contact: &LeaderContact) {
        if !context.can_forget(contact.has_commands, contact.are_voters_in_memory) {
            context.stance.may_forget = false;
            return;
        }

        if contact.last_message != self.last_message || contact.leads_quorum {
            self.last_message = contact.last_message;
            self.has_heard_leader = true;
            context.stance.is_put_off = false;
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

        let can_forget =
            context.can_forget(roll_call.node.has_commands, roll_call.voters.are_mostly_in_memory());
        if !self.seems_lost(context, &roll_call) || !can_forget {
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

/// Updates what the agent tells others about its place in the cluster.
fn note_role(context: &mut Context, view: View<'_>, node: &RunningNode) {
    context.stance.has_vote = node.voters.members.contains_key(&view.own.node);

    // An agent that catches up also sees the membership from a time when its cluster had one voter.
    if node.has_leader {
        context.stance.is_only_voter =
            context.rules.is_durable && node.is_leader && node.voters.members.len() == 1;
    }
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
        // That cluster may be of another fleet, and only have the former address of a member.
        if seen.verdict == Verdict::Plausible {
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
