//! How the costs of a fleet grow with its size. Each agent is a process, keeps its state in memory, and discovers the others.
//!
//! `--agents=3,50` measures these sizes instead of the usual ones.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    thread,
    time::{Duration, Instant, SystemTime},
};

use leasehold::{Agent, AgentBuilder};

use crate::{
    Options,
    agent_commands::Election,
    clients::Access,
    local_cluster::ClientLatency,
    meter::Meter,
    process_cluster::ProcessCluster,
    report::{Report, Samples},
};

const USUAL_SIZES: [usize; 3] = [3, 20, 100];
/// The smallest fleet that survives its leader.
const SIZE_MIN: usize = 3;
/// The library's default.
const VOTERS_MAX: usize = 5;
/// The default of 10 s would hide the time that a small fleet needs to form.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(3);
/// The library's default, which needs a bootstrap wait of the same length.
const TTL: Duration = Duration::from_secs(10);
/// The fleet whose leader goes silent while each agent holds a lease.
const HOLDERS: usize = 100;
const CONNECTIONS_PER_MEMBER_MAX: usize = 10;
/// A fleet that needs longer to start or to get its voters is stuck.
const PATIENCE: Duration = Duration::from_secs(180);

/// The builder of one agent of a fleet.
pub(crate) fn agent_builder(at: usize, addresses: &[String], ttl_max: Duration) -> AgentBuilder {
    Agent::builder(format!("agent-{at}"))
        .danger_plaintext()
        .listen(&addresses[at])
        .discover(addresses)
        .expect(SIZE_MIN)
        .ttl_max(ttl_max)
        .start_within(PATIENCE)
}

pub(crate) fn measure(options: &Options, folder: &Path, report: &mut Report) {
    let access = create_access(&folder.join("agents"));
    for size in sizes() {
        // The work of a large fleet's start goes on for a while, and its slower acquires give fewer samples.
        let is_brief = options.quick && size <= VOTERS_MAX;
        let settling_time = Duration::from_secs(if is_brief { 2 } else { 20 });
        let duration = Duration::from_secs(if is_brief { 1 } else { 3 });

        let mut fleet = Fleet::start(size, access.clone(), BOOTSTRAP_WAIT, report);
        fleet.wait_for_voters();
        thread::sleep(settling_time);
        fleet.measure_idle_costs(duration * 2);
        fleet.measure_speed(duration);
        fleet.measure_failovers(options.pick(3, 10));
    }
}

/// Each agent of a large fleet holds a lease, and the leader goes silent.
///
/// # Panics
/// If another agent loses its lease, or the agents open too many connections.
pub(crate) fn check_silent_leader(_: &Options, folder: &Path, report: &mut Report) {
    let mut fleet = Fleet::start(HOLDERS, create_access(&folder.join("silent-leader")), TTL, report);
    fleet.wait_for_voters();
    for at in 0..HOLDERS {
        fleet.cluster.acquire_leases_at(&[at], 1, TTL);
    }

    // By then, the connections of the start are closed.
    thread::sleep(2 * TTL);
    let leader = fleet.cluster.leader();
    let addresses = fleet.cluster.addresses().to_vec();
    let (failover, connections) = thread::scope(|scope| {
        let counter = scope.spawn(|| most_connections(&addresses, 2 * TTL));
        (fleet.cluster.fail_over(leader, 0, true), counter.join().expect("a count"))
    });

    let others = (0..HOLDERS).filter(|at| *at != leader);
    let lost = others.filter(|at| fleet.cluster.call::<usize>(*at, "count-valid") == 0).count();
    let outcome = format!("{failover:.2?} to the next grant, {lost} lost leases, {connections} connections");
    assert!(lost == 0 && connections <= CONNECTIONS_PER_MEMBER_MAX * HOLDERS, "{outcome}");
    fleet.add("the leader goes silent", outcome);
}

fn create_access(authority: &Path) -> Access {
    fs::create_dir_all(authority).expect("a folder");
    Access::create(Some(authority), false)
}

fn sizes() -> Vec<usize> {
    let Some(list) = std::env::args().find_map(|arg| arg.strip_prefix("--agents=").map(str::to_owned)) else {
        return USUAL_SIZES.to_vec();
    };

    let parse = |text: &str| match text.parse::<usize>() {
        Ok(size) if size >= SIZE_MIN => size,
        _ => {
            eprintln!("--agents={list} is no list of sizes: each must be a number of at least {SIZE_MIN}");
            std::process::exit(2)
        }
    };
    list.split(',').map(parse).collect()
}

/// A running fleet, and the report that gets its figures.
struct Fleet<'a> {
    cluster: ProcessCluster,
    size: usize,
    report: &'a mut Report,
}

impl<'a> Fleet<'a> {
    /// Starts all agents at once, and measures the time until each has had a lease.
    fn start(size: usize, access: Access, bootstrap_wait: Duration, report: &'a mut Report) -> Self {
        let start = Instant::now();
        let mut cluster = ProcessCluster::start_with_discovery(size, access, bootstrap_wait);
        for at in 0..size {
            cluster.send(at, "run-pairs 1 1");
        }
        for at in 0..size {
            cluster.receive::<usize>(at);
        }
        let seconds = start.elapsed().as_secs_f64();

        let mut fleet = Self { cluster, size, report };
        let name = format!("start, with a bootstrap wait of {} s", bootstrap_wait.as_secs());
        fleet.add(&name, format!("{seconds:.2} s"));
        fleet
    }

    fn add(&mut self, name: &str, value: String) {
        let security = if cfg!(feature = "tls") { "with TLS" } else { "without TLS" };
        self.report.add(&format!("{} agents {security}: {name}", self.size), value);
    }

    /// An agent without a data directory starts as a learner. Until it is promoted, the next failure may cost the quorum.
    fn wait_for_voters(&mut self) {
        // The leader keeps the number of voters odd.
        let voters = if self.size < VOTERS_MAX { SIZE_MIN } else { VOTERS_MAX };

        let start = Instant::now();
        while (0..self.size).filter(|at| self.cluster.call::<bool>(*at, "is-voter")).count() < voters {
            assert!(start.elapsed() < PATIENCE, "the fleet has fewer than {voters} voters");
            thread::sleep(Duration::from_millis(50));
        }
    }

    fn measure_idle_costs(&mut self, duration: Duration) {
        let connections = count_connections(self.cluster.addresses());
        self.add("connections", connections.to_string());

        let agents = Meter::at_rest(&mut self.cluster, duration);
        let percent: f64 = agents.iter().map(|agent| agent.cpu_percent).sum();
        self.add("idle CPU of all", format!("{percent:.2} %"));
        self.add("idle CPU of the leader", format!("{:.2} %", agents[0].cpu_percent));

        let wakeups: f64 = agents.iter().map(|agent| agent.wakeups_per_second).sum();
        self.add("idle wake-ups of all", format!("{wakeups:.0} /s"));

        let memory: Samples = agents.iter().map(|agent| agent.resident_mib).collect();
        self.add("memory of an agent", memory.median_and_range("MiB"));
    }

    fn measure_speed(&mut self, duration: Duration) {
        let millis = duration.as_millis();
        let leader = self.cluster.leader();
        for (place, at) in [("the leader", leader), ("another agent", (leader + 1) % self.size)] {
            let latency: ClientLatency = self.cluster.call(at, &format!("latency {millis}"));
            let name = format!("acquire of one task at {place}, p50");
            self.add(&name, format!("{:.3} ms", latency.acquire_ms.p50()));
        }

        let rate: f64 = self.cluster.call(leader, &format!("pairs 64 {millis}"));
        self.add("pairs, 64 tasks at the leader", format!("{rate:.0} /s"));
    }

    fn measure_failovers(&mut self, rounds: usize) {
        // Each round acquires a name of its own, whose earlier holder can't be in the way.
        for (end, is_silent, first_round) in [("death", false, 0), ("silence", true, rounds)] {
            let mut to_leader = Samples::default();
            let mut to_grant = Samples::default();
            let mut terms = 0;
            for round in first_round..first_round + rounds {
                self.wait_for_voters();
                let failover = self.fail_over(round, is_silent);
                to_leader.add_ms(failover.to_leader);
                to_grant.add_ms(failover.to_grant);
                terms += failover.terms;
            }

            self.add(
                &format!("from the leader's {end} to the next leader"),
                to_leader.median_and_range("ms"),
            );
            self.add(&format!("from the leader's {end} to the next grant"), to_grant.median_and_range("ms"));
            self.add(&format!("terms for each {end}"), format!("{:.1}", terms as f64 / rounds as f64));
        }
    }

    /// Ends the leader, lets a voter watch the election, and starts the former leader again.
    fn fail_over(&mut self, round: usize, is_silent: bool) -> Failover {
        let leader = self.cluster.leader();
        let busy = [leader, self.cluster.survivor(leader, round)];
        let witness = (0..self.size).find(|at| !busy.contains(at) && self.cluster.call(*at, "is-voter"));
        let witness = witness.expect("a third voter");
        self.cluster.send(witness, "await-next-leader");

        let to_grant = self.cluster.fail_over(leader, round, is_silent);
        let began = SystemTime::now() - to_grant;
        let Election { terms, ended } = self.cluster.receive(witness);

        self.cluster.restart(leader);
        Failover { terms, to_leader: ended.duration_since(began).unwrap_or_default(), to_grant }
    }
}

/// The steps of one failover, from the end of the leader.
struct Failover {
    terms: u64,
    to_leader: Duration,
    to_grant: Duration,
}

/// The most connections to these addresses that are open at once during this time.
fn most_connections(addresses: &[String], duration: Duration) -> usize {
    let start = Instant::now();
    let mut most = 0;
    while start.elapsed() < duration {
        most = most.max(count_connections(addresses));
        thread::sleep(Duration::from_millis(500));
    }
    most
}

/// The open TCP connections to these addresses of this machine. Each counts once, at the end that has accepted it.
fn count_connections(addresses: &[String]) -> usize {
    const ESTABLISHED: &str = "01";
    let port_suffix =
        |address: &String| format!(":{:04X}", address.parse::<SocketAddr>().expect("an address").port());
    let ports: Vec<String> = addresses.iter().map(port_suffix).collect();

    let mut count = 0;
    for socket in fs::read_to_string("/proc/net/tcp").expect("/proc").lines() {
        let fields: Vec<&str> = socket.split_whitespace().collect();
        if let [_number, local, _remote, ESTABLISHED, ..] = fields[..]
            && ports.iter().any(|port| local.ends_with(port.as_str()))
        {
            count += 1;
        }
    }
    count
}
