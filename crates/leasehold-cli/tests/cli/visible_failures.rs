//! Three hosts with TLS, watched as an operator does it, from a healthy host: with `leasehold status`, with the metrics, and
//! with the list of members, which the page shows. One agent is killed, one host is cut off, and one certificate expires.
//! Each of them shows it, and the lists say what to do. `leasehold history` names the agent whose events are missing.

use std::{
    process::Command,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use serde_json::Value;
use tempfile::TempDir;

use crate::{
    effort::{Effort, effort},
    harness::{NO_EARLIER_CLUSTER, Output, Process, has_tool, leasehold, report_skipped, wait_for},
    network::{Network, address, agent_address},
};

#[path = "../../../../tests/common/certificates.rs"]
mod certificates;

use certificates::{Authority, Issued};

const HOSTS: usize = 3;
const HTTP_PORT: u16 = 7180;
/// Checked only with the full effort, because a busy machine may need longer.
const VISIBLE_WITHIN: Duration = Duration::from_secs(10);
/// The life of the certificate that expires, from the start of its test.
const CERTIFICATE_SECONDS: u64 = 15;

struct Fixture {
    agents: Vec<Option<Process>>,
    network: Network,
    authority: Authority,
    dir: TempDir,
}

impl Fixture {
    /// `issue_last` makes the certificate of the last host. `None` if this machine can't have the network.
    fn start(test: &str, issue_last: impl Fn(&Authority, &str) -> Issued) -> Option<Self> {
        if !has_tool("visible failures", "curl") {
            return None;
        }
        let network = match Network::create(test, HOSTS) {
            Ok(network) => network,
            Err(reason) => {
                report_skipped("visible failures", &format!("needs root and ip from iproute2: {reason}"));
                return None;
            }
        };
        let dir = tempfile::tempdir().unwrap();
        let mut fixture = Self { agents: Vec::new(), network, authority: Authority::new(), dir };
        fixture.authority.issue("reader", "monitor").write(
            fixture.dir.path(),
            "monitor",
            &fixture.authority.pem,
        );
        for host in 0..HOSTS {
            let (authority, name) = (&fixture.authority, format!("agent-{host}"));
            let certificate = if host == HOSTS - 1 {
                issue_last(authority, &name)
            } else {
                authority.issue("member", &name)
            };
            let agent = fixture.spawn_agent(host, &certificate);
            fixture.agents.push(Some(agent));
        }
        fixture.wait_ready();
        Some(fixture)
    }

    fn spawn_agent(&self, host: usize, certificate: &Issued) -> Process {
        let name = format!("agent-{host}");
        certificate.write(self.dir.path(), &name, &self.authority.pem);
        let founders = (0..HOSTS).map(agent_address).collect::<Vec<_>>().join(",");
        let http = format!("{}:{HTTP_PORT}", address(host));
        let mut agent =
            leasehold(&["agent", "--name", &name, "--listen", &agent_address(host), "--http", &http]);
        agent.args(["--founder", &founders]).args(NO_EARLIER_CLUSTER);
        agent.arg("--data-dir").arg(self.dir.path().join(format!("data-{host}"))).args(self.tls_flags(&name));
        Process::spawn(&mut self.network.on_host(host, &agent))
    }

    fn wait_ready(&self) {
        for agent in self.agents.iter().flatten() {
            wait_for("an agent", || agent.stdout().starts_with("ready ").then_some(()));
        }
        wait_for("all members", || self.silent_members().eq(&Some(0.0)).then_some(()));
    }

    fn restart(&mut self, host: usize, certificate: &Issued) {
        self.agents[host] = None;
        self.agents[host] = Some(self.spawn_agent(host, certificate));
        self.wait_ready();
    }

    fn tls_flags(&self, name: &str) -> Vec<String> {
        let flags = [("--tls-ca", "ca"), ("--tls-cert", "crt"), ("--tls-key", "key")];
        let file = |end: &str| self.dir.path().join(format!("{name}.{end}")).to_str().unwrap().to_owned();
        flags.into_iter().flat_map(|(flag, end)| [flag.to_owned(), file(end)]).collect()
    }

    /// The answer of an agent, from the first host. `None` if there is none.
    fn get(&self, host: usize, path: &str) -> Option<String> {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--max-time",
            "2",
            "--connect-to",
            &format!("leasehold.internal::{}:", address(host)),
        ]);
        for (flag, end) in [("--cacert", "ca"), ("--cert", "crt"), ("--key", "key")] {
            curl.arg(flag).arg(self.dir.path().join(format!("monitor.{end}")));
        }
        curl.arg(format!("https://leasehold.internal:{HTTP_PORT}{path}"));
        let output = Process::spawn(&mut self.network.on_host(0, &curl)).wait();
        (output.code == 0).then_some(output.stdout)
    }

    /// The number of silent members according to the leader's metrics.
    fn silent_members(&self) -> Option<f64> {
        let metrics: Vec<String> = (0..HOSTS).filter_map(|host| self.get(host, "/metrics")).collect();
        let values = metrics.iter().flat_map(|text| text.lines());
        let values = values.filter(|line| line.starts_with("leasehold_silent_members"));
        let values = values.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok());
        values.reduce(f64::max)
    }

    /// The problem of a member, according to the first agent.
    fn member_problem(&self, host: usize) -> Option<String> {
        let members: Value = serde_json::from_str(&self.get(0, "/v1/members")?).ok()?;
        let name = format!("agent-{host}");
        let member = members["members"].as_array()?.iter().find(|member| member["agent"] == *name)?.clone();
        member["problem"].as_str().map(str::to_owned)
    }

    fn query(&self, subcommand: &str) -> Output {
        let mut query = leasehold(&[subcommand, "--connect", &agent_address(0)]);
        query.args(self.tls_flags("monitor"));
        Process::spawn(&mut self.network.on_host(0, &query)).wait()
    }

    fn status(&self) -> Output {
        self.query("status")
    }

    /// Waits until all views show that something is wrong with this host, and what to do.
    fn wait_visible(&self, what: &str, host: usize, remedy: &str) {
        let start = Instant::now();
        wait_for(what, || self.silent_members().is_some_and(|silent| silent == 1.0).then_some(()));
        let problem =
            wait_for(remedy, || self.member_problem(host).filter(|problem| problem.contains(remedy)));
        let line = wait_for(what, || {
            let status = self.status();
            let about_host = |line: &&str| line.starts_with("! ") && line.contains(&agent_address(host));
            status.stdout.lines().find(about_host).filter(|line| line.contains(remedy)).map(str::to_owned)
        });
        let elapsed = start.elapsed();
        println!("{what}: visible after {elapsed:?}\n  page:   {problem}\n  status: {line}");
        assert!(
            effort() != Effort::Full || elapsed < VISIBLE_WITHIN,
            "{what}: visible only after {elapsed:?}"
        );
        let silent = format!("agent agent-{host} at {} didn't answer", agent_address(host));
        wait_for(&silent, || {
            let Output { code, stderr, .. } = self.query("history");
            (code == 0 && stderr.contains(&silent) && stderr.matches("didn't answer").count() == 1)
                .then_some(())
        });
    }
}

#[test]
fn killed_agent_and_lost_host_are_shown_with_a_remedy() {
    let Some(mut fixture) = Fixture::start("visible", |authority, name| authority.issue("member", name))
    else {
        return;
    };
    // On a busy machine, links and disks are slow and agents miss heartbeats, and `status` is right to say so.
    wait_for("a status without problems", || {
        let status = fixture.status().stdout;
        println!("{status}");
        status.lines().all(|line| !line.starts_with("! ") || line.contains(" is slow: ")).then_some(())
    });

    fixture.agents[1].take().unwrap().kill();
    fixture.wait_visible("a killed agent", 1, "check that the agent runs");
    let certificate = fixture.authority.issue("member", "agent-1");
    fixture.restart(1, &certificate);

    fixture.network.isolate(2).unwrap();
    fixture.wait_visible("a lost host", 2, "the network");
    fixture.network.reconnect(2).unwrap();
    fixture.wait_ready();
}

#[test]
fn expired_certificate_is_shown_with_a_remedy() {
    let expires = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + CERTIFICATE_SECONDS;
    let Some(fixture) =
        Fixture::start("expired", |authority, name| authority.issue_until("member", name, expires))
    else {
        return;
    };
    let status = fixture.status().stdout;
    assert!(status.contains("! the certificate of agent-2 expires in"), "{status}");
    let has_expired = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() > expires;
    wait_for("the date of expiry", || has_expired().then_some(()));
    fixture.wait_visible("an expired certificate", 2, "leasehold certs issue");
}
