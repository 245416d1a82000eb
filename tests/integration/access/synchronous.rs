//! Guards of a program whose runtime stands still, because it is outside of `block_on`, or all its threads are blocked.

use std::{
    fs::File,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use leasehold::{
    errors::LossReason,
    time::ManualClock,
    write_leases::{Access, LocalLease, StoreLease, WriteGuard, WriteLease},
};
use tokio::runtime::{Builder, Runtime};

use super::faulty_provider::{FaultyProvider, TTL, new_access};
use crate::write_lease_provider::LOCAL_LEASES;

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Waits without a runtime.
fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(120), "no {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Asks again if a busy disk takes too long.
fn write(runtime: &Runtime, lease: WriteLease) -> WriteGuard {
    runtime.block_on(Access::read_write(lease).danger_unfenced().write_when_free()).unwrap()
}

#[test]
fn guards_of_built_in_providers_are_renewed_and_released_while_the_runtime_stands_still() {
    let _alone = LOCAL_LEASES.blocking_lock();
    let folder = tempfile::tempdir().unwrap();
    let file = |name| StoreLease::file(folder.path().join(name)).unwrap();
    let (idle, blocked) =
        (current_thread(), Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
    let guards = [
        write(&idle, WriteLease::Store(file("idle"))),
        write(&idle, WriteLease::Custom(Box::new(file("custom")))),
        write(&blocked, WriteLease::Store(file("blocked"))),
        write(&Runtime::new().unwrap(), WriteLease::Store(file("dropped"))),
        write(&idle, WriteLease::Custom(Box::new(LocalLease::new("synchronous").unwrap()))),
        write(&idle, WriteLease::Local),
    ];
    let (_unblock, is_unblocked) = mpsc::channel::<()>();
    blocked.spawn(async move { is_unblocked.recv() });

    let mut seen = guards.each_ref().map(|guard| (guard.remaining(), false));
    wait_until("heartbeat", || {
        for (guard, (remaining, is_renewed)) in guards.iter().zip(&mut seen) {
            guard.check().unwrap();
            *is_renewed |= std::mem::replace(remaining, guard.remaining()) < *remaining;
        }
        seen.iter().all(|(_, is_renewed)| *is_renewed)
    });

    let [files @ .., named, default] = guards;
    drop(files);
    for name in ["idle", "custom", "blocked", "dropped"] {
        wait_until("release", || File::open(folder.path().join(name)).unwrap().try_lock().is_ok());
    }
    for guard in [named, default] {
        idle.block_on(guard.close()).unwrap();
    }
}

#[test]
fn loss_of_another_providers_guard_names_the_runtime_that_stood_still() {
    // The runtime stands still before its first heartbeat task has started, while that task sleeps, or for ever.
    for (has_started, is_dropped) in [(false, false), (true, false), (true, true)] {
        let (runtime, clock) = (current_thread(), Arc::new(ManualClock::default()));
        let guard = runtime
            .block_on(async { new_access(&FaultyProvider::new()).clock(clock.clone()).write().await })
            .unwrap();
        if has_started {
            runtime.block_on(tokio::task::yield_now());
        }
        let runtime = (!is_dropped).then_some(runtime);
        clock.advance(TTL);
        let lost = guard.check().unwrap_err();
        assert_eq!(lost.reason, LossReason::RenewalTimeout { ttl: TTL });
        let text = lost.to_string();
        assert!(
            text.contains("the tokio runtime that acquired it stood still") && !text.contains("reach"),
            "{text}"
        );
        drop(runtime);
    }
}
