//! A client that acquires several names at the same moment, and releases them at the same moment. So its requests share batches.

use std::{rc::Rc, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::join_all};

use super::{MS, S, Workload, acquire, record_loss, release};
use crate::{
    Agent,
    types::{Mode, Name, limits::BATCHED_METADATA_BYTES_MAX},
};

/// Enough that most are free.
const NAMES: [&str; 12] = ["b0", "b1", "b2", "b3", "b4", "b5", "b6", "b7", "b8", "b9", "b10", "b11"];
const ACQUIRES: usize = 4;

pub(super) async fn client(workload: Rc<Workload>, agent: usize, handle: Agent) {
    let sim = &workload.sim;
    while handle.status().stopped.is_none() {
        sim.sleep(sim.random_duration(Duration::ZERO, 3 * S)).await;
        let end = sim.sleep(sim.random_duration(MS, 500 * MS)).shared();
        let use_a_name = async |_| {
            let name = Name::literal(NAMES[sim.random_below(NAMES.len() as u64) as usize]);
            let acquired =
                acquire(&workload, agent, &handle, &name, Mode::Exclusive, BATCHED_METADATA_BYTES_MAX);
            let Some(lease) = acquired.await.map(|(lease, _)| Arc::new(lease)) else { return };
            let tenure = sim.record_full_tenure(agent, &lease, Mode::Exclusive);
            match lease.guard(end.clone()).await {
                Ok(()) => release(&workload, agent, tenure, lease).await,
                Err(_) => record_loss(&workload, tenure, &lease).await,
            }
        };
        join_all((0..ACQUIRES).map(use_a_name)).await;
    }
}
