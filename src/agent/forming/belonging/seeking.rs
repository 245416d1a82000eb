//! [`Seeking`]: the state of an agent without a cluster. It asks its peers until it can join their cluster, or form one
//! with them. `newcomer.rs` judges each round, and explains why that is safe.
//!
//! # Commands at several agents
//!
//! A coordinator promises to join its own plan, so two plans at once undo each other. So an agent with a command says that it is forming
//! *before* its round, and creates a plan only if no other agent has said so in that round. Of two such agents, at least one sees the
//! other. The one with the larger node id then steps back.

use std::collections::BTreeSet;

use super::{
    Context, State, Streak, Transition,
    kinship::{Kinship, Verdict, View, has_complete_list},
    listed::Readiness,
    newcomer::{Decision, Newcomer, has_rivals},
    protocol::{Action, Event, Formation, Loss, Meeting, Pause, Question},
    reasons::{Hindrance, Wait, WaitFor},
    succession::LEADERLESS_ELECTIONS,
};
use crate::{
    agent::membership::manager::timing_difference,
    error::StartError,
    rpc::{InitReply, Introduction},
    runtime::injected_bug::injected,
    types::{ClusterId, limits::MEMBERS_MAX, map_of},
};

#[derive(Default)]
pub(super) struct Seeking {
    #[cfg(feature = "chaos")]
    seeking: Streak,
    /// The hosts of the last round.
    hosts: BTreeSet<String>,
    /// Since a round had a host that the one before had not.
    steady: Streak,
    /// Whether it lets another agent with a command go first.
    steps_back: bool,
    /// The cluster for which the agent has given up its own.
    successor: Option<ClusterId>,
    /// Since it has known of two clusters.
    doubt: Option<Streak>,
}

impl Seeking {
    pub(super) fn enter(context: &mut Context) -> Transition {
        let successor = context.successor.take();
        context.ask_only(Question::Promise);
        context.ask(Pause::None, Question::Meet);
        let doubt = successor.map(|_| Streak::since(context.now));
        Some(State::Seeking(Self { successor, doubt, ..Self::default() }))
    }

    pub(super) fn handle_command(&self, context: &mut Context) {
        context.stance.is_forming = !self.steps_back;
        context.sampler.make_whole();
    }

    pub(super) fn handle(&mut self, context: &mut Context, event: Event) -> Transition {
        match event {
            Event::Met(meeting) => self.handle_round(context, *meeting),
            Event::Promised | Event::Joined { is_stored: true } => context.proceed(),
            Event::Joined { is_stored: false } => context.start_over(Loss::NeverFormed),
            Event::Failed(error) => context.fail(error),
            Event::Formed(Formation::Promised(cluster)) => {
                context.act(Action::AnswerCommands(Some(InitReply::Formed(cluster))));
                context.proceed()
            }
            Event::Formed(Formation::NotPlanned) => {
                context.stance.is_forming = false;
                context.stance.is_only_voter = false;
                context.act(Action::AnswerCommands(None));
                context.ask_only(Question::Promise);
                context.ask(Pause::Backoff(1), Question::Meet);
                None
            }
            // Only this node could form that cluster. So the others give up their promises when they see that it is gone.
            Event::Formed(Formation::Abandoned) => context.start_over(Loss::NeverFormed),
            _ => None,
        }
    }

    fn handle_round(&mut self, context: &mut Context, meeting: Meeting) -> Transition {
        let Meeting { own, round, is_commanded, .. } = meeting;
        // It has just promised, which the next event says.
        if own.cluster.is_some() {
            return None;
        }

        let view = View { own: &own, round: &round };
        match self.judge(context, view, is_commanded) {
            Decision::Join { host, cluster } => return join(context, view, host, cluster),
            Decision::Form(founders) => match self.wait_for_turn(context, view, is_commanded) {
                Some(wait) => context.act(Action::Wait(wait)),
                None => {
                    context.stance.is_forming = true;
                    context.stance.is_only_voter = context.rules.is_durable && founders.voters().len() == 1;
                    context.ask_only(Question::Form(founders));
                    return None;
                }
            },
            Decision::Wait(wait) => {
                context.stance.is_forming = false;
                context.act(Action::Wait(wait));
                context.act(Action::AnswerCommands(None));
            }
        }

        ask_again(context, view);
        None
    }

    fn judge(&mut self, context: &mut Context, view: View<'_>, is_commanded: bool) -> Decision {
        let round = view.round;
        injected!(FormsAfterTimeout => let is_commanded = self.seeking.length(context.now).as_secs() >= 5);
        if !round.hosts.is_subset(&self.hosts) {
            self.steady = Streak::since(context.now);
        }
        self.hosts.clone_from(&round.hosts);

        // A cluster without a leader may end before this agent has joined it.
        for seen in view.clusters() {
            if !seen.known.has_leader && seen.verdict == Verdict::Ours {
                context.act(Action::NoteToken(seen.known.tokens_above));
            }
        }

        let mut newcomer = Newcomer {
            view,
            voters_max: context.rules.voters_max,
            allows_even_voters: context.rules.allows_even_voters,
            is_commanded,
            steady_for: self.steady.length(context.now),
            survived: context.survived.as_ref(),
            is_kept_out: context.stance.is_kept_out,
            missing_answers: context.rules.missing_answers(round),
            caller: context.contacts.calling_member(context.now),
        };
        let decision = newcomer.decide();

        newcomer.is_kept_out |= matches!(decision, Decision::Wait(_)) && newcomer.meets_durable_voters();
        context.stance.is_kept_out = newcomer.is_kept_out;
        context.stance.readiness = readiness(&newcomer);
        self.outlast_rivals(context, view, decision)
    }

    /// After two clusters were seen, one election or one missed answer must not make the agent join the wrong one.
    fn outlast_rivals(&mut self, context: &Context, view: View<'_>, decision: Decision) -> Decision {
        if matches!(decision, Decision::Wait(_)) && has_rivals(&view.clusters()) {
            self.doubt = Some(Streak::since(context.now));
        }
        self.doubt.take_if(|it| {
            it.length(context.now) >= context.rules.timing.election_timeout_max * LEADERLESS_ELECTIONS
        });

        match decision {
            Decision::Join { cluster, .. } if self.doubt.is_some() && self.successor != Some(cluster) => {
                Decision::Wait(WaitFor::SilentRival.into())
            }
            decision => decision,
        }
    }

    /// `None` if no other agent can be creating a plan. The commands wait meanwhile.
    fn wait_for_turn(&mut self, context: &mut Context, view: View<'_>, is_commanded: bool) -> Option<Wait> {
        let forming = view.round.agents.iter().filter(|(_, agent)| {
            agent.standing.is_some_and(|it| it.is_forming) && view.kinship(agent) != Kinship::Stranger
        });
        let has_announced = context.stance.is_forming || !is_commanded;
        self.steps_back = forming.clone().any(|(_, agent)| agent.node < view.own.node);
        context.stance.is_forming &= is_commanded && !self.steps_back;

        let others = map_of(forming.map(|(host, _)| (host.clone(), Hindrance::Forming)));
        if others.is_empty() && has_announced {
            return None;
        }
        Some(WaitFor::OtherCoordinator.at(others))
    }
}

/// A cluster with another timing would refuse the agent.
fn join(
    context: &mut Context,
    View { own, round }: View<'_>,
    host: String,
    cluster: ClusterId,
) -> Transition {
    context.survived = None;
    context.contacts.remember_member(&host);
    context.act(Action::AnswerCommands(Some(InitReply::Exists(cluster))));

    let theirs = round.agents.get(&host).map_or(own.timing, |agent| agent.timing);
    if let Some(detail) = timing_difference(&own.timing, &theirs) {
        return context.fail(StartError::TimingDiffers { at: host, detail });
    }

    context.stance.readiness = Readiness::NotReady;
    context.ask_only(Question::Join(cluster));
    None
}

fn ask_again(context: &mut Context, view: View<'_>) {
    let round = view.round;
    let has_grown = context.sampler.resize(context.now, view, context.survived.as_ref());

    let guide = context.sampler.guide().and_then(|host| round.agents.get(host));
    context.contacts.asks_remaining_hints = guide.is_some_and(Introduction::is_ready_to_form);
    if let Some(hosts) = guide.and_then(Introduction::met_newcomers) {
        context.contacts.note_met_by_guide(hosts);
    }

    // The whole fleet may be waiting for this agent to find out that it is the coordinator.
    let is_urgent = has_grown && view.clusters().is_empty();
    context.ask(if is_urgent { Pause::Backoff(1) } else { round.backoff() }, Question::Meet);
}

fn readiness(newcomer: &Newcomer<'_>) -> Readiness {
    let round = newcomer.view.round;
    if round.is_unlisted() || newcomer.is_kept_out {
        return Readiness::NotReady;
    }

    // The coordinator asks the hosts that others list, but it may not reach their secondary hosts.
    let mut secondary = round.agents.iter().filter(|(host, _)| round.listing.secondary.contains(*host));
    if secondary.any(|(_, agent)| agent.cluster.is_some()) {
        return Readiness::NotReady;
    }

    if round.listing.is_complete() {
        return Readiness::Listed { hosts: round.listing.hosts.iter().cloned().collect() };
    }
    if !newcomer.is_ready_to_form() {
        return Readiness::NotReady;
    }

    // In a small fleet, each peer asks all of its hints itself. And an agent with a complete list would take these hosts for listed ones.
    if !round.has_many_hosts() || round.agents.values().any(has_complete_list) {
        return Readiness::HintsSettled { met_newcomers: Vec::new() };
    }
    let without_cluster = round.agents.iter().filter(|(_, agent)| agent.cluster.is_none());
    let met_newcomers = without_cluster.map(|(host, _)| host.clone()).take(MEMBERS_MAX).collect();
    Readiness::HintsSettled { met_newcomers }
}
