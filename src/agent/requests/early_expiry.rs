//! Answers the `ExpireNow` of an [executor](crate::lease::WillExecutor), when its leases have ended.
//!
//! The leader only moves deadlines for this request, and an election loses that. An executor in a client has no replica in which it
//! could see the result. So the agent that gets the request repeats it, until its replica has none of the leases.

use std::time::Duration;

use super::leader_route::LeaderRoute;
use crate::{
    raft::Replica,
    rpc::{Call, RequestError},
    runtime::{self, injected_bug::injected},
    types::LeaseId,
};

const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Returns when none of these ids holds or waits, except for revoked leases, which keep their deadline. Cancel-safe.
pub(super) async fn expire(
    leader: &LeaderRoute,
    replica: &Replica,
    leases: &[LeaseId],
    timeout: Duration,
) -> Result<(), RequestError> {
    let repeat = async {
        let mut pause = PAUSE_MIN;
        loop {
            leader.catch_up(timeout).await?;
            let open = open_leases(replica, leases);
            if open.is_empty() {
                return Ok(());
            }

            leader.call(&Call::expire_now(open), timeout).await?;
            runtime::sleep(pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
    };
    runtime::timeout(timeout, repeat).await.unwrap_or_else(|runtime::TimedOut| {
        Err(RequestError::Unknown("no leader has confirmed the end of the leases in time".into()))
    })
}

fn open_leases(replica: &Replica, leases: &[LeaseId]) -> Vec<LeaseId> {
    let reading = replica.read();
    let table = reading.table();
    let leases = leases.to_vec();
    injected!(WillNamesNode => let leases = {
        let nodes = leases.iter().filter_map(crate::will::simulated::node_of);
        nodes.flat_map(|node| table.lease_ids_of(node)).collect()
    });
    leases.into_iter().filter(|id| table.expiry_target(id).is_some_and(|target| target.renewable)).collect()
}
