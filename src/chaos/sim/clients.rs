//! Starts the clients of a workload in the processes of the agents.

use std::{
    future::Future,
    panic::Location,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::sync::oneshot;

use super::Sim;
use crate::{
    Agent,
    chaos::{environment::machine, unsimulated::Origin},
    runtime::{self, simulation},
};

/// The pause before a client that ended is started again.
const RESPAWN_DELAY: Duration = Duration::from_millis(200);

impl Sim {
    /// Runs a client in the process of an agent. The client is paused when the agent is, uses the agent's clock, and is
    /// dropped when the process ends, or [leaked](crate::chaos::FaultPlan#destructors). If there is no process, it is dropped at once.
    /// It can [use tokio](Self#tokio).
    #[track_caller]
    pub fn spawn_on<F>(&self, agent: usize, client: F) -> ClientTask<F::Output>
    where
        F: Future + 'static,
    {
        let origin = Origin { agent, location: Location::caller() };
        self.spawn_client(machine(agent), self.follow(origin, || client))
    }

    pub(super) fn spawn_client<F: Future + 'static>(
        &self,
        machine: usize,
        client: F,
    ) -> ClientTask<F::Output> {
        let (output_tx, output_rx) = oneshot::channel();
        let process = self.shared.executor.process(machine);
        self.shared.executor.spawn(process, async move {
            if let Ok(output) = simulation::catch_panic(client).await {
                let _ = output_tx.send(output);
            }
        });
        ClientTask(output_rx)
    }

    /// Runs a client in the process of an agent, and runs it again whenever it or the process has ended, until the run is
    /// [finished](Self::finished). Then it is dropped. It isn't started on an agent that stops or has stopped. Its
    /// [tasks of tokio](Self#tokio) end only with the process, unless it keeps them in a `JoinSet`.
    #[track_caller]
    pub fn respawn_on<F, Fut>(&self, agent: usize, client: F)
    where
        F: Fn(Agent) -> Fut + 'static,
        Fut: Future<Output = ()> + 'static,
    {
        let (sim, origin) = (self.clone(), Origin { agent, location: Location::caller() });
        self.spawn(async move {
            let respawn = async {
                loop {
                    let handle = sim.ready(agent).await;
                    if sim.may_start_on(&handle) {
                        let client = sim.follow(origin, || client(handle.clone()));
                        let client_sim = sim.clone();
                        let until_finished = async move {
                            // A stop may have begun before the first poll, above all in a paused process.
                            if client_sim.may_start_on(&handle) {
                                runtime::select2(client_sim.finished(), client).await;
                            }
                        };
                        let _ = sim.spawn_client(machine(agent), until_finished).await;
                    } else {
                        // The handle must not keep the agent beyond its process.
                        drop(handle);
                    }
                    sim.sleep(RESPAWN_DELAY).await;
                }
            };
            runtime::select2(sim.finished(), respawn).await;
        });
    }

    /// Lets the processes of two agents see each other's end, as on one machine. So each of them frees the other's leases that
    /// [end with their process](crate::leases::LeaseRequest::ends_with_process). Without this, only the next start of the same agent does.
    ///
    /// Their clocks, disks and links stay their own. For a third agent, call it again with the same `beside`.
    pub fn share_wills(&self, agent: usize, beside: usize) {
        crate::will::simulated::share_folder(machine(agent), machine(beside));
    }

    /// A real program ends with its agent. Only the simulation's own clients go on, to test the calls of a stopped agent.
    fn may_start_on(&self, agent: &Agent) -> bool {
        self.has_own_clients || !agent.is_recalling() && agent.stopped().now_or_never().is_none()
    }
}

/// The output of a client that runs in the process of an agent. The client continues if this is dropped.
#[derive(Debug)]
#[must_use = "it has the output of the client"]
pub struct ClientTask<T>(oneshot::Receiver<T>);

/// The client ended with its agent's process, or panicked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the client ended with its agent's process")]
pub struct ClientTaskEnded;

impl<T> Future for ClientTask<T> {
    type Output = Result<T, ClientTaskEnded>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = self.0.poll_unpin(cx);
        if polled.is_pending() {
            simulation::count_own_wait();
        }
        polled.map_err(|_| ClientTaskEnded)
    }
}
