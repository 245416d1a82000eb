//! Rule L6 holds from the end of an outage on: its length is not added to a lease that is granted at its end.

use std::time::Duration;

use leasehold::{
    Agent,
    chaos::{NemesisOp, Sim},
    errors::AcquireError,
};

use crate::{MS, S, cluster::find_leader, seeds::seeds};

/// The default ttl, with the drift.
const SPAN: Duration = Duration::from_millis(10_100);

/// The time until this agent gets the name that a dead holder has.
async fn time_to_next_grant(sim: &Sim, agent: &Agent) -> Duration {
    let began = sim.now();
    let request = agent.lease("orders.db").wait_at_most(3 * SPAN);
    let _ = request.acquire().await.unwrap_or_else(|error| panic!("the name is still blocked: {error}"));
    sim.now() - began
}

/// The request reaches two of five voters, and one of them crashes. A third one returns and stores the entry, so it is committed while
/// the leader still hears no majority.
async fn acquire_before_an_outage(sim: Sim, outage: Duration) {
    let (leader, machine) = (find_leader(&sim).await, 5);
    let [stores, cut_off, crashed @ ..] = [1, 2, 3, 4].map(|n| (leader + n) % 5);
    let agent = sim.ready(leader).await;
    // Without any deadline, the leader wouldn't note the outage.
    let _other = agent.acquire("other.db").await.unwrap();
    let term = agent.status().term;
    crashed.into_iter().for_each(|agent| sim.nemesis(NemesisOp::Crash(agent)));
    sim.nemesis(NemesisOp::Cut { from: machine, to: cut_off });
    let client = sim.client(machine, "job").connect().await.unwrap();
    client.acquire("warm-up").await.unwrap().release().await.unwrap();

    sim.nemesis(NemesisOp::Isolate(cut_off));
    let error = client.lease("orders.db").wait_at_most(S).acquire().await.unwrap_err();
    assert!(matches!(error, AcquireError::Unknown { .. }), "{error}");
    sim.nemesis(NemesisOp::Isolate(machine));
    sim.nemesis(NemesisOp::Crash(stores));
    sim.sleep(outage).await;
    let applied = agent.status().applied;
    sim.nemesis(NemesisOp::Rejoin(cut_off));
    sim.sleep(6 * S).await;
    assert!(agent.status().applied > applied, "the entry is committed during the outage");
    // The majority returns with the voters that lack the entry, because none of them can be elected.
    sim.nemesis(NemesisOp::Crash(cut_off));
    crashed.into_iter().for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
    let restarted = sim.now();
    for agent in crashed {
        let _ = sim.ready(agent).await;
    }
    let recovery = sim.now() - restarted;

    let took = time_to_next_grant(&sim, &agent).await;
    assert_eq!(agent.status().term, term, "a new leader would start every deadline again");
    // The majority was back at some moment of their starts.
    assert!(recovery + took > SPAN && took < SPAN, "{recovery:?} and {took:?} after an outage of {outage:?}");
}

#[test]
fn acquire_that_is_committed_after_an_outage_blocks_its_name_for_one_ttl() {
    for seed in seeds(1, 20) {
        let outage = if seed % 2 == 0 { 30 * S } else { 3 * S };
        let builder = Sim::builder().seed(seed).agents(5).spares(1);
        builder.run(async |sim| acquire_before_an_outage(sim, outage).await).unwrap();
    }
}

#[test]
fn grant_right_after_a_suspend_of_the_only_voter_blocks_its_name_for_one_ttl() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let client = sim.client(1, "job").connect().await.unwrap();
        // Its timer has just woken up, and stands still during the suspend.
        let _other = client.acquire("other.db").await.unwrap();
        sim.nemesis(NemesisOp::Suspend(0));
        sim.sleep(60 * S).await;
        sim.nemesis(NemesisOp::Resume(0));
        let _orphan = client.acquire("orders.db").await.unwrap();
        sim.nemesis(NemesisOp::Isolate(1));
        let took = time_to_next_grant(&sim, &agent).await;
        assert!(took > SPAN - 100 * MS && took < SPAN + 600 * MS, "{took:?}");
    };
    Sim::builder().agents(1).spares(1).run(script).unwrap();
}
