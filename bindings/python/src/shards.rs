//! [`ShardWorker`]: a worker of a shard group, as a stream of leases.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use leasehold::{
    diagnostics::Diagnostic,
    errors::ShardError,
    select::{Either, select2},
    shards::{self, ShardRequest},
};
use pyo3::prelude::*;
use tokio::time::Instant;

use crate::{
    call::Call,
    connection::Connection,
    errors::{Failure, inherited, rejected},
    handle::duration,
    lease::Lease,
    process::ProcessBound,
    reports::WorkerFields,
};

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct JoinOptions {
    ttl: Option<f64>,
    grace_period: Option<f64>,
    hold_at_most: Option<f64>,
    address: Option<String>,
    program: Option<String>,
    join_within: Option<f64>,
    ends_with_process: bool,
    /// Whether a loop takes the shards.
    has_work: bool,
}

impl JoinOptions {
    fn apply(&self, mut request: ShardRequest) -> PyResult<ShardRequest> {
        if let Some(ttl) = self.ttl {
            request = request.ttl(duration(ttl)?);
        }
        if let Some(span) = self.grace_period {
            request = request.grace_period(duration(span)?);
        }
        if let Some(span) = self.hold_at_most {
            request = request.hold_at_most(duration(span)?);
        }
        if let Some(address) = &self.address {
            request = request.address(address);
        }
        if let Some(program) = &self.program {
            request = request.program(program);
        }
        if self.ends_with_process {
            request = request.ends_with_process();
        }
        Ok(request)
    }
}

#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct ShardWorker {
    shared: ProcessBound<Arc<Shared>>,
    #[pyo3(get)]
    group: String,
    #[pyo3(get)]
    count: u32,
    #[pyo3(get)]
    id: u64,
}

struct Shared {
    worker: shards::ShardWorker,
    connection: Connection,
    has_work: bool,
    /// When the worker must have joined, and the error after that.
    join_limit: Option<(Instant, Diagnostic)>,
    has_joined: AtomicBool,
}

impl Shared {
    /// Waits until the worker is admitted. Cancel-safe.
    async fn joined(&self) -> Result<(), Failure> {
        if self.has_joined.load(Ordering::Acquire) {
            return Ok(());
        }

        let too_late = async {
            let Some((deadline, error)) = &self.join_limit else { return pending().await };
            #[expect(clippy::disallowed_methods, reason = "decides only how long the worker waits")]
            tokio::time::sleep_until(*deadline).await;
            Failure::unavailable(error.clone())
        };
        match select2(self.worker.joined(), too_late).await {
            // The next call reports a stop.
            Either::First(Err(ShardError::Stopped { .. })) if self.has_work => {}
            Either::First(joined) => joined?,
            Either::Second(error) => return Err(error),
        }
        self.has_joined.store(true, Ordering::Release);
        Ok(())
    }

    /// The shard stays with the worker, which gives it to others if Python never takes it.
    async fn ready(&self) -> Result<bool, Failure> {
        self.joined().await?;
        match self.worker.ready().await {
            // A stop is no failure of a loop.
            Err(ShardError::Stopped { .. }) if self.has_work && self.connection.stops_for_good().await => {
                Ok(false)
            }
            is_ready => Ok(is_ready?),
        }
    }
}

impl ShardWorker {
    pub(crate) fn join(
        py: Python<'_>,
        connection: Connection,
        group: &str,
        count: u32,
        options: &JoinOptions,
    ) -> PyResult<Call> {
        let request = options.apply(connection.shards(group, count))?;
        let within = options.join_within.map_or(Ok(Duration::MAX), duration)?;
        let too_late = Diagnostic::of(format!("could not join the shard group {group:?} within {within:?}"))
            .help(
                "check that a majority of the agents runs and can be reached, and that nobody holds or \
                 waits for a subtree above the group",
            );
        #[expect(clippy::disallowed_methods, reason = "decides only how long the worker waits")]
        let join_limit = Instant::now().checked_add(within).map(|deadline| (deadline, too_late));

        let has_work = options.has_work;
        Call::start(py, async move {
            let worker = request.join_in_background(has_work)?;
            let shared =
                Shared { worker, connection, has_work, join_limit, has_joined: AtomicBool::new(false) };

            // A loop waits by itself, so that no start of a program depends on a majority.
            if !has_work {
                shared.joined().await?;
            }
            Ok::<_, Failure>(Self {
                group: shared.worker.group().to_string(),
                count: shared.worker.count(),
                id: shared.worker.id(),
                shared: ProcessBound::new(Arc::new(shared)),
            })
        })
    }

    fn shared(&self) -> PyResult<&Arc<Shared>> {
        self.shared.get().map_err(|parent| inherited("this worker", parent))
    }
}

#[pymethods]
impl ShardWorker {
    /// Returns false when the worker has left.
    fn fill(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared()?.clone();
        Call::start(py, async move { shared.ready().await })
    }

    /// A tuple with the lease of the next shard, or `None` if none is ready.
    fn take(&self) -> PyResult<Option<(Lease,)>> {
        let Shared { worker, connection, .. } = &**self.shared()?;
        Ok(worker.try_next().map(|shard| (Lease::of_shard(shard, connection.clone()),)))
    }

    fn leave(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared()?.clone();
        Call::start_to_finish(py, async move {
            shared.worker.leave().await;
            Ok::<_, Failure>(())
        })
    }

    fn owner(&self, shard: u32) -> PyResult<Option<WorkerFields>> {
        Ok(self.shared()?.worker.owner(shard).map(WorkerFields::from))
    }

    fn workers(&self) -> PyResult<Vec<WorkerFields>> {
        Ok(self.shared()?.worker.workers().into_iter().map(WorkerFields::from).collect())
    }
}

#[pyfunction]
pub(crate) fn shard_of(key: &[u8], count: u32) -> PyResult<u32> {
    shards::shard_of(key, count).map_err(rejected)
}
