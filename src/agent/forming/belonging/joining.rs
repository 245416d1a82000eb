//! [`Joining`]: the state of an agent that knows whom to ask for its cluster.
//!
//! | the agent | its cluster |
//! | --- | --- |
//! | has joined one before | that one |
//! | has discovery | the one that `seeking.rs` finds |
//! | is a founder | the one that the founders agree on (`forming/bootstrap.rs`) |
//! | is a founder without data, and the others have a cluster | theirs, as a new member |
//! | has addresses to join, or founders without itself | that of the first member that answers |
//! | has either, and none of those agents is left | the one that it was a member of |
//!
//! For the last row, it asks its contacts: the members of the cluster that it has forgotten, and a leader that calls it. Another fleet may
//! call its address, too. So a cluster counts only if the agent has forgotten it, or if it still has a member with the agent's name and
//! address.

use std::time::Duration;

use super::{
    Context, State, Transition,
    listed::Readiness,
    member::SILENT_ELECTIONS,
    newcomer::Founding,
    protocol::{Action, Commitment, Event, Loss, Notice, Pause, Question},
    reasons::{Hindrance, Hindrances, WaitFor},
    seeking::Seeking,
};
use crate::{
    agent::membership::manager::timing_difference,
    error::StartError,
    rpc::{Introduction, StatusReport},
    types::ClusterId,
};

/// The pause before each question to the contacts. The agents in the settings usually answer before the first one.
const CONTACTS_PAUSE: Pause = Pause::For(Duration::from_secs(1));

#[derive(Default)]
pub(super) struct Joining {
    /// If it is given, only this cluster counts.
    expected: Option<ClusterId>,
    /// Why the agents that were asked in this pass over the list don't help.
    failures: Hindrances,
}

impl Joining {
    pub(super) fn enter(context: &mut Context, commitment: Commitment) -> Transition {
        let successor = context.successor.take();
        match commitment {
            Commitment::Member => context.proceed(),
            _ if context.rules.has_discovery() => Seeking::enter(context, successor),
            Commitment::Promised { is_coordinator: false } => context.proceed(),
            // It may not have all promises yet.
            Commitment::Promised { is_coordinator: true } => Self::agree(context),
            Commitment::None if context.rules.founding == Founding::AsFounder && successor.is_none() => {
                Self::agree(context)
            }
            Commitment::None => Self::search(context, successor),
        }
    }

    /// Runs the protocol of the founders.
    pub(super) fn agree(context: &mut Context) -> Transition {
        context.ask_only(Question::Agree);
        ask_contacts(context);
        Some(State::Joining(Self::default()))
    }

    /// Joins this cluster.
    pub(super) fn store(context: &mut Context, cluster: ClusterId) -> Transition {
        context.stance.readiness = Readiness::NotReady;
        context.ask_only(Question::Join(cluster));
        Some(State::Joining(Self::default()))
    }

    /// Asks the agents in the settings in turn, until one of them belongs to a cluster.
    fn search(context: &mut Context, expected: Option<ClusterId>) -> Transition {
        let mut state = Self { expected, failures: Hindrances::new() };
        context.act(Action::CancelQuestions);
        state.ask_next(context);
        ask_contacts(context);
        // The cluster may be lost before this agent finds a member of it.
        if expected.is_some() && !context.rules.is_durable {
            context.ask(
                Pause::For(context.rules.timing.election_timeout_max * SILENT_ELECTIONS),
                Question::Timeout,
            );
        }
        Some(State::Joining(state))
    }

    pub(super) fn handle(&mut self, context: &mut Context, event: Event) -> Transition {
        let can_start_over = context.rules.can_forget(false);
        match event {
            Event::Agreed => {
                context.stance.may_give_way = context.rules.forms_provisional_clusters();
                context.proceed()
            }
            // The other founders have the same list and a cluster. So this founder has lost its data, or keeps none.
            Event::NotAgreed {
                error: StartError::AlreadyBootstrapped { by, cluster },
                has_promised: false,
            } if !context.rules.fixed_membership => {
                context.act(Action::Log(Notice::AlreadyFormed { by, cluster }));
                Self::search(context, Some(cluster))
            }
            // Another founder has started again since it answered, so the plan can't succeed.
            Event::NotAgreed {
                error: StartError::AlreadyBootstrapped { .. } | StartError::FounderChanged { .. },
                has_promised: true,
            } if can_start_over => context.start_over(Loss::NeverFormed),
            // It has promised to join a plan during the search.
            Event::Joined(Err(StartError::AlreadyBootstrapped { .. })) if can_start_over => {
                context.start_over(Loss::NeverFormed)
            }
            Event::NotAgreed { error, .. } | Event::Joined(Err(error)) | Event::Failed(error) => {
                context.fail(error)
            }
            Event::Joined(Ok(())) => context.proceed(),
            Event::Status(status) => self.handle_status(context, status),
            Event::ContactStatuses(own, statuses) => handle_contacts(context, &own, &statuses),
            Event::TimedOut => context.start_over(Loss::NoMemberFound),
            _ => None,
        }
    }

    fn next_address(&self, context: &Context) -> Option<String> {
        context.rules.fixed_addresses.iter().find(|address| !self.failures.contains_key(*address)).cloned()
    }

    fn handle_status(
        &mut self,
        context: &mut Context,
        status: Result<Box<StatusReport>, String>,
    ) -> Transition {
        let address = self.next_address(context)?;
        let failure = match status {
            // A founder that has only promised has no members yet.
            Ok(status)
                if !status.members.is_empty() && self.expected.is_none_or(|id| id == status.cluster) =>
            {
                return match timing_difference(&context.rules.timing, &status.timing) {
                    Some(detail) => context.fail(StartError::TimingDiffers { at: address, detail }),
                    None => Self::store(context, status.cluster),
                };
            }
            Ok(_) => Hindrance::NoMember,
            Err(reason) => Hindrance::Failed(reason),
        };
        self.failures.insert(address, failure);
        self.ask_next(context);
        None
    }

    fn ask_next(&mut self, context: &mut Context) {
        if let Some(address) = self.next_address(context) {
            return context.ask(Pause::None, Question::Status(address));
        }

        let reason = match self.expected {
            None if context.rules.founding == Founding::ByOthers => WaitFor::FoundersToJoin,
            None => WaitFor::MemberToJoin,
            Some(_) => WaitFor::MemberOfExistingCluster,
        };
        context.act(Action::Wait(reason.at(std::mem::take(&mut self.failures))));
        if let Some(address) = self.next_address(context) {
            context.ask(Pause::Backoff(1), Question::Status(address));
        }
    }
}

fn ask_contacts(context: &mut Context) {
    if !context.rules.has_discovery() && !context.rules.fixed_membership {
        context.ask(CONTACTS_PAUSE, Question::ContactStatuses);
    }
}

fn handle_contacts(
    context: &mut Context,
    own: &Introduction,
    statuses: &[(String, Option<StatusReport>)],
) -> Transition {
    let former_cluster = context.contacts.former_cluster();
    let is_ours = |status: &&StatusReport| {
        let has_former_self =
            status.members.iter().any(|it| it.agent == own.member.agent && it.address == own.member.addr);
        status.has_quorum && (has_former_self || former_cluster == Some(status.cluster))
    };
    let mut found = None;
    for (address, status) in statuses {
        let cluster = status.as_ref().filter(is_ours).map(|status| status.cluster);
        context.contacts.note_answer(address, cluster.is_some());
        found = found.or(cluster);
    }
    if let Some(cluster) = found.filter(|_| own.cluster.is_none()) {
        return Joining::store(context, cluster);
    }
    ask_contacts(context);
    None
}
