//! [`in_turns`]: keeps work that is heavy on the processor, such as TLS handshakes, from delaying renewals.
//!
//! A runtime runs its ready tasks in order. With a thousand handshakes among them, each hop of a renewal would wait for all of
//! these. Its client would then turn to another agent, which takes another handshake.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    sync::Arc,
    task::Poll,
};

use tokio::sync::Semaphore;

use super::host;

/// The steps of heavy work that can be in front of another task. With more than one, such work also goes on under full load.
const STEPS_MAX: usize = 4;

thread_local! {
    static TURNS: Arc<Semaphore> = Arc::new(Semaphore::new(STEPS_MAX));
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::{sync::oneshot, task::JoinSet};

    use super::*;
    use crate::runtime::HostSettings;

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
