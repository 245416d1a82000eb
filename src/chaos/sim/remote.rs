//! [`Remote`]: the other end of a program's own requests. `requests.rs` carries them.

use std::{
    fmt,
    future::Future,
    panic::Location,
    sync::{Arc, Mutex, Weak},
};

use futures_util::FutureExt as _;
use tokio::sync::oneshot;

use super::{Sim, program::with_sim, requests::Request};
use crate::runtime::{lock, simulation};

/// A value at the other end of the simulated network: a [service outside of the cluster](Sim::remote), such as your database, or
/// [your program at an agent](Sim::remote_on). Put it where the real program has its client for SQL, HTTP or gRPC. Clones are the
/// same, and tasks of tokio can use them.
///
/// ```
/// use leasehold::chaos::{NemesisOp, RemoteError, Sim};
/// use std::sync::{Arc, Mutex};
///
/// let report = Sim::builder().run(|sim| async move {
///     let worker = sim.remote_on(1);
///     worker.serve(Arc::new(Mutex::new(Vec::new())));
///     let assign = |job: u32| {
///         worker.call(format!("assign {job}"), move |jobs| async move { jobs.lock().unwrap().push(job) })
///     };
///
///     assert_eq!(sim.spawn_on(0, assign(1)).await.unwrap(), Ok(()));
///     sim.nemesis(NemesisOp::Isolate(0));
///     assert_eq!(sim.spawn_on(0, assign(2)).await.unwrap(), Err(RemoteError::NoAnswer));
/// });
/// report.unwrap();
/// ```
///
/// # Faults
///
/// A request runs at most once. Requests that are on their way together can overtake each other.
///
/// | fault | effect |
/// | --- | --- |
/// | a partition, a cut or lossy link, a [lost answer](crate::chaos::Fault::LostAnswer) | [`NoAnswer`](RemoteError::NoAnswer), at once or after 3 s |
/// | a slow link, a [late request](crate::chaos::Fault::LateRequest), a pause of the receiver | the call waits, so give it the timeout of your real client |
/// | a crash of the receiver | `NoAnswer` for the requests that it works on; later ones are [`Refused`](RemoteError::Refused) |
/// | a pause or a crash of the caller | the request still arrives |
///
/// A service outside of the cluster is never paused or killed, and an agent that is cut off from its peers still reaches it. Only
/// in some seeds, an [isolated](crate::chaos::Fault::Isolate) agent doesn't. The script calls from outside, too.
///
/// A [watchdog](crate::leases::LeaseRequest::watchdog) stops no request that is on its way. So for an embedded database, which ends with
/// its process, use a plain value, and sleep before each write.
pub struct Remote<S> {
    name: Arc<str>,
    /// `None` outside of the cluster.
    agent: Option<usize>,
    served: Arc<Mutex<Option<Served<S>>>>,
}

/// A task of the serving process owns the value, so that it ends with that process, even if it contains its own `Remote`.
struct Served<S> {
    value: Weak<S>,
    /// Dropping this ends that task.
    _owner: oneshot::Sender<()>,
    /// The number of the agent's start.
    start: Option<u32>,
}

/// Why a [call](Remote::call) has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RemoteError {
    /// The request has not run, and never will: no process [serves](Remote::serve) the `Remote`, or the call is outside of a run.
    #[error("the request was refused: the receiver doesn't run, or has not called `serve` since its start")]
    Refused,
    /// The request or its answer was lost, or the receiver has crashed. The request may have run, or may still run.
    #[error("the request got no answer, and may have run or still run; repeat it only if it is idempotent")]
    NoAnswer,
}

impl Sim {
    /// A service outside of the cluster, such as your database. Reports call it by this name. Keep a clone of the `Arc` for your check.
    #[must_use]
    #[track_caller]
    pub fn remote<S: Send + Sync + 'static>(&self, name: &str, value: Arc<S>) -> Remote<S> {
        let remote = Remote::new(self, name, None);
        remote.serve(value);
        remote
    }

    /// A new port of your program in the process of this agent, whose name is `agent-0`, `agent-1` and so on.
    /// It refuses requests until you call [`serve`](Remote::serve).
    ///
    /// ```no_run
    /// # use leasehold::{Agent, chaos::{Remote, Sim}};
    /// # use std::sync::Arc;
    /// # #[derive(Default)] struct Jobs;
    /// # async fn replica(agent: Agent, jobs: Arc<Jobs>, peers: Vec<Remote<Jobs>>) {}
    /// # fn workload(sim: Sim) {
    /// let peers: Vec<Remote<Jobs>> = (0..sim.agents()).map(|index| sim.remote_on(index)).collect();
    /// for index in 0..sim.agents() {
    ///     let peers = peers.clone();
    ///     sim.respawn_on(index, move |agent| {
    ///         let jobs = Arc::new(Jobs::default()); // each start has an empty memory
    ///         peers[index].serve(jobs.clone());
    ///         replica(agent, jobs, peers.clone())
    ///     });
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn remote_on<S: Send + Sync + 'static>(&self, agent: usize) -> Remote<S> {
        Remote::new(self, &format!("agent {agent}"), Some(agent))
    }

    /// The number of the agent's start, while it has a process.
    fn present_start(&self, agent: usize) -> Option<u32> {
        self.has_process(agent).then(|| self.starts(agent))
    }
}

impl<S: Send + Sync + 'static> Remote<S> {
    fn new(sim: &Sim, name: &str, agent: Option<usize>) -> Self {
        sim.aim().handle_remote(agent);
        Self { name: name.into(), agent, served: Arc::default() }
    }

    /// Gives this value to the requests that arrive from now on, until the agent's present process ends. So call it at each start of
    /// your client. Does nothing if the agent has no process.
    #[track_caller]
    pub fn serve(&self, value: Arc<S>) {
        let location = Location::caller();
        let agent = self.agent;
        let served = with_sim(move |sim| {
            let start = match agent {
                Some(agent) => Some(sim.present_start(agent)?),
                None => None,
            };
            let (owner, replaced) = oneshot::channel();
            let served = Served { value: Arc::downgrade(&value), _owner: owner, start };
            let own = simulation::own_wait(replaced).map(|_| drop(value));
            drop(sim.spawn_at(agent, location, own.boxed()));
            Some(served)
        });
        *lock(&self.served) = served.flatten();
    }

    /// Sends a request, and waits for its answer. `handler` runs at the other end, as a task of its own: it can sleep, use leases
    /// and make further calls.
    ///
    /// `what` describes the request in the report, beside the line of this call. Begin it with a verb, as in `"write 7"`: aimed
    /// faults tell the kinds of requests apart by that word and that line.
    ///
    /// The first poll sends the request. **After that, it can arrive although the future is dropped, or its process has ended.**
    ///
    /// # Errors
    /// [`RemoteError`] says whether the request may have run.
    #[track_caller]
    pub fn call<W, F, Fut>(
        &self,
        what: W,
        handler: F,
    ) -> impl Future<Output = Result<Fut::Output, RemoteError>> + Send + use<S, W, F, Fut>
    where
        W: Into<String>,
        F: FnOnce(Arc<S>) -> Fut + Send + 'static,
        Fut: Future<Output: Send + 'static> + Send + 'static,
    {
        let (answer_tx, answer) = oneshot::channel();
        let remote = self.clone();
        let accept = move |sim: &Sim| {
            let value = remote.served_value(sim)?;
            Some(async move { drop(answer_tx.send(handler(value).await)) }.boxed())
        };
        let request = Request {
            what: what.into(),
            location: Location::caller(),
            receiver: self.name.clone(),
            to: self.agent,
        };

        async move {
            let outcome = with_sim(|sim| sim.send(request, Box::new(accept))).ok_or(RemoteError::Refused)?;
            simulation::own_wait(outcome).await.unwrap_or(Err(RemoteError::NoAnswer))?;
            answer.await.map_err(|_| RemoteError::NoAnswer)
        }
    }

    fn served_value(&self, sim: &Sim) -> Option<Arc<S>> {
        let start = self.agent.and_then(|agent| sim.present_start(agent));
        lock(&self.served).as_ref().filter(|served| served.start == start)?.value.upgrade()
    }
}

impl<S> Clone for Remote<S> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), agent: self.agent, served: self.served.clone() }
    }
}

impl<S> fmt::Debug for Remote<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Remote").field("name", &self.name).finish_non_exhaustive()
    }
}
