//! [`Belonging`]: the state machine that decides which cluster an agent belongs to. Only it joins, forms, continues or gives up one.
//!
//! It is pure: it gets the time and an [`Event`], and returns [`Action`]s. `forming/driver/` asks the other agents, and carries the
//! actions out. The machine outlives the nodes of its agent. `ARCHITECTURE.md` has the table of its states.
//!
//! | file | contents |
//! | --- | --- |
//! | `protocol.rs`, `reasons.rs` | the events and actions; why an agent waits |
//! | `opening.rs`, `copy_check.rs` | the state before a node exists: may the data directory go on? |
//! | `seeking.rs`, `newcomer.rs`, `founders.rs` | the state without a cluster: join one, form one, or wait |
//! | `coverage.rs` | whether the lists and the storage of the agents that may vote fit together |
//! | `member.rs`, `voters.rs` | the state with a running node; whether a majority of the voters has ended |
//! | `succession.rs` | which of two clusters goes on |
//! | `round_calls.rs`, `contacts.rs`, `sampling.rs` | whom to ask |
//! | `answers.rs`, `round.rs`, `kinship.rs`, `twins.rs` | the evidence: what a list proves, and who is of this fleet |
//! | `whole_round.rs` | the evidence that forming and giving up require |
//! | `listed.rs` | the meanings of the hosts in an introduction |
//! | `rollout.rs` | what the evidence means for a rollout; no decision depends on it |
//!
//! For the old cluster, giving up is the same as a crash with the loss of the disk. So a wrong decision costs leases, and never gives a
//! cluster two leaders.

mod answers;
pub(in crate::agent) mod contacts;
pub(in crate::agent) mod copy_check;
mod coverage;
pub(in crate::agent) mod founders;
pub(in crate::agent) mod kinship;
mod listed;
mod member;
pub(in crate::agent) mod newcomer;
mod opening;
pub(in crate::agent) mod protocol;
pub(in crate::agent) mod reasons;
pub(in crate::agent) mod rollout;
pub(in crate::agent) mod round;
pub(in crate::agent) mod round_calls;
pub(in crate::agent) mod sampling;
mod seeking;
pub(in crate::agent) mod succession;
mod twins;
pub(in crate::agent) mod voters;
mod whole_round;

use std::{collections::BTreeSet, time::Duration};

use self::{
    answers::MeetResult,
    contacts::Contacts,
    kinship::{SeenCluster, View},
    listed::Readiness,
    member::MemberState,
    opening::Opening,
    protocol::{Action, Event, Loss, Meeting, Pause, Question, Report},
    reasons::{Hindrance, Hindrances, failed},
    rollout::RolloutGate,
    round::{ListKind, Round},
    round_calls::{Members, RoundCalls, Situation},
    sampling::{Asker, SAMPLE_SIZE, Sampler},
    seeking::Seeking,
    twins::TwinWatch,
    voters::Voters,
    whole_round::WholeRound,
};
use crate::{
    config::Timing,
    error::StartError,
    rpc::Introduction,
    types::{ClusterId, Moment, Token},
};

/// Rounds are whole for this many of the longest election timeouts after one has shown a doubtful cluster. It may miss some answers.
const DOUBT_ELECTIONS: u32 = 20;

/// The settings of an agent, as far as the decisions need them.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    pub(crate) list: ListKind,
    /// The members to join that the settings name beside hints. Without this agent.
    pub(crate) members_to_join: Vec<String>,
    pub(crate) is_durable: bool,
    pub(crate) voters_max: usize,
    /// Whether a new cluster may have an even number of voters.
    pub(crate) allows_even_voters: bool,
    pub(crate) timing: Timing,
    /// For messages: the complete lists.
    pub(crate) list_name: String,
    /// For messages: the listening address.
    pub(crate) listen: String,
}

impl Rules {
    /// The hosts and names that must answer before a cluster forms or an only voter goes on, and have not. Hints needn't.
    fn missing_answers(&self, round: &Round) -> Hindrances {
        let mut silent = round.silent.clone();
        if round.listing.is_complete() {
            silent.retain(|host, _| round.hosts.contains(host) || round.listing.secondary.contains(host));
            silent.extend(failed(&round.listing.failures));
        } else {
            silent.extend(round.useless_hints.clone());
            silent.retain(|host, _| self.members_to_join.contains(host));
        }
        silent
    }
}

/// What the present node tells other agents about its decisions.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stance {
    /// It counts while the agent has no cluster.
    pub(crate) readiness: Readiness,
    /// The last token in the data directory, for the time before the replica has it.
    pub(crate) stored_token: Option<Token>,
    /// Whether it may forget its cluster, because it hears no leader, and has nothing of it that must survive.
    pub(crate) may_forget: bool,
    /// Whether the leader has just put off its registration, because the cluster is too new.
    pub(crate) is_put_off: bool,
    /// See [`Standing::is_forming`](crate::rpc::Standing::is_forming).
    pub(crate) is_forming: bool,
    /// Whether it is a voter, in its data directory or in the last round. It stays one although its settings say
    /// `learner_only`, so it doesn't tell those.
    pub(crate) has_vote: bool,
    /// See [`Introduction::is_only_voter`].
    pub(crate) is_only_voter: bool,
    /// Whether durable voters have kept it out, so that it takes part in no new cluster (`coverage.rs`). This outlives the node.
    pub(crate) is_kept_out: bool,
}

enum State {
    /// The node is being built, and nothing is to decide.
    Idle,
    Opening(Opening),
    Seeking(Seeking),
    Member(MemberState),
    /// Until the next node.
    GivenUp(Loss),
}

/// The next state, if it changes.
type Transition = Option<State>;

/// What all states share.
struct Context {
    rules: Rules,
    stance: Stance,
    contacts: Contacts,
    sampler: Sampler,
    /// The voters of the cluster in memory that the agent has survived, until it has another one.
    survived: Option<Voters>,
    /// The cluster for which it has given up its own, until it looks for that one.
    successor: Option<ClusterId>,
    /// The time of the present event.
    now: Moment,
    /// The actions for it so far.
    actions: Vec<Action>,
}

/// The state machine of one agent.
pub(crate) struct Belonging {
    state: State,
    context: Context,
    twins: TwinWatch,
    rollout: RolloutGate,
    /// When a round last showed a cluster that a sample can't judge.
    last_doubt: Option<Moment>,
}

impl Belonging {
    pub(crate) fn new(rules: Rules, contacts: Contacts) -> Self {
        let context = Context {
            rules,
            stance: Stance::default(),
            contacts,
            sampler: Sampler::default(),
            survived: None,
            successor: None,
            now: Moment::ZERO,
            actions: Vec::new(),
        };
        Self {
            state: State::Idle,
            context,
            twins: TwinWatch::default(),
            rollout: RolloutGate::default(),
            last_doubt: None,
        }
    }

    /// The one step of the machine. A state ignores the answers to the questions of an earlier one.
    pub(crate) fn handle(&mut self, now: Moment, mut event: Event) -> Vec<Action> {
        self.context.now = now;
        self.rollout.note_bootstrap(self.context.rules.list, &event);
        if let Event::Met(meeting) = &mut event {
            self.rollout.handle_round(now, View { own: &meeting.own, round: &meeting.round });
            if self.note_doubt(meeting) {
                return vec![Action::Ask(Pause::None, Question::Meet)];
            }
            self.twins.handle_round(&mut self.context, meeting);
        }

        let context = &mut self.context;
        let next = match (&mut self.state, event) {
            (_, Event::Opened { directory, stored }) => Opening::enter(context, directory, stored),
            (State::GivenUp(loss), _) => {
                context.act(Action::GiveUp(*loss));
                None
            }
            (_, Event::Superseded) => context.start_over(Loss::OldCopy),
            (State::Idle, Event::Recovered { is_member: true }) => context.proceed(),
            (State::Idle, Event::Recovered { is_member: false }) => Seeking::enter(context),
            (State::Idle, Event::Running(cluster)) => MemberState::enter(context, cluster),
            (State::Idle, _) => None,
            (State::Opening(state), event) => state.handle(context, event),
            (State::Seeking(state), event) => state.handle(context, event),
            (State::Member(state), event) => state.handle(context, event),
        };
        if let Some(next) = next {
            self.state = next;
        }
        std::mem::take(&mut context.actions)
    }

    /// An operator's command to form a cluster waits for the round that begins now.
    pub(crate) fn handle_command(&mut self) {
        if let State::Seeking(state) = &self.state {
            state.handle_command(&mut self.context);
        }
    }

    /// The node is a member, and can acquire leases. It needs no way back to an earlier cluster.
    pub(crate) fn handle_ready(&mut self) {
        self.rollout.open();
        if matches!(self.state, State::Idle | State::Member(_)) {
            self.context.survived = None;
            self.context.contacts.remember(None, []);
        }
    }

    pub(crate) fn allows_rollout(&self) -> bool {
        self.rollout.is_open()
    }

    pub(crate) fn stance(&self) -> &Stance {
        &self.context.stance
    }

    /// Another working cluster, which only an operator can end.
    pub(crate) fn conflict(&self) -> Option<ClusterId> {
        if let State::Member(state) = &self.state { state.conflict() } else { None }
    }

    pub(crate) fn contacts(&self) -> &Contacts {
        &self.context.contacts
    }

    pub(crate) fn sampler(&self) -> &Sampler {
        &self.context.sampler
    }

    /// Chooses the calls for [`Question::Meet`].
    pub(crate) fn begin_round(&mut self, now: Moment, situation: Situation) -> RoundCalls {
        self.context.now = now;
        let asker = self.asker(situation.members.as_ref());

        // A stored voter that the list lacks must not slip in between two of its turns (`coverage.rs`).
        if matches!(&self.state, State::Opening(state) if state.needs_whole_round()) {
            self.context.contacts.repeat_rare_turn();
        }
        round_calls::choose(&mut self.context, situation, asker)
    }

    /// `None` if the round must be whole. `sampling.rs` has the reasons.
    fn asker(&self, members: Option<&Members>) -> Option<Asker> {
        let Context { rules, sampler, now, .. } = &self.context;
        let doubt_memory = rules.timing.election_timeout_max * DOUBT_ELECTIONS;
        if self.last_doubt.is_some_and(|at| now.since(at) < doubt_memory) {
            return None;
        }

        match (&self.state, members) {
            (State::Opening(state), _) if state.needs_whole_round() => None,
            (State::Opening(state), _) if state.is_unlisted => Some(Asker::Unlisted),
            (State::Seeking(_), _) if sampler.is_whole() => None,
            (_, None) => Some(Asker::Newcomer),
            (_, Some(members)) if members.has_leader() && members.is_leader => None,
            (_, Some(members)) if members.has_leader() || members.is_in_election() => Some(Asker::Follower),
            (_, Some(members)) if members.is_voter => Some(Asker::LeaderlessVoter),
            (_, Some(_)) => Some(Asker::LeaderlessLearner),
        }
    }

    /// Takes the answers to these calls, in the order of their hosts. The `late` hosts were still in the handshake when their time
    /// was over.
    pub(crate) fn handle_answers(
        &mut self,
        own: &Introduction,
        calls: RoundCalls,
        answers: Vec<MeetResult>,
        late: &BTreeSet<String>,
    ) -> Round {
        let Context { contacts, sampler, now, .. } = &mut self.context;
        sampler.note_answers(*now, &calls.hosts, &answers, late);
        let round = answers::sort(contacts, own, calls, answers);
        sampler.note_round(&round);
        round
    }

    /// The secondary hosts to ask at the end of a round: all, if the agent might form a cluster after it, or let a stored one go on.
    pub(crate) fn secondary_hosts(&self, view: View<'_>) -> Vec<String> {
        let may_start_cluster = match &self.state {
            State::Seeking(_) => true,
            State::Opening(_) => view.own.cluster.is_some(),
            _ => false,
        };
        let View { round, .. } = view;
        if !may_start_cluster || round.is_partial() || view.clusters().iter().any(SeenCluster::can_take_over)
        {
            return Vec::new();
        }

        // Firewalls often open only IPv4, so an agent that has answered there speaks for its other addresses.
        let mut hosts = round.listing.secondary.clone();
        for agent in round.agents.values().chain([view.own]) {
            hosts.retain(|host| !agent.secondary_hosts.contains(host));
        }
        hosts.into_iter().filter(|host| !round.agents.contains_key(host)).collect()
    }

    /// Takes the answers from those hosts.
    pub(crate) fn handle_secondary_answers(
        &mut self,
        own: &Introduction,
        round: &mut Round,
        answers: Vec<(String, Introduction)>,
    ) {
        answers::add_secondary(&mut self.context.contacts, own, round, answers);
    }

    /// Notes whether a round shows a doubtful cluster. Returns whether it must be repeated as a whole one, before any state judges it.
    fn note_doubt(&mut self, Meeting { own, round, .. }: &Meeting) -> bool {
        let doubtful = sampling::doubtful_hosts(View { own, round });
        if doubtful.is_empty()
            || !matches!(self.state, State::Opening(_) | State::Seeking(_) | State::Member(_))
        {
            return false;
        }
        self.last_doubt = Some(self.context.now);

        if !round.is_partial() {
            return false;
        }

        // The repeated round must find them again, also those that were only asked because they had called.
        for host in doubtful {
            self.context.contacts.note_caller(host);
        }
        true
    }

    /// Chooses the hosts that [`Question::RollCall`] asks beside the voters, if it needn't be whole.
    pub(crate) fn sample_for_roll_call(
        &self,
        hosts: &BTreeSet<String>,
        voters: &Voters,
        members: &[String],
    ) -> BTreeSet<String> {
        let sampler = &self.context.sampler;
        if hosts.len() <= SAMPLE_SIZE {
            return hosts.clone();
        }

        // A voter may have moved, or have been replaced at another address.
        let names: BTreeSet<&str> = voters.members.values().map(|voter| voter.agent.as_str()).collect();
        let namesakes =
            hosts.iter().filter(|host| sampler.name_at(host).is_some_and(|name| names.contains(name)));
        let new_hosts = hosts.iter().filter(|host| !members.is_empty() && !members.contains(host));
        namesakes.chain(new_hosts.take(SAMPLE_SIZE)).cloned().chain(sampler.likeliest(hosts)).collect()
    }

    /// An agent has asked who this one is.
    pub(crate) fn handle_caller(&mut self, address: String, has_other_cluster: bool) {
        self.context.sampler.set_silent(&address, false);
        if has_other_cluster {
            self.context.contacts.note_caller(address);
        }
    }

    /// A call outside of a round has got no answer.
    pub(crate) fn handle_silence(&mut self, host: &str) {
        self.context.sampler.set_silent(host, true);
    }

    /// See [`Stance::is_put_off`].
    pub(crate) fn set_put_off(&mut self, is_put_off: bool) {
        self.context.stance.is_put_off = is_put_off;
    }

    /// A member of any cluster has made any call.
    pub(crate) fn handle_call_of_member(
        &mut self,
        now: Moment,
        remote: &str,
        name: String,
        cluster: ClusterId,
    ) {
        self.context.contacts.note_call(now, remote, Hindrance::CallingMember { name, cluster });
    }

    /// The agent has another address. It may be on another network, with other hints.
    pub(crate) fn handle_new_address(&mut self, now: Moment) {
        self.context.contacts.unsettle(now);
    }
}

impl Context {
    /// Whether a member has nothing of its cluster that must survive it. A data directory has something from its first entry
    /// for the lease table on: before, its cluster may never have got going. But a learner's directory can't bring voters in
    /// memory back, and would only keep them from forming the next cluster.
    fn can_forget(&self, has_commands: bool, are_voters_in_memory: bool) -> bool {
        !self.rules.is_durable || !has_commands || are_voters_in_memory && !self.stance.has_vote
    }

    fn act(&mut self, action: Action) {
        self.actions.push(action);
    }

    fn ask(&mut self, pause: Pause, question: Question) {
        self.act(Action::Ask(pause, question));
    }

    /// Drops all open questions, and asks this one at once.
    fn ask_only(&mut self, question: Question) {
        self.act(Action::CancelQuestions);
        self.ask(Pause::None, question);
    }

    /// The start goes on with its next phase.
    fn proceed(&mut self) -> Transition {
        self.act(Action::Proceed);
        Some(State::Idle)
    }

    fn fail(&mut self, error: StartError) -> Transition {
        self.act(Action::Fail(error));
        Some(State::Idle)
    }

    /// Gives the cluster up on other evidence than a round: the data directory, a plan, or a roll call. None of them shows a successor.
    fn start_over(&mut self, loss: Loss) -> Transition {
        debug_assert_eq!(loss.successor(), None);
        self.successor = None;
        self.act(Action::GiveUp(loss));
        Some(State::GivenUp(loss))
    }

    /// Gives the cluster up because of a round, after other clusters have got these reports of its leases.
    fn give_up(&mut self, _evidence: WholeRound<'_>, loss: Loss, reports: Vec<Report>) -> Transition {
        self.successor = loss.successor();
        if let Some(successor) = self.successor {
            self.contacts.remember_cluster(successor);
        }
        if reports.is_empty() {
            self.act(Action::GiveUp(loss));
        } else {
            self.ask_only(Question::Report(reports));
        }
        Some(State::GivenUp(loss))
    }
}

/// For how long a condition has held. If the clock goes back, nobody waits for the lost time as well.
#[derive(Debug, Default)]
struct Streak(Option<Moment>);

impl Streak {
    /// Notes whether the condition holds now. Returns the time since it began to, or zero.
    fn update(&mut self, now: Moment, holds: bool) -> Duration {
        self.0 = holds.then(|| self.0.map_or(now, |since| since.min(now)));
        now.since(self.0.unwrap_or(now))
    }

    /// The condition holds from now on.
    fn since(now: Moment) -> Self {
        Self(Some(now))
    }

    fn length(&mut self, now: Moment) -> Duration {
        self.update(now, true)
    }
}
