//! [`Lease`]: a lease that Python holds.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use leasehold::{AgentName, LossReason, TransferError, TransferTo};
use pyo3::prelude::*;

use crate::{
    call::Call,
    connection::Connection,
    errors::{lost, lost_by_fork, to_python},
    process::{ProcessBound, lock},
};

#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct Lease {
    shared: ProcessBound<Arc<Shared>>,
    #[pyo3(get)]
    name: String,
    #[pyo3(get)]
    token: u64,
    #[pyo3(get)]
    ttl: f64,
}

struct Shared {
    /// A failed transfer replaces it with an equal lease.
    lease: Mutex<Arc<leasehold::Lease>>,
    /// Locked during a transfer.
    transfer: tokio::sync::Mutex<()>,
    /// Whether the holder has released or transferred the lease, even if it was lost before.
    is_given_up: AtomicBool,
    /// Renews the lease, so it must not close before the lease ends.
    _connection: Connection,
}

impl Shared {
    fn lease(&self) -> Arc<leasehold::Lease> {
        lock(&self.lease).clone()
    }
}

impl Lease {
    pub(crate) fn new(lease: leasehold::Lease, connection: Connection) -> Self {
        Self {
            name: lease.name().to_string(),
            token: lease.token().get(),
            ttl: lease.ttl().as_secs_f64(),
            shared: ProcessBound::new(Arc::new(Shared {
                lease: Mutex::new(Arc::new(lease)),
                transfer: tokio::sync::Mutex::default(),
                is_given_up: AtomicBool::new(false),
                _connection: connection,
            })),
        }
    }

    fn shared(&self, py: Python<'_>) -> PyResult<&Arc<Shared>> {
        self.shared.get().map_err(|parent| lost_by_fork(py, &self.name, self.token, parent))
    }
}

#[pymethods]
impl Lease {
    fn check(&self, py: Python<'_>) -> PyResult<()> {
        self.shared(py)?.lease().check().map_err(|loss| lost(py, loss))
    }

    #[getter]
    fn is_given_up(&self) -> bool {
        self.shared.get().is_ok_and(|shared| shared.is_given_up.load(Ordering::Acquire))
    }

    fn remaining(&self) -> f64 {
        self.shared.get().map_or(0.0, |shared| shared.lease().remaining().as_secs_f64())
    }

    /// Returns why the lease has ended, when it has.
    fn lost(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        Call::start(py, async move {
            loop {
                let lease = shared.lease();
                let lost = lease.lost().await;
                let _transfer = shared.transfer.lock().await;
                if Arc::ptr_eq(&lease, &shared.lease()) {
                    return Ok::<_, leasehold::Error>(lost.to_string());
                }
            }
        })
    }

    fn renew(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        Call::start(py, async move { shared.lease().renew().await })
    }

    /// Transfers the lease to a waiter. Returns false if there is no such waiter. Then this lease is valid again.
    fn transfer(&self, py: Python<'_>, to: Option<String>) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        let to = to.map(AgentName::new).transpose().map_err(|error| to_python(py, error.into()))?;
        let to = to.map_or(TransferTo::First, TransferTo::Agent);
        Call::begin_here(py, async move {
            let _transfer = shared.transfer.lock().await;
            match shared.lease().transfer_shared(to).await {
                Err(TransferError::NoSuchWaiter { lease, .. }) => {
                    *lock(&shared.lease) = Arc::new(*lease);
                    Ok(false)
                }
                ended => {
                    shared.is_given_up.store(true, Ordering::Release);
                    ended.map(|_| true)
                }
            }
        })
    }

    /// Ends the lease now, or after a transfer that is under way. The release finishes whatever happens to the call,
    /// which raises `LeaseLost` if the lease was lost before.
    pub(crate) fn release(&self, py: Python<'_>, exit_code: i32) -> PyResult<Call> {
        let shared = self.shared(py)?.clone();
        shared.is_given_up.store(true, Ordering::Release);
        Call::begin_here(py, async move {
            let _transfer = shared.transfer.lock().await;
            let lease = shared.lease();
            match (lease.release_with_exit_code(exit_code).await, lease.check()) {
                // More important than a missing answer: the work was not protected until its end.
                (_, Err(lost)) if lost.reason != LossReason::Released => Err(leasehold::Error::from(lost)),
                (released, _) => released.map(drop).map_err(leasehold::Error::from),
            }
        })
    }
}
