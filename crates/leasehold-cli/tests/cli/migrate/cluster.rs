//! Migrated clusters run on. Their agents run in this process, on a network of their own, because the directories list
//! addresses that other processes may have now.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use leasehold::{
    Agent,
    errors::AcquireError,
    http::json,
    settings::{InProcessNetwork, Timing},
};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::fixture::{Fixture, assert_needs_migration, assert_same_report, migrate, on_directory};
use crate::harness::{TIMEOUT, token_after, wait_for};

struct Cluster {
    agents: BTreeMap<String, Agent>,
    network: InProcessNetwork,
    runtime: Runtime,
    fixture: Fixture,
}

impl Cluster {
    fn new(fixture: &str) -> Self {
        let (network, runtime) = (InProcessNetwork::new(1), Runtime::new().unwrap());
        Self { agents: BTreeMap::new(), network, runtime, fixture: Fixture::unpack(fixture) }
    }

    /// Starts agents with the places in the cluster that they had.
    fn start(&mut self, names: &[&str]) {
        let members = self.fixture.members();
        let address = |member: &Value| member["address"].as_str().unwrap().to_owned();
        let founders: Vec<String> = members.values().filter(|it| it["voter"] == true).map(address).collect();
        let start = |name: &&str| {
            let agent = Agent::builder(*name).listen(address(&members[*name])).network(&self.network);
            let agent =
                agent.timing(Timing::default()).data_dir(self.fixture.dir(name)).start_within(TIMEOUT);
            match members[*name]["voter"] == true {
                true => agent.founders(&founders).start(),
                false => agent.join(&founders).learner_only(true).start(),
            }
        };
        let agents = self.runtime.block_on(join_all(names.iter().map(start)));
        self.agents
            .extend(names.iter().zip(agents).map(|(name, agent)| ((*name).to_owned(), agent.unwrap())));
    }

    fn migrate_and_start(&mut self, names: &[&str]) {
        names.iter().for_each(|name| migrate(&self.fixture.dir(name)));
        self.start(names);
    }

    fn stop(&mut self) {
        self.runtime.block_on(join_all(self.agents.values().map(Agent::shutdown)));
        self.agents.clear();
    }

    fn report(&self, agent: &str, name: &str) -> Value {
        let inspect = || self.runtime.block_on(self.agents[agent].inspect(name)).ok();
        json::name(&wait_for(format!("a report on {name}"), inspect))
    }

    /// Every running agent has the old members, and the old leases in its own replica.
    fn assert_old_state(&self, except: &str) {
        let names: Vec<_> = self.fixture.old_names().into_iter().filter(|(name, _)| name != except).collect();
        for (own_name, agent) in &self.agents {
            for (name, old) in &names {
                assert_same_report(&self.report(own_name, name), old);
                let token = || agent.holder_local(name).unwrap().map(|holder| holder.token.to_string());
                wait_for(name, || (token().as_deref() == old["token"].as_str()).then_some(()));
            }
            let (status, old) = (agent.status(), self.fixture.old_survey(own_name));
            assert_eq!(
                json!([status.cluster.to_string(), status.node.to_string()]),
                json!([old["cluster"], old["node"]])
            );
            let members = status.members.iter().map(|it| {
                json!({ "agent": it.agent, "node": it.node.to_string(), "address": it.address, "voter": it.voter })
            });
            assert_eq!(members.collect::<Value>(), old["members"]);
        }
    }

    /// The token of a new lease.
    fn next_token(&self, agent: &str) -> u64 {
        self.runtime.block_on(async {
            let lease = self.agents[agent].acquire("new").await.unwrap();
            let token = lease.token().get();
            lease.release().await.unwrap();
            token
        })
    }
}

/// `c` applies the log from its first entry, `a` begins with its snapshot, and the learner `d` needs a snapshot.
#[test]
fn cluster_keeps_leases_queues_tokens_and_members_and_runs_on() {
    let mut cluster = Cluster::new("cluster");
    let last_token = cluster.fixture.last_token("a").max(cluster.fixture.last_token("b"));
    cluster.migrate_and_start(&["a", "c"]);
    cluster.assert_old_state("expiring");
    let refused = cluster.runtime.block_on(cluster.agents["c"].try_acquire("early/queue"));
    assert!(matches!(refused, Err(AcquireError::Held { .. })), "{refused:?}");

    let after_expiry = wait_for("the first waiter to get the lease", || {
        Some(cluster.report("c", "expiring")).filter(|report| report["agent"] != "holder")
    });
    assert_eq!(after_expiry["token"], (last_token + 1).to_string());
    assert!(
        after_expiry["agent"] == "first" && after_expiry["queue"][0]["agent"] == "second",
        "{after_expiry}"
    );
    assert_eq!(cluster.next_token("c"), last_token + 2);

    // These are migrated only after the others have gone on.
    cluster.migrate_and_start(&["b", "d"]);
    cluster.assert_old_state("expiring");
    cluster.stop();
    cluster.start(&["a", "b", "c", "d"]);
    cluster.assert_old_state("expiring");
    // With all members, the cluster has adopted the new format.
    assert_eq!(cluster.next_token("d"), token_after(last_token + 2));
    cluster.stop();
}

/// The old leader and one other member are a majority. The log with the later term must win.
#[test]
fn entry_that_was_never_committed_gives_way_to_those_that_were() {
    let mut cluster = Cluster::new("diverged");
    let mut agents = ["a", "b", "c"];
    agents.sort_by_key(|agent| cluster.fixture.old_survey(agent)["last_term"].as_u64());
    let [old_leader, other, third] = agents;
    let [lost, kept] = [old_leader, other].map(|agent| cluster.fixture.old_survey(agent));
    assert!(lost["last_term"] != kept["last_term"] && lost["leases"] == 2 && lost["waiters"] == 0, "{lost}");

    cluster.migrate_and_start(&[old_leader, other]);
    cluster.assert_old_state("");
    assert_eq!(cluster.report(old_leader, "lost")["held"], false);
    assert_eq!(cluster.next_token(old_leader), cluster.fixture.last_token(other) + 1);
    let dir = cluster.fixture.dir(third);
    assert_needs_migration(&on_directory(&["disaster-recovery", "survey"], &dir), &dir);
    cluster.migrate_and_start(&[third]);
    cluster.assert_old_state("");
    cluster.stop();
}
