//! The timers and tasks of tokio run in simulated time, and share the fate of their agent.

#![expect(clippy::disallowed_methods, reason = "these workloads are ordinary tokio code")]

use std::{
    collections::BTreeSet,
    env,
    future::pending,
    process::Command,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use leasehold::{
    Agent,
    chaos::{Fault, FaultPlan, NemesisOp, ScheduledFault, Sim, SimError, Target, note, run_seeds},
    write_leases::{Access, LeaseGuard, LocalLease, StoreLease, WriteLease, WriteLeaseProvider},
};
use tokio::{
    runtime::Builder,
    sync::{mpsc, oneshot},
    task::{JoinSet, LocalSet, yield_now},
    time::{Instant, interval, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{MS, S, seeds::seeds};

/// The result of a function, which must be the same without a runtime and in both kinds of runtimes.
pub(crate) fn everywhere<T: PartialEq + std::fmt::Debug>(run: impl Fn() -> T) -> T {
    let result = run();
    for mut builder in [Builder::new_current_thread(), Builder::new_multi_thread()] {
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        assert_eq!(runtime.block_on(async { run() }), result);
    }
    result
}

fn run_script(script: impl AsyncFn(Sim)) {
    everywhere(|| Sim::builder().agents(1).run(|sim| script(sim)).unwrap().trace.hash);
}

fn run_client<F: Future + 'static>(client: impl FnOnce() -> F + 'static) -> Result<(), SimError> {
    let script = |sim: Sim| async move { drop(sim.spawn_on(0, async { client().await }).await) };
    Sim::builder().agents(1).run(script).map(drop)
}

#[track_caller]
fn assert_near(time: Duration, expected: Duration) {
    assert!(time.abs_diff(expected + MS) < 3 * MS / 2, "{time:?} instead of {expected:?}");
}

async fn use_timers() {
    let start = Instant::now();
    sleep(5 * MS).await;
    assert_near(start.elapsed(), 5 * MS);

    let start = Instant::now();
    timeout(S, pending::<()>()).await.unwrap_err();
    assert_near(start.elapsed(), S);

    let mut ticks = interval(10 * MS);
    let start = ticks.tick().await;
    for _ in 0..50 {
        ticks.tick().await;
    }
    assert_near(start.elapsed(), 500 * MS);
}

#[test]
fn timers_work_in_the_script_in_clients_and_in_their_tasks() {
    run_script(async |sim| {
        let start = sim.now();
        let local = || async { tokio::task::spawn_local(use_timers()).await.unwrap() };
        let clients = [
            sim.spawn_on(0, use_timers()),
            sim.spawn_on(0, async { tokio::spawn(use_timers()).await.unwrap() }),
            sim.spawn_on(0, async move { LocalSet::new().run_until(local()).await }),
        ];
        let task = tokio::spawn(use_timers());
        use_timers().await;

        task.await.unwrap();
        futures_util::future::try_join_all(clients).await.unwrap();
        assert!((1505 * MS..1515 * MS).contains(&(sim.now() - start)));
    });
}

#[test]
fn a_late_first_timer_fires_and_the_next_ones_are_exact() {
    let client = || async {
        let start = Instant::now();
        sleep(3 * S).await;
        assert!((3 * S..3 * S + 6 * MS).contains(&start.elapsed()));
        use_timers().await;
    };
    run_client(client).unwrap();
}

#[test]
fn tokios_clock_goes_on_after_a_restart() {
    let script = |sim: Sim| async move {
        let now = || sim.spawn_on(0, async { Instant::now() });
        let before = now().await.unwrap();
        sim.sleep(10 * S).await;
        sim.nemesis(NemesisOp::Restart(0));
        let _agent = sim.ready(0).await;
        assert!(now().await.unwrap() - before > 9 * S);
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn tokios_clock_follows_its_machine() {
    run_script(async |sim| {
        let time_of_sleep = async |during: &[NemesisOp]| {
            let start = sim.now();
            let client = sim.spawn_on(0, async { tokio::spawn(sleep(S)).await.unwrap() });
            for op in during {
                sim.sleep(200 * MS).await;
                sim.nemesis(op.clone());
            }
            client.await.unwrap();
            sim.now() - start
        };
        assert_near(time_of_sleep(&[NemesisOp::Pause(0), NemesisOp::Resume(0)]).await, S);
        assert_near(time_of_sleep(&[NemesisOp::Suspend(0), NemesisOp::Resume(0)]).await, 1200 * MS);
        assert_near(time_of_sleep(&[NemesisOp::ClockForward { agent: 0, by: 300 * MS }]).await, 700 * MS);
        assert_near(time_of_sleep(&[NemesisOp::ClockRate { agent: 0, ppm: 600_000 }]).await, 700 * MS);
    });
}

#[test]
fn wakes_between_processes_and_cancellations_take_no_time() {
    run_script(async |sim| {
        let (requests, mut received) = mpsc::channel::<oneshot::Sender<()>>(1);
        tokio::spawn(async move {
            while let Some(reply) = received.recv().await {
                yield_now().await;
                reply.send(()).unwrap();
            }
        });

        let start = sim.now();
        let client = sim.spawn_on(0, async {
            let stop = CancellationToken::new();
            let mut tasks = JoinSet::new();
            tasks.spawn(stop.child_token().cancelled_owned());
            tasks.spawn(async move {
                for _ in 0..200 {
                    let (reply, replied) = oneshot::channel();
                    requests.send(reply).await.unwrap();
                    replied.await.unwrap();
                }
                stop.cancel();
            });
            tasks.join_all().await.len()
        });
        assert_eq!((client.await, sim.now()), (Ok(2), start));
    });
}

#[test]
fn tasks_outlive_their_client_and_are_paused_and_killed_with_their_agent() {
    run_script(async |sim| {
        let count = Arc::new(AtomicUsize::new(0));
        let counted = count.clone();
        let counter = async move {
            while counted.fetch_add(1, Relaxed) < usize::MAX {
                sleep(10 * MS).await;
            }
        };
        sim.spawn_on(0, async { drop(tokio::spawn(counter)) }).await.unwrap();

        for (op, runs) in
            [(NemesisOp::Pause(0), false), (NemesisOp::Resume(0), true), (NemesisOp::Restart(0), false)]
        {
            sim.sleep(50 * MS).await;
            sim.nemesis(op);
            count.store(0, Relaxed);
            sim.sleep(100 * MS).await;
            assert_eq!(count.load(Relaxed) > 0, runs);
        }
    });
}

#[test]
fn after_a_pause_a_due_timer_comes_before_or_after_the_loss() {
    let is_timer_first = |seed| {
        let script = |sim: Sim| async move {
            let agent = sim.ready(0).await;
            let client = sim.spawn_on(0, async move {
                let lease = agent.lease("job").ttl(2 * S).acquire().await.unwrap();
                let work = tokio::spawn(sleep(S));
                lease.lost().await;
                work.is_finished()
            });
            sim.sleep(S / 2).await;
            sim.nemesis(NemesisOp::Pause(0));
            sim.sleep(3 * S).await;
            sim.nemesis(NemesisOp::Resume(0));
            client.await.unwrap()
        };
        Sim::builder().seed(seed).agents(1).run(script).unwrap().value
    };
    assert!((0..30).any(is_timer_first) && !(0..30).all(is_timer_first));
}

#[test]
fn the_plan_decides_whether_a_crash_drops_tasks_and_their_files_are_unlocked() {
    for (fault, references) in [(Fault::CrashAfterCheck, 2), (Fault::Crash(Target::Agent(0)), 1)] {
        let dir = tempfile::tempdir().unwrap();
        let access =
            || Access::read_write(WriteLease::Store(StoreLease::file(dir.path().join("lock")).unwrap()));
        let owned = Arc::new(());
        let plan = FaultPlan::scheduled([ScheduledFault::new(S, S, fault)]);
        let run = Sim::builder().agents(1).faults(plan).fault_time(5 * S).workload(async |sim: Sim| {
            let first = access();
            let owned = owned.clone();
            let writer = async move {
                let _owned = owned;
                first.write().await.unwrap().guard(pending::<()>()).await
            };
            drop(sim.spawn_on(0, async { drop(tokio::spawn(writer)) }));
            sim.healed().await;
            let _next = access().write_within(S).await.unwrap();
        });
        run.run().unwrap();
        assert_eq!(Arc::strong_count(&owned), references);
    }
}

/// The library calls its heartbeat in a task of its own.
struct SlowProvider(LocalLease);

#[async_trait::async_trait]
impl WriteLeaseProvider for SlowProvider {
    async fn acquire(&self) -> leasehold::Result<LeaseGuard> {
        self.0.acquire().await
    }

    async fn heartbeat(&self, guard: &LeaseGuard) -> leasehold::Result<()> {
        sleep(10 * MS).await;
        self.0.heartbeat(guard).await
    }

    async fn release(&self, guard: LeaseGuard) -> leasehold::Result<()> {
        self.0.release(guard).await
    }
}

#[test]
fn a_provider_may_use_tokio() {
    let writer = || async {
        let provider = SlowProvider(LocalLease::new("slow").unwrap().ttl(2 * S));
        let guard = Access::read_write(WriteLease::Custom(Box::new(provider)))
            .danger_unfenced()
            .write()
            .await
            .unwrap();
        guard.guard(sleep(5 * S)).await.unwrap();
    };
    everywhere(|| run_client(move || tokio::spawn(writer())).unwrap());
}

#[test]
fn a_panic_of_a_detached_task_fails_the_run_with_its_line() {
    let line = line!() + 1;
    let task = || async { assert!(timeout(S, pending::<()>()).await.is_ok(), "too late") };
    let script = |sim: Sim| async move {
        drop(sim.spawn_on(0, async move { drop(tokio::spawn(task())) }));
        sim.healed().await;
    };
    let run = || Sim::builder().agents(1).fault_time(2 * S).workload(script).run().unwrap_err().violations;
    assert_eq!(
        everywhere(run)[0].text,
        format!("a task panicked: too late, on agent 0, at {}:{line}", file!())
    );
}

#[test]
fn a_task_that_never_waits_fails_the_run() {
    let spin = || async {
        loop {
            yield_now().await;
        }
    };
    let error = run_client(move || tokio::spawn(spin())).unwrap_err();
    assert!(error.to_string().contains("add a sleep to the loop"), "{error}");
}

#[test]
fn without_agents_a_far_timer_fires_and_a_deadlock_is_found() {
    let time = Sim::builder().start_no_agents().run(|_| sleep(3600 * S)).unwrap().simulated;
    assert!((3600 * S..3601 * S).contains(&time), "{time:?}");
    let error = Sim::builder().start_no_agents().run(|_| pending::<()>()).unwrap_err();
    assert!(error.to_string().contains("no timer is set"), "{error}");
}

/// Has no fence. Records for each write whether its lease was valid.
async fn service(agent: Agent, writes: Arc<Mutex<Vec<bool>>>) {
    let mut tasks = JoinSet::new();
    for name in ["invoices", "orders"] {
        let request = agent.lease(name).ttl(2 * S);
        let writes = writes.clone();
        tasks.spawn(async move {
            let Ok(Ok(lease)) = timeout(3 * S, request.acquire()).await else { return };
            while lease.check().is_ok() {
                sleep(200 * MS).await;
                let is_valid = lease.check().is_ok();
                note(if is_valid { "writes" } else { "writes late" });
                writes.lock().unwrap().push(is_valid);
            }
        });
    }
    tasks.join_all().await;
}

async fn workload(sim: Sim) -> Vec<bool> {
    let writes = Arc::new(Mutex::new(Vec::new()));
    for index in 0..sim.agents() {
        let writes = writes.clone();
        sim.respawn_on(index, move |agent| service(agent, writes.clone()));
    }
    sim.healed().await;
    writes.lock().unwrap().clone()
}

#[test]
fn a_seed_is_the_same_run_in_any_runtime_and_in_another_process() {
    const EXPECTED: &str = "TOKIO_CODE_HASHES";
    let hashes = || {
        let mut hashes = Vec::new();
        for seed in seeds(2, 30) {
            let plan = if seed % 2 == 0 { FaultPlan::aimed_at_holders() } else { FaultPlan::swarm() };
            let run = Sim::builder().seed(seed).faults(plan).fault_time(6 * S).workload(workload).run();
            hashes.push(run.unwrap().trace.hash);
        }
        format!("{hashes:?}")
    };
    if let Ok(expected) = env::var(EXPECTED) {
        return assert_eq!(hashes(), expected);
    }

    let mut child = Command::new(env::current_exe().unwrap());
    child.arg("tokio_code::a_seed_is_the_same_run").env(EXPECTED, everywhere(hashes));
    let output = String::from_utf8(child.output().unwrap().stdout).unwrap();
    assert!(output.contains("1 passed"), "{output}");
}

#[test]
fn the_hash_covers_the_polls_of_tasks() {
    let hash = |time| {
        let script = |sim: Sim| async move {
            tokio::spawn(sleep(time));
            sim.sleep(S).await;
        };
        Sim::builder().start_no_agents().run(script).unwrap().trace.hash
    };
    assert_ne!(hash(5 * MS), hash(6 * MS));
}

#[test]
fn the_report_has_the_moment_the_fault_and_the_notes_of_a_task() {
    let harmless = ScheduledFault::new(MS, MS, Fault::WallClock(Target::Agent(0), 5));
    let plan = FaultPlan::scheduled([harmless, ScheduledFault::new(S, MS, Fault::PauseAfterCheck)]);
    let result = run_seeds(0..1, |seed| {
        let run =
            Sim::builder().seed(seed).agents(1).faults(plan.clone()).fault_time(5 * S).workload(workload);
        run.check(|run| if run.value.contains(&false) { Err("late".to_owned()) } else { Ok(()) }).run()
    });

    let failure = result.unwrap_err();
    let late = failure.history.notes.iter().find(|note| note.text == "writes late").unwrap();
    assert_near(failure.violations[0].at, late.at);
    for part in ["(1 of 2)", "agent 0: writes late  (tests/chaos/tokio_code.rs:", "was the same run"] {
        assert!(failure.to_string().contains(part), "{part}: {failure}");
    }
}

/// `watch` draws the same random numbers as `select!`, whose lint can be lifted only for a whole crate.
async fn toss_coins() {
    let toss = tokio::sync::watch::Sender::new(());
    let mut coins = FuturesUnordered::new();
    for side in ["heads", "tails"].repeat(32) {
        let mut tossed = toss.subscribe();
        coins.push(async move { tossed.changed().await.map(|()| note(side)).unwrap() });
    }
    assert!(coins.next().now_or_never().is_none());

    toss.send_replace(());
    coins.count().await;
}

#[test]
fn a_random_choice_replays_with_unstable_tokio_or_the_report_names_both_remedies() {
    let script = |sim: Sim| async move {
        sim.spawn_on(0, toss_coins()).await.unwrap();
        tokio::spawn(toss_coins()).await.unwrap();
        toss_coins().await;
    };
    let run =
        |seed| Sim::builder().seed(seed).agents(1).workload(script).check(|_| Err("wrong".to_owned())).run();
    let failure = run_seeds(0..1, run).unwrap_err();

    assert_eq!(failure.history.notes.iter().map(|note| &note.text).collect::<BTreeSet<_>>().len(), 2);
    assert_eq!(failure.is_repeatable, Some(cfg!(tokio_unstable)));
    for remedy in ["`biased;`", "--cfg tokio_unstable"] {
        assert_eq!(failure.to_string().contains(remedy), !cfg!(tokio_unstable), "{failure}");
    }
}

#[test]
fn timers_fire_on_a_machine_that_has_just_booted() {
    let script = |sim: Sim| async move {
        // Each power loss draws another uptime.
        while sim.clock(0).since(leasehold::time::Moment::ZERO) > 900 * S {
            sim.nemesis(NemesisOp::PowerLoss(0));
        }
        sim.nemesis(NemesisOp::Restart(0));
        timeout(S, sim.spawn_on(0, async { sleep(10 * MS).await })).await
    };
    assert_eq!(Sim::builder().agents(1).run(script).unwrap().value, Ok(Ok(())));
}
