//! [`Fleet`]: starts and stops replicas that use leases. A failure is reported with the events that led to it.

use std::{
    cell::RefCell, collections::BTreeMap, env, fmt::Write as _, io, ops::Deref, panic::AssertUnwindSafe,
    pin::pin, rc::Rc, time::Duration,
};

use futures_util::{
    FutureExt as _,
    future::{Either, join, join_all, select},
};
use leasehold::{
    Client, ClusterHandle, Lease,
    chaos::{InjectedBug, NemesisOp, Sim, SimBuilder, TraceEvent, check},
    members::ClusterId,
};
use tracing_subscriber::{Layer as _, filter::Targets, layer::SubscriberExt as _};

use super::observer::Observer;
use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

pub(super) const EXPECT: usize = 3;
pub(super) const TTL_MAX: Duration = Duration::from_secs(4);
/// The number of machines. The last two have no agents.
pub(super) const MACHINES: usize = 80;
pub(super) const CLIENT: usize = MACHINES - 1;
pub(super) const OTHER_CLIENT: usize = MACHINES - 2;
/// Without faults, all agents can acquire leases after this time, also if they have to form a new cluster.
const SETTLED_WITHIN: Duration = Duration::from_secs(30);
/// A process that isn't paused ends this long after `SIGTERM`, whatever the others do.
const STOPPED_WITHIN: Duration = Duration::from_secs(15);
/// No script takes this long, unless it waits for ever.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);
/// A level, such as `debug`. The agents' logs become a part of the report.
const LOG_VAR: &str = "LEASEHOLD_SIM_LOG";

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Storage {
    Memory,
    Disks,
}

/// The settings of a run.
#[derive(Clone, Copy)]
pub(super) struct Setup {
    pub(super) seed: u64,
    pub(super) storage: Storage,
    pub(super) bug: Option<InjectedBug>,
}

/// Runs a story with some seeds.
pub(super) fn tell(storage: Storage, story: impl AsyncFn(&Fleet) + Sync) {
    run_seeds(seeds(1, 30), |seed| Setup { seed, storage, bug: None }.run(&story));
}

impl Setup {
    /// Runs a script. The first line of the error is the reason.
    pub(super) fn run(self, script: impl AsyncFnOnce(&Fleet)) -> Result<(), String> {
        self.run_on(Sim::builder(), script)
    }

    /// The same for peers that have hints in place of DNS. A second fleet still has its name.
    pub(super) fn run_with_hints(self, script: impl AsyncFnOnce(&Fleet)) -> Result<(), String> {
        self.run_on(Sim::builder().hints(), script)
    }

    fn run_on(self, builder: SimBuilder, script: impl AsyncFnOnce(&Fleet)) -> Result<(), String> {
        let mut builder =
            builder.seed(self.seed).spares(MACHINES - EXPECT).discover(EXPECT).start_no_agents();
        if self.storage == Storage::Memory {
            builder = builder.in_memory();
        }
        if let Some(bug) = self.bug {
            builder = builder.inject_bug(bug);
        }
        let _log = env::var(LOG_VAR).ok().map(|level| {
            let lines =
                tracing_subscriber::fmt::layer().without_time().with_ansi(false).with_writer(|| LogWriter);
            let lines = lines.with_filter(
                Targets::new().with_target("leasehold", level.parse::<tracing::Level>().unwrap()),
            );
            tracing::subscriber::set_default(tracing_subscriber::registry().with(lines))
        });
        let report = builder.run(async |sim: Sim| {
            (0..MACHINES).for_each(|agent| sim.configure(agent, |builder| builder.ttl_max(TTL_MAX)));
            let fleet = Fleet { sim, storage: self.storage, state: Rc::default() };
            RUNNING.set(Some(fleet.clone()));
            let script = fleet.within(SCRIPT_TIMEOUT, "the script ends", script(&fleet));
            let panic = AssertUnwindSafe(script).catch_unwind().await.err().map(|payload| {
                let text = payload.downcast_ref::<&str>().map(|text| (*text).to_owned());
                text.or_else(|| payload.downcast_ref::<String>().cloned()).unwrap_or_default()
            });
            RUNNING.set(None);
            let violation = fleet.state.borrow_mut().violation.take();
            let has_second_fleet = !fleet.state.borrow().strangers.is_empty();
            let allows_two_clusters =
                has_second_fleet || fleet.observer(|observer| observer.allows_two_clusters);
            let has_separate_lists = fleet.observer(|observer| observer.has_separate_lists);
            (violation, panic, allows_two_clusters, has_separate_lists, fleet.report())
        });
        RUNNING.set(None);

        let report = report.map_err(|error| error.to_string())?;
        let (violation, panic, allows_two_clusters, has_separate_lists, events) = report.value;
        let second_cluster = check::l12(&report.history)
            .into_iter()
            .rfind(|found| !(has_separate_lists && found.text.contains("is only stopped")))
            .filter(|_| !allows_two_clusters);
        let reasons = Vec::from_iter(
            [violation, second_cluster.map(|found| found.to_string()), panic].into_iter().flatten(),
        );
        if reasons.is_empty() { Ok(()) } else { Err(format!("{} {events}", reasons.join("; "))) }
    }
}

thread_local! {
    static RUNNING: RefCell<Option<Fleet>> = const { RefCell::new(None) };
}

/// Adds the agents' logs to the events of the run on this thread.
struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(fleet) = RUNNING.with_borrow(Clone::clone) {
            fleet.tell(String::from_utf8_lossy(line).trim_end());
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Clones are the same fleet.
#[derive(Clone)]
pub(super) struct Fleet {
    sim: Sim,
    pub(super) storage: Storage,
    state: Rc<RefCell<State>>,
}

#[derive(Default)]
struct State {
    observer: Observer,
    /// The first rule that a grant has broken.
    violation: Option<String>,
    /// The leases that processes have lost although nobody stopped them.
    losses: Vec<String>,
    /// The agents whose present process got `SIGTERM`, with the time.
    stopping: BTreeMap<usize, Duration>,
    /// The agents of a second fleet.
    strangers: Vec<usize>,
    repeats_init: bool,
    /// Unlike the trace, these are not pushed out by messages.
    events: Vec<(Duration, String)>,
}

impl Deref for Fleet {
    type Target = Sim;

    fn deref(&self) -> &Sim {
        &self.sim
    }
}

impl Fleet {
    /// Adds an event to the report.
    pub(super) fn tell(&self, text: impl Into<String>) {
        self.state.borrow_mut().events.push((self.now(), text.into()));
    }

    /// Performs an operation of the nemesis, and adds it to the report.
    pub(super) fn apply(&self, op: NemesisOp) {
        self.tell(op.to_string());
        self.nemesis(op);
    }

    /// Starts replicas. Each holds a lease of its own, and competes for a common one.
    pub(super) fn start(&self, agents: impl IntoIterator<Item = usize>) {
        for agent in agents {
            self.state.borrow_mut().stopping.remove(&agent);
            self.apply(NemesisOp::Restart(agent));
            let fleet = self.clone();
            drop(self.spawn_on(agent, async move {
                let handle = fleet.ready(agent).await;
                fleet.tell(format!("agent {agent} is ready in {}", handle.status().cluster));
                fleet.use_leases(agent, &handle).await;
            }));
            if self.state.borrow().repeats_init {
                self.spawn_inits(agent);
            }
        }
    }

    /// Starts a second fleet, which uses no leases. The name of the first one lists those that are `stale`, too.
    pub(super) fn start_strangers(&self, agents: Vec<usize>, stale: Vec<usize>) {
        self.apply(NemesisOp::SecondFleet { agents: agents.clone(), stale });
        agents.iter().for_each(|agent| self.apply(NemesisOp::Restart(*agent)));
        self.state.borrow_mut().strangers = agents;
    }

    /// From now on, each replica gets `init` whenever it waits, as from a start script.
    pub(super) fn repeat_init(&self) {
        self.state.borrow_mut().repeats_init = true;
        self.running().into_iter().for_each(|agent| self.spawn_inits(agent));
    }

    fn spawn_inits(&self, agent: usize) {
        let fleet = self.clone();
        drop(self.spawn_on(agent, async move {
            loop {
                if let Some(handle) = fleet.handle(agent).filter(|it| it.waiting_for().is_some()) {
                    let _ = handle.init().await;
                }
                fleet.sleep(S).await;
            }
        }));
    }

    /// Lets DNS list these machines at their present addresses, also without a process.
    pub(super) fn keep_listed(&self, agents: Vec<usize>) {
        self.nemesis(NemesisOp::SecondFleet { agents: Vec::new(), stale: agents });
    }

    /// Sends `SIGTERM` to replicas.
    pub(super) fn stop(&self, agents: impl IntoIterator<Item = usize>) {
        for agent in agents {
            self.state.borrow_mut().stopping.entry(agent).or_insert(self.now());
            self.apply(NemesisOp::Stop(agent));
        }
    }

    /// Continues a paused replica. The time for its stop begins again.
    pub(super) fn resume(&self, agent: usize) {
        self.state.borrow_mut().stopping.entry(agent).and_modify(|since| *since = self.now());
        self.apply(NemesisOp::Resume(agent));
    }

    /// Ends replicas, with all their data.
    pub(super) fn wipe(&self, agents: impl IntoIterator<Item = usize>) {
        agents.into_iter().for_each(|agent| self.apply(NemesisOp::Wipe { agent, joins: false }));
    }

    /// Cuts all links between two groups of machines.
    pub(super) fn partition(&self, one: &[usize], other: &[usize]) {
        self.tell(format!("a partition between {one:?} and {other:?}"));
        for (one, other) in one.iter().flat_map(|one| other.iter().map(move |other| (*one, *other))) {
            self.nemesis(NemesisOp::Cut { from: one, to: other });
            self.nemesis(NemesisOp::Cut { from: other, to: one });
        }
    }

    /// The replicas that have a process, and got no `SIGTERM`.
    pub(super) fn running(&self) -> Vec<usize> {
        let state = self.state.borrow();
        (0..MACHINES)
            .filter(|agent| self.has_process(*agent) && !state.stopping.contains_key(agent))
            .filter(|agent| !state.strangers.contains(agent))
            .collect()
    }

    /// The replicas that got `SIGTERM`, and still have a process.
    pub(super) fn stopping(&self) -> Vec<usize> {
        self.state.borrow().stopping.keys().copied().filter(|agent| self.has_process(*agent)).collect()
    }

    /// Waits until the processes that got `SIGTERM` have ended.
    pub(super) async fn stopped(&self) {
        while let Some(agent) = self.stopping().first() {
            let since = self.state.borrow().stopping[agent];
            assert!(self.now() < since + STOPPED_WITHIN, "agent {agent} doesn't stop");
            self.sleep(20 * MS).await;
        }
    }

    /// Waits until all running replicas are in one cluster, and each has got a lease from it.
    pub(super) async fn settled(&self) -> ClusterId {
        self.settled_within(SETTLED_WITHIN).await
    }

    pub(super) async fn settled_within(&self, limit: Duration) -> ClusterId {
        let attempts = async {
            loop {
                let clusters = join_all(self.running().into_iter().map(|agent| self.probe(agent))).await;
                if let Some(cluster) =
                    clusters[0].filter(|_| clusters.iter().all(|other| *other == clusters[0]))
                {
                    return cluster;
                }
                self.sleep(200 * MS).await;
            }
        };
        self.within(limit, "all agents get leases from one cluster", attempts).await
    }

    /// The cluster that grants this replica a lease within a second.
    pub(super) async fn probe(&self, agent: usize) -> Option<ClusterId> {
        let fleet = self.clone();
        let probe = self.spawn_on(agent, async move {
            let handle = fleet.agent(agent)?;
            let request = handle.lease(&format!("probe/{agent}")).wait_at_most(S);
            fleet.observe(request.acquire().await.ok()?);
            Some(handle.status().cluster)
        });
        probe.await.ok().flatten()
    }

    /// The numbers of the agents that vote, according to this one.
    pub(super) fn voters(&self, agent: usize) -> Vec<usize> {
        let members = self.agent(agent).map(|agent| agent.status().members).unwrap_or_default();
        let voters = members.iter().filter(|member| member.voter);
        let mut voters: Vec<usize> =
            voters.map(|member| member.agent["agent-".len()..].parse().unwrap()).collect();
        voters.sort_unstable();
        voters
    }

    /// Fails if the future takes longer than this.
    pub(super) async fn within<T>(&self, limit: Duration, what: &str, future: impl Future<Output = T>) -> T {
        match select(pin!(future), pin!(self.sleep(limit))).await {
            Either::Left((output, _)) => output,
            Either::Right(_) => panic!("not within {limit:?}: {what}"),
        }
    }

    /// Fails if the condition doesn't become true in this time.
    pub(super) async fn until(&self, limit: Duration, what: &str, condition: impl Fn() -> bool) {
        let polls = async {
            while !condition() {
                self.sleep(50 * MS).await;
            }
        };
        self.within(limit, what, polls).await;
    }

    /// Waits until each of these agents gives this as the reason why it waits, has not started, or has stopped.
    pub(super) async fn all_say(&self, agents: &[usize], words: &str) {
        let reason = |agent: usize| {
            let handle = || self.handle(agent);
            self.start_error(agent).or_else(|| handle()?.waiting_for()).or_else(|| handle()?.status().stopped)
        };
        let all_do = || agents.iter().all(|agent| reason(*agent).is_some_and(|it| it.contains(words)));
        self.until(30 * S, &format!("{agents:?} say {words:?}"), all_do).await;
    }

    /// Starts replicas with this list of founders, and ends their present processes.
    pub(super) fn start_with_list(&self, agents: &[usize], list: &[usize]) {
        self.tell(format!("{agents:?} get the list {list:?}"));
        agents.iter().for_each(|agent| self.set_founders(*agent, list.iter().copied()));
        self.start(agents.iter().copied());
    }

    /// A client that outlives all agents.
    pub(super) async fn connect(&self, machine: usize) -> Client {
        let builder = self.client(machine, &format!("client-{machine}"));
        builder.connect_within(SCRIPT_TIMEOUT).connect().await.unwrap()
    }

    /// Runs a script while a client uses leases as the replicas do.
    pub(super) async fn with_client(&self, script: impl Future<Output = ()>) {
        let client = async { self.use_leases(CLIENT, &*self.connect(CLIENT).await).await };
        select(pin!(script), pin!(client)).await;
    }

    /// Checks a new lease against all others.
    pub(super) fn observe(&self, lease: Lease) -> Rc<Lease> {
        let lease = Rc::new(lease);
        // The check of a lease may write to the log, which needs the state.
        let mut observer = std::mem::take(&mut self.state.borrow_mut().observer);
        let result = observer.add(&lease);
        self.state.borrow_mut().observer = observer;
        if let Err(violation) = result
            && self.state.borrow().violation.is_none()
        {
            self.tell(&violation);
            self.state.borrow_mut().violation = Some(violation);
        }
        lease
    }

    pub(super) fn observer<T>(&self, use_it: impl FnOnce(&mut Observer) -> T) -> T {
        use_it(&mut self.state.borrow_mut().observer)
    }

    /// Fails if a surviving process has lost a lease, or a second cluster has granted one. Waits for a ttl first, so that
    /// every lease needs a renewal.
    pub(super) async fn assert_nothing_lost(&self) {
        self.sleep(TTL_MAX).await;
        let losses = self.state.borrow().losses.clone();
        assert!(losses.is_empty(), "survivors lost leases: {losses:?}");
        assert_eq!(self.observer(|observer| observer.clusters()), 1, "a new cluster was formed");
    }

    pub(super) fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.random_below(choices.len() as u64) as usize]
    }

    /// Fails if a process on one of these machines has lost a lease.
    pub(super) fn assert_leases_kept(&self, machines: &[usize]) {
        let losses = self.state.borrow().losses.clone();
        let is_theirs = |loss: &&String| {
            machines
                .iter()
                .any(|machine| loss.starts_with(&format!("own/{machine}-{}:", self.starts(*machine))))
        };
        assert_eq!(losses.iter().find(is_theirs), None, "a working cluster has lost a lease");
    }

    /// Never ends.
    async fn use_leases(&self, machine: usize, handle: &ClusterHandle) {
        let own = format!("own/{machine}-{}", self.starts(machine));
        let hold = async {
            loop {
                if let Ok(lease) = handle.acquire(&own).await {
                    let reason = self.observe(lease).lost().await.reason;
                    if !self.state.borrow().stopping.contains_key(&machine) {
                        self.tell(format!("{own} is lost: {reason:?}"));
                        self.state.borrow_mut().losses.push(format!("{own}: {reason:?}"));
                    }
                }
                self.sleep(200 * MS).await;
            }
        };
        let compete = async {
            loop {
                if let Ok(lease) = handle.acquire("common").await {
                    let lease = self.observe(lease);
                    select(pin!(lease.lost()), pin!(self.sleep(self.random_duration(MS, 2 * S)))).await;
                }
                self.sleep(self.random_duration(100 * MS, S)).await;
            }
        };
        join(hold, compete).await;
    }

    /// The events, and the state of each process.
    fn report(&self) -> String {
        let mut events = self.state.borrow().events.clone();
        let mut last_change = None;
        for (at, event) in self.trace().events {
            let is_news = match &event {
                TraceEvent::Reconfigured { index, voters, .. } => {
                    let change = Some((*index, voters.clone()));
                    std::mem::replace(&mut last_change, change.clone()) != change
                }
                TraceEvent::NotStarted { .. } | TraceEvent::Note(_) => true,
                _ => false,
            };
            events.extend(is_news.then(|| (at, event.to_string())));
        }
        events.sort_by_key(|(at, _)| *at);
        let mut report = format!("({:?}, at {:.3?})\n", self.storage, self.now());
        for (at, text) in events {
            writeln!(report, "{:9.3} {text}", at.as_secs_f64()).unwrap();
        }
        for (agent, handle) in (0..MACHINES).filter_map(|agent| Some((agent, self.handle(agent)?))) {
            let (status, voters, waits) = (handle.status(), self.voters(agent), handle.waiting_for());
            let (cluster, role, term) = (status.cluster, status.role, status.term);
            writeln!(
                report,
                "agent {agent}: {role:?} of {cluster}, term {term}, voters {voters:?}, waits: {waits:?}"
            )
            .unwrap();
        }
        report
    }
}
