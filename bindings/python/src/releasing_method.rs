//! [`ReleasingMethod`]: the methods that enter and leave a `with` block.
//!
//! A signal handler can raise an exception, such as `KeyboardInterrupt`, at the start of every Python function, before
//! its first `try`. In `__exit__`, that would leave the lease held and renewed for ever. Python runs no handler between
//! the end of a block and a native `__exit__`.

use pyo3::{
    exceptions::PySystemExit,
    prelude::*,
    types::{PyDict, PyTuple},
};

use crate::{
    call::Call,
    lease::{FAILED, Lease},
};

/// A decorator for a method of an object whose attribute `_native` is a lease, or `None`.
#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct ReleasingMethod {
    method: Py<PyAny>,
    is_exit: bool,
}

#[pymethods]
impl ReleasingMethod {
    /// For `__enter__`: abandons the lease if the method raises an exception.
    #[staticmethod]
    fn enter(method: Py<PyAny>) -> Self {
        Self { method, is_exit: false }
    }

    /// For a method whose last three arguments are those of `__exit__`: begins the release, then calls the method with
    /// the keyword argument `release`. That is the call, or `None` if no release has begun.
    #[staticmethod]
    fn exit(method: Py<PyAny>) -> Self {
        Self { method, is_exit: true }
    }

    fn __get__<'py>(
        this: Bound<'py, Self>,
        instance: Option<Bound<'py, PyAny>>,
        _class: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let Some(instance) = instance else { return Ok(this.into_any()) };
        // The type of bound methods, found without running Python code.
        let py = this.py();
        let method_type = this.get().method.bind(py).call_method1("__get__", (&instance,))?.get_type();
        method_type.call1((this, instance))
    }

    #[pyo3(signature = (*args, **keywords))]
    fn __call__<'py>(
        &self,
        args: &Bound<'py, PyTuple>,
        keywords: Option<Bound<'py, PyDict>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let (py, object) = (args.py(), args.get_item(0)?);
        let method = self.method.bind(py);
        if !self.is_exit {
            return method
                .call(args, keywords.as_ref())
                .inspect_err(|_| drop(lease_of(&object).map(|lease| lease.get().abandon(py))));
        }
        let has_failed = args.iter().rev().nth(2).is_some_and(|kind| !kind.is_none());

        // Only the method can tell whether an exit is the success of a job.
        let is_exit = args.iter().rev().nth(1).is_some_and(|error| error.is_instance_of::<PySystemExit>());
        let release = if is_exit && lease_of(&object).is_some_and(|lease| lease.get().is_job()) {
            None
        } else {
            release(&object, if has_failed { FAILED } else { None })
        };
        let keywords = keywords.unwrap_or_else(|| PyDict::new(py));
        keywords.set_item("release", release)?;
        method.call(args, Some(&keywords))
    }

    /// For `help` and `inspect.signature`.
    #[getter]
    fn __wrapped__(&self, py: Python<'_>) -> Py<PyAny> {
        self.method.clone_ref(py)
    }
}

fn lease_of<'py>(object: &Bound<'py, PyAny>) -> Option<Bound<'py, Lease>> {
    object.getattr("_native").ok()?.cast_into().ok()
}

/// `None` if the object has no lease, or has inherited it through a fork. Also while threads of the block run: the method
/// leaves the release to their end.
fn release(object: &Bound<'_, PyAny>, exit_code: Option<i32>) -> Option<Call> {
    lease_of(object).filter(|lease| !lease.get().has_threads())?.get().release(object.py(), exit_code).ok()
}
