//! A guard of a built-in provider beside a multi-thread runtime that is blocked. `Access` has no public setting for the
//! time after which the runtime counts as hung.

use std::{sync::mpsc, time::Duration};

use tokio::runtime::Builder;

use super::Access;
use crate::{
    Result,
    expiry::holder::LossReason,
    write_lease::{BuiltIn, LeaseGuard, LocalLease, WriteLease, WriteLeaseProvider},
};

/// A built-in provider whose leases expire, as those of a server do.
struct Expiring(LocalLease);

#[async_trait::async_trait]
impl WriteLeaseProvider for Expiring {
    async fn acquire(&self) -> Result<LeaseGuard> {
        self.0.acquire().await
    }

    async fn heartbeat(&self, guard: &LeaseGuard) -> Result<()> {
        self.0.heartbeat(guard).await
    }

    async fn release(&self, guard: LeaseGuard) -> Result<()> {
        self.0.release(guard).await
    }

    fn is_built_in(&self, _: BuiltIn) -> bool {
        true
    }
}

#[test]
fn heartbeats_stop_while_the_runtime_of_the_program_hangs() {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let lease = LocalLease::new("hung runtime").unwrap().ttl(Duration::from_secs(3));
    let mut access = Access::read_write(WriteLease::Custom(Box::new(Expiring(lease)))).fenced();
    access.host.hung_after = Duration::from_millis(100);
    let guard = runtime.block_on(access.write()).unwrap();
    let (_unblock, blocked) = mpsc::channel::<()>();
    runtime.spawn(async move { blocked.recv() });

    let observer = Builder::new_current_thread().enable_all().build().unwrap();
    let lost =
        observer.block_on(async { crate::runtime::timeout(Duration::from_secs(60), guard.lost()).await });
    assert_eq!(lost.unwrap().reason, LossReason::RuntimeHung);
}
