//! A simulated run: a cluster, and a script that uses it.

mod clients;
mod program;
mod remote;
mod requests;
mod run;

use std::{
    cell::RefCell, collections::BTreeSet, fmt, future::Future, panic::Location, rc::Rc, sync::Arc,
    time::Duration,
};

pub use self::{
    clients::{ClientTask, ClientTaskEnded},
    program::note,
    remote::{Remote, RemoteError},
};
pub(super) use self::{
    requests::is_note_of_loss,
    run::{Abort, Outcome},
};
use super::{
    builder::SimBuilder,
    environment::{Failpoints, NemesisOp, SimCluster, machine},
    executor::{Executor, HARNESS, MachineState, Rng, RunError},
    history::{History, RecordedNote},
    recorder::Recorder,
    trace::{TRACE_EVENTS_MAX, Trace, TraceEvent, Tracer},
    unsimulated::Detector,
};
use crate::{
    Agent, AgentBuilder, Lease,
    runtime::{self, clock, simulation, watch},
    types::{Mode, Moment, NodeId},
};

/// The maximum time for founding the cluster.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);

/// A simulated cluster, as the script of a run uses it. Clones are the same cluster.
///
/// The script and its [clients](Self::spawn_on) can await agents, leases, and the timers, tasks and channels of [tokio](#tokio).
/// Sockets and other threads [fail the run](#what-fails-a-run), so send requests through a [`Remote`]. No fault hits a channel.
/// [The module](crate::chaos#testing-your-program) has a complete test.
///
/// ```
/// use leasehold::chaos::{NemesisOp, Sim};
/// use std::time::Duration;
///
/// let report = Sim::builder().seed(7).agents(3).run(|sim| async move {
///     let lease = sim.ready(0).await.acquire("orders.db").await.unwrap();
///     sim.nemesis(NemesisOp::Isolate(0));
///     lease.lost().await;
///     sim.nemesis(NemesisOp::Rejoin(0));
///     sim.ready(1).await.acquire("orders.db").await.unwrap().token() > lease.token()
/// });
/// assert!(report.unwrap().value);
/// ```
///
/// # What runs in simulated time
///
/// Leases, elections, watches, shards, fences and [`Access`](crate::write_leases::Access) do, and so do the channels and locks of
/// `tokio::sync` between the tasks of the workload.
///
/// `Access` works with [`RaftLease`](crate::write_leases::RaftLease), [`LocalLease`](crate::write_leases::LocalLease), a file, and a provider of your
/// own that uses nothing from the next table. All agents of a run share one set of local leases, so a `LocalLease` can
/// stand in for a database. [`SystemClock`](crate::time::SystemClock) shows the true simulated time. So the faults of an
/// agent's clock for leases affect only the guards of `RaftLease`.
///
/// A [watchdog](crate::leases::LeaseRequest::watchdog) crashes the simulated process that has acquired its lease. For a lease of the
/// script, it crashes the process on the machine of the lease's agent or client, and the script goes on.
///
/// # Tokio
///
/// The script and each agent's process have a runtime of their own. So `tokio::time`, `tokio::spawn`, `JoinSet` and cancellation
/// tokens work in simulated time, also inside of other crates.
///
/// - A task or timer belongs to the process that has made it, so make it inside of the client's `async` block. It follows that
///   machine's clock, and is paused and [killed](super::FaultPlan#destructors) with the agent. No fault hits the tasks of the
///   script.
/// - A timer fires up to 2 ms late, and the first timer of a process up to 5 ms.
/// - After a pause, the seed decides whether due timers or the loss of a lease come first. If the lease has run out meanwhile,
///   [`Lease::guard`] can poll work once more that became due before that, as in a process that is paused inside of `guard`. Your
///   own `select!` on [`Lease::lost`] doesn't, so use a [`Remote`] for its writes.
/// - A panic in a task fails the run with its line, even if the program catches it.
/// - A `Sim` isn't `Send`, so a task makes its notes with [`note`](super::note()).
/// - Under `#[tokio::test]`, a second thread polls the tasks. The run is the same as under `#[test]`, but slower.
///
/// # What fails a run
///
/// Anything that waits for real time fails the run, under `#[test]` and under `#[tokio::test]`. The report has the cause
/// and the remedy.
///
/// | fails the run | use instead |
/// | --- | --- |
/// | `spawn_blocking`, `tokio::fs`; in a task, `block_in_place` and `block_on` | a direct call, and a sleep for its duration |
/// | `spawn_local` outside of the client's own `LocalSet`; the `Handle` of the test's runtime | `tokio::spawn`, [`spawn_on`](Self::spawn_on) |
/// | a loop that yields and never waits, so that no time passes | a sleep in the loop |
/// | tokio's sockets, signals and child processes, also in providers such as Redis | a [`Remote`], or `leasehold chaos exec` |
/// | `yield_now` outside of a spawned task, where it would wait for the test's runtime | a sleep, or a `#[test]` without a runtime |
/// | a wake from another thread | [`spawn_on`](Self::spawn_on) |
/// | on Linux, a wait until the end, while an unnamed thread that the workload has started still runs | [`spawn_on`](Self::spawn_on) |
/// | a client whose waits for tokio's channels, locks and timers never end, while the test's runtime has tasks | [`spawn_on`](Self::spawn_on) for those tasks, or a `#[test]` without a runtime |
///
/// # What the simulation can't detect
///
/// - `std::time::Instant::now`, `SystemTime::now`, `std::thread::sleep` and blocking I/O use real time, and take no simulated time.
///   For tokio, a deadline from that `Instant` has long passed.
///   Use `tokio::time`, [`now`](Self::now), [`wall_unix_ms`](Self::wall_unix_ms) and [`sleep`](Self::sleep).
/// - A timer, socket or thread from before the run is detected only if it wakes a client during the run. A thread that wakes a task
///   of tokio may be missed.
/// - Faults hit only at awaits. So a write to a plain value is never late, unless a sleep comes between the check and the write.
/// - A loop that never yields hangs the run. In a client, an await that is ready doesn't yield.
/// - `tokio::time::advance` and `resume` separate tokio's clock from the machine's.
/// - If your program replaces the panic hook after the first run, only the `JoinHandle` of a task shows its panic.
/// - A wait for a task of the test's runtime may be missed if the wait has a timeout, or if the client has already
///   received a message or spawned a task.
///
/// Let your check assert progress: that finds a client that still waits.
///
/// # When a replay differs
///
/// A run follows from its seed only if the workload does.
///
/// | makes runs differ | use instead |
/// | --- | --- |
/// | `select!`, which polls its branches in random order | `biased;` as its first line, or `--cfg tokio_unstable` |
/// | the order of a `HashMap` or `HashSet` | `BTreeMap`, `BTreeSet` |
/// | tokio's `watch`, which wakes its receivers in random order | `Notify`, a channel for each receiver, or `--cfg tokio_unstable` |
/// | tokio's `Instant` of another process or of the script | durations, [`now`](Self::now), [`SystemClock`](crate::time::SystemClock) |
/// | the ids of tokio's tasks, and the order in which a crash runs the destructors of several tasks | a plan [without destructors](super::FaultPlan#destructors) |
/// | random numbers and ids | [`random_below`](Self::random_below), [`random_duration`](Self::random_duration); in a task, a generator with a seed from `random_below` |
/// | files and statics that outlive a run | new files and values inside the workload |
///
/// With `RUSTFLAGS="--cfg tokio_unstable"`, tokio draws its random numbers from the seed. Under `#[tokio::test]`, that holds only in
/// spawned tasks.
///
/// The failure is real all the same. If the replays fail in the same way, its report still has the faults that it needs, and the
/// time from which they fail. Otherwise it describes the first run, with all of its faults.
#[derive(Clone)]
pub struct Sim {
    shared: Rc<Shared>,
    /// Whether the clients that this clone starts are the simulation's own.
    has_own_clients: bool,
}

struct Shared {
    executor: Executor,
    detector: Rc<Detector>,
    program: program::ProgramState,
    tracer: Tracer,
    recorder: Recorder,
    cluster: SimCluster,
    seed: u64,
    workload_rng: RefCell<Rng>,
    phase: watch::Sender<Phase>,
}

/// How far a run has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Faults,
    Calm,
    Finished,
}

/// The result of a run.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Report<T> {
    /// The seed of the run.
    pub seed: u64,
    /// The output of the script.
    pub value: T,
    /// All events. Every run with this seed has the same hash.
    pub trace: Trace,
    /// The history for the checkers.
    #[doc(hidden)]
    pub history: Box<History>,
    /// The simulated time that the run took.
    pub simulated: Duration,
    /// The number of polls of tasks.
    pub polls: u64,
}

/// A run that failed.
#[derive(Clone)]
#[non_exhaustive]
pub struct SimError {
    /// The seed of the run.
    pub seed: u64,
    /// The reason.
    pub kind: SimErrorKind,
    /// All events up to the failure.
    pub trace: Trace,
    /// The history for the checkers, up to then.
    #[doc(hidden)]
    pub history: Box<History>,
}

crate::error::readable_debug!(SimError);

/// The reason of a [`SimError`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SimErrorKind {
    /// Tasks of the agents, of [`Sim::spawn_on`] or of tokio panicked.
    #[error("a task panicked: {}", .0.join("; "))]
    Panicked(
        /// The machine and the message of each panic.
        Vec<String>,
    ),
    /// The run could not continue, or did not end.
    #[error("the run is stuck: {0}")]
    Stuck(
        /// Details.
        String,
    ),
    /// The agents did not bootstrap a cluster.
    #[error("the agents did not bootstrap a cluster within {BOOTSTRAP_TIMEOUT:?}: {0}")]
    NotBootstrapped(
        /// The errors of the agents.
        String,
    ),
    /// The workload used something that the simulation can't run, such as a socket or another thread.
    #[error("not simulated: {0}")]
    NotSimulated(
        /// The cause and the remedy.
        String,
    ),
}

impl fmt::Display for SimError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}: {}", self.seed, self.kind)
    }
}

impl std::error::Error for SimError {}

impl From<RunError> for SimErrorKind {
    fn from(error: RunError) -> Self {
        Self::Stuck(error.to_string())
    }
}

impl Sim {
    /// The address of the [load balancer](NemesisOp::Balancer).
    pub const BALANCER: &'static str = super::environment::BALANCER;

    /// Settings for a run.
    pub fn builder() -> SimBuilder {
        SimBuilder::new()
    }

    /// Starts all founders and waits until they are ready.
    fn bootstrap_cluster(&self) -> Result<(), SimErrorKind> {
        let cluster = self.cluster();
        (0..cluster.founders()).for_each(|agent| cluster.start(agent));
        let all_ready = async {
            cluster.init_with_hints().await;
            for agent in 0..cluster.founders() {
                let _ = cluster.ready(agent).await;
            }
        };
        if self.shared.executor.run(runtime::timeout(BOOTSTRAP_TIMEOUT, all_ready))?.is_ok() {
            return Ok(());
        }
        let error_of = |agent| cluster.start_error(agent).map(|error| format!("agent {agent}: {error}"));
        let errors: Vec<String> = (0..cluster.count()).filter_map(error_of).collect();
        Err(SimErrorKind::NotBootstrapped(errors.join("; ")))
    }

    /// The number of agents. They are numbered from 0: first the founders, then the [spares](SimBuilder::spares).
    #[must_use]
    pub fn agents(&self) -> usize {
        self.cluster().count()
    }

    /// The number of agents that found the cluster.
    #[must_use]
    pub fn founders(&self) -> usize {
        self.cluster().founders()
    }

    /// The agent, if it is ready.
    #[must_use]
    pub fn agent(&self, agent: usize) -> Option<Agent> {
        self.cluster().agent(agent)
    }

    /// The agent, as soon as it is ready. Cancel-safe.
    pub async fn ready(&self, agent: usize) -> Agent {
        simulation::own_wait(self.cluster().ready(agent)).await
    }

    /// The agent, also while it starts: for [`Agent::waiting_for`] and [`Agent::init`]. `None` until its port is open.
    #[must_use]
    pub fn handle(&self, agent: usize) -> Option<Agent> {
        self.cluster().handle(agent)
    }

    /// A [`Client`](crate::Client) on the machine of this agent, with its clock and its links. It connects to the other
    /// founders, or to the DNS name if the agent [discovers](SimBuilder::discover) the others. Connect and use it in
    /// [`spawn_on`](Self::spawn_on) of the same agent, or in the script if it shall outlive all agents.
    pub fn client(&self, agent: usize, name: &str) -> crate::ClientBuilder {
        self.cluster().client(agent, name)
    }

    /// Why the last start of the agent failed. `None` while it starts, and after it started.
    #[must_use]
    pub fn start_error(&self, agent: usize) -> Option<String> {
        self.cluster().start_error(agent)
    }

    /// Changes the list of founders that the agent gets, from its next start on. The agent fails to start if it
    /// may vote, and the list lacks it.
    pub fn set_founders(&self, agent: usize, founders: impl IntoIterator<Item = usize>) {
        self.cluster().set_founders(agent, founders.into_iter().collect());
    }

    /// Lets the agent [discover](SimBuilder::discover) the others, from its next start on. Without `expect`, a new cluster
    /// needs [`Agent::init`].
    pub fn set_discovery(&self, agent: usize, expect: Option<usize>) {
        self.cluster().set_discovery(agent, expect);
    }

    /// Changes other settings of the agent, from its next start on. Replaces the function of an earlier call.
    pub fn configure(&self, agent: usize, change: impl Fn(AgentBuilder) -> AgentBuilder + 'static) {
        self.cluster().configure(agent, Rc::new(change));
    }

    /// Starts the agent as a release that knows the format versions up to this one, from its next start on. Below 5, it only
    /// talks to agents with the same version, which is enough to write old data.
    #[cfg(feature = "test-support")]
    pub fn set_format_version(&self, agent: usize, version: u8) {
        self.cluster().set_format_version(agent, version);
    }

    /// Gives the agent the name of another one, from its next start on, as if its machine replaced the other's.
    pub fn copy_name(&self, agent: usize, from: usize) {
        self.cluster().copy_name(agent, from);
    }

    /// Resolves when the [fault time](SimBuilder::fault_time) is over and all faults are undone. Cancel-safe.
    pub async fn healed(&self) {
        self.reached(Phase::Calm).await;
    }

    /// Resolves when the [calm time](SimBuilder::calm_time) after [`healed`](Self::healed) is over, too. Return the workload's result
    /// then. To find the moment of a failure, [`run_seeds`](super::run_seeds) lets both resolve early. Cancel-safe.
    pub async fn finished(&self) {
        self.reached(Phase::Finished).await;
    }

    async fn reached(&self, phase: Phase) {
        let mut present = self.shared.phase.subscribe();
        // The sender lives as long as `self`.
        let _ = present.wait_for(|present| *present >= phase).await;
    }

    /// Records for the checkers that a client on this agent got a lease. The recorder observes from now on whether the
    /// client still holds it. Returns a number for [`record_loss`](Self::record_loss) and
    /// [`record_release`](Self::record_release). A lease on a set counts for every name that it covers.
    #[doc(hidden)]
    pub fn record_tenure(&self, agent: usize, lease: &Arc<Lease>, mode: Mode) -> usize {
        self.trace_note(format!("agent {agent} has {} with {}", lease.name(), lease.token()));
        self.recorder().record_tenure(
            agent,
            lease,
            mode,
            self.shared.executor.current().machine == machine(agent),
        )
    }

    /// The same for a client that asks for a loss every few seconds, and records every loss and release.
    pub(super) fn record_full_tenure(&self, agent: usize, lease: &Arc<Lease>, mode: Mode) -> usize {
        let number = self.record_tenure(agent, lease, mode);
        self.recorder().write(|history| history.tenures[number].is_fully_recorded = true);
        number
    }

    /// Records that the holder got this reason for the loss of its lease.
    #[doc(hidden)]
    pub fn record_loss(&self, tenure: usize, reason: crate::expiry::holder::LossReason) {
        self.recorder().record_loss(tenure, reason);
    }

    /// Records that the holder is about to release the lease, to transfer it, or to drop it.
    #[doc(hidden)]
    pub fn record_release(&self, tenure: usize) {
        self.recorder().record_release(tenure);
    }

    /// Waits for this time. The script vouches that the cluster grants meanwhile, to every program that runs, so each loop must make
    /// [progress](super::check::l14).
    #[doc(hidden)]
    pub async fn expect_progress(&self, span: Duration) {
        let from = self.now();
        self.sleep(span).await;
        self.recorder().write(|history| history.loops.granting.push(from..self.now()));
    }

    pub(crate) fn failpoints(&self) -> &Failpoints {
        self.cluster().failpoints()
    }

    /// The voters, if this agent leads and is certain of them.
    pub(crate) fn settled_voters(&self, agent: usize) -> Option<BTreeSet<NodeId>> {
        let handle = self.agent(agent)?;
        let runs = self.shared.executor.machine_state(machine(agent)) == MachineState::Running;
        runs.then(|| self.shared.executor.run_as(machine(agent), || handle.settled_voters())).flatten()
    }

    pub(crate) fn cluster(&self) -> &SimCluster {
        &self.shared.cluster
    }

    pub(crate) fn recorder(&self) -> &Recorder {
        &self.shared.recorder
    }

    /// Starts a task of the harness, which no fault affects.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.shared.executor.spawn(HARNESS, task);
    }

    /// Whether the agent has a process, running or paused.
    #[must_use]
    pub fn has_process(&self, agent: usize) -> bool {
        self.cluster().has_process(agent)
    }

    /// Whether the agent has a process that is neither ready nor failed to start.
    #[must_use]
    pub fn is_starting(&self, agent: usize) -> bool {
        self.has_process(agent) && self.agent(agent).is_none() && self.start_error(agent).is_none()
    }

    /// How often the agent was started.
    #[must_use]
    pub fn starts(&self, agent: usize) -> u32 {
        self.cluster().starts(agent)
    }

    /// Performs an operation of the nemesis now.
    pub fn nemesis(&self, op: NemesisOp) {
        self.recorder().record_op(&op);
        if let NemesisOp::Resume(agent) = op {
            self.handle_resume(machine(agent));
        }
        self.cluster().nemesis(&op);
    }

    /// Waits, by the clock of the agent in whose process this is called, otherwise by the true time. Cancel-safe.
    pub async fn sleep(&self, duration: Duration) {
        runtime::sleep(duration).await;
    }

    /// The true time since the start of the run.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.shared.tracer.now()
    }

    /// The reading of the agent's clock for leases.
    #[must_use]
    pub fn clock(&self, agent: usize) -> Moment {
        self.shared.executor.clocks().leases(machine(agent))
    }

    /// The wall clock of the machine on which this is called, in milliseconds since 1970.
    #[must_use]
    pub fn wall_unix_ms(&self) -> u64 {
        clock::wall_unix_ms()
    }

    /// The seed of the run.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.shared.seed
    }

    /// A random number below `end`, or 0 if `end` is 0.
    #[must_use]
    pub fn random_below(&self, end: u64) -> u64 {
        self.shared.workload_rng.borrow_mut().below(end)
    }

    /// A random duration between these two.
    #[must_use]
    pub fn random_duration(&self, least: Duration, most: Duration) -> Duration {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.shared.workload_rng.borrow_mut().between(nanos(least), nanos(most)))
    }

    /// Records a step of the workload, with its time, its agent and the line of the call. The report and the timeline of a
    /// [failure](super::Failure) show the notes around the violation. A note is also in the trace, and in its hash.
    #[track_caller]
    pub fn note(&self, text: impl Into<String>) {
        self.record_note(text.into(), Location::caller());
    }

    fn record_note(&self, text: String, location: &'static Location<'static>) {
        let agent = self.shared.executor.current().machine.checked_sub(machine(0));
        self.record_note_of(agent, text, location);
    }

    fn record_note_of(&self, agent: Option<usize>, text: String, location: &'static Location<'static>) {
        let note = RecordedNote { at: self.now(), agent, text, location };
        self.trace_note(note.text.clone());
        self.recorder().write(|history| {
            if history.notes.len() == TRACE_EVENTS_MAX {
                history.notes.pop_front();
            }
            history.notes.push_back(note);
        });
    }

    /// Adds a note of the simulation itself to the trace.
    pub(crate) fn trace_note(&self, text: String) {
        self.shared.tracer.note(TraceEvent::Note(text));
    }

    /// The trace so far.
    #[must_use]
    pub fn trace(&self) -> Trace {
        self.shared.tracer.trace(self.shared.executor.schedule_hash())
    }
}

impl fmt::Debug for Sim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sim")
            .field("seed", &self.shared.seed)
            .field("now", &self.now())
            .finish_non_exhaustive()
    }
}
