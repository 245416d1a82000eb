//! What the singletons of a run have done.

use std::{ops::Range, time::Duration};

use crate::{
    runtime::{LoopState, simulation::ProcessId},
    types::{AgentName, Name},
};

/// The singletons of a run.
#[derive(Debug, Clone, Default)]
pub(crate) struct Loops {
    pub(crate) all: Vec<LoopRun>,
    /// When the cluster granted to every program, by the word of the script.
    pub(crate) granting: Vec<Range<Duration>>,
}

/// One singleton of one process.
#[derive(Debug, Clone)]
pub(crate) struct LoopRun {
    pub(crate) process: ProcessId,
    /// The name of its agent or client.
    pub(crate) holder: AgentName,
    pub(crate) name: Name,
    /// Each state, with its start.
    pub(crate) states: Vec<(Duration, LoopState)>,
    /// The end of its process.
    pub(crate) until: Option<Duration>,
}

impl Loops {
    /// Elections and shard workers report states, too. They have not begun as a singleton, and are left out.
    pub(in crate::chaos) fn add(
        &mut self,
        process: ProcessId,
        holder: AgentName,
        name: Name,
        at: Duration,
        state: LoopState,
    ) {
        if state == LoopState::Begins {
            self.all.push(LoopRun { process, holder, name, states: vec![(at, state)], until: None });
            return;
        }

        let is_it = |run: &&mut LoopRun| run.process == process && run.holder == holder && run.name == name;
        if let Some(run) = self.all.iter_mut().rfind(is_it) {
            run.states.push((at, state));
        }
    }

    pub(in crate::chaos) fn end_process(&mut self, process: ProcessId, at: Duration) {
        for run in self.all.iter_mut().filter(|run| run.process == process) {
            run.until = Some(at);
        }
    }
}
