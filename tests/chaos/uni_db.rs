//! The calls of uni-db 6, replayed against the provider of `examples/uni-db`.
//!
//! uni-db acquires once when it opens, and sleeps for 10 s before each heartbeat. It ignores `expires_at`, and commits until a
//! heartbeat fails. It releases at its end, also after a failed opening, and on any runtime.

use std::{cell::RefCell, rc::Rc, sync::Arc};

use futures_util::FutureExt as _;
use leasehold::{
    chaos::{NemesisOp, Sim},
    write_leases::{Access, RaftLease, WriteLease},
};

use self::{example::Provider, interface::WriteLeaseProvider as _};
use crate::{MS, S};

/// What the provider needs of uni-db, which takes too long to build.
mod interface {
    pub(super) type Result<T> = std::result::Result<T, UniError>;

    #[derive(Debug, thiserror::Error)]
    pub(super) enum UniError {
        #[error(transparent)]
        Internal(Box<dyn std::error::Error + Send + Sync>),
    }

    pub(super) use leasehold::write_leases::LeaseGuard;

    #[async_trait::async_trait]
    pub(super) trait WriteLeaseProvider: Send + Sync {
        async fn acquire(&self) -> Result<LeaseGuard>;
        async fn heartbeat(&self, guard: &LeaseGuard) -> Result<()>;
        async fn release(&self, guard: LeaseGuard) -> Result<()>;
    }
}

#[allow(
    unreachable_pub,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "an example, in real time"
)]
mod example {
    use super::interface as uni_db;

    include!("../../examples/uni-db/src/provider.rs");
}

async fn access(sim: &Sim, peer: usize) -> Access {
    Access::read_write(WriteLease::Raft(RaftLease::new(&sim.ready(peer).await, "db").unwrap().ttl(3 * S)))
        .danger_unfenced()
}

/// A program that leaves all checks to uni-db. Each commit records its peer.
async fn write(sim: Sim, access: Access, peer: usize, commits: Rc<RefCell<Vec<usize>>>) {
    let provider = Provider(Arc::new(access.write_when_free().await.unwrap()));
    let lease = provider.acquire().await.unwrap();
    loop {
        for _ in 0..100 {
            commits.borrow_mut().push(peer);
            sim.sleep(100 * MS).await;
        }
        if provider.heartbeat(&lease.clone()).await.is_err() {
            return provider.release(lease).await.unwrap();
        }
    }
}

/// The peers in the order of their turns to commit, if the first one is cut off after a heartbeat.
fn writers(configure: fn(Access) -> Access) -> Vec<usize> {
    let script = async |sim: Sim| {
        let commits = Rc::new(RefCell::new(Vec::new()));
        for peer in 0..2 {
            let access = configure(access(&sim, peer).await);
            let _writer = sim.spawn_on(peer, write(sim.clone(), access, peer, commits.clone()));
            sim.sleep(6 * S).await;
        }
        assert!(
            commits.borrow().len() > 110 && !commits.borrow().contains(&1),
            "a healthy writer has stopped"
        );

        sim.nemesis(NemesisOp::Isolate(0));
        sim.sleep(9 * S).await;
        commits.take()
    };

    let mut writers = Sim::builder().run(script).unwrap().value;
    writers.dedup();
    writers
}

#[test]
fn writers_overlap_only_without_the_watchdog() {
    assert_eq!(writers(Access::watchdog), [0, 1]);
    assert!(writers(|access| access).starts_with(&[0, 1, 0]));
}

#[test]
fn provider_leaves_the_lease_to_the_program_and_reports_its_loss() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let access = access(&sim, 0).await.watchdog();
        let program = async move {
            let provider = Provider(Arc::new(access.write().await.unwrap()));

            // A failed opening. The release doesn't wait, so it works on any runtime.
            let lease = provider.acquire().await.unwrap();
            provider.release(lease).now_or_never().unwrap().unwrap();
            let lease = provider.acquire().await.unwrap();
            provider.heartbeat(&lease).await.unwrap();

            agent.revoke("db", "maintenance").await.unwrap();
            provider.0.lost().await;
            assert!(provider.heartbeat(&lease).await.unwrap_err().to_string().contains("maintenance"));
            assert!(provider.acquire().await.is_err());
            provider.release(lease).await.unwrap();
            assert!(agent.holder("db").await.unwrap().is_some());
        };
        sim.spawn_on(0, program).await.unwrap();
    };
    Sim::builder().run(script).unwrap();
}
