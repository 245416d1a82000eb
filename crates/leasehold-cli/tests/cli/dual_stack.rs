//! A name with IPv4 and IPv6 addresses. Each process has its own mount namespace, whose `/etc/hosts` these tests change.

use std::{
    fs,
    net::{TcpListener, TcpStream},
    process::Command,
    time::Duration,
};

use tempfile::TempDir;

use crate::{
    harness::{Output, Process, free_addresses, json_lines, pause, report_skipped, wait_for},
    moved_names::{unshare_args, with_hosts},
    replicas::{Replicas, new_secret, ready},
};

/// The name `app`, and a port that is free at all of its addresses.
struct Site {
    unshare: &'static [&'static str],
    dir: TempDir,
    replicas: Replicas,
    /// Two addresses of the loopback network.
    ipv4: [String; 2],
    port: u16,
}

impl Site {
    /// `None` if the test can't run here.
    fn new() -> Option<Self> {
        let (Some(unshare), Ok(_)) = (unshare_args(), TcpListener::bind("[::1]:0")) else {
            report_skipped("dual stack", "needs IPv6, and the right to mount in a namespace");
            return None;
        };
        let port = TcpListener::bind("[::]:0").unwrap().local_addr().unwrap().port();
        let ipv4 = [free_addresses(), free_addresses()]
            .map(|[address]| address.rsplit_once(':').unwrap().0.to_owned());
        let replicas = Replicas::at(&[format!("app:{port}")]);
        Some(Self { unshare, dir: tempfile::tempdir().unwrap(), replicas, ipv4, port })
    }

    fn publish(&self, ips: &[&str]) {
        let lines = Vec::from_iter(ips.iter().map(|ip| format!("{ip} app\n")));
        // Written in place, because a new file would not be seen in the namespaces.
        fs::write(self.dir.path().join("hosts"), lines.concat()).unwrap();
    }

    fn command(&self, args: &[&str]) -> Command {
        with_hosts(self.unshare, &self.dir.path().join("hosts"), &self.replicas.command(args))
    }

    fn output(&self, args: &[&str]) -> Output {
        Process::spawn(&mut self.command(args)).wait()
    }

    fn agent(&self, name: &str, ip: &str) -> Process {
        let listen = format!("{ip}:{}", self.port);
        let args = ["agent", "--expect", "1", "--ttl-max", "2s", "--name", name, "--listen", &listen];
        Process::spawn(&mut self.command(&args))
    }
}

#[test]
#[ignore = "waits for bootstraps; .ci/full runs it"]
fn agent_with_ipv4_forms_no_cluster_beside_one_with_only_ipv6() {
    let Some(site) = Site::new() else { return };
    site.publish(&["::1"]);
    let mut old = site.agent("old", "[::1]");
    let cluster = ready(&mut old, "cluster");

    // The old agent keeps the old file. Otherwise it would call the new agent, as a machine without IPv4 can't.
    fs::remove_file(site.dir.path().join("hosts")).unwrap();
    site.publish(&["::1", &site.ipv4[0]]);
    assert_eq!(ready(&mut site.agent("new", &site.ipv4[0]), "cluster"), cluster);
}

#[test]
fn ipv6_address_that_refuses_blocks_a_bootstrap() {
    let Some(site) = Site::new() else { return };
    site.publish(&["::1"]);
    let listen = format!("[::1]:{}", site.port);
    let mut other_secret = site.command(&["agent", "--name", "old", "--listen", &listen]);
    let _old = Process::spawn(other_secret.env("LEASEHOLD_SECRET", new_secret()));
    wait_for("the old agent", || TcpStream::connect(&listen).ok());

    fs::remove_file(site.dir.path().join("hosts")).unwrap();
    site.publish(&["::1", &site.ipv4[0]]);

    // On a busy machine, a refusal can come so late that it counts as silence. This agent can't form a cluster then, and asks again.
    let own = format!("{}:{}", site.ipv4[0], site.port);
    let new =
        Process::spawn(&mut site.command(&["agent", "--expect", "2", "--name", "new", "--listen", &own]));
    wait_for("the reason to wait", || {
        let names_the_address =
            |line: &str| line.contains("waiting for the agents") && line.contains(&listen);
        new.stderr().lines().any(names_the_address).then_some(())
    });
}

#[test]
#[ignore = "waits for bootstraps; .ci/full runs it"]
fn silent_ipv6_address_blocks_no_bootstrap_and_is_no_dead_agent() {
    let Some(site) = Site::new() else { return };
    let _silent = TcpListener::bind(("::1", site.port)).unwrap();
    site.publish(&["::1", &site.ipv4[0], &site.ipv4[1]]);
    let _agents = site.ipv4.each_ref().map(|ip| site.agent(ip, ip));

    let status = site.output(&["status", "--wait", "30s"]);
    assert!(status.code == 0 && !status.stdout.contains("::1"), "{status:?}");
}

#[test]
#[ignore = "waits for bootstraps; .ci/full runs it"]
fn client_uses_ipv6_if_no_ipv4_address_answers() {
    let Some(site) = Site::new() else { return };
    site.publish(&["::1"]);
    let mut agent = site.agent("old", "[::1]");
    ready(&mut agent, "cluster");

    let _silent = TcpListener::bind((site.ipv4[0].as_str(), site.port)).unwrap();
    site.publish(&["::1", &site.ipv4[0], &site.ipv4[1]]);
    site.output(&["run", "job", "--ttl", "2s", "--wait", "20s", "--", "true"]).assert(0, &[]);
}

#[test]
#[ignore = "waits until the agent forgets an answer of DNS; .ci/full runs it"]
fn member_keeps_its_address_when_its_name_changes_to_the_other_version() {
    let Some(site) = Site::new() else { return };
    for (before, after) in [(&["::1"][..], &["::1", "127.0.0.1"][..]), (&["::1", "127.0.0.1"], &["::1"])] {
        site.publish(before);
        let mut agent = site.agent("a", "[::]");
        let address = ready(&mut agent, "address");

        site.publish(after);
        pause(Duration::from_secs(12));
        let row = wait_for("the members", || json_lines(&site.output(&["members", "--json"]).stdout).pop());
        assert_eq!(row["address"], address, "{}", agent.stderr());
    }
}
