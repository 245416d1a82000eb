//! The notes of the workload.

use std::{panic::Location, time::Duration};

/// A [note](crate::chaos::Sim::note) of the workload.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordedNote {
    /// The time.
    pub at: Duration,
    /// The agent of the client that made it. `None` for the script.
    pub agent: Option<usize>,
    /// The text.
    pub text: String,
    /// The call that made it.
    pub location: &'static Location<'static>,
}

impl RecordedNote {
    pub(crate) fn author(&self) -> String {
        self.agent.map_or("script".to_owned(), |agent| format!("agent {agent}"))
    }

    /// The file and the line.
    pub(crate) fn place(&self) -> String {
        format!("{}:{}", self.location.file(), self.location.line())
    }
}
