//! [`Driver`]: asks the questions of the machine in `belonging/`, and carries out its other actions. It decides nothing.
//!
//! | file | contents |
//! | --- | --- |
//! | `admission.rs` | the questions of a node without a cluster |
//! | `own_cluster.rs` | what the data directory or the running node has; the reports of its leases |
//! | `roll_call.rs` | which voters still run |
//! | `log.rs` | the levels and fields of the lines for operators |

mod admission;
mod log;
mod own_cluster;
mod roll_call;

use std::{
    future::{pending, poll_fn},
    mem::{Discriminant, discriminant},
    sync::Arc,
    task::Poll,
};

pub(in crate::agent) use self::own_cluster::Data;
use super::{
    belonging::protocol::{Action, Event, Loss, Meeting, Pause, Question},
    bootstrap::{Bootstrapper, RETRY_PAUSE, sleep_between},
    directory_check::DirectoryCheck,
    init::InitRequests,
    meetings::Meetings,
};
use crate::{
    agent::{
        context::NodeContext, live_state::LiveState, progress_log::ProgressLog, settings::AgentSettings,
    },
    error::StartError,
    rpc::RequestError,
    runtime::{self, BoxFuture, Either},
    transport::Transport,
    types::NodeId,
};

/// Why a node did not start, or can't go on.
pub(in crate::agent) enum StartFailure {
    Error(StartError),
    /// The agent can start again as a new member.
    GivenUp(Loss),
}

impl From<StartError> for StartFailure {
    fn from(error: StartError) -> Self {
        Self::Error(error)
    }
}

/// The means of one node to ask other agents.
pub(crate) struct Driver {
    pub(in crate::agent) settings: Arc<AgentSettings>,
    pub(in crate::agent) live: Arc<LiveState>,
    pub(in crate::agent) node_id: NodeId,
    pub(in crate::agent) transport: Arc<dyn Transport>,
    pub(in crate::agent) meetings: Arc<Meetings>,
    pub(in crate::agent) bootstrapper: Arc<Bootstrapper>,
    pub(in crate::agent) check: Arc<DirectoryCheck>,
    pub(in crate::agent) init_requests: Arc<InitRequests>,
    pub(in crate::agent) progress: Arc<ProgressLog>,
}

/// The questions that wait for their answers: at most one of each kind.
#[derive(Default)]
struct OpenQuestions<'a>(Vec<(Discriminant<Question>, BoxFuture<'a, Event>)>);

impl<'a> OpenQuestions<'a> {
    fn replace(&mut self, kind: Discriminant<Question>, answer: BoxFuture<'a, Event>) {
        self.0.retain(|(open, _)| *open != kind);
        self.0.push((kind, answer));
    }

    /// Of several answers, that to the oldest question comes first.
    async fn next_answer(&mut self) -> Event {
        poll_fn(|context| {
            for index in 0..self.0.len() {
                if let Poll::Ready(event) = self.0[index].1.as_mut().poll(context) {
                    drop(self.0.remove(index));
                    return Poll::Ready(event);
                }
            }
            Poll::Pending
        })
        .await
    }
}

impl Driver {
    /// Gives the machine this event at once. The future runs the machine until the start may go on with its next phase.
    pub(in crate::agent) fn run<'a>(
        &'a self,
        data: Data<'a>,
        event: Event,
    ) -> BoxFuture<'a, Result<(), StartFailure>> {
        let handle = |event| {
            let now = self.settings.clock.now();
            self.live.belonging.lock().handle(now, event)
        };
        let mut actions = handle(event);
        Box::pin(async move {
            let mut open = OpenQuestions::default();
            loop {
                for action in actions {
                    match action {
                        Action::Ask(pause, question) => {
                            open.replace(discriminant(&question), Box::pin(self.ask(data, pause, question)))
                        }
                        Action::CancelQuestions => open = OpenQuestions::default(),
                        Action::Wait(wait) => self.progress.report(&*self.settings.clock, &wait.advice()),
                        Action::AnswerCommands(reply) => {
                            let waiting = || RequestError::Unavailable(self.progress.description().into());
                            self.init_requests.answer(reply.ok_or_else(waiting));
                        }
                        Action::NoteToken(token) => self.live.seen_token.note(token),
                        Action::AwaitReport { older, within } => self.await_report(older, within),
                        Action::Log(notice) => self.log_notice(&notice),
                        Action::Proceed => return Ok(()),
                        Action::Fail(error) => return Err(error.into()),
                        Action::GiveUp(loss) => {
                            self.log_loss(data, loss);
                            self.remember_leases(data, loss);
                            return Err(StartFailure::GivenUp(loss));
                        }
                    }
                }
                actions = handle(open.next_answer().await);
            }
        })
    }

    /// Runs the machine until this node must give up its cluster, or stop. Cancel-safe.
    pub(in crate::agent) async fn run_member(&self, node: &NodeContext) -> StartFailure {
        let running = self.run(Data::Running(node), Event::Running(node.cluster));
        match runtime::select2(running, self.meetings.list_new_agents()).await {
            Either::First(Err(failure)) => failure,
            // The start has failed for another reason.
            _ => pending().await,
        }
    }

    async fn ask(&self, data: Data<'_>, pause: Pause, question: Question) -> Event {
        match pause {
            Pause::None => {}
            Pause::Backoff(factor) => sleep_between((RETRY_PAUSE.0 * factor, RETRY_PAUSE.1 * factor)).await,
            Pause::For(span) => runtime::sleep(span).await,
            Pause::AtMost(span) => match data {
                Data::Running(node) => node.consensus.pause_between_checks(span).await,
                _ => runtime::sleep(span).await,
            },
        }
        // The large futures are boxed, because a member often asks for its contact to the leader.
        let answer = match (question, data) {
            (Question::Meet, _) => Ok(Box::pin(self.meet(data)).await),
            (Question::CheckDirectory(addresses), _) => {
                Ok(Event::Checked(Box::pin(self.check.ask(&*self.transport, &self.live, addresses)).await))
            }
            (Question::Promise, _) => self.wait_for_promise().await,
            (Question::Form(founders), _) => Box::pin(self.form(founders)).await.map(Event::Formed),
            (Question::Join(cluster), _) => self.join(cluster).await,
            (Question::Report(reports), _) => Ok(Box::pin(self.report(data, reports)).await),
            (Question::LeaderContact, Data::Running(node)) => Ok(own_cluster::leader_contact(node)),
            (Question::RollCall { is_whole }, Data::Running(node)) => {
                Ok(Box::pin(self.call_roll(node, is_whole)).await)
            }
            (Question::LeaderContact | Question::RollCall { .. }, _) => Err(StartError::Stopped),
        };
        answer.unwrap_or_else(Event::Failed)
    }

    async fn meet(&self, data: Data<'_>) -> Event {
        // Taken first, so that the agents answer after the command.
        if self.init_requests.take() && !self.settings.learner_only {
            self.live.belonging.lock().handle_command();
        }
        let node = if let Data::Running(node) = data { Some(node) } else { None };
        let round = self.meetings.round(node.map(|node| &node.consensus)).await;
        Event::Met(Box::new(Meeting {
            own: self.meetings.introduction(node.map(|node| (&node.consensus, &*node.replica))),
            round,
            is_commanded: self.init_requests.is_awaited(),
            node: node.map(own_cluster::describe).unwrap_or_default(),
        }))
    }
}
