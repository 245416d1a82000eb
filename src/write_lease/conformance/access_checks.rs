//! The rules for the guards of an [`Access`](crate::write_leases::Access) with this provider.

use super::{Outcome, Setup, ensure, text};
use crate::{error::AccessError, expiry::holder::LossReason, lease::Error, runtime};

pub(super) async fn only_one_access_gets_a_guard(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.access(), setup.access());
    let guard = setup.retry(|| a.write()).await?;
    guard.check().map_err(text)?;
    let remaining = guard.remaining();
    // The time of a slow answer is subtracted.
    ensure!(remaining > setup.ttl() / 4 && remaining < setup.ttl(), "the guard is valid for {remaining:?}");
    match b.write().await {
        Ok(_) => return Err("two accesses have a guard".to_owned()),
        Err(Error::Access(error)) => return Err(format!("the access refused, not the provider: {error}")),
        Err(_) => {}
    }
    // The access itself refuses a second guard.
    let second = a.write().await;
    ensure!(matches!(second, Err(Error::Access(AccessError::AlreadyWriting))), "{second:?}");
    guard.check().map_err(text)?;
    guard.close().await.map_err(text)?;
    // `close` has released the lease, so the next request succeeds at once.
    let guard = b.write().await.map_err(text)?;
    ensure!(a.write().await.is_err(), "two accesses have a guard");
    guard.check().map_err(text)
}

pub(super) async fn heartbeats_keep_a_guard_for_longer_than_its_ttl(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.access(), setup.access());
    let guard = setup.retry(|| a.write()).await?;
    guard.guard(runtime::sleep(setup.ttl() * 13 / 10)).await.map_err(text)?;
    ensure!(b.write().await.is_err(), "two accesses have a guard");
    guard.check().map_err(text)
}

/// The same access can write again at once.
pub(super) async fn dropped_guard_is_released(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.access(), setup.access());
    drop(setup.retry(|| a.write()).await?);
    drop(a.write().await.map_err(text)?);
    let guard = setup.retry(|| b.write()).await?;
    ensure!(guard.remaining() > setup.ttl() / 4, "the guard is valid for {:?}", guard.remaining());
    Ok(())
}

pub(super) async fn closing_an_access_ends_its_guard(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.access(), setup.access());
    let guard = setup.retry(|| a.write()).await?;
    let writer = async {
        let lost = guard.lost().await;
        ensure!(lost.reason == LossReason::AccessClosed, "{lost}");
        ensure!(guard.check() == Err(lost), "the reason has changed");
        ensure!(b.write().await.is_err(), "the lease is released although the guard is not dropped");
        guard.close().await.map_err(text)
    };
    let (closed, written) = futures_util::future::join(a.close(), writer).await;
    written?;
    closed.map_err(text)?;

    b.write().await.map_err(text)?.close().await.map_err(text)?;
    let closed = a.write().await;
    ensure!(matches!(closed, Err(Error::Access(AccessError::Closed))), "{closed:?}");
    Ok(())
}

pub(super) async fn guard_stays_valid_when_its_access_is_dropped(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.access(), setup.access());
    let guard = setup.retry(|| a.write()).await?;
    drop(a);
    ensure!(b.write().await.is_err(), "two accesses have a guard");
    guard.check().map_err(text)?;
    guard.close().await.map_err(text)?;
    b.write().await.map_err(text)?.close().await.map_err(text)
}

pub(super) async fn guards_have_the_token_of_their_lease(setup: &Setup<'_>) -> Outcome {
    let (a, b) = (setup.access(), setup.access());
    let mut last = None;
    for access in [&a, &b, &a, &b] {
        let guard = setup.retry(|| access.write()).await?;
        ensure!(guard.token() > last, "the token {:?} follows {last:?}", guard.token());
        last = guard.token();
        guard.close().await.map_err(text)?;
    }
    Ok(())
}
