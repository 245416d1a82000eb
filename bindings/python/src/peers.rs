//! [`Peers`]: a list of agents that the Python program keeps current, for `leasehold/_peers.py`.

use pyo3::prelude::*;

use crate::process::ProcessBound;

/// A forked child gets a list of its own with the same addresses, because a thread of its parent may have locked the library's.
#[pyclass(module = "leasehold._native")]
pub(crate) struct Peers {
    is_complete: bool,
    addresses: Vec<String>,
    /// `None` until an agent or client needs it.
    list: Option<ProcessBound<leasehold::peers::Peers>>,
}

#[pymethods]
impl Peers {
    #[new]
    fn new(is_complete: bool) -> Self {
        Self { is_complete, addresses: Vec::new(), list: None }
    }

    fn set(&mut self, addresses: Vec<String>) {
        if let Some(list) = self.list_of_this_process() {
            list.set(&addresses);
        }
        self.addresses = addresses;
    }
}

impl Peers {
    fn list_of_this_process(&self) -> Option<&leasehold::peers::Peers> {
        self.list.as_ref()?.get().ok()
    }

    /// The list for an agent or client of this process.
    pub(crate) fn list(&mut self) -> leasehold::peers::Peers {
        if let Some(list) = self.list_of_this_process() {
            return list.clone();
        }
        let list = if self.is_complete {
            leasehold::peers::Peers::complete()
        } else {
            leasehold::peers::Peers::hints()
        };
        list.set(&self.addresses);
        self.list = Some(ProcessBound::new(list.clone()));
        list
    }
}
