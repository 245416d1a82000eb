//! [`in_turns`]: keeps work that is heavy on the processor, such as TLS handshakes, from delaying renewals.
//!
//! A runtime runs its ready tasks in order. With a thousand handshakes among them, each hop of a renewal would wait for all of
//! these. Its client would then turn to another agent, which takes another handshake.
//!
//! The CLI and Python run an agent on a runtime with one worker, because a second one would double its idle wake-ups. There, a crowd of
//! handshakes uses the other cores through the threads for blocking work, which end when it is over.

use std::{
    future::{Future, poll_fn},
    io,
    pin::pin,
    sync::Arc,
    task::Poll,
    thread,
};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Semaphore,
};

use super::{BoxFuture, host, run_foreign};

/// The steps of heavy work that can be in front of another task. With more than one, such work also goes on under full load.
const STEPS_MAX: usize = 4;

thread_local! {
    static TURNS: Arc<Semaphore> = Arc::new(Semaphore::new(STEPS_MAX));
    /// The threads that work beside this one. Each unfinished work has a clone.
    static THREADS: Arc<Semaphore> = {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        Arc::new(Semaphore::new(cores.max(STEPS_MAX)))
    };
}

/// Runs `work`, and lets the other ready tasks run before each of its steps. The caller must go on polling the result, or drop it.
///
/// It has no effect on a runtime of the program, where a task that doesn't run could keep its turn.
pub(crate) async fn in_turns<F: Future>(work: F) -> F::Output {
    if !host::is_on_own_thread() {
        return work.await;
    }
    let (turns, mut work) = (TURNS.with(Arc::clone), pin!(work));
    loop {
        let mut turn = Some(turns.acquire().await);
        // Unlike ours, it also lets the runtime look at its sockets and timers.
        tokio::task::yield_now().await;
        // The second poll means that the work was woken, and needs another turn.
        let step = poll_fn(|cx| match turn.take() {
            Some(_turn) => work.as_mut().poll(cx).map(Some),
            None => Poll::Ready(None),
        });
        if let Some(output) = step.await {
            return output;
        }
    }
}

/// As [`in_turns`], but a crowd of such work runs beside the only worker of a multi-thread runtime. `None` if the work has panicked
/// there, or the runtime ends.
pub(crate) async fn in_turns_or_beside<T: Send + 'static>(work: BoxFuture<'static, T>) -> Option<T> {
    let has_one_worker = Handle::try_current().is_ok_and(|runtime| {
        runtime.runtime_flavor() == RuntimeFlavor::MultiThread && runtime.metrics().num_workers() == 1
    });
    if !has_one_worker {
        return Some(in_turns(work).await);
    }

    // A few are faster without a change of threads.
    let threads = THREADS.with(Arc::clone);
    let unfinished = Arc::strong_count(&threads) - 1;
    if unfinished <= STEPS_MAX {
        return Some(work.await);
    }

    let admit = || {
        let free_thread = threads.clone().acquire_owned();
        async move { free_thread.await.map_err(io::Error::other) }
    };
    run_foreign(work, admit).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::{sync::oneshot, task::JoinSet};

    use super::*;
    use crate::runtime::HostSettings;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn only_a_crowd_leaves_the_thread_of_a_runtime_with_one_worker() {
        for size in [20, STEPS_MAX] {
            let all_have_begun = Arc::new(tokio::sync::Barrier::new(size));
            let mut crowd = JoinSet::new();
            for _ in 0..size {
                let all_have_begun = all_have_begun.clone();
                let work = Box::pin(async move {
                    all_have_begun.wait().await;
                    thread::current().id()
                });
                crowd.spawn(async move { in_turns_or_beside(work).await.unwrap() == thread::current().id() });
            }
            let stayed = crowd.join_all().await.into_iter().filter(|has_stayed| *has_stayed).count();
            assert_eq!(stayed, STEPS_MAX);
        }
    }

    #[tokio::test]
    async fn task_passes_the_heavy_work_that_was_ready_before_it() {
        let start = async {
            let (steps, mut heavy, mut wakers) = (Arc::new(AtomicUsize::new(0)), JoinSet::new(), Vec::new());
            for _ in 0..1_000 {
                let (steps, (wake, woken)) = (steps.clone(), oneshot::channel::<()>());
                wakers.push(wake);
                heavy.spawn(in_turns(async move {
                    steps.fetch_add(1, Ordering::Relaxed);
                    woken.await.unwrap();
                    steps.fetch_add(1, Ordering::Relaxed);
                }));
            }
            let steps_before_a_new_task = async || {
                let (steps, mut task) = (steps.clone(), JoinSet::new());
                task.spawn(async move { steps.load(Ordering::Relaxed) });
                task.join_all().await[0]
            };
            assert!(steps_before_a_new_task().await <= STEPS_MAX);
            // Work that waits has no turn, so all get their first one.
            let mut done = steps.load(Ordering::Relaxed);
            while done < 1_000 {
                let before = std::mem::replace(&mut done, steps_before_a_new_task().await);
                assert!(done - before <= 2 * STEPS_MAX, "{before} {done}");
            }
            for wake in wakers {
                wake.send(()).unwrap();
            }
            assert!(steps_before_a_new_task().await <= 1_000 + STEPS_MAX);
            heavy.join_all().await;
            assert_eq!(steps.load(Ordering::Relaxed), 2_000);
        };
        host::run_start(HostSettings::default(), start).await;
    }
}
