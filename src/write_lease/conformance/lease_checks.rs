//! The rules for the methods of a provider.

use super::{Outcome, Setup, copy, ensure, text};
use crate::{
    lease::Fence,
    runtime::{
        self,
        clock::{Clock as _, SystemClock},
    },
    write_lease::{LeaseGuard, WriteLeaseProvider as _},
};

pub(super) async fn second_acquire_is_refused(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.connect(), setup.connect());
    let guard = setup.acquire(&a).await?;
    ensure!(b.acquire().await.is_err(), "another writer got the lease");
    ensure!(a.acquire().await.is_err(), "the same provider granted the lease twice");
    a.heartbeat(&guard).await.map_err(text)
}

pub(super) async fn heartbeats_keep_the_lease(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.connect(), setup.connect());
    let guard = setup.acquire(&a).await?;
    for _ in 0..10 {
        setup.sleep(25).await;
        a.heartbeat(&guard).await.map_err(text)?;
        ensure!(b.acquire().await.is_err(), "another writer got the lease despite the heartbeats");
    }
    Ok(())
}

pub(super) async fn unrenewed_lease_expires_and_not_before_its_ttl(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.connect(), setup.connect());
    // Only the last attempt counts, because the provider counts the ttl from a moment after it was sent.
    let mut sent = SystemClock.now();
    let first = setup
        .retry(|| {
            sent = SystemClock.now();
            a.acquire()
        })
        .await?;
    let second = setup.acquire(&b).await?;
    let elapsed = SystemClock.now().since(sent);
    // Two clocks may differ by 1 %.
    ensure!(elapsed >= setup.ttl() * 99 / 100, "the lease expired after {elapsed:?}");
    ensure!(first.lease_id != second.lease_id, "two leases have the same id");
    ensure!(first.expires_at < second.expires_at, "the second lease expires before the first");
    ensure!(a.acquire().await.is_err(), "two writers have the lease");
    b.heartbeat(&second).await.map_err(text)
}

pub(super) async fn released_lease_can_be_acquired_at_once(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.connect(), setup.connect());
    let guard = setup.acquire(&a).await?;
    a.release(guard).await.map_err(text)?;
    let guard = b.acquire().await.map_err(text)?;
    b.release(guard).await.map_err(text)?;
    a.acquire().await.map(drop).map_err(text)
}

/// Neither before nor after another writer has acquired it. A heartbeat must not acquire the lease again.
pub(super) async fn expired_lease_is_not_renewed(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.connect(), setup.connect());
    let expired = setup.acquire(&a).await?;
    setup.sleep(200).await;
    ensure!(a.heartbeat(&expired).await.is_err(), "a heartbeat has renewed an expired lease");
    let guard = setup.acquire(&b).await?;
    ensure!(a.heartbeat(&expired).await.is_err(), "a heartbeat has renewed the lease of another writer");
    b.heartbeat(&guard).await.map_err(text)
}

pub(super) async fn released_lease_is_not_renewed(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.connect(), setup.connect());
    let guard = setup.acquire(&a).await?;
    let released = copy(&guard);
    a.release(guard).await.map_err(text)?;
    ensure!(a.heartbeat(&released).await.is_err(), "a heartbeat has renewed a released lease");
    let _next = b.acquire().await.map_err(text)?;
    ensure!(a.heartbeat(&released).await.is_err(), "a heartbeat has renewed the lease of another writer");
    Ok(())
}

/// In both orders.
pub(super) async fn heartbeat_during_the_release_does_not_renew_the_lease(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.connect(), setup.connect());
    for heartbeat_first in [true, false] {
        let guard = setup.acquire(&a).await?;
        let released = copy(&guard);
        let outcome = if heartbeat_first {
            futures_util::future::join(a.heartbeat(&released), a.release(guard)).await.1
        } else {
            futures_util::future::join(a.release(guard), a.heartbeat(&released)).await.0
        };
        outcome.map_err(text)?;
        ensure!(a.heartbeat(&released).await.is_err(), "a heartbeat has renewed a released lease");
        let next = b.acquire().await.map_err(text)?;
        ensure!(a.heartbeat(&released).await.is_err(), "a heartbeat has renewed the lease of another writer");
        b.release(next).await.map_err(text)?;
    }
    Ok(())
}

pub(super) async fn unknown_lease_id_is_refused(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.connect(), setup.connect());
    let guard = setup.acquire(&a).await?;
    let long = "x".repeat(100_000);
    let random = "0123456789abcdef0123456789abcdef";
    let ids = ["", "unknown", random, &format!("{random}-1"), "\u{0}\u{1F980}", &long];
    for lease_id in ids {
        let unknown = LeaseGuard { lease_id: lease_id.to_owned(), expires_at: guard.expires_at };
        ensure!(a.heartbeat(&unknown).await.is_err(), "a heartbeat accepted the lease id {lease_id:.40?}");
        // The release may succeed or fail, but the holder must keep its lease.
        let _ = a.release(unknown).await;
        a.heartbeat(&guard).await.map_err(text)?;
        ensure!(b.acquire().await.is_err(), "the lease id {lease_id:.40?} has released the lease");
    }
    a.heartbeat(&guard).await.map_err(text)
}

pub(super) async fn second_release_does_not_end_the_next_lease(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.connect(), setup.connect());
    let guard = setup.acquire(&a).await?;
    let released = copy(&guard);
    a.release(guard).await.map_err(text)?;
    let next = b.acquire().await.map_err(text)?;
    let _ = a.release(released).await;
    ensure!(a.acquire().await.is_err(), "the second release has ended the next lease");
    b.heartbeat(&next).await.map_err(text)
}

/// A dropped guard and a dropped provider release nothing, because the writer may have stored the lease id. The lease
/// still expires.
pub(super) async fn lease_outlives_its_provider(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.connect(), setup.connect());
    let guard = setup.acquire(&a).await?;
    drop((guard, a));
    setup.sleep(25).await;
    ensure!(b.acquire().await.is_err(), "dropping the guard and the provider has released the lease");
    setup.acquire(&b).await.map(drop)
}

/// Over release, expiry and a restart of the writer.
pub(super) async fn tokens_increase(setup: &Setup<'_>) -> Outcome {
    let mut last = None;
    for round in 0..6 {
        let lease = setup.connect();
        let guard = setup.acquire(&lease).await?;
        let token = setup.token(&lease, &guard).ok_or("the guard has no fencing token")?;
        ensure!(last < Some(token), "the token {token} follows {last:?}");
        last = Some(token);
        if round != 3 {
            lease.release(guard).await.map_err(text)?;
        }
    }
    Ok(())
}

/// A holder that sends nothing for a while can't know that its lease has ended. The resource must refuse its next write.
pub(super) async fn paused_holder_is_fenced(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.connect(), setup.connect());
    let fence = Fence::in_memory();
    let paused = setup.acquire(&a).await?;
    let paused_token = setup.token(&a, &paused).ok_or("the guard has no fencing token")?;
    fence.admit(paused_token).map_err(text)?;
    let next = setup.acquire(&b).await?;
    fence.admit(setup.token(&b, &next).ok_or("the guard has no fencing token")?).map_err(text)?;
    ensure!(fence.admit(paused_token).is_err(), "the resource admits a write of the paused holder");
    ensure!(a.heartbeat(&paused).await.is_err(), "a heartbeat has renewed the lease of another writer");
    b.heartbeat(&next).await.map_err(text)
}

/// An acquire whose answer is lost may have been granted. The lease must become free again, and a guard must be real.
pub(super) async fn lost_answers_are_harmless(setup: &Setup<'_>) -> Outcome {
    let Some(cut) = &setup.suite.cut_connections else { return Ok(()) };
    let (a, b) = (setup.connect(), setup.connect());
    for round in 0..8 {
        let cut_soon = async {
            runtime::sleep(std::time::Duration::from_millis(round)).await;
            cut();
        };
        let (granted, ()) = futures_util::future::join(a.acquire(), cut_soon).await;
        match granted {
            Ok(guard) => {
                ensure!(b.acquire().await.is_err(), "two writers have the lease after a lost answer");
                setup.retry(|| a.heartbeat(&guard)).await?;
                setup.retry(|| a.release(copy(&guard))).await?;
            }
            Err(error) => tracing::debug!(%error, "the answer was lost"),
        }
        let guard = setup.acquire(&b).await?;
        setup.retry(|| b.release(copy(&guard))).await?;
    }
    Ok(())
}
