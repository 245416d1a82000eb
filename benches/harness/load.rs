//! The load on a lock service. A pair is an acquire and its release.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::{sync::mpsc, task::JoinSet, time};

use crate::{Result, Samples};

/// A client of a lock service, which many tasks share.
pub trait Locks: Send + Sync + 'static {
    /// A lock that is held.
    type Lock: Send;

    /// Waits until the caller holds this name.
    fn acquire(&self, name: &str) -> impl Future<Output = Result<Self::Lock>> + Send;

    /// Releases a lock, and waits for the confirmation if the service gives one.
    fn release(&self, lock: Self::Lock) -> impl Future<Output = Result<()>> + Send;
}

/// A task uses this number of names in turn. With one name, a service that releases in the background would find it still
/// held. With a new name each time, a service that keeps a folder for each name would have to create one.
const NAMES_PER_TASK: usize = 4;

/// The latency that one task sees.
#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct Latency {
    /// The acquire alone.
    pub acquire_ms: Samples,
    /// Acquire and release.
    pub pair_ms: Samples,
}

/// Acquires and releases free names, one at a time, as long as the condition is true.
pub async fn latency_while(locks: &impl Locks, condition: impl Fn() -> bool) -> Result<Latency> {
    const WARM_UP_PAIRS: usize = 20;
    let mut latency = Latency::default();
    for turn in (0..).take_while(|_| condition()) {
        let name = format!("bench/latency/{}", turn % NAMES_PER_TASK);
        let start = Instant::now();
        let lock = locks.acquire(&name).await?;
        let acquired = start.elapsed();
        locks.release(lock).await?;
        if turn >= WARM_UP_PAIRS {
            latency.acquire_ms.add_ms(acquired);
            latency.pair_ms.add_ms(start.elapsed());
        }
    }
    Ok(latency)
}

/// Runs this number of tasks that call `call` again and again, with the number of the task and of its turn. Returns how
/// many calls per second returned `true`.
///
/// The time runs from the first call to the end of the last. A fixed window would count too many or too few calls of a
/// slow service, whose tasks finish in waves.
pub async fn calls_per_second<F, Fut>(tasks: usize, duration: Duration, call: F) -> Result<f64>
where
    F: Fn(usize, usize) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = Result<bool>> + Send,
{
    let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let start = Instant::now();
    let mut running = JoinSet::<Result<()>>::new();
    for task in 0..tasks {
        let (stop, done, call) = (stop.clone(), done.clone(), call.clone());
        running.spawn(async move {
            for turn in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                let counts = call(task, turn).await?;
                done.fetch_add(counts.into(), Ordering::Relaxed);
            }
            Ok(())
        });
    }
    time::sleep(duration).await;
    stop.store(true, Ordering::Relaxed);
    while let Some(task) = running.join_next().await {
        task??;
    }
    Ok(done.load(Ordering::Relaxed) as f64 / start.elapsed().as_secs_f64())
}

/// Pairs per second. Each task has its own names.
pub async fn pairs_per_second(locks: Arc<impl Locks>, tasks: usize, duration: Duration) -> Result<f64> {
    calls_per_second(tasks, duration, move |task, turn| {
        let locks = locks.clone();
        async move {
            let lock = locks.acquire(&format!("bench/pairs/{task}-{}", turn % NAMES_PER_TASK)).await?;
            locks.release(lock).await?;
            Ok(true)
        }
    })
    .await
}

/// Grants per second of one name, for which all tasks wait. It needs two tasks or more, because a grant doesn't count if the
/// previous one in this process went to the same task: without a queue, a task can take the name back again and again.
pub async fn handovers_per_second(locks: Arc<impl Locks>, tasks: usize, duration: Duration) -> Result<f64> {
    let last_holder = Arc::new(AtomicUsize::new(usize::MAX));
    calls_per_second(tasks, duration, move |task, _| {
        let (locks, last_holder) = (locks.clone(), last_holder.clone());
        async move {
            let lock = locks.acquire("bench/handover").await?;
            let is_handover = last_holder.swap(task, Ordering::Relaxed) != task;
            locks.release(lock).await?;
            Ok(is_handover)
        }
    })
    .await
}

/// Asks for a new name below `prefix` every 10 ms, and returns at the first grant. So it waits for the service, and not for
/// the timeout of a request that a dead leader has lost.
pub async fn first_grant(locks: Arc<impl Locks>, prefix: &str) {
    let (granted, mut grants) = mpsc::channel(1);
    for attempt in 0_u64.. {
        let (locks, granted, name) = (locks.clone(), granted.clone(), format!("{prefix}/{attempt}"));
        // Errors are expected while there is no leader. Late attempts go on, so that they release their locks.
        tokio::spawn(async move {
            let lock = locks.acquire(&name).await?;
            let _ = granted.try_send(());
            locks.release(lock).await
        });
        if time::timeout(Duration::from_millis(10), grants.recv()).await.is_ok() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Grants this number of requests, and refuses the later ones.
    struct Limited(AtomicUsize);

    impl Locks for Limited {
        type Lock = ();

        async fn acquire(&self, _: &str) -> Result<()> {
            tokio::task::yield_now().await;
            let left = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
            left.map(drop).map_err(|_| "no grant is left".into())
        }

        async fn release(&self, (): ()) -> Result<()> {
            Ok(())
        }
    }

    fn grants(count: usize) -> Arc<Limited> {
        Arc::new(Limited(count.into()))
    }

    #[tokio::test]
    async fn failed_request_gives_no_figure() {
        let error = pairs_per_second(grants(0), 2, Duration::from_millis(1)).await.unwrap_err();
        assert_eq!(error.to_string(), "no grant is left");
    }

    #[tokio::test]
    async fn task_that_takes_the_name_back_makes_no_handover() {
        let duration = Duration::from_millis(20);
        let per_second = handovers_per_second(grants(usize::MAX), 1, duration).await.unwrap();
        // Only the first grant counts, and the run takes at least its duration.
        assert!(per_second * duration.as_secs_f64() <= 1.0, "{per_second}");
    }

    #[tokio::test]
    async fn latency_leaves_out_the_warm_up() {
        let locks = grants(25);
        let latency = latency_while(&*locks, || locks.0.load(Ordering::Relaxed) > 0).await.unwrap();
        assert_eq!((latency.acquire_ms.len(), latency.pair_ms.len()), (5, 5));
    }
}
