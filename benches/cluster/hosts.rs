//! A cluster as users run it: with TLS, and on three hosts. Between hosts the library limits the size of packets.

use std::{fs, net::Ipv4Addr, path::Path, thread, time::Duration};

use harness::Network;

use crate::{
    Options,
    clients::Access,
    local_cluster::ClientLatency,
    meter::Meter,
    process_cluster::ProcessCluster,
    report::{Report, Samples, in_turn},
};

const PORT: u16 = 7100;
const ETHERNET_MTU: u32 = 1_500;
const PRIVATE_SUBNET: [u8; 3] = [10, 78, 0];
/// The library doesn't limit the packets to these addresses, also if they are on other hosts.
const LOOPBACK_SUBNET: [u8; 3] = [127, 78, 0];

/// The network between the agents.
#[derive(Clone, Copy)]
struct Links {
    subnet: [u8; 3],
    mtu: u32,
    has_offload: bool,
}

fn start_cluster(links: Links, folder: &Path, is_durable: bool) -> ProcessCluster {
    let [first, second, third] = links.subnet;
    let hosts = [1, 2, 3].map(|host| Ipv4Addr::new(first, second, third, host));
    let network = Network::create(&hosts, links.mtu).expect("three hosts");
    if !links.has_offload {
        network.turn_segmentation_offload_off().expect("links without offload");
    }
    fs::create_dir_all(folder).expect("a folder");
    let access = Access::create(Some(folder), false);
    let addresses = hosts.iter().map(|host| format!("{host}:{PORT}")).collect();
    ProcessCluster::start_at(addresses, Some(network), is_durable.then_some(folder), "default", access)
}

pub(crate) fn measure(options: &Options, folder: &Path, report: &mut Report) {
    let links = Links { subnet: PRIVATE_SUBNET, mtu: ETHERNET_MTU, has_offload: true };
    let duration = options.duration();
    for (kind, is_durable) in [("durable", true), ("memory", false)] {
        let mut cluster = start_cluster(links, &folder.join(format!("hosts-{kind}")), is_durable);
        let mut add = |name: &str, value| report.add(&format!("hosts with TLS, {kind}: {name}"), value);
        let leader = cluster.leader();
        for (place, at) in [("the leader", leader), ("a follower", (leader + 1) % 3)] {
            cluster.call::<usize>(at, "run-pairs 1 1");
            let latency: ClientLatency = cluster.call(at, &format!("latency {}", duration.as_millis()));
            add(
                &format!("acquire of one task at {place}, p50"),
                format!("{:.3} ms", latency.acquire_ms.p50()),
            );
        }
        let agents = Meter::at_rest(&mut cluster, duration * 2);
        let percent: f64 = agents.iter().map(|agent| agent.cpu_percent).sum();
        add("idle CPU of all three agents", format!("{percent:.2} %"));
        for tasks in [64, 512] {
            let rate = pairs_per_second(&mut cluster, tasks, duration);
            add(&format!("pairs, {tasks} tasks at the leader"), format!("{rate:.0} /s"));
        }
        let rate = cluster.handovers_per_second(8, duration);
        add("a handover among 8 tasks at all agents", format!("{:.3} ms", 1e3 / rate));
    }
}

/// In memory and without segmentation offload, where small packets cost most.
pub(crate) fn cost_of_small_packets(options: &Options, folder: &Path, report: &mut Report) {
    let cases = [
        ("packets of 1,500 bytes", LOOPBACK_SUBNET, ETHERNET_MTU),
        ("packets of 1,280 bytes", LOOPBACK_SUBNET, 1_280),
        ("packets of 576 bytes", LOOPBACK_SUBNET, 576),
        ("the library's limit", PRIVATE_SUBNET, ETHERNET_MTU),
    ];
    // At the same time, because each new cluster waits before its first grant.
    let mut clusters = thread::scope(|scope| {
        let starts = cases.map(|(name, subnet, mtu)| {
            let links = Links { subnet, mtu, has_offload: false };
            scope.spawn(move || start_cluster(links, &folder.join(name), false))
        });
        starts.map(|start| start.join().expect("a cluster"))
    });
    for tasks in [64, 512] {
        let mut rates = cases.map(|_| Vec::new());
        for at in in_turn(cases.len(), options.pick(10, 20)) {
            rates[at].push(pairs_per_second(&mut clusters[at], tasks, Duration::from_millis(500)));
        }
        for ((name, ..), own) in cases.iter().zip(&rates).skip(1) {
            let ratios: Samples = own.iter().zip(&rates[0]).map(|(own, whole)| own / whole).collect();
            let name = format!("pairs/s of {tasks} tasks with {name}, as a ratio to {}", cases[0].0);
            report.add(&name, ratios.median_and_range("×"));
        }
    }
}

fn pairs_per_second(cluster: &mut ProcessCluster, tasks: usize, duration: Duration) -> f64 {
    let leader = cluster.leader();
    cluster.call(leader, &format!("pairs {tasks} {}", duration.as_millis()))
}
