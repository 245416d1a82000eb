//! Carries a request of the program to its [`Remote`](super::Remote), and the answer back.
//!
//! A request on its way is a task of the harness, so it outlives its future and its sender. Its handler belongs to the receiving
//! process. Its steps are notes of the sender, so reports, timelines and the hash of the run have them.

use std::{panic::Location, sync::Arc, time::Duration};

use tokio::sync::oneshot;

use super::{ClientTask, RemoteError, Sim};
use crate::{
    chaos::{
        aim::Interception,
        environment::{Undelivered, machine},
        executor::HARNESS,
        unsimulated::Origin,
    },
    runtime::BoxFuture,
};

/// A caller notices a silent loss after this time, as by an unanswered ping.
const SILENCE: Duration = Duration::from_secs(3);

const REQUEST_LOST: &str = "is lost on its way to";
const ANSWER_LOST: &str = "has run, but its answer is lost";

/// Whether this note says that a request or its answer was lost.
pub(in crate::chaos) fn is_note_of_loss(text: &str) -> bool {
    text.contains(REQUEST_LOST) || text.ends_with(ANSWER_LOST)
}

/// Makes the handler of a request that has arrived. `None` if nothing serves it.
type Accept = Box<dyn FnOnce(&Sim) -> Option<BoxFuture<'static, ()>>>;

pub(super) struct Request {
    pub(super) what: String,
    pub(super) location: &'static Location<'static>,
    pub(super) receiver: Arc<str>,
    /// `None` outside of the cluster.
    pub(super) to: Option<usize>,
}

impl Sim {
    /// Sends a request from the running task. The result arrives with the answer.
    pub(super) fn send(
        &self,
        request: Request,
        accept: Accept,
    ) -> oneshot::Receiver<Result<(), RemoteError>> {
        let (outcome_tx, outcome) = oneshot::channel();
        let process = self.shared.executor.current();
        // The destructors of a crashed process reach no network.
        if process != self.shared.executor.process(process.machine) {
            return outcome;
        }

        let from = process.machine.checked_sub(machine(0));
        let interception = match from {
            Some(agent) if from != request.to && self.cluster().network().reaches(from, request.to) => {
                let mut requests = self.aim().requests.borrow_mut();
                requests.intercept(agent, self.checked_lease(), &request.what, request.location, self.now())
            }
            _ => Interception::default(),
        };

        let exchange = Exchange { sim: self.clone(), from, request };
        exchange.note(&format!("is sent to {}", exchange.request.receiver));
        self.spawn(async move {
            if let Some(delay) = interception.after_reset {
                let _ = outcome_tx
                    .send(exchange.fail(Undelivered::Reset, "fails, but is still on its way").await);
                exchange.sim.sleep(delay).await;
                let _ = exchange.handle(accept, delay).await;
            } else {
                let _ = outcome_tx.send(exchange.run(accept, interception).await);
            }
        });
        outcome
    }

    /// Starts a task of the program in the process of an agent, or outside of the cluster.
    pub(super) fn spawn_at(
        &self,
        agent: Option<usize>,
        location: &'static Location<'static>,
        task: BoxFuture<'static, ()>,
    ) -> ClientTask<()> {
        match agent {
            Some(agent) => {
                self.spawn_client(machine(agent), self.follow(Origin { agent, location }, || task))
            }
            None => self.spawn_client(HARNESS.machine, task),
        }
    }
}

/// A request and its answer.
struct Exchange {
    sim: Sim,
    /// `None` outside of the cluster.
    from: Option<usize>,
    request: Request,
}

impl Exchange {
    async fn run(self, accept: Accept, interception: Interception) -> Result<(), RemoteError> {
        let Request { receiver, to, .. } = &self.request;
        let Interception { mut hold, lost_answer, .. } = interception;
        let network = self.sim.cluster().network();

        // A request that a fault holds back has left its sender, so a cut behind it doesn't matter.
        let sent_at = self.sim.now();
        if let Some(hold) = &mut hold {
            hold.released().await;
        } else if let Err(loss) = network.carry(self.from, *to).await {
            return self.fail(loss, &format!("{REQUEST_LOST} {receiver}")).await;
        }

        let outcome = self.handle(accept, self.sim.now() - sent_at).await;
        drop(hold);

        match network.carry(*to, self.from).await.err().or(lost_answer) {
            Some(loss) if outcome.is_ok() => self.fail(loss, ANSWER_LOST).await,
            Some(loss) => self.fail(loss, "gets no answer").await,
            None => outcome,
        }
    }

    async fn handle(&self, accept: Accept, delay: Duration) -> Result<(), RemoteError> {
        let Request { receiver, to, location, .. } = &self.request;
        let Some(handler) = accept(&self.sim) else {
            self.note(&format!("is refused: {receiver} doesn't run, or has not called `serve`"));
            return Err(RemoteError::Refused);
        };

        self.note(&format!("arrives at {receiver} after {delay:.1?}"));
        let arrived_at = self.sim.now();
        if self.sim.spawn_at(*to, location, handler).await.is_err() {
            self.note(&format!("is unfinished: {receiver} has crashed, or the handler has panicked"));
            return Err(RemoteError::NoAnswer);
        }

        // After a pause or a sleep, its effect comes among the steps of other requests.
        if self.sim.now() > arrived_at {
            self.note(&format!("is done at {receiver}"));
        }
        Ok(())
    }

    async fn fail(&self, loss: Undelivered, event: &str) -> Result<(), RemoteError> {
        self.note(event);
        if loss == Undelivered::Silent {
            self.sim.sleep(SILENCE).await;
        }
        Err(RemoteError::NoAnswer)
    }

    fn note(&self, event: &str) {
        self.sim.record_note_of(self.from, format!("`{}` {event}", self.request.what), self.request.location);
    }
}
