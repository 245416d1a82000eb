//! Tests of the executor alone.

use std::{cell::Cell, sync::Mutex};

use tokio::sync::{Notify, oneshot};

use super::*;
use crate::runtime::{
    self, Either,
    clock::{self, Clock as _},
    select2, sleep, spawn, timeout, watch,
};

const MS: Duration = Duration::from_millis(1);
const S: Duration = Duration::from_secs(1);

/// Timers are exact, so that tests can expect exact times.
fn executor(seed: u64, machines: usize) -> Executor {
    let executor =
        Executor::new(seed, Scheduling { timer_delay_max: Duration::ZERO, ..Scheduling::default() });
    for _ in 0..machines {
        executor.add_machine();
    }
    executor
}

/// Texts with the times at which they were written.
#[derive(Clone)]
struct Log(Executor, Rc<RefCell<Vec<(Duration, String)>>>);

impl Log {
    fn new(executor: &Executor) -> Self {
        Self(executor.clone(), Rc::default())
    }

    fn note(&self, text: impl Into<String>) {
        let at = Duration::from_nanos(self.0.clocks().now() - START);
        self.1.borrow_mut().push((at, text.into()));
    }

    fn texts(&self) -> Vec<String> {
        self.1.borrow().iter().map(|(_, text)| text.clone()).collect()
    }
}

/// Writes its name in regular intervals, without end.
async fn tick(log: Log, name: &'static str, every: Duration) {
    loop {
        sleep(every).await;
        log.note(name);
    }
}

#[test]
fn time_moves_from_timer_to_timer() {
    let executor = executor(1, 0);
    let _entered = executor.enter();
    let log = Log::new(&executor);
    executor.spawn(HARNESS, tick(log.clone(), "a", 3 * S));
    executor.spawn(HARNESS, tick(log.clone(), "b", 5 * S));
    executor.run(sleep(12 * S + MS)).unwrap();
    let expected = [(3, "a"), (5, "b"), (6, "a"), (9, "a"), (10, "b"), (12, "a")];
    let expected = expected.map(|(at, name)| (Duration::from_secs(at), name.to_owned()));
    assert_eq!(*log.1.borrow(), expected);
    assert_eq!(executor.clocks().now() - START, 12_001_000_000);
    executor.end();
}

#[test]
fn deadlocks_and_endless_loops_are_errors() {
    let executor = executor(1, 0);
    let _entered = executor.enter();
    assert_eq!(executor.run(std::future::pending::<()>()), Err(RunError::Deadlock));
    let busy = wake_without_end();
    assert_eq!(executor.run(busy), Err(RunError::Livelock));
    assert_eq!(executor.run(async { executor.run(async {}) }), Ok(Err(RunError::Nested)));
    assert_eq!(executor.run(async { 7 }), Ok(7));
}

async fn wake_without_end() {
    std::future::poll_fn(|cx| {
        cx.waker().wake_by_ref();
        Poll::<()>::Pending
    })
    .await;
}

/// Writes a text when it is dropped.
struct NoteOnDrop(Log, &'static str);

impl Drop for NoteOnDrop {
    fn drop(&mut self) {
        self.0.note(self.1);
        // The task that a destructor spawns is dropped as well.
        let log = self.0.clone();
        drop(spawn(async { unreachable!() }));
        log.note(format!("{} gone", self.1));
    }
}

#[test]
fn killing_a_machine_drops_its_tasks_and_the_next_process_starts_empty() {
    let executor = executor(3, 2);
    let _entered = executor.enter();
    let log = Log::new(&executor);
    let (task_log, spawned) = (log.clone(), Rc::new(Cell::new(0)));
    let counted = spawned.clone();
    executor.spawn(executor.process(1), async move {
        let _note = NoteOnDrop(task_log.clone(), "first");
        // Tasks that it spawns belong to the same process.
        let inner = task_log.0.clone();
        inner.spawn(inner.current(), async move {
            loop {
                sleep(S).await;
                counted.set(counted.get() + 1);
            }
        });
        std::future::pending::<()>().await;
    });
    executor.spawn(executor.process(2), tick(log.clone(), "other", S));
    let old = executor.process(1);
    executor
        .run(async {
            sleep(S * 5 / 2).await;
            executor.kill(1);
            sleep(S).await;
            // Neither an ended process nor a machine that is off takes new tasks.
            executor.spawn(old, async { unreachable!() });
            executor.spawn(executor.process(1), async { unreachable!() });
            executor.switch_on(1);
            executor.spawn(old, async { unreachable!() });
            let task_log = log.clone();
            executor.spawn(executor.process(1), async move { task_log.note("second") });
            sleep(S).await;
        })
        .unwrap();
    assert_eq!(spawned.get(), 2);
    assert_eq!(log.texts(), ["other", "other", "first", "first gone", "other", "second", "other"]);
}

#[test]
fn a_task_that_kills_its_own_machine_stops_at_its_next_await() {
    let executor = executor(3, 1);
    let _entered = executor.enter();
    let log = Log::new(&executor);
    let (task_log, own) = (log.clone(), executor.clone());
    executor.spawn(executor.process(1), async move {
        let _note = NoteOnDrop(task_log.clone(), "self");
        own.kill(1);
        task_log.note("still here");
        sleep(MS).await;
        unreachable!();
    });
    executor.run(sleep(S)).unwrap();
    assert_eq!(log.texts(), ["still here", "self", "self gone"]);
}

#[test]
fn a_paused_machine_runs_no_task_while_its_clocks_continue() {
    let executor = executor(5, 2);
    let _entered = executor.enter();
    let log = Log::new(&executor);
    executor.spawn(executor.process(1), tick(log.clone(), "one", S));
    executor.spawn(executor.process(2), tick(log.clone(), "two", S));
    let clock =
        |machine| MachineClock { clocks: executor.clocks().clone(), machine }.now().as_nanos() - START;
    let (bell, woken) = (Arc::new(Notify::new()), Rc::new(Cell::new(false)));
    let (notify, task_woken) = (bell.clone(), woken.clone());
    executor.spawn(executor.process(1), async move {
        notify.notified().await;
        task_woken.set(true);
    });
    executor
        .run(async {
            sleep(S * 3 / 2).await;
            executor.pause(1);
            bell.notify_one();
            sleep(S * 3).await;
            assert!(!woken.get());
            assert_eq!(clock(1), 4_500_000_000);
            executor.resume(1);
            sleep(MS).await;
            assert!(woken.get());
            // The timer that became due during the pause fires at once. The next interval starts then.
            assert_eq!(log.texts(), ["one", "two", "two", "two", "two", "one"]);
            executor.suspend(1);
            sleep(S * 10).await;
            executor.resume(1);
            let before = log.texts().len();
            sleep(S / 2).await;
            assert_eq!(log.texts()[before..], ["two"], "its timers stood still while it slept");
            assert_eq!(clock(1), clock(2), "its lease clock did not");
        })
        .unwrap();
}

#[test]
fn each_machine_has_its_own_clocks() {
    let executor = executor(7, 3);
    let _entered = executor.enter();
    let log = Log::new(&executor);
    for (machine, name) in [(1, "fast"), (2, "slow"), (3, "right")] {
        executor.spawn(executor.process(machine), tick(log.clone(), name, S));
    }
    executor.clocks().set_rate(1, 100_000);
    executor.clocks().set_rate(2, -100_000);
    executor.run(sleep(S * 20 + S / 2)).unwrap();
    let count = |name| log.texts().iter().filter(|text| *text == name).count();
    assert_eq!((count("fast"), count("right"), count("slow")), (22, 20, 18));
    // A jump forward makes timers due. A changed rate also applies to timers that are set.
    executor.clocks().jump(3, 700_000_000);
    executor.run(sleep(Duration::ZERO)).unwrap();
    executor.run(sleep(MS)).unwrap();
    assert_eq!(count("right"), 21);
    // A jump back affects no timer.
    executor.clocks().jump(3, -60_000_000_000);
    executor.run(sleep(S)).unwrap();
    assert_eq!(count("right"), 22);
    let wall = clock::wall_unix_ms();
    assert_eq!(wall, 1_767_225_600_000 + 21_501);
    executor.clocks().set_wall(0, -5_000);
    assert_eq!(clock::wall_unix_ms(), wall - 5_000);
    assert_eq!(clock::wall_after(S).timestamp_millis() as u64, wall - 4_000);
}

/// A run that depends much on the order of its tasks. Returns what each task did, in order, and the schedule's hash.
fn entangled_run(seed: u64, shuffle: f64) -> (Vec<String>, u64) {
    let scheduling = Scheduling { shuffle: Probability::of(shuffle), ..Scheduling::default() };
    let executor = Executor::new(seed, scheduling);
    let _entered = executor.enter();
    let log = Log::new(&executor);
    let (news, _) = watch::channel(0);
    let news = Rc::new(news);
    for machine in 1..=4 {
        executor.add_machine();
        for task in 0..3 {
            let (log, mut heard) = (log.clone(), news.subscribe());
            executor.spawn(executor.process(machine), async move {
                loop {
                    let pause = Duration::from_micros(runtime::random_u64() % 3_000);
                    match select2(heard.changed(), sleep(pause)).await {
                        Either::First(_) => log.note(format!("{machine} {task} heard {}", *heard.borrow())),
                        Either::Second(()) => log.note(format!("{machine} {task} slept {pause:?}")),
                    }
                }
            });
        }
    }
    executor
        .run(async {
            for number in 0..40 {
                sleep(MS).await;
                news.send_replace(number);
            }
        })
        .unwrap();
    executor.end();
    (log.texts(), executor.schedule_hash())
}

#[test]
fn a_run_depends_on_the_seed_alone() {
    for seed in 0..20 {
        let (first, second) = (entangled_run(seed, 0.25), entangled_run(seed, 0.25));
        assert_eq!(first, second, "seed {seed}");
        assert_ne!(first.1, entangled_run(seed + 1, 0.25).1);
        assert_ne!(first.0, entangled_run(seed, 0.9).0, "another schedule");
    }
}

/// tokio's budget of polls would change the run.
#[tokio::test]
async fn a_run_inside_a_tokio_runtime_is_the_same() {
    let inside_tokio = entangled_run(3, 0.25);
    let outside_tokio = std::thread::spawn(|| entangled_run(3, 0.25)).join().unwrap();
    assert_eq!(inside_tokio, outside_tokio);
}

#[test]
fn a_panic_is_reported_and_ends_one_task() {
    let executor = executor(1, 1);
    let _entered = executor.enter();
    let (sender, receiver) = oneshot::channel();
    executor.spawn(executor.process(1), async {
        let task = spawn(async { panic!("as asked") });
        let _ = sender.send(task.await);
    });
    let joined = executor.run(receiver).unwrap().unwrap();
    assert!(matches!(joined, Err(runtime::JoinError::Panicked)));
    assert_eq!(
        executor.panics().iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["machine 1: as asked"]
    );
}

#[test]
fn a_timeout_ends_at_the_exact_time() {
    let executor = executor(1, 0);
    let _entered = executor.enter();
    let ended = executor.run(async {
        let late = timeout(S, sleep(2 * S)).await;
        let now = executor.clocks().now() - START;
        let blocking = runtime::spawn_blocking(|| 7).await.unwrap();
        (late.is_err(), now, blocking, timeout(2 * S, sleep(S)).await.is_ok())
    });
    assert_eq!(ended, Ok((true, 1_000_000_000, 7, true)));
}

#[test]
fn random_ids_depend_on_seed_and_machine() {
    let ids = |seed| {
        let executor = executor(seed, 2);
        let _entered = executor.enter();
        let drawn = Arc::new(Mutex::new(Vec::new()));
        for machine in [1, 2, 1] {
            let drawn = drawn.clone();
            executor.spawn(executor.process(machine), async move {
                drawn.lock().unwrap().push((machine, runtime::random_u128()))
            });
        }
        executor.run(sleep(MS)).unwrap();
        let mut drawn = drawn.lock().unwrap().clone();
        drawn.sort_unstable();
        drawn
    };
    assert_eq!(ids(1), ids(1));
    let (one, two) = (ids(1), ids(2));
    let all: std::collections::BTreeSet<u128> = one.iter().chain(&two).map(|(_, id)| *id).collect();
    assert_eq!(all.len(), 6);
}
