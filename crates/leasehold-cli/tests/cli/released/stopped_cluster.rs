//! Clusters that were stopped for their upgrade: three founders for each released format, a founder with two joiners, and a
//! fleet of mixed storage.
//!
//! The agents run in this process, on a network of their own, because the directories list addresses that other processes
//! may have now.

use std::time::Duration;

use futures_util::future::join_all;
use leasehold::{
    Agent, AgentBuilder,
    http::json,
    settings::{InProcessNetwork, Timing},
    test_cluster::TestCluster,
};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::{data_directory::contains, recording::unpack};
use crate::harness::{TIMEOUT, wait_for};

/// With their formats.
const RELEASES: [(&str, u8); 5] = [("0.1.0", 1), ("0.1.2", 4), ("0.1.8", 5), ("0.2.0", 6), ("0.3.0", 7)];
const MEMBERS: [&str; 3] = ["agent-0", "agent-1", "agent-2"];

struct Cluster {
    agents: Vec<Agent>,
    network: InProcessNetwork,
    runtime: Runtime,
    recorded: Value,
    /// The largest token that the cluster is known to have granted.
    last_token: u64,
    dir: TempDir,
}

impl Cluster {
    fn stopped(release: &str) -> Self {
        Self::recorded(release, "cluster", &MEMBERS)
    }

    fn recorded(release: &str, recording: &str, data_dirs: &[&str]) -> Self {
        let (dir, recorded) = unpack(release, recording, data_dirs);
        let late = recorded["names"].as_array().unwrap().last().unwrap();
        let last_token = late["token"].as_str().unwrap().parse().unwrap();
        let (network, runtime) = (InProcessNetwork::new(1), Runtime::new().unwrap());
        Self { agents: Vec::new(), network, runtime, recorded, last_token, dir }
    }

    fn recorded_status(&self, member: &str) -> &Value {
        self.recorded["statuses"].as_array().unwrap().iter().find(|status| status["agent"] == member).unwrap()
    }

    fn start(&mut self, members: &[&str]) {
        self.start_with(members, |builder, _, addresses| builder.founders(addresses));
    }

    /// `add_list` gets the name of the agent, and the addresses of all members.
    fn start_with(
        &mut self,
        members: &[&str],
        add_list: impl Fn(AgentBuilder, &str, [&str; 3]) -> AgentBuilder,
    ) {
        let address = |member: &str| self.recorded_status(member)["address"].as_str().unwrap();
        let starts = members.iter().map(|&member| {
            add_list(Agent::builder(member), member, MEMBERS.map(address))
                .listen(address(member))
                .network(&self.network)
                .timing(Timing::default())
                .data_dir(self.dir.path().join(member))
                .start_within(TIMEOUT)
                .start()
        });
        let started = self.runtime.block_on(join_all(starts));
        self.agents.extend(started.into_iter().map(Result::unwrap));
    }

    fn stop(&mut self) {
        self.runtime.block_on(join_all(self.agents.iter().map(Agent::shutdown)));
        self.agents.clear();
    }

    /// Each running agent is the recorded member, has the recorded leases in its own replica, and gets the next token.
    fn check(&mut self) {
        for agent in &self.agents {
            let status = agent.status();
            let recorded = self.recorded_status(&status.agent.to_string());
            assert_eq!(status.cluster.to_string(), recorded["cluster"]);
            assert_eq!(status.node.to_string(), recorded["node"]);

            for report in self.recorded["names"].as_array().unwrap() {
                let name = report["name"].as_str().unwrap();
                let found = json::name(&wait_for(name, || self.runtime.block_on(agent.inspect(name)).ok()));
                assert!(contains(&found, report), "found {found}\nrecorded {report}");
                let token = || agent.holder_local(name).unwrap().map(|holder| holder.token.to_string());
                wait_for(name, || (token().as_deref() == report["token"].as_str()).then_some(()));
            }

            let lease = self.runtime.block_on(async { agent.acquire("new").await }).unwrap();
            assert!(lease.token().get() > self.last_token);
            self.last_token = lease.token().get();
            self.runtime.block_on(lease.release()).unwrap();
        }
    }

    fn formats(&self) -> Vec<u8> {
        self.agents.iter().map(|agent| agent.status().format_version).collect()
    }

    fn wait_for_new_format(&self) {
        let newest = self.runtime.block_on(format_of_a_new_cluster());
        wait_for("the new format", || self.formats().iter().all(|&format| format == newest).then_some(()));
    }
}

async fn format_of_a_new_cluster() -> u8 {
    let cluster = TestCluster::start(1).await.unwrap();
    let format = cluster.agent(0).unwrap().status().format_version;
    cluster.shutdown().await;
    format
}

#[test]
fn stopped_cluster_starts_with_all_it_had_and_adopts_the_new_format() {
    for (release, _) in RELEASES {
        let mut cluster = Cluster::stopped(release);
        // The second start reads what the first one has added.
        for _ in 0..2 {
            cluster.start(&MEMBERS);
            cluster.wait_for_new_format();
            cluster.check();
            cluster.stop();
        }
    }
}

/// Without `agent-0`, only one of the two running members has the last lease.
#[test]
fn stopped_cluster_starts_without_one_member_and_keeps_its_format_until_that_returns() {
    for (release, format) in RELEASES {
        for missing in ["agent-0", "agent-2"] {
            let mut cluster = Cluster::stopped(release);
            let present: Vec<&str> = MEMBERS.into_iter().filter(|&member| member != missing).collect();
            cluster.start(&present);
            cluster.check();
            assert_eq!(cluster.formats(), [format; 2], "{release} without {missing}");

            cluster.start(&[missing]);
            cluster.wait_for_new_format();
            cluster.check();
            cluster.stop();
        }
    }
}

#[test]
fn cluster_of_format_1_refuses_sets_until_its_last_member_has_returned() {
    let ask = |cluster: &Cluster| {
        let agent = &cluster.agents[0];
        let requests = [agent.lease_all(["a", "b"]), agent.lease_subtree("src"), agent.lease_any(["a", "b"])];
        requests.map(|request| cluster.runtime.block_on(request.acquire()).map(drop))
    };

    let mut cluster = Cluster::stopped("0.1.0");
    cluster.start(&MEMBERS[..2]);
    for result in ask(&cluster) {
        let refusal = result.unwrap_err();
        assert!(!refusal.is_retryable() && refusal.to_string().contains("format version"), "{refusal}");
    }
    assert_eq!(cluster.formats(), [1, 1]);

    cluster.start(&MEMBERS[2..]);
    cluster.wait_for_new_format();
    ask(&cluster).into_iter().for_each(Result::unwrap);
}

#[test]
fn founder_and_its_joiners_start_with_all_they_had() {
    let mut cluster = Cluster::recorded("0.2.0", "joiners", &MEMBERS);
    for _ in 0..2 {
        // Each list must have all agents that vote.
        cluster.start_with(&MEMBERS, |builder, member, addresses| match member {
            "agent-0" => builder.founders(addresses),
            _ => builder.join(addresses),
        });
        cluster.wait_for_new_format();
        cluster.check();
        cluster.stop();
    }
}

#[test]
fn durable_voters_of_a_mixed_fleet_start_with_all_they_had() {
    let durable = &MEMBERS[..2];
    let mut cluster = Cluster::recorded("0.2.0", "mixed", durable);
    for _ in 0..2 {
        cluster.start_with(durable, |builder, _, addresses| {
            builder.discover(addresses).expect(3).ttl_max(Duration::from_hours(24)).danger_holders_gone()
        });
        cluster.check();
        cluster.stop();
    }
}
