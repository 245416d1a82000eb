//! Yielding over real connections. `tests/chaos/yielding.rs` has its rules.

use std::time::Duration;

use leasehold::{
    Agent, Client,
    leases::Waiters,
    security::{LeasePermissions, Permissions, Role, Secret},
    settings::Timing,
};

use crate::cluster::fixture::free_addresses;

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn holder_yields_with_a_permission_for_only_its_names() {
    let secret = Secret::generate();
    let addresses = free_addresses(1);
    let only_db = LeasePermissions {
        acquire: ["db", "a/*", "b/*"].map(|names| names.parse().unwrap()).into(),
        ..LeasePermissions::default()
    };
    let permissions = Permissions::default().certificate(Role::Client, "writer".parse().unwrap(), only_db);
    let mut timing = Timing::default();
    timing.ttl = PATIENCE * 2;
    timing.ttl_max_default = Duration::ZERO;
    let dir = tempfile::tempdir().unwrap();
    let agent = Agent::builder("a").listen(&addresses[0]).founders(&addresses).data_dir(dir.path());
    let agent = agent.timing(timing).secret(secret.clone()).permissions(permissions).start().await.unwrap();
    let ticket = secret.ticket("writer", Role::Client, &addresses, PATIENCE * 60).unwrap();
    let client = Client::from_ticket(ticket).connect_within(PATIENCE).connect().await.unwrap();

    // So many leases would share a watch, for whose prefix the client has no permission.
    let mut others = Vec::new();
    for name in (0..40).flat_map(|number| [format!("a/{number}"), format!("b/{number}")]) {
        others.push(
            client.lease(&name).yield_to(Waiters::any().after(Duration::ZERO)).acquire().await.unwrap(),
        );
    }

    let waiters = Waiters::matching(|waiter| waiter.agent.as_str() == "a");
    let lease = client.lease("db").yield_to(waiters).acquire().await.unwrap();
    let write = async move {
        lease.recalled().await;
        lease.release().await.unwrap();
    };
    let ((), next) =
        tokio::time::timeout(PATIENCE, async { tokio::join!(write, agent.acquire("db")) }).await.unwrap();
    next.unwrap().release().await.unwrap();
    agent.shutdown().await;
}
