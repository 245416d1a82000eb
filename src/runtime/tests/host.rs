//! Tests of `host.rs` and `host_probe.rs`.

use std::{thread::ThreadId, time::Instant};

use tokio::runtime::Runtime;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const SHARED: HostSettings = HostSettings { is_shared: true, hung_after: DEFAULT_HUNG_AFTER };

fn multi_thread() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

async fn this_thread() -> ThreadId {
    thread::current().id()
}

#[test]
fn each_multi_thread_host_gets_one_thread_unless_it_is_shared() {
    let (one, other) = (multi_thread(), multi_thread());
    let start = |host: &Runtime, settings| host.block_on(run_start(settings, this_thread()));
    let own = HostSettings::default();
    assert_eq!(start(&one, SHARED), thread::current().id());
    assert_ne!(start(&one, own), thread::current().id());
    assert_eq!(start(&one, own), start(&one, own));
    assert_ne!(start(&one, own), start(&other, own));
    assert_eq!(one.block_on(run_start(own, run_start(SHARED, this_thread()))), start(&one, own));
}

#[test]
fn current_thread_host_is_never_shared_and_never_hung() {
    let start = |settings| {
        let look = async move { (this_thread().await, Host::current(settings).probe.is_some()) };
        current_thread().block_on(run_start(settings, look))
    };
    let (thread, is_watched) = start(SHARED);
    assert!(thread != thread::current().id() && !is_watched);
    assert_eq!(start(HostSettings::default()), (thread, false));
}

#[test]
fn tasks_have_ended_when_their_host_is_dropped() {
    let (host, alive) = (multi_thread(), Arc::new(()));
    let (id, in_task) = (host.handle().id(), alive.clone());
    host.block_on(run_start(HostSettings::default(), async {
        Handle::current().spawn(async move {
            let _alive = in_task;
            pending::<()>().await;
        });
    }));
    assert_eq!(Arc::strong_count(&alive), 2);
    drop(host);
    assert_eq!(Arc::strong_count(&alive), 1);
    assert!(lock(&RUNTIMES).iter().all(|(host, _)| *host != id));
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the probe is given the time")]
fn silence_counts_until_the_host_runs_and_leaves_out_a_stop_of_the_process() {
    // It runs tasks only inside of `block_on`.
    let host = current_thread();
    let (probe, start) = (HostProbe::new(host.handle().clone()), Instant::now());
    let silence = |seconds: u32| probe.silence_at(start + seconds * SECOND).as_secs();
    assert_eq!([0, 1, 2, 600, 601].map(silence), [0, 1, 2, 4, 5]);
    host.block_on(host.spawn(async {})).unwrap();
    assert_eq!([602, 603].map(silence), [0, 1]);
}
