//! Which of its addresses a new client uses, and how soon.

use std::time::Duration;

use leasehold::chaos::{LinkConditions, NemesisOp, Sim};

use crate::MS;

async fn address(sim: &Sim, agent: usize) -> String {
    sim.ready(agent).await.status().address
}

fn delay(sim: &Sim, from: usize, to: usize, delay: Duration) {
    let conditions = LinkConditions { delay: (delay, delay), slow: 0.0, ..LinkConditions::default() };
    sim.nemesis(NemesisOp::LinkConditionsBetween { from, to, conditions });
}

#[test]
fn client_soon_passes_two_silent_members() {
    const CLIENT: usize = 5;
    let script = async |sim: Sim| {
        let mut addresses = Vec::new();
        for agent in 0..CLIENT {
            addresses.push(address(&sim, agent).await);
        }
        sim.nemesis(NemesisOp::Cut { from: 0, to: CLIENT });
        sim.nemesis(NemesisOp::Cut { from: 1, to: CLIENT });

        let began = sim.now();
        let client = sim.client(CLIENT, "client").agents(addresses).connect().await.unwrap();
        client.acquire("orders.db").await.unwrap().release().await.unwrap();
        assert!(sim.now() - began < 150 * MS, "{:?}", sim.now() - began);
    };
    Sim::builder().agents(CLIENT).spares(1).run(script).unwrap();
}

#[test]
fn client_prefers_its_first_address_to_a_nearer_one_of_another_cluster() {
    const OWN: usize = 0;
    const STRANGER: usize = 1;
    const CLIENT: usize = 2;
    let script = async |sim: Sim| {
        sim.set_founders(STRANGER, [STRANGER]);
        sim.nemesis(NemesisOp::Restart(STRANGER));
        let addresses = [address(&sim, OWN).await, address(&sim, STRANGER).await];
        let own = sim.ready(OWN).await.status().cluster;
        assert_ne!(sim.ready(STRANGER).await.status().cluster, own);

        delay(&sim, OWN, CLIENT, 50 * MS);
        let client = sim.client(CLIENT, "client").agents(addresses.clone()).connect().await.unwrap();
        assert_eq!(client.status().await.unwrap().cluster, own);

        // An address that is no member's can't keep the client waiting.
        sim.nemesis(NemesisOp::Cut { from: OWN, to: CLIENT });
        let began = sim.now();
        let _client = sim.client(CLIENT, "client").agents(addresses).connect().await.unwrap();
        assert!(sim.now() - began < 350 * MS, "{:?}", sim.now() - began);
    };
    Sim::builder().agents(1).spares(2).run(script).unwrap();
}
