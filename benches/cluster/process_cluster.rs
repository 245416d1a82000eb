//! A cluster with one process for each agent, as users run it.
//!
//! The benchmark starts itself again with [`AGENT_ARG`] as its first argument. Such a process is one agent, and a
//! [worker] of the harness.

use std::{
    fs, mem,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use harness::{
    Network,
    usage::{resident_mib, wakeups},
    worker::{self, Worker},
};
use leasehold::settings::Timing;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::{
    agent_commands::AgentCommands,
    clients::Access,
    local_cluster::{agent_builder, free_addresses},
};

/// The first argument of an agent's process.
pub(crate) const AGENT_ARG: &str = "--one-agent";

/// How the agents find each other.
#[derive(Clone, Copy, serde::Serialize, serde::Deserialize)]
enum Forming {
    Founders,
    Discovery { ttl_max: Duration },
}

fn timing_of(name: &str) -> Timing {
    match name {
        "fast_lan" => Timing::fast_lan(),
        "wan" => Timing::wan(),
        _ => Timing::default(),
    }
}

/// The main function of an agent's process.
pub(crate) fn run_agent(args: &[String]) {
    let [at, addresses, folder, timing, access, forming] = args else {
        panic!("expected {AGENT_ARG} AT ADDRESSES FOLDER TIMING ACCESS FORMING, got {args:?}")
    };
    let lines = worker::commands();
    let addresses: Vec<String> = addresses.split(',').map(str::to_owned).collect();
    let folder = (folder != "-").then(|| PathBuf::from(folder));
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    let at = at.parse().expect("a number");
    let access: Access = serde_json::from_str(access).expect("the access for clients");

    let builder = match serde_json::from_str::<Forming>(forming).expect("a way to form the cluster") {
        Forming::Founders => agent_builder(at, &addresses, folder.as_deref(), timing_of(timing)),
        Forming::Discovery { ttl_max } => crate::agents::agent_builder(at, &addresses, ttl_max),
    };
    let agent = runtime.block_on(access.agent(builder, &format!("agent-{at}")).start()).expect("an agent");
    worker::respond("ready");

    let mut commands = AgentCommands::new(agent);
    for line in lines {
        worker::respond(runtime.block_on(commands.execute(&line)));
    }
}

/// One agent's process.
struct AgentProcess(Worker);

impl AgentProcess {
    fn send(&mut self, command: &str) {
        self.0.send(command).expect("a running agent");
    }

    fn receive(&mut self) -> String {
        self.0.receive_line().expect("a running agent")
    }

    /// Sends a command and waits for the response.
    fn call(&mut self, command: &str) -> String {
        self.send(command);
        self.receive()
    }

    fn kill(&mut self) {
        self.0.process.kill();
    }
}

/// The CPU time and memory that a process has used so far.
#[derive(Clone, Copy, serde::Serialize, serde::Deserialize)]
pub(crate) struct Usage {
    pub(crate) cpu_seconds: f64,
    pub(crate) resident_mib: f64,
    pub(crate) wakeups: u64,
}

impl Usage {
    /// The clock counts nanoseconds and includes threads that have ended. `/proc` has only one of the two at a time.
    pub(crate) fn of_this_process() -> Self {
        let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
        let resident_mib = resident_mib(std::process::id()).expect("/proc");
        let wakeups = wakeups(std::process::id()).expect("/proc");
        Self { cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9, resident_mib, wakeups }
    }
}

/// A cluster with one process for each agent.
pub(crate) struct ProcessCluster {
    addresses: Vec<String>,
    folder: Option<PathBuf>,
    timing: &'static str,
    access: Access,
    forming: Forming,
    processes: Vec<AgentProcess>,
    network: Option<Network>,
    /// A program and its arguments, which start each agent.
    wrapper: Vec<String>,
}

impl ProcessCluster {
    /// Starts three agents.
    pub(crate) fn start(folder: Option<&Path>, timing: &'static str) -> Self {
        Self::start_with(3, folder, timing, Access::default())
    }

    pub(crate) fn start_with(
        count: usize,
        folder: Option<&Path>,
        timing: &'static str,
        access: Access,
    ) -> Self {
        Self::start_at(free_addresses(count), None, folder, timing, access)
    }

    /// With a network, each agent runs on one of its hosts.
    pub(crate) fn start_at(
        addresses: Vec<String>,
        network: Option<Network>,
        folder: Option<&Path>,
        timing: &'static str,
        access: Access,
    ) -> Self {
        let folder = folder.map(Path::to_owned);
        Self { folder, timing, access, network, ..Self::in_memory(addresses) }.start_agents()
    }

    /// Starts three agents in memory under a program, such as valgrind. That slows them down, so they get longer election timeouts.
    #[cfg(feature = "instructions")]
    pub(crate) fn start_under(wrapper: Vec<String>) -> Self {
        Self { wrapper, timing: "wan", ..Self::in_memory(free_addresses(3)) }.start_agents()
    }

    /// Starts agents that discover each other, and keep their state in memory.
    pub(crate) fn start_with_discovery(count: usize, access: Access, ttl_max: Duration) -> Self {
        let forming = Forming::Discovery { ttl_max };
        Self { access, forming, ..Self::in_memory(free_addresses(count)) }.start_agents()
    }

    /// Founders that have not started.
    fn in_memory(addresses: Vec<String>) -> Self {
        Self {
            addresses,
            folder: None,
            timing: "default",
            access: Access::default(),
            forming: Forming::Founders,
            processes: Vec::new(),
            network: None,
            wrapper: Vec::new(),
        }
    }

    fn start_agents(mut self) -> Self {
        self.processes = (0..self.addresses.len()).map(|at| self.start_agent(at)).collect();
        for process in &mut self.processes {
            assert_eq!(process.receive(), "ready");
        }
        self
    }

    fn start_agent(&self, at: usize) -> AgentProcess {
        let folder =
            self.folder.as_ref().map_or_else(|| "-".to_owned(), |folder| folder.display().to_string());
        let mut command = Worker::command().expect("this program");
        if let Some(network) = &self.network {
            command = network.command(at, command.get_program());
        }
        if let Some((program, arguments)) = self.wrapper.split_first() {
            let agent = mem::replace(&mut command, Command::new(program));
            command.args(arguments).arg(agent.get_program());
        }
        command.args([AGENT_ARG, &at.to_string(), &self.addresses.join(","), &folder, self.timing]);
        command.arg(json!(self.access).to_string()).arg(json!(self.forming).to_string());
        // Some commands take many minutes.
        AgentProcess(Worker::start(&mut command, Duration::MAX).expect("a process"))
    }

    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    #[cfg(feature = "instructions")]
    pub(crate) fn process_ids(&self) -> impl Iterator<Item = u32> {
        self.processes.iter().map(|agent| agent.0.process.id())
    }

    /// Kills an agent with SIGKILL. After that, only methods for one of the other agents work.
    pub(crate) fn kill(&mut self, at: usize) {
        self.processes[at].kill();
    }

    /// Lets all agents run for only a tenth of each 100 ms, until the condition is true.
    pub(crate) fn throttle_until(&mut self, condition: impl Fn() -> bool) {
        while !condition() {
            self.processes.iter_mut().for_each(|agent| agent.0.process.pause().expect("a running agent"));
            thread::sleep(Duration::from_millis(90));
            self.processes.iter_mut().for_each(|agent| agent.0.process.resume().expect("a running agent"));
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Lets one agent execute a command, and returns the result.
    pub(crate) fn call<T: DeserializeOwned>(&mut self, at: usize, command: &str) -> T {
        self.send(at, command);
        self.receive(at)
    }

    /// Lets one agent start a command, so that others can execute theirs meanwhile.
    pub(crate) fn send(&mut self, at: usize, command: &str) {
        self.processes[at].send(command);
    }

    /// Waits for the result of the oldest command that was sent to this agent.
    pub(crate) fn receive<T: DeserializeOwned>(&mut self, at: usize) -> T {
        self.processes[at].0.receive().expect("a result")
    }

    /// Grants per second of one name. The tasks that wait for it are spread over all agents.
    pub(crate) fn handovers_per_second(&mut self, tasks: usize, duration: Duration) -> f64 {
        for (at, process) in self.processes.iter_mut().enumerate() {
            process.send(&format!("handovers {} {}", (tasks + at) / 3, duration.as_millis()));
        }
        self.processes.iter_mut().map(|process| process.receive().parse::<f64>().expect("a rate")).sum()
    }

    pub(crate) fn leader(&mut self) -> usize {
        loop {
            let is_leader = |process: &mut AgentProcess| process.call("is-leader") == "true";
            if let Some(at) = self.processes.iter_mut().position(is_leader) {
                return at;
            }
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Kills the leader with SIGKILL, and returns the time until another agent is granted a lease. Then starts the
    /// killed agent again.
    /// A silent leader is stopped instead, so its connections stay open.
    pub(crate) fn kill_leader(&mut self, round: usize, is_silent: bool) -> Duration {
        let leader = self.leader();
        let failover = self.fail_over(leader, round, is_silent);
        self.restart(leader);
        failover
    }

    /// The same, but the leader stays down.
    pub(crate) fn fail_over(&mut self, leader: usize, round: usize, is_silent: bool) -> Duration {
        let survivor = self.survivor(leader, round);
        // Makes the survivor connect to the leader.
        self.acquire_and_release(survivor, "bench/before");
        // Each round kills the leader at a different time between two heartbeats.
        thread::sleep(Duration::from_millis(400 + (round as u64 * 37) % 100));
        let start = Instant::now();
        if is_silent {
            self.processes[leader].0.process.pause().expect("a running agent");
        } else {
            self.processes[leader].kill();
        }
        self.acquire_and_release(survivor, &format!("bench/after/{round}"));
        start.elapsed()
    }

    /// The agent that waits for the next grant in this round of [`fail_over`](Self::fail_over).
    pub(crate) fn survivor(&self, leader: usize, round: usize) -> usize {
        let count = self.processes.len();
        (leader + 1 + round * 37 % (count - 1)) % count
    }

    /// Waits until this agent is granted the name.
    pub(crate) fn acquire_and_release(&mut self, at: usize, name: &str) {
        self.processes[at].call(&format!("acquire-and-release {name}"));
    }

    /// Kills an agent if it runs, starts it again, and waits until it is ready.
    pub(crate) fn restart(&mut self, at: usize) {
        self.processes[at].kill();
        self.processes[at] = self.start_agent(at);
        assert_eq!(self.processes[at].receive(), "ready");
    }

    /// Acquires this number of leases, which are renewed in the background: a third at each agent, or all at the
    /// leader.
    pub(crate) fn acquire_leases(&mut self, count: usize, ttl: Duration, at_all_agents: bool) {
        let leader = self.leader();
        let holders = if at_all_agents { vec![0, 1, 2] } else { vec![leader] };
        self.acquire_leases_at(&holders, count, ttl);
    }

    /// The same, divided among these agents.
    pub(crate) fn acquire_leases_at(&mut self, holders: &[usize], count: usize, ttl: Duration) {
        for at in holders {
            self.processes[*at].send(&format!("hold {} {}", count / holders.len(), ttl.as_millis()));
        }
        for at in holders {
            assert_eq!(self.processes[*at].receive(), "done");
        }
    }

    /// The number of leases that are still held.
    pub(crate) fn count_valid_leases(&mut self) -> usize {
        let count = |process: &mut AgentProcess| process.call("count-valid").parse::<usize>();
        self.processes.iter_mut().map(|process| count(process).expect("a number")).sum()
    }

    /// The usage of each process, the leader's first.
    pub(crate) fn usage(&mut self) -> Vec<Usage> {
        let (leader, count) = (self.leader(), self.processes.len());
        (0..count).map(|at| self.call((leader + at) % count, "usage")).collect()
    }
}

/// The size of all files in a directory and below it, in MiB.
pub(crate) fn folder_mib(folder: &Path) -> f64 {
    fn bytes(folder: &Path) -> u64 {
        let Ok(items) = fs::read_dir(folder) else { return 0 };
        let size = |item: fs::DirEntry| match item.metadata() {
            Ok(data) if data.is_dir() => bytes(&item.path()),
            Ok(data) => data.len(),
            Err(_) => 0,
        };
        items.flatten().map(size).sum()
    }
    bytes(folder) as f64 / 1024.0 / 1024.0
}
