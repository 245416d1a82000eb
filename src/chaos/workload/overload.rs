//! [`overload`]: programs that expect progress while other clients ask for far more than the cluster can do.

use futures_util::future::{join, join_all};

use super::{S, lasting};
use crate::{Client, chaos::sim::Sim, runtime::select2};

/// The flooding clients on each machine, and the tasks of each.
const CLIENTS: usize = 4;
const TASKS: usize = 192;

/// Runs [`lasting()`], while more clients on each machine acquire and release free names as fast as they can. One of them gives each
/// request so little time that it shares no message. For
/// [`FaultPlan::overload`](crate::chaos::FaultPlan::overload).
pub async fn overload(sim: Sim) {
    let sim = sim.for_own_clients();
    let start_floods = async {
        for agent in 0..sim.founders() {
            let _ = sim.ready(agent).await;
            for number in 0..CLIENTS {
                let task_sim = sim.clone();
                drop(sim.spawn_on(agent, async move {
                    select2(task_sim.healed(), flood(&task_sim, agent, number)).await;
                }));
            }
        }
    };
    join(lasting(sim.clone()), start_floods).await;
}

async fn flood(sim: &Sim, agent: usize, number: usize) {
    sim.sleep(sim.random_duration(2 * S, 4 * S)).await;
    let Ok(client) = sim.client(agent, &format!("flood-{agent}-{number}")).connect().await else { return };
    // Each has a task, so that a reply doesn't poll all the others.
    let tasks = (0..TASKS)
        .map(|task| sim.spawn_on(agent, acquire_for_ever(sim.clone(), client.clone(), task, number == 0)));
    join_all(tasks).await;
}

async fn acquire_for_ever(sim: Sim, client: Client, task: usize, is_impatient: bool) {
    let pairs = async {
        for round in 0..u64::MAX {
            let request = client.lease(&format!("{}/{task}/{round}", client.name()));
            match if is_impatient { request.wait_at_most(5 * S) } else { request }.acquire().await {
                Ok(lease) => drop(lease.release().await),
                Err(_) => sim.sleep(S / 10).await,
            }
        }
    };
    select2(sim.healed(), pairs).await;
}
