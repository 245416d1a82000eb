//! [`Opening`]: the state of a node that doesn't vote yet. The agent answers other agents, and goes on when four
//! things hold.
//!
//! 1. **The agent knows its address.** A complete list must have it. If agents that the list hides could vote, the
//!    listed ones could form a second cluster beside them. Hints form no cluster, so they needn't. Plain addresses never
//!    change, so the start fails if they lack the agent.
//! 2. **The cluster in its data directory is still that of the fleet** (`succession.rs`). With a majority of old directories, a replaced
//!    cluster would grant again. So hints must have settled, unless a member of the stored cluster hears a leader. A recovery that has
//!    never led is not the fleet's cluster while an earlier generation has a leader.
//! 3. **The lists of the stored cluster cover its candidates** (`coverage.rs`).
//! 4. **The directory is no old copy** (`copy_check.rs`).
//!
//! The last may take any time, so the rounds for the others go on beside it, and one more follows a wait.
//!
//! # When all agents start at once
//!
//! An agent in this state tells others the id and the last token of its stored cluster, but hears no leader and doesn't
//! count as running. So agents that start together can judge each other's directories before any of them votes. Say
//! that a, b and c have discovery, and find each other:
//!
//! | their directories | what happens |
//! | --- | --- |
//! | all have one cluster | no round shows an obstacle; they check each other for old copies, and elect a leader |
//! | a has a newer cluster | b and c wait although they are a majority of theirs, and give it up when the newer one has a leader |
//! | a has a disaster recovery | a starts, because no old member runs; b and c wait, and then follow it (`succession.rs`) |
//! | a has the directory of a trial | b and c go on; a waits, and refuses to start when they have a leader |
//!
//! **Invariant: an agent doesn't begin to vote in its stored cluster while it sees a cluster that may have replaced
//! it.** A later generation counts only if the agent's own source of peers leads there, and no member of the stored
//! cluster hears a leader.
//!
//! # The only voter of a cluster
//!
//! Such an agent is a quorum by itself. If it was tried alone, and is now told to join others, both clusters would grant. So it waits
//! while a host of its complete list has another cluster, or is silent and none of its own learners. If that cluster works, and is older, the agent refuses to
//! start (`succession.rs`).
//!
//! A quorum of several directories waits for no silent address: one dead machine would block each restart. Nor does a disaster
//! recovery at its first start, whose operator has vouched that the others are gone.

use std::{collections::BTreeSet, time::Duration};

use super::{
    Context, Stance, State, Streak, Transition,
    copy_check::{COPIED, CheckAnswers, CopyCheck, Directory, Judgement},
    coverage,
    kinship::{SeenCluster, Verdict, View},
    member::SILENT_ELECTIONS,
    protocol::{Action, Event, Loss, Notice, Pause, Question, Report, StoredCluster},
    reasons::{Hindrance, StartRefusal, Wait, WaitFor, failed},
    round::{ListKind, Round, backoff_for},
    sampling::Sampler,
    succession::{self, OwnCluster, Recovery, RecoveryWatch},
    voters::Voters,
    whole_round::WholeRound,
};
use crate::{
    config::{ConfigError, ConfigFault},
    error::StartError,
    runtime::injected_bug::injected,
    types::NodeId,
};

/// A data directory goes on after this time, also if new hints keep coming.
const SETTLING_MAX: Duration = Duration::from_secs(30);
/// A cluster that may have replaced the stored one counts for this many of the longest election timeouts after its last answer.
const SUCCESSOR_ELECTIONS: u32 = 20;
/// The pause after a partial round grows with the listing up to this size.
const PAUSED_HOSTS_MAX: usize = 72;

/// How far the check for an old copy is.
#[derive(Clone, Copy, Default, PartialEq)]
enum Step {
    /// The check has not begun, or must begin again, because the rounds show a reason to wait.
    #[default]
    Looking,
    /// The check has begun right after a round. If it passes without a wait, that round is still fresh.
    Checking,
    /// The check waits for other members. A newer cluster may appear meanwhile.
    WaitingForMembers,
    /// The check has passed after a wait, so one more round must follow.
    Checked,
}

/// Why the stored cluster doesn't go on now.
enum Obstacle {
    Wait(Wait),
    Lost(Loss, Vec<Report>),
    /// An operator has to decide.
    Refused(StartError),
}

#[derive(Default)]
pub(super) struct Opening {
    step: Step,
    has_address: bool,
    /// Whether a round has not shown this agent's address.
    pub(super) is_unlisted: bool,
    stored: Option<OwnCluster>,
    /// The addresses of its members.
    stored_members: Vec<String>,
    /// Whether the members that have answered the check all know that this agent has lost its vote.
    has_lost_vote: bool,
    /// `None` in memory.
    check: Option<CopyCheck>,
    /// The number of addresses in the check's last question.
    asked_by_check: usize,
    /// Whether the last round has found the hints unsettled. Then the next one may be partial.
    awaits_hints: bool,
    unsettled: Streak,
    recovery: RecoveryWatch,
    /// The members of the stored cluster that the last round has met.
    met: BTreeSet<NodeId>,
    /// Since the agent has first met a running member of a cluster whose leader would refuse this start.
    other_election: Streak,
    /// Since a cluster that may have replaced the stored one has answered.
    successor_silence: Option<Streak>,
}

impl Opening {
    pub(super) fn enter(
        context: &mut Context,
        directory: Option<Directory>,
        stored: Option<StoredCluster>,
    ) -> Transition {
        context.contacts.forget_last_round();
        context.sampler = Sampler::default();
        context.stance =
            Stance { may_forget: true, is_kept_out: context.stance.is_kept_out, ..Stance::default() };
        if let Some(Directory { node, has_log, has_commands, voters, .. }) = &directory {
            context.stance.has_vote = voters.members.contains_key(node);
            context.stance.is_only_voter = *has_log && voters.members.keys().eq([node]);
            context.stance.may_forget = context.can_forget(*has_commands, voters.are_mostly_in_memory());
        }

        if let Some(empty) = directory.as_ref().filter(|it| !it.has_log) {
            // The cluster may never have been formed, and no majority counts on this member.
            if empty.has_cluster {
                return context.start_over(if empty.has_promised { Loss::NeverFormed } else { Loss::NoLog });
            }
            // The original may be running or starting. Nothing is lost with this member.
            if empty.is_copy {
                return give_up_copy(context, COPIED.to_owned());
            }
        }

        let mut state = Self { check: directory.map(CopyCheck::new), ..Self::default() };
        if let Some(StoredCluster { cluster, members }) = stored {
            state.stored = Some(cluster);
            state.stored_members.clone_from(&members);
            context.contacts.remember(None, members);
            context.stance.stored_token = cluster.last_token;
            context.act(Action::NoteToken(cluster.last_token));
        }
        context.ask(Pause::None, Question::Meet);
        Some(State::Opening(state))
    }

    pub(super) fn handle(&mut self, context: &mut Context, event: Event) -> Transition {
        match event {
            Event::Met(meeting) => {
                self.handle_round(context, View { own: &meeting.own, round: &meeting.round })
            }
            Event::Checked(answers) => self.handle_check(context, answers),
            Event::Failed(error) => context.fail(error),
            _ => None,
        }
    }

    pub(super) fn needs_whole_round(&self) -> bool {
        self.stored.is_some() && !self.awaits_hints
    }

    /// Whether a disaster recovery has written the directory, and its agent has not led since. Such a directory may be
    /// a rehearsal.
    fn is_unused_recovery(&self) -> bool {
        self.check.as_ref().is_some_and(|check| check.directory.is_unused_recovery)
    }

    fn handle_round(&mut self, context: &mut Context, view: View<'_>) -> Transition {
        // Another cluster may have been silent only because its link is slow.
        if self.stored.is_some() && view.round.was_too_short {
            context.ask(Pause::None, Question::Meet);
            return None;
        }

        // The stored cluster is judged before the address. An agent must give up a replaced cluster, or refuse to
        // start, also while no list has its address.
        let mut wait = None;
        if let Some(stored) = self.stored {
            let Some(whole) = WholeRound::of(view) else {
                self.handle_partial_round(context, view, stored);
                return None;
            };
            match self.find_obstacle(context, whole, stored) {
                Some(Obstacle::Refused(error)) => return context.fail(error),
                Some(Obstacle::Lost(loss, reports)) => return context.give_up(whole, loss, reports),
                Some(Obstacle::Wait(for_cluster)) => wait = Some(for_cluster),
                None => {}
            }
            await_reports(context, view, stored);
            self.met = view.answered_of(stored.id).map(|(_, member)| member.node).collect();
        }

        // Of two waits, that for the address is told first: without one, the agent may not reach the others.
        if !self.has_address {
            let for_address = wait_for_address(context, view);
            if for_address.is_some() && is_never_listed(view) {
                return context.fail(refuse_unlisted(context, view));
            }
            self.is_unlisted = for_address.is_some();
            wait = for_address.or(wait);
        }
        if let Some(wait) = wait {
            self.step = Step::Looking;
            context.act(Action::CancelQuestions);
            context.act(Action::Wait(wait));
            context.ask(pause_after(view.round), Question::Meet);
            return None;
        }
        self.has_address = true;

        if self.step == Step::Checked {
            return context.proceed();
        }

        // The check for an old copy may take any time, so the rounds go on beside it.
        if let Some((check, stored)) = self.check.as_mut().zip(self.stored) {
            let members = view.members_of(stored.id).map(|(host, _)| host);
            check.add_addresses(members.chain(&view.round.clones));
        }
        context.ask(Pause::For(context.rules.timing.reachable_within()), Question::Meet);
        if self.step == Step::Looking { self.begin_check(context) } else { None }
    }

    /// A partial round only shows whether the hints have settled.
    fn handle_partial_round(&mut self, context: &mut Context, view: View<'_>, stored: OwnCluster) {
        context.contacts.asks_remaining_hints = true;
        let is_settled = self.wait_for_hints(context, view, stored).is_none();
        context.ask(if is_settled { Pause::None } else { pause_after(view.round) }, Question::Meet);
    }

    /// Why the stored cluster must not go on after this round. The first rule that applies decides.
    fn find_obstacle(
        &mut self,
        context: &Context,
        whole: WholeRound<'_>,
        stored: OwnCluster,
    ) -> Option<Obstacle> {
        injected!(OlderClusterGoesOn => return None);
        let view = whole.view();

        // Only a data directory has a stored cluster.
        let voters = self.check.as_ref()?.directory.voters.clone();

        // These measure time, so they see every round.
        let wait_for_hints = self.wait_for_hints(context, view, stored);
        let recovery = self.recovery.judge(context, whole, stored, &voters);
        let newer = possible_successors(view, stored);
        if !matches!(recovery, Recovery::Irrelevant) || !newer.is_empty() {
            self.successor_silence = Some(Streak::since(context.now));
        }

        // A rehearsal must have no effect, so it doesn't join another cluster either.
        if let Some(obstacle) = self.refuse_rehearsal(context, view, stored) {
            return Some(obstacle);
        }

        // The larger tokens win, whatever further hints show.
        if let Some(loss) = succession::replacement(view, &newer, stored.id) {
            return Some(Obstacle::Lost(loss, Vec::new()));
        }
        if let Some(error) = succession::refuse_trial(view, stored) {
            return Some(Obstacle::Refused(error));
        }

        // The rules below rely on what no agent has said, and a further hint may lead to one that says it.
        if let Some(wait) = wait_for_hints {
            return Some(Obstacle::Wait(wait));
        }

        // An old majority must not elect a leader beside the generation that has replaced it.
        if let Some(obstacle) = follow_recovery(recovery) {
            return Some(obstacle);
        }

        // No member would ever answer the check of this directory.
        if self.was_never_formed(view, stored) {
            return Some(Obstacle::Lost(Loss::NeverFormed, Vec::new()));
        }

        if has_outlived_voters(context, view, stored, &voters) {
            return Some(Obstacle::Lost(Loss::MajorityEnded, Vec::new()));
        }

        // A newer cluster without a leader may only be restarting, and storage may have seen its tokens.
        if !newer.is_empty() {
            return Some(Obstacle::Wait(wait_for_newer(view, &newer)));
        }

        // One missed answer doesn't show that such a cluster has ended.
        self.wait_for_silent_successor(context, view, stored)
            .or_else(|| self.wait_as_only_voter(context, view, stored))
            .or_else(|| coverage::wait_to_reopen(view, stored.id, &voters, self.has_lost_vote))
            .map(Obstacle::Wait)
    }

    /// A recovery that has never led must not start beside an earlier generation with a leader: the quorum wasn't lost.
    fn refuse_rehearsal(
        &mut self,
        context: &Context,
        view: View<'_>,
        stored: OwnCluster,
    ) -> Option<Obstacle> {
        if !self.is_unused_recovery() {
            return None;
        }
        let earlier = succession::earlier_generations(view, stored.id);

        if let Some(working) = earlier.iter().find(|seen| seen.known.has_leader) {
            let refusal = StartRefusal::Rehearsal { hosts: working.addresses() };
            return Some(Obstacle::Refused(refusal.into_error(working.known.id)));
        }

        if self.awaits_election(context, view, &earlier) {
            let members = succession::members_of(&earlier);
            return Some(Obstacle::Wait(WaitFor::ElectionOfEarlierGeneration.at(members)));
        }
        None
    }

    /// `None` unless this agent is a quorum by itself, and its list may have another cluster.
    fn wait_as_only_voter(&self, context: &Context, view: View<'_>, stored: OwnCluster) -> Option<Wait> {
        injected!(OnlyVoterIgnoresSilence => return None);
        if !view.own.is_only_voter || self.is_unused_recovery() {
            return None;
        }

        // That cluster may be about to elect a leader, and doesn't wait for this one.
        let listed = succession::listed_unrelated_clusters(view, stored.id);
        if !listed.is_empty() {
            return Some(WaitFor::EndOfUnrelatedCluster.at(succession::members_of(&listed)));
        }

        // A dead learner must not block each restart.
        let mut silent = context.rules.missing_answers(view.round);
        silent.retain(|host, _| !self.stored_members.contains(host));
        if silent.is_empty() { None } else { Some(WaitFor::AnswersForOnlyVoter.at(silent)) }
    }

    /// Whether to wait, because one of these clusters may be electing a leader, which would refuse this start.
    ///
    /// A service manager repeats a refused start again and again. Without the wait, one of those starts would fall into
    /// an election, see no leader, and succeed. The wait ends after [`SILENT_ELECTIONS`], because running members may
    /// have lost their quorum for good.
    fn awaits_election(&mut self, context: &Context, view: View<'_>, clusters: &[SeenCluster<'_>]) -> bool {
        let may_be_electing = clusters.iter().any(|seen| succession::has_running_member(view, seen.known.id));
        let election_time = context.rules.timing.election_timeout_max * SILENT_ELECTIONS;
        may_be_electing && self.other_election.length(context.now) < election_time
    }

    fn wait_for_hints(&mut self, context: &Context, view: View<'_>, stored: OwnCluster) -> Option<Wait> {
        let needs_hints = context.rules.list == ListKind::Hints && !succession::has_leader(view, stored.id);
        let wait = if needs_hints { view.round.wait_for_hints() } else { None };
        let unsettled_for = self.unsettled.update(context.now, wait.is_some());
        self.awaits_hints = wait.is_some() && unsettled_for < SETTLING_MAX;
        if self.awaits_hints { wait } else { None }
    }

    /// Whether the stored cluster has granted nothing, and all other agents answer without it.
    fn was_never_formed(&self, view: View<'_>, stored: OwnCluster) -> bool {
        let is_known = view.members_of(stored.id).next().is_some();
        let have_all_started_over =
            !is_known && view.round.silent.is_empty() && !view.round.agents.is_empty();
        let is_checking = matches!(self.step, Step::Checking | Step::WaitingForMembers);
        is_checking && stored.last_token.is_none() && have_all_started_over
    }

    fn wait_for_silent_successor(
        &mut self,
        context: &Context,
        view: View<'_>,
        stored: OwnCluster,
    ) -> Option<Wait> {
        let silence = self.successor_silence.as_mut()?.length(context.now);
        let has_ended = silence >= context.rules.timing.election_timeout_max * SUCCESSOR_ELECTIONS;
        if has_ended || succession::has_leader(view, stored.id) {
            return None;
        }
        Some(WaitFor::SilentSuccessor.at(view.round.silent.clone()))
    }

    fn begin_check(&mut self, context: &mut Context) -> Transition {
        self.step = Step::Checking;
        let judgement = self.check.as_mut().map_or(Judgement::Usable, |check| check.begin(context));
        self.follow(context, judgement)
    }

    fn handle_check(&mut self, context: &mut Context, answers: CheckAnswers) -> Transition {
        // A member that has come up since the round may be one that a list lacks, so one more round must follow.
        let has_new_member = answers.evidence.iter().any(|evidence| !self.met.contains(&evidence.node));

        // So must one if the directory is wrong about its vote: only a quorum may go on although a list lacks it.
        let node = self.check.as_ref()?.directory.node;
        let mut known = answers.evidence.iter().filter(|evidence| !evidence.voters.is_empty()).peekable();
        self.has_lost_vote = context.stance.has_vote
            && known.peek().is_some()
            && known.all(|evidence| !evidence.voters.contains(&node));

        if (has_new_member || self.has_lost_vote) && self.step == Step::Checking {
            self.step = Step::WaitingForMembers;
        }

        self.asked_by_check = answers.evidence.len() + answers.failures.len();
        let judgement = self.check.as_mut()?.judge(context, answers);
        self.follow(context, judgement)
    }

    fn follow(&mut self, context: &mut Context, judgement: Judgement) -> Transition {
        match judgement {
            Judgement::Usable if self.step == Step::WaitingForMembers && self.stored.is_some() => {
                self.step = Step::Checked;
                context.ask_only(Question::Meet);
            }
            Judgement::Usable => return context.proceed(),
            Judgement::OldCopy(reason) => return give_up_copy(context, reason),
            Judgement::Refused(error) => return context.fail(error),
            Judgement::Ask => context.ask(Pause::None, self.check.as_ref()?.question()),
            Judgement::Wait(wait) => {
                self.step = Step::WaitingForMembers;
                context.act(Action::Wait(wait));
                context.ask(backoff_for(self.asked_by_check), self.check.as_ref()?.question());
            }
        }
        None
    }
}

/// Whether this is the directory of a learner whose voters were in memory, and all listed agents answer without their cluster.
fn has_outlived_voters(context: &Context, view: View<'_>, stored: OwnCluster, voters: &Voters) -> bool {
    let round = view.round;
    let have_all_answered = round.listing.is_complete()
        && !round.agents.is_empty()
        && context.rules.missing_answers(round).is_empty();
    let may_live = succession::has_leader(view, stored.id)
        || view.answered_of(stored.id).any(|(_, member)| coverage::is_candidate(member));
    !context.stance.has_vote && voters.are_mostly_in_memory() && have_all_answered && !may_live
}

/// Any sample may have the agent's own address, so a large fleet must not make it wait for minutes.
fn pause_after(round: &Round) -> Pause {
    if round.is_partial() { backoff_for(round.due.min(PAUSED_HOSTS_MAX)) } else { round.backoff() }
}

/// Keeps the stored cluster from granting until an older cluster with a leader has had the time to report its leases.
///
/// The stored cluster has no bootstrap wait, and would grant right after its election. The older one needs some rounds
/// to notice it. If the stored cluster has a leader, it grants already, and a restart must not interrupt that.
///
/// An older cluster without a leader causes no wait. It renews nothing, but its last leases may still run, and only a
/// report that arrives before the next grant protects those. After a disaster recovery, the operator has vouched that
/// there are none (`succession.rs`).
fn await_reports(context: &mut Context, view: View<'_>, stored: OwnCluster) {
    if succession::has_leader(view, stored.id) {
        return;
    }
    let within = succession::report_interval(context);
    for seen in succession::other_clusters(view, stored.id) {
        if seen.known.has_leader
            && seen.verdict != Verdict::Plausible
            && !succession::is_newer(&seen.known, stored)
        {
            context.act(Action::AwaitReport { older: seen.known.id, within });
        }
    }
}

/// The newer clusters that may have replaced the stored one.
fn possible_successors(view: View<'_>, stored: OwnCluster) -> Vec<SeenCluster<'_>> {
    let mut newer = succession::newer_clusters(view, stored);
    newer.retain(|seen| seen.verdict != Verdict::Plausible && !succession::is_trial(view, seen, stored.id));
    newer
}

fn follow_recovery(recovery: Recovery) -> Option<Obstacle> {
    match recovery {
        Recovery::Follow(loss, report) => Some(Obstacle::Lost(loss, vec![report])),
        Recovery::Undecided(wait) => Some(Obstacle::Wait(wait)),
        Recovery::Irrelevant => None,
    }
}

fn wait_for_newer(view: View<'_>, newer: &[SeenCluster<'_>]) -> Wait {
    let members = succession::members_of(newer);
    if newer.iter().all(|seen| view.round.possible_twins.contains(&seen.known.id)) {
        return WaitFor::VerdictOnTwin.at(members);
    }
    if newer.iter().any(SeenCluster::can_take_over) {
        return WaitFor::EndOfUnrelatedCluster.at(members);
    }
    WaitFor::LeaderOfNewerCluster(succession::strays(view, newer)).at(members)
}

fn give_up_copy(context: &mut Context, reason: String) -> Transition {
    context.act(Action::Log(Notice::OldCopy(reason)));
    context.start_over(Loss::OldCopy)
}

fn wait_for_address(context: &Context, View { own, round }: View<'_>) -> Option<Wait> {
    let needs_listing = round.listing.is_complete() && !own.member.learner_only;
    if round.has_met_itself() || !needs_listing && !round.lacks_address {
        return None;
    }

    let listen = context.rules.listen.clone();
    if !round.listing.is_complete() {
        return Some(WaitFor::RouteToPeer { listen }.at(round.useless_hints.clone()));
    }

    let mut hosts = failed(&round.listing.failures);
    for (host, agent) in &round.agents {
        hosts.insert(host.clone(), Hindrance::OtherAgent { name: agent.member.agent.clone() });
    }
    hosts.extend(round.silent.clone());
    hosts.extend(round.listing.secondary.first().map(|host| (host.clone(), Hindrance::SecondaryHost)));

    let list = context.rules.list_name.clone();
    let may_be_cached = !round.listing.is_plain;
    Some(
        WaitFor::OwnAddressInList { list, listen, may_be_cached, has_vote: context.stance.has_vote }
            .at(hosts),
    )
}

/// Whether plain addresses certainly lack a candidate that has not met itself.
fn is_never_listed(View { own, round }: View<'_>) -> bool {
    if !round.listing.is_plain
        || !coverage::is_candidate(own)
        || round.listing.hosts.contains(&own.member.addr)
    {
        return false;
    }

    // An agent on all interfaces may still get a silent address, as when its network comes up.
    !round.lacks_address || round.silent.is_empty() && !round.is_partial()
}

fn refuse_unlisted(context: &Context, View { own, round }: View<'_>) -> StartError {
    let fault = ConfigFault::NotInList {
        address: own.member.addr.clone(),
        list: round.listing.hosts.iter().cloned().collect(),
        has_vote: context.stance.has_vote,
    };
    ConfigError { faults: vec![fault] }.into()
}
