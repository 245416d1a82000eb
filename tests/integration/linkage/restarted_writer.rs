//! A writer that is its own cluster, and exits when it is refused. `tests/chaos/write_leases.rs` has the limits of its wait.

use std::time::Duration;

use leasehold::write_leases::{RaftLease, WriteLeaseProvider as _};

use crate::cluster::fixture::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn first_acquire_after_a_restart_succeeds_when_the_old_guard_has_expired() {
    let mut cluster = Cluster::start_durable(1).await;
    let orders =
        |cluster: &Cluster| RaftLease::new(&cluster.agents[0], "orders").unwrap().ttl(Duration::from_secs(5));
    let old = orders(&cluster).acquire().await.unwrap();
    cluster.stop_all().await;
    cluster.start_all().await;

    let _next = orders(&cluster).acquire().await.unwrap();
    assert!(chrono::Utc::now() > old.expires_at);
    assert!(orders(&cluster).heartbeat(&old).await.is_err());
}
