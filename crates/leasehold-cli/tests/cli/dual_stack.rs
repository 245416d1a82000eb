//! A name with IPv4 and IPv6 addresses. Each process has its own mount namespace, whose `/etc/hosts` these tests change.

use std::{
    fs,
    net::{TcpListener, TcpStream},
    process::Command,
    time::Duration,
};

use tempfile::TempDir;

use crate::{
    harness::{
        Output, Process, command, free_addresses, json_lines, pause, program_path, report_skipped, wait_for,
    },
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
fn silent_ipv6_address_blocks_a_bootstrap_until_its_port_is_closed() {
    let Some(site) = Site::new() else { return };
    let silent = TcpListener::bind(("::1", site.port)).unwrap();
    site.publish(&["::1", &site.ipv4[0]]);

    let agent = site.agent("a", &site.ipv4[0]);
    let address = silent.local_addr().unwrap().to_string();
    wait_for("the reason to wait", || agent.stderr().contains(&address).then_some(()));
    pause(Duration::from_secs(4));
    assert_eq!(agent.stdout(), "");

    drop(silent);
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

/// Runs a script in a network of its own, which has only loopback. `$0` is the program. `None` if that isn't permitted.
fn in_own_network(script: &str, dir: &TempDir) -> Option<Output> {
    let unshare = |script: &str| {
        let mut unshare = command("unshare");
        unshare.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-ec"]);
        unshare.args([&format!("ip link set lo up\n{script}"), program_path()]);
        Process::spawn(unshare.current_dir(dir).env("LEASEHOLD_SECRET", new_secret())).wait()
    };
    if unshare("test -e /proc/sys/net/ipv6").code != 0 {
        report_skipped("a network of its own", "needs root, IPv6 and the program ip");
        return None;
    }
    Some(unshare(script))
}

#[test]
fn listeners_on_all_interfaces_accept_ipv4_although_the_system_prefers_only_ipv6() {
    let script = r#"
        echo 1 > /proc/sys/net/ipv6/bindv6only
        "$0" agent --listen [::]:7100 --advertise 127.0.0.1:7100 --founder 127.0.0.1:7100 --http [::]:7200 \
            --data-dir data --danger-holders-gone &
        "$0" status --wait 30s --connect 127.0.0.1:7100
        : < /dev/tcp/127.0.0.1/7200
    "#;
    let Some(output) = in_own_network(script, &tempfile::tempdir().unwrap()) else { return };
    output.assert(0, &[]);
}

/// Answers with `::1`. Each query for IPv4 fails until the file `repaired` exists.
const NAME_SERVER: &str = r#"
import os, socket
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
while True:
    query, sender = server.recvfrom(512)
    question = query[12 : query.index(0, 12) + 5]
    is_ipv6 = question[-3] == 28
    code = 0 if is_ipv6 or os.path.exists("repaired") else 2
    record = bytes.fromhex("c00c001c0001000000000010" + "00" * 15 + "01") if is_ipv6 else b""
    server.sendto(query[:2] + bytes([0x85, 0x80 | code, 0, 1, 0, is_ipv6, 0, 0, 0, 0]) + question + record, sender)
"#;

#[test]
#[ignore = "waits for bootstraps; .ci/full runs it"]
fn failed_query_for_ipv4_blocks_a_bootstrap_at_the_ipv6_addresses() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("name_server.py"), NAME_SERVER).unwrap();
    let script = r#"
        echo nameserver 127.0.0.1 > resolv.conf
        mount --bind resolv.conf /etc/resolv.conf
        python3 name_server.py &
        "$0" agent --discover app.test:7100 --expect 1 --ttl-max 2s --listen [::1]:7100 > ready 2> log &
        until test -s ready || grep -q "query for its IPv4 addresses has failed" log; do sleep 0.1; done
        test ! -s ready
        touch repaired
        "$0" status --wait 30s --connect [::1]:7100
    "#;
    let Some(output) = in_own_network(script, &dir) else { return };
    output.assert(0, &[]);
}
