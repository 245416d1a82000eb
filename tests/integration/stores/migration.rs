//! The way from another system to a cluster of agents: "Moving the write lease to a cluster" in the rustdoc of `RaftLease`.

use std::path::Path;

use leasehold::{
    Result, Token,
    write_leases::{Access, RaftLease, WriteGuard, WriteLease},
};

use super::{connect, ttl};
use crate::{
    cluster::fixture::simulate_time,
    write_lease_provider::{TTL, start_two_writers},
};

/// A process, with the leases that it needs in its step of the migration.
struct Writer {
    old: Option<Access>,
    new: Option<Access>,
}

impl Writer {
    /// Acquires all leases of this writer, always in this order.
    async fn write(&self) -> Result<Vec<WriteGuard>> {
        let mut guards = Vec::new();
        for access in [&self.old, &self.new].into_iter().flatten() {
            guards.push(access.write().await?);
        }
        Ok(guards)
    }

    /// Tries again until the leases are free. They are released in the background.
    async fn write_with_retry(&self) -> Vec<WriteGuard> {
        loop {
            match self.write().await {
                Ok(guards) => return guards,
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
            tokio::time::sleep(ttl("FILE") / 50).await;
        }
    }
}

/// The token that the writer sends to the resource.
fn token(guards: &[WriteGuard]) -> Token {
    guards[0].check().unwrap();
    guards[0].token().unwrap()
}

#[tokio::test]
async fn writers_of_neighbouring_steps_exclude_each_other() {
    simulate_time();
    let folder = tempfile::tempdir().unwrap();
    let (cluster, _, _) = start_two_writers().await;
    let old = |path: &Path| {
        Some(Access::read_write(connect("FILE", path.to_str().unwrap(), "write.lock")).danger_unfenced())
    };
    let new = |agent: usize| {
        let lease = RaftLease::new(&cluster.agents[agent], "orders").unwrap();
        Some(Access::read_write(WriteLease::Raft(lease.ttl(TTL))).danger_unfenced())
    };
    // Two processes in each step.
    let only_old = || Writer { old: old(folder.path()), new: None };
    let both = |agent| Writer { old: old(folder.path()), new: new(agent) };
    let only_new = |agent| Writer { old: None, new: new(agent) };
    let steps = [[only_old(), only_old()], [both(0), both(1)], [only_new(1), only_new(2)]];

    for (a, b) in [(0, 0), (0, 1), (1, 1), (1, 2), (2, 2)] {
        for (a, b) in [(&steps[a][0], &steps[b][1]), (&steps[b][1], &steps[a][0])] {
            let guards = a.write_with_retry().await;
            b.write().await.unwrap_err();
            token(&guards);
        }
    }
    // Step 2 can't be left out: nothing keeps these apart.
    let (oldest, newest) = (steps[0][0].write_with_retry().await, steps[2][0].write_with_retry().await);
    assert!(token(&oldest) < token(&newest), "the resource would refuse the cluster");
}
