//! [`ShardWorker`]: a worker of a shard group, as a stream of leases.

use std::{sync::Arc, time::Duration};

use leasehold::{
    diagnostics::Diagnostic,
    shards::{self, ShardRequest},
};
use pyo3::prelude::*;

use crate::{
    call::Call,
    connection::Connection,
    errors::{Failure, inherited, rejected},
    handle::duration,
    lease::Lease,
    process::ProcessBound,
    reports::WorkerFields,
    watch::Stream,
};

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct JoinOptions {
    ttl: Option<f64>,
    grace_period: Option<f64>,
    address: Option<String>,
    program: Option<String>,
    join_within: Option<f64>,
    ends_with_process: bool,
}

impl JoinOptions {
    fn apply(&self, mut request: ShardRequest) -> PyResult<ShardRequest> {
        if let Some(ttl) = self.ttl {
            request = request.ttl(duration(ttl)?);
        }
        if let Some(span) = self.grace_period {
            request = request.grace_period(duration(span)?);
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
    /// The worker is not its source, because others use the worker while a call waits for the next shard.
    stream: Stream<(), Lease>,
    connection: Connection,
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
        Call::start(py, async move {
            #[expect(clippy::disallowed_methods, reason = "decides only how long the caller waits")]
            let joined = tokio::time::timeout(within, request.join()).await;
            let worker = joined.map_err(|_| Failure::unavailable(too_late))??;
            Ok::<_, Failure>(Self {
                group: worker.group().to_string(),
                count: worker.count(),
                id: worker.id(),
                shared: ProcessBound::new(Arc::new(Shared { worker, stream: Stream::new(()), connection })),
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
        Call::start(py, async move {
            let Shared { worker, stream, connection } = &*shared;
            let _turn = stream.source.lock().await;
            let lease = |shard| Lease::of_shard(shard, connection.clone());
            Ok::<_, Failure>(stream.is_ready() || stream.put(worker.next().await?.map(lease)))
        })
    }

    /// A tuple with the lease of the next shard, or `None` if none is ready.
    fn take(&self) -> PyResult<Option<(Lease,)>> {
        Ok(self.shared()?.stream.take().map(|lease| (lease,)))
    }

    /// Call it after every `fill` was cancelled.
    fn leave(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared()?.clone();
        Call::start_to_finish(py, async move {
            let _turn = shared.stream.source.lock().await;
            // Python has never seen this shard, so it would not release it.
            drop(shared.stream.take());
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
