//! A workload that uses another runtime, sockets or threads fails with the cause and the remedy, in and outside of a runtime.

#![expect(clippy::disallowed_methods, reason = "these workloads use what a simulation can't run")]

use std::{
    future::{Future, pending},
    panic::AssertUnwindSafe,
    sync::mpsc as blocking,
    thread,
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, LocalBoxFuture},
};
use leasehold::{
    Agent,
    chaos::{Failure, NemesisOp, Report, Sim, SimErrorKind, run_seeds},
};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::{mpsc, oneshot},
    task::LocalSet,
};

use crate::S;

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn multi_thread() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// Runs a client whose end nobody awaits.
fn run<F: Future<Output = ()> + 'static>(
    client: impl Fn(Sim, Agent) -> F + 'static,
) -> Result<Report<()>, Box<Failure>> {
    let script = |sim: Sim| async move {
        let client_sim = sim.clone();
        sim.respawn_on(0, move |agent| client(client_sim.clone(), agent));
        sim.healed().await;
    };
    Sim::builder().agents(1).fault_time(3 * S).workload(script).run()
}

#[track_caller]
fn assert_fails(result: Result<Report<()>, Box<Failure>>, parts: &[&str]) {
    let text = result.map(drop).unwrap_err().to_string();
    assert!(
        text.contains("not simulated: ") && parts.iter().all(|part| text.contains(part)),
        "{parts:?}: {text}"
    );
}

/// The client fails with these texts, without a runtime and in both kinds of runtimes.
#[track_caller]
fn assert_fails_everywhere<F: Future<Output = ()> + 'static>(client: fn() -> F, parts: &[&str]) {
    let origin = "the client on agent 0 (started at tests/chaos/unsimulated.rs:";
    assert_fails(run(move |_, _| client()), &[&[origin], parts].concat());
    for runtime in [current_thread(), multi_thread()] {
        assert_fails(runtime.block_on(async { run(move |_, _| client()) }), &[&[origin], parts].concat());
    }
}

#[test]
fn tasks_outside_of_the_simulation_fail_the_run() {
    let parts = ["spawns a task of tokio", "`tokio::spawn`"];
    let local = || async { drop(tokio::task::spawn_local(async {})) };
    assert_fails_everywhere(local, &parts);
    assert_fails(LocalSet::new().block_on(&current_thread(), async { run(move |_, _| local()) }), &parts);
    let with_handle = async {
        let outer = Handle::current();
        run(move |_, _| outer.spawn(async {}).map(drop))
    };
    assert_fails(current_thread().block_on(with_handle), &parts);
}

#[test]
fn blocking_tasks_files_and_sockets_fail_the_run() {
    assert_fails_everywhere(|| async { drop(tokio::task::spawn_blocking(|| ())) }, &["a blocking task"]);
    assert_fails_everywhere(|| tokio::fs::metadata(".").map(drop), &["`tokio::fs`"]);
    let listen = || tokio::net::TcpListener::bind("127.0.0.1:0").map(drop);
    assert_fails_everywhere(listen, &["a socket", "`leasehold chaos exec`"]);
    assert_fails_everywhere(
        || AssertUnwindSafe(tokio::signal::ctrl_c()).catch_unwind().map(drop),
        &["signal"],
    );
}

#[test]
fn the_same_fails_the_run_in_a_task_of_tokio() {
    let assert_task_fails = |task: fn() -> BoxFuture<'static, ()>, part| {
        let run = || run(move |_, _| tokio::spawn(task()).map(drop));
        assert_fails(run(), &[part]);
        assert_fails(current_thread().block_on(async { run() }), &[part]);
    };
    assert_task_fails(|| tokio::fs::metadata(".").map(drop).boxed(), "`spawn_blocking`");
    assert_task_fails(|| tokio::net::TcpListener::bind("127.0.0.1:0").map(drop).boxed(), "a socket");
    assert_task_fails(|| async { tokio::task::block_in_place(|| ()) }.boxed(), "`block_in_place`");
    assert_task_fails(|| async { Handle::current().block_on(async {}) }.boxed(), "`block_on`");
}

#[test]
fn a_client_may_wait_for_its_own_task_beside_a_task_around_the_simulation() {
    let runtime = current_thread();
    runtime.spawn(pending::<()>());
    runtime.block_on(async { run(|_, _| tokio::spawn(pending::<()>()).map(drop)) }).unwrap();
}

#[test]
fn a_yield_fails_the_run_where_it_would_never_return() {
    let client = |_, _| tokio::task::yield_now();
    assert_fails(current_thread().block_on(async { run(client) }), &["`yield_now`"]);
    run(client).unwrap();
}

#[test]
fn a_wake_from_another_thread_fails_the_run() {
    let result = run(|_, _| async {
        let (sender, mut receiver) = oneshot::channel();
        assert!(futures_util::future::poll_immediate(&mut receiver).await.is_none());
        thread::spawn(|| sender.send(())).join().unwrap().unwrap();
        receiver.await.unwrap();
    });
    assert_fails(result, &["woken by another thread"]);
}

#[test]
#[cfg(target_os = "linux")]
fn a_thread_that_outlasts_the_run_fails_it_if_a_client_waits() {
    let name = || std::fs::read("/proc/thread-self/comm").unwrap();
    let before = name();
    let (ends, _kept) = blocking::channel();
    let with_thread = |waits: bool| {
        let ends = ends.clone();
        run(move |_, _| {
            let ((end, ended), (reply, replied)) = (blocking::channel::<()>(), oneshot::channel());
            ends.send(end).unwrap();
            thread::spawn(move || reply.send(ended.recv()));
            if waits { replied.map(drop).boxed_local() } else { pending().boxed_local() }
        })
    };
    assert_fails(with_thread(true), &["has started a thread"]);
    assert_eq!(name(), before);
    // The thread is not one of the next run.
    run(wait_for_own_channel).unwrap();
    // As a pool that starts at its first use.
    with_thread(false).unwrap();
}

#[test]
fn a_guard_doesnt_hide_what_its_work_waits_for() {
    let guard = |work: fn(Sim, Agent) -> LocalBoxFuture<'static, ()>| {
        let runtime = current_thread();
        runtime.spawn(pending::<()>());
        let script = move |sim: Sim| async move {
            let agent = sim.ready(0).await;
            let (lease, work) = (agent.acquire("job").await.unwrap(), work(sim.clone(), agent));
            drop(sim.spawn_on(0, async move { drop(lease.guard(work).await) }));
            sim.sleep(5 * S).await;
        };
        runtime.block_on(async { Sim::builder().agents(1).run(script).map(drop) })
    };
    let error = guard(|sim, agent| wait_for_own_channel(sim, agent).boxed_local()).unwrap_err();
    assert!(matches!(error.kind, SimErrorKind::NotSimulated(_)), "{error}");
    guard(|_, _| pending().boxed_local()).unwrap();
    guard(|sim, _| async move { sim.sleep(3600 * S).await }.boxed_local()).unwrap();
}

#[test]
fn a_client_that_waits_for_a_task_around_the_simulation_fails_the_run() {
    for runtime in [current_thread(), multi_thread()] {
        let result = runtime.block_on(async {
            let (requests, mut received) = mpsc::channel::<oneshot::Sender<()>>(1);
            tokio::spawn(async move {
                let reply = received.recv().await.unwrap();
                tokio::time::sleep(3600 * S).await;
                reply.send(())
            });
            run(move |_, _| {
                let (reply, replied) = oneshot::channel();
                requests.try_send(reply).unwrap();
                replied.map(drop)
            })
        });
        assert_fails(result, &["the client on agent 0", "the tokio runtime around the simulation has tasks"]);
    }
}

#[test]
fn a_script_that_awaits_a_blocking_task_ends_with_an_error() {
    let script = |_| async { tokio::task::spawn_blocking(|| ()).await.unwrap() };
    let run = || Sim::builder().agents(1).run(script).unwrap_err().kind;
    for kind in [run(), current_thread().block_on(async { run() })] {
        assert!(matches!(kind, SimErrorKind::NotSimulated(_)), "{kind}");
    }
}

#[test]
fn such_a_run_is_not_repeated() {
    let mut runs = 0;
    let result = run_seeds(0..3, |_| {
        runs += 1;
        run(|_, _| tokio::fs::metadata(".").map(drop))
    });
    assert!(result.is_err() && runs == 1, "{runs}");
}

/// Waits in every way that the library has, until the end of the run.
async fn wait_in_the_library(sim: Sim) {
    let agent = sim.ready(0).await;
    let held = agent.acquire("held").await.unwrap();
    let election = agent.election("leader").unwrap();
    let leadership = election.campaign("first").await.unwrap();
    let (mut observer, mut watch) = (election.observe(), agent.watch("quiet").await.unwrap());
    let worker = agent.shards("group", 1).join().await.unwrap();
    let shard = worker.next().await.unwrap().unwrap();
    let (waiter, sleeper) = (agent.clone(), sim.clone());
    let clients = [
        async move { drop(held.lost().await) }.boxed_local(),
        async move { drop(waiter.acquire("held").await) }.boxed_local(),
        async move { leadership.recalled().await }.boxed_local(),
        async move { drop(election.campaign("second").await) }.boxed_local(),
        async move { while observer.next().await.is_some() {} }.boxed_local(),
        async move { while watch.next().await.is_some() {} }.boxed_local(),
        async move { drop(worker.next().await) }.boxed_local(),
        async move { shard.recalled().await }.boxed_local(),
        async move { drop(agent.stopped().await) }.boxed_local(),
        async move { sleeper.sleep(3600 * S).await }.boxed_local(),
        sim.spawn_on(0, pending::<()>()).map(drop).boxed_local(),
    ];
    clients.into_iter().for_each(|client| drop(sim.spawn_on(0, client)));
    sim.sleep(5 * S).await;
}

#[test]
fn leases_elections_watches_and_shards_make_the_same_run_beside_a_task_of_tokio() {
    let hash = || Sim::builder().agents(1).run(wait_in_the_library).unwrap().trace.hash;
    let expected = hash();
    for runtime in [current_thread(), multi_thread()] {
        runtime.spawn(pending::<()>());
        assert_eq!(runtime.block_on(async { hash() }), expected);
    }
}

#[test]
fn the_script_asks_an_agent_by_that_agents_clock() {
    let script = |sim: Sim| async move {
        let agent = sim.ready(0).await;
        drop(agent.acquire("job").await.unwrap());
        assert!(agent.has_quorum() && agent.status().has_quorum);
        sim.nemesis(NemesisOp::Isolate(0));
        sim.sleep(3 * S).await;
        assert!(!agent.has_quorum() && !agent.status().has_quorum);
    };
    for seed in 0..4 {
        Sim::builder().seed(seed).run(script).unwrap();
    }
}

async fn wait_for_own_channel(_: Sim, _: Agent) {
    let (_sender, receiver) = oneshot::channel::<()>();
    receiver.await.unwrap();
}

#[test]
fn a_client_may_wait_for_a_channel_of_the_workload() {
    current_thread().block_on(async { run(wait_for_own_channel) }).unwrap();
}

#[test]
fn a_client_that_the_workload_has_served_may_be_idle_beside_a_task_of_tokio() {
    let script = |sim: Sim| async move {
        let (jobs, mut received) = mpsc::channel::<()>(1);
        drop(sim.ready(0).await);
        let sender = jobs.clone();
        drop(sim.spawn_on(0, async move {
            let _kept = sender;
            while received.recv().await.is_some() {}
        }));
        sim.sleep(S).await;
        jobs.try_send(()).unwrap();
        sim.sleep(5 * S).await;
    };
    let runtime = current_thread();
    runtime.spawn(pending::<()>());
    runtime.block_on(async { Sim::builder().agents(1).run(script) }).unwrap();
}
