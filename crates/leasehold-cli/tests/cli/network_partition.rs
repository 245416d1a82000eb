//! A network that drops packets silently: no connection is refused or reset. All processes of an isolated holder's
//! command must be gone before the next holder's command starts.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Stdio},
};

use serde_json::Value;
use tempfile::TempDir;

use crate::{
    harness::{Process, SHORT_TTL, leasehold, report_skipped, wait_for},
    network::{Network, PORT, address, agent_address},
};

const HOSTS: usize = 3;
/// The resolution of the timestamps below is 10 ms.
const CLOCK_RESOLUTION: f64 = 0.011;

/// Writes the time again and again. `/proc/uptime` is the same in every namespace.
const HEARTBEAT: &str = "
while :; do read now rest < /proc/uptime; echo $now >> $LOG.$1; sleep 0.05; done
";
/// A command that ignores SIGTERM, with an orphan and with a daemon that leaves the group and the session.
const STUBBORN_COMMAND: &str = "
trap '' TERM
echo $LEASEHOLD_TOKEN > $LOG.token
(sh $HEARTBEAT orphan &) &
(setsid sh -c 'sh $HEARTBEAT daemon &') &
exec sh $HEARTBEAT command
";
const PROCESSES: [&str; 3] = ["command", "orphan", "daemon"];

/// A `run` on a host, with the heartbeats of its command.
struct Run {
    process: Process,
    log: PathBuf,
}

impl Run {
    fn heartbeats(&self, process: &str) -> Vec<f64> {
        let text = fs::read_to_string(self.log.with_extension(process)).unwrap_or_default();
        // The last line is incomplete if the process was killed.
        let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
        complete.lines().map(|line| line.parse().unwrap_or_else(|_| panic!("{line:?}"))).collect()
    }

    fn token(&self) -> u64 {
        fs::read_to_string(self.log.with_extension("token")).unwrap().trim().parse().unwrap()
    }

    #[track_caller]
    fn wait_started(&self) {
        for process in PROCESSES {
            wait_for(process, || (self.heartbeats(process).len() > 3).then_some(()));
        }
    }
}

struct Fixture {
    runs: Vec<Run>,
    _agents: Vec<Process>,
    network: Network,
    dir: TempDir,
}

impl Fixture {
    fn start(network: Network) -> Self {
        let founders: Vec<String> = (0..HOSTS).map(agent_address).collect();
        let founders = founders.join(",");
        let agents: Vec<Process> = (0..HOSTS)
            .map(|host| {
                let name = format!("agent-{host}");
                let mut agent = leasehold(&["agent", "--name", &name, "--listen", &agent_address(host)]);
                agent.args(["--founder", &founders, "--ttl", SHORT_TTL, "--ttl-max", SHORT_TTL]);
                agent.arg("--danger-plaintext");
                Process::spawn(&mut network.on_host(host, &agent))
            })
            .collect();
        for agent in &agents {
            wait_for("an agent", || agent.stdout().starts_with("ready ").then_some(()));
        }
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("heartbeat"), HEARTBEAT).unwrap();
        Self { runs: Vec::new(), _agents: agents, network, dir }
    }

    /// Starts a `run` on a host, and returns its index.
    fn run(&mut self, host: usize, name: &str, connect: &str) -> usize {
        let log = self.dir.path().join(format!("{name}-{host}"));
        let mut command = leasehold(&["run", name, "--connect", connect, "--danger-plaintext"]);
        command.args(["--", "sh", "-c", STUBBORN_COMMAND]);
        command.env("LOG", &log).env("HEARTBEAT", self.dir.path().join("heartbeat"));
        self.runs.push(Run { process: Process::spawn(&mut self.network.on_host(host, &command)), log });
        self.runs.len() - 1
    }

    fn json(&self, host: usize, args: &[&str]) -> Value {
        let mut command = leasehold(args);
        command.args(["--connect", &agent_address(host), "--danger-plaintext", "--json"]);
        let output = Process::spawn(&mut self.network.on_host(host, &command)).wait();
        assert_eq!(output.code, 0, "{args:?}: {}", output.stderr);
        serde_json::from_str(output.stdout.lines().next().unwrap()).unwrap()
    }

    /// Whether a connection is neither established nor refused.
    fn drops_packets(&self, from: usize, to: usize) -> bool {
        let connect = format!("exec 3<> /dev/tcp/{}/{PORT}", address(to));
        let mut command = Command::new("timeout");
        command.args(["0.5", "bash", "-c", &connect]);
        let status = self.network.on_host(from, &command).stderr(Stdio::null()).status().unwrap();
        status.code() == Some(124)
    }
}

#[test]
fn an_isolated_command_ends_before_the_next_one_starts() {
    let network = match Network::create("partition", HOSTS) {
        Ok(network) => network,
        Err(reason) => {
            let needs = "needs root and ip from iproute2";
            return report_skipped("a network that drops packets", &format!("{needs}: {reason}"));
        }
    };
    let mut fixture = Fixture::start(network);
    let all_agents = (0..HOSTS).map(agent_address).collect::<Vec<_>>().join(",");
    // Two holders on the host that will be isolated. One knows all agents, the other only the agent beside it, which
    // keeps answering.
    let pairs = [("orders", all_agents), ("invoices", agent_address(0))].map(|(name, connect)| {
        let first = fixture.run(0, name, &connect);
        fixture.runs[first].wait_started();
        let second = fixture.run(1, name, &format!("{},{}", agent_address(1), agent_address(2)));
        wait_for("a waiter", || (fixture.json(1, &["holder", name])["waiters"] == 1).then_some(()));
        (first, second)
    });

    fixture.network.isolate(0).unwrap();
    assert!(fixture.drops_packets(0, 1) && fixture.drops_packets(1, 0));
    for (first, second) in pairs {
        let (first, second) = (&fixture.runs[first], &fixture.runs[second]);
        second.wait_started();
        let next_start = second.heartbeats("command")[0];
        for process in PROCESSES {
            let last = first.heartbeats(process).pop().unwrap();
            assert!(
                last + CLOCK_RESOLUTION < next_start,
                "{process}: last heartbeat at {last}, the next command started at {next_start}"
            );
        }
        assert!(second.token() > first.token());
    }
    let count = |run: &Run| PROCESSES.map(|process| run.heartbeats(process).len());
    for (first, second) in pairs {
        let counted = count(&fixture.runs[first]);
        let placeholder = Process::spawn(&mut Command::new("true"));
        let output = std::mem::replace(&mut fixture.runs[first].process, placeholder).wait();
        assert_eq!(output.code, 76, "{output:?}");
        assert_eq!(count(&fixture.runs[first]), counted, "no process is left");
        assert!(fixture.runs[second].process.is_running());
    }
    let prefix = fixture.network.prefix.clone();
    drop(fixture);
    let left = Command::new("ip").args(["netns", "list"]).output().unwrap();
    assert!(!String::from_utf8_lossy(&left.stdout).contains(&prefix), "namespaces are left behind");
}
