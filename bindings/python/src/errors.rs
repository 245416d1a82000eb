//! Converts the errors of the library to the exceptions in `leasehold/_errors.py`.

use leasehold::{
    ClusterHandle, Error, Token,
    diagnostics::{Diagnose, Diagnostic, find_other_total},
    errors::{AcquireError, FenceError, InitError, LossReason, MemberError, RenewError, TransferError},
    leases::{HolderInfo, Mode, Name},
};
use pyo3::prelude::*;
use tokio::time::Sleep;

use crate::{process::ProcessId, reports::HolderFields};

mod exceptions {
    pyo3::import_exception!(leasehold._errors, AlreadyFailed);
    pyo3::import_exception!(leasehold._errors, AlreadyFormed);
    pyo3::import_exception!(leasehold._errors, AlreadyRan);
    pyo3::import_exception!(leasehold._errors, Cancelled);
    pyo3::import_exception!(leasehold._errors, LeaseLost);
    pyo3::import_exception!(leasehold._errors, NotAcquired);
    pyo3::import_exception!(leasehold._errors, Rejected);
    pyo3::import_exception!(leasehold._errors, SlotMissed);
    pyo3::import_exception!(leasehold._errors, StaleToken);
    pyo3::import_exception!(leasehold._errors, Unavailable);
    pyo3::import_exception!(leasehold._errors, UnknownEffect);
}

/// Imports the exceptions before they are needed. While Python finalizes, an import fails, and PyO3 would panic.
pub(crate) fn import_exceptions(py: Python<'_>) {
    py.get_type::<exceptions::AlreadyFailed>();
    py.get_type::<exceptions::AlreadyFormed>();
    py.get_type::<exceptions::AlreadyRan>();
    py.get_type::<exceptions::Cancelled>();
    py.get_type::<exceptions::LeaseLost>();
    py.get_type::<exceptions::NotAcquired>();
    py.get_type::<exceptions::Rejected>();
    py.get_type::<exceptions::SlotMissed>();
    py.get_type::<exceptions::StaleToken>();
    py.get_type::<exceptions::Unavailable>();
    py.get_type::<exceptions::UnknownEffect>();
}

/// The message of an exception has a line for each part.
fn message(error: impl Diagnose) -> String {
    error.diagnostic().to_lines()
}

/// Why a call has failed.
pub(crate) enum Failure {
    Library(Box<Error>),
    /// An exception that is made when it is raised, so that making this value needs no GIL.
    Python(PyErr),
    /// The lease is lost for Python, while the library still holds it: see `lease.rs`.
    Stopped {
        name: Name,
        token: Token,
        reason: Box<LossReason>,
    },
}

impl<E: Into<Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Library(Box::new(error.into()))
    }
}

impl Failure {
    /// The failure of a leave that has ended the leases of other threads or tasks, before the library could count them.
    pub(crate) fn partial_leave(error: MemberError) -> Self {
        let cause = match error {
            MemberError::Refused { detail } => Diagnostic::of(detail),
            MemberError::Unavailable { detail } | MemberError::Unknown { detail } => Diagnostic::of(detail),
            error => return error.into(),
        };
        let text = Diagnostic::of("leaving the cluster has failed halfway")
            .because(cause)
            .detail("the agent has given up its leases, and goes on without them");
        Self::Python(exceptions::UnknownEffect::new_err(message(text)))
    }

    pub(crate) fn not_acquired(text: impl Diagnose, holder: HolderInfo) -> Self {
        Self::Python(not_acquired(text, holder))
    }

    /// Names the cause, if a permit was not granted because its holders or the first waiter have another total.
    pub(crate) async fn with_other_total(self, cluster: &ClusterHandle, mode: Mode, too_late: Sleep) -> Self {
        let (Self::Library(error), Mode::Permits { .. }) = (&self, mode) else { return self };
        let (name, failure, holder) = match &**error {
            Error::Acquire(AcquireError::Held { name, holder }) => {
                (name, Diagnostic::of(format!("{name:?} is {holder}")), (**holder).clone())
            }
            Error::Acquire(error @ AcquireError::TimedOut { name, .. }) => {
                #[expect(clippy::disallowed_methods, reason = "decides only how long the caller waits")]
                let found = tokio::time::timeout_at(too_late.deadline(), cluster.holder(name.as_str())).await;
                let Ok(Ok(Some(holder))) = found else { return self };
                (name, error.diagnostic().without_remedy(), holder)
            }
            _ => return self,
        };

        let lookup = find_other_total(mode, &holder, cluster.inspect(name.as_str()));
        #[expect(clippy::disallowed_methods, reason = "decides only how long the caller waits")]
        let found = tokio::time::timeout_at(too_late.deadline(), lookup).await;
        match found.ok().flatten() {
            Some(cause) => Self::not_acquired(failure.detail(cause), holder),
            None => self,
        }
    }

    pub(crate) fn rejected(text: impl Diagnose) -> Self {
        Self::Python(exceptions::Rejected::new_err(message(text)))
    }

    pub(crate) fn unavailable(text: impl Diagnose) -> Self {
        Self::Python(exceptions::Unavailable::new_err(message(text)))
    }

    pub(crate) fn of_init(error: InitError) -> Self {
        match error {
            InitError::AlreadyFormed { .. } => {
                Self::Python(exceptions::AlreadyFormed::new_err(message(error)))
            }
            // An agent may still form the cluster.
            InitError::Unavailable { .. } => Self::Python(exceptions::UnknownEffect::new_err(message(error))),
            error => error.into(),
        }
    }

    pub(crate) fn into_python(self, py: Python<'_>) -> PyErr {
        match self {
            Self::Library(error) => to_python(py, *error),
            Self::Python(error) => error,
            Self::Stopped { name, token, reason } => {
                lease_lost(py, &*reason, name.as_str(), token.get(), reason_name(&reason))
            }
        }
    }
}

pub(crate) fn to_python(py: Python<'_>, error: Error) -> PyErr {
    let text = message(&error);
    match error {
        Error::Lost(loss)
        | Error::Renew(RenewError::Lost(loss))
        | Error::Transfer(TransferError::Lost(loss)) => {
            lease_lost(py, &loss.reason, loss.name.as_str(), loss.token.get(), reason_name(&loss.reason))
        }
        Error::Acquire(AcquireError::Held { name, holder }) => not_acquired(
            Diagnostic::of(format!("{name:?} is {holder}")).help("wait longer, or try again later"),
            *holder,
        ),
        Error::Acquire(AcquireError::AlreadyRan { run, .. }) if run.has_failed() => {
            exceptions::AlreadyFailed::new_err(text)
        }
        Error::Acquire(AcquireError::AlreadyRan { .. }) => exceptions::AlreadyRan::new_err(text),
        Error::Acquire(AcquireError::SlotMissed { .. }) => exceptions::SlotMissed::new_err(text),
        Error::Acquire(AcquireError::TimedOut { .. } | AcquireError::InLockDelay { .. }) => {
            exceptions::NotAcquired::new_err(text)
        }
        Error::Fence(FenceError::Stale { .. }) => exceptions::StaleToken::new_err(text),
        error if error.has_unknown_effect() => exceptions::UnknownEffect::new_err(text),
        error if error.is_retryable() => exceptions::Unavailable::new_err(text),
        _ => exceptions::Rejected::new_err(text),
    }
}

/// A setting is wrong.
pub(crate) fn rejected(error: impl Diagnose) -> PyErr {
    exceptions::Rejected::new_err(message(error))
}

fn not_acquired(text: impl Diagnose, holder: HolderInfo) -> PyErr {
    exceptions::NotAcquired::new_err((message(text), HolderFields::from(holder)))
}

pub(crate) fn cancelled() -> PyErr {
    exceptions::Cancelled::new_err("the wait was cancelled with `cancel()`; it has left the queue")
}

/// The same names as in the metric `leasehold_ended_total`.
fn reason_name(reason: &LossReason) -> &'static str {
    match reason {
        LossReason::Released => "released",
        LossReason::RenewalTimeout { .. } => "renewal_timeout",
        LossReason::RenewalRejected => "renewal_rejected",
        LossReason::Revoked { .. } => "revoked",
        LossReason::Transferred { .. } => "transferred",
        LossReason::ClockWentBack { .. } => "clock_went_back",
        LossReason::NoProgress { .. } => "no_progress",
        LossReason::ClusterLost => "cluster_lost",
        LossReason::AgentStopped | LossReason::ClientClosed => "stopped",
        _ => "other",
    }
}

fn lease_lost(py: Python<'_>, cause: impl Diagnose, name: &str, token: u64, reason: &str) -> PyErr {
    // The reason stays in the first line, also after a long name.
    let text = format!("the lease on {name:?} (token {token}) is lost: {}", message(cause));
    // `PyErr::value` would attach to the interpreter anew, which panics while Python finalizes.
    let make = || -> PyResult<PyErr> {
        let error = py.get_type::<exceptions::LeaseLost>().call1((text.as_str(),))?;
        error.setattr("name", name)?;
        error.setattr("token", token)?;
        error.setattr("reason", reason)?;
        // Unlike `from_value`, this raises it as `raise` does: the exception that is being handled becomes its context.
        Ok(PyErr::from_type(error.get_type(), error.unbind()))
    };
    make().unwrap_or_else(|failure| failure)
}

/// A forked child has used a lease of its parent.
pub(crate) fn lost_by_fork(py: Python<'_>, name: &str, token: u64, parent: ProcessId) -> PyErr {
    let text =
        Diagnostic::of(format!("this process was forked from process {}, which keeps the lease", parent.pid))
            .help("connect here, then acquire the lease again");
    lease_lost(py, text, name, token, "forked")
}

/// A forked child has used something else of its parent.
pub(crate) fn inherited(what: &str, parent: ProcessId) -> PyErr {
    rejected(
        Diagnostic::of(format!(
            "{what} belongs to process {}, from which this process was forked",
            parent.pid
        ))
        .help("connect or open it again in this process"),
    )
}
