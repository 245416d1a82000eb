//! What an operator does with a fleet, and is told: cluster names, a fleet that waits, stops that cost the majority, and the runbook for
//! a disaster.

use std::fs;

use rustix::process::Signal;

use crate::{
    harness::{
        Process, command, free_addresses, json_lines, leasehold, program_path, report_skipped, wait_for,
    },
    replicas::{Replicas, first_line, new_secret, output, printed, ready, stop},
};

const PRINT_TOKEN: [&str; 8] = ["run", "orders", "--wait", "60s", "--", "sh", "-c", "echo $LEASEHOLD_TOKEN"];

#[test]
fn cluster_name_keeps_agents_clients_and_tickets_from_another_fleet() {
    let addresses = free_addresses::<2>();
    let replicas = Replicas::at(&addresses);
    let mut app = replicas.spawn(&["agent", "--cluster-name", "app", "--discover", &addresses[0]]);
    replicas.init();
    let address = ready(&mut app, "address");
    let test = Process::spawn(replicas.command(&["agent"]).env("LEASEHOLD_CLUSTER_NAME", "test"));
    wait_for("the other agent", || {
        let status = replicas.output(&["status", "--cluster-name", "test"]);
        status.stderr.contains(r#"the agent has the cluster name "app", and the caller "test""#).then_some(())
    });
    assert_eq!(test.stdout(), "");

    for (flags, code) in [(&["--cluster-name", "app"][..], 0), (&[], 0), (&["--cluster-name", "test"], 1)] {
        let ticket = printed(replicas.command(&["ticket", "billing", "--connect", &address]).args(flags));
        output(leasehold(&["status"]).env("LEASEHOLD_TICKET", ticket)).assert(code, &[]);
    }
    replicas
        .output(&["status", "--cluster-name", &"x".repeat(129)])
        .assert(2, &["the cluster name has 129 bytes"]);
}

#[test]
fn status_shows_what_a_fleet_without_a_cluster_waits_for() {
    let addresses = free_addresses::<3>();
    let replicas = Replicas::at(&addresses[..2]);
    let _agents = [(); 2].map(|()| replicas.spawn(&["agent", "--expect", "3"]));
    let status = wait_for("the reason", || {
        let status = replicas.output(&["status", "--json", "--connect", &addresses.join(",")]);
        (status.stdout.matches("2 of the 3").count() == 4).then_some(status)
    });
    status.assert(1, &["no agent is ready", "2 of the 3", "expect fewer (`expect`, --expect)"]);
    for line in json_lines(&status.stdout) {
        assert_eq!(line["waiting_for"].is_null(), line["address"] == *addresses[2], "{line}");
    }
    let table = replicas.output(&["status"]);
    assert!(
        table.stdout.contains("is starting: waiting for more agents") && !table.stdout.contains("code 4"),
        "{table:?}"
    );
}

/// Then the two disks are lost, and the test follows the steps for a fleet in docs/recovery.md.
#[test]
fn stop_that_takes_the_majority_warns_and_the_fleet_is_recovered_from_its_last_disk() {
    let (addresses, dir) = (free_addresses::<3>(), tempfile::tempdir().unwrap());
    let replicas = Replicas::at(&addresses);
    let data_dir = |n: usize| dir.path().join(n.to_string()).to_str().unwrap().to_owned();
    let start = |n: usize| {
        let flags = ["--listen", &addresses[n], "--data-dir", &data_dir(n)];
        Process::spawn(replicas.command(&["agent", "--expect", "3", "--ttl-max", "2s"]).args(flags))
    };
    let [mut last, second, first] = [0, 1, 2].map(start);
    let cluster = ready(&mut last, "cluster");
    let token: u64 = printed(&mut replicas.command(&PRINT_TOKEN)).parse().unwrap();
    for (agent, takes_majority) in [(first, false), (second, true)] {
        wait_for("a leader", || (replicas.output(&["members"]).code == 0).then_some(()));
        agent.signal(Signal::TERM);
        let log = agent.wait().stderr;
        assert_eq!(log.contains("this stop takes the majority away"), takes_majority, "{log}");
    }

    stop([last]);
    (1..3).for_each(|n| fs::remove_dir_all(data_dir(n)).unwrap());
    let recover =
        ["disaster-recovery", "recover", "--data-dir", &data_dir(0), "--holders-gone", "--yes", "--cluster"];
    printed(leasehold(&recover).arg(&cluster));
    let mut recovered = start(0);
    first_line(&mut recovered);
    let mut others = [1, 2].map(start);
    for agent in &mut others {
        assert_eq!(ready(agent, "cluster"), ready(&mut recovered, "cluster"));
    }
    replicas.wait_for_members(3);
    assert!(printed(&mut replicas.command(&PRINT_TOKEN)).parse::<u64>().unwrap() > token);
}

/// In a network of its own, where the other machine is switched off.
#[test]
fn agent_that_is_listed_on_loopback_takes_its_address_in_the_network_of_the_others() {
    const NETWORK: &str = "ip link set lo up && ip link add name one type veth peer name other && \
                           ip address add 10.9.0.1/24 dev one && ip link set one up && ip link set other up";
    let in_network = |script: &str| {
        let mut unshare = command("unshare");
        unshare.args(["--map-root-user", "--net", "sh", "-c", &format!("{NETWORK} && {script}")]);
        unshare
    };
    if !in_network("true").output().is_ok_and(|it| it.status.success()) {
        return report_skipped(
            "a machine whose own name is on loopback",
            "needs ip, and the right to run unshare",
        );
    }
    let mut agent = in_network(r#"exec "$0" agent --discover 127.0.1.1:7100,10.9.0.2:7100"#);
    let agent = Process::spawn(agent.arg(program_path()).env("LEASEHOLD_SECRET", new_secret()));
    let log =
        wait_for("its address", || Some(agent.stderr()).filter(|log| log.contains("has found the address")));
    assert!(log.contains("10.9.0.1:7100") && !log.contains("127.0.1.1"), "{log}");
}
