//! [`Program`]: which leases and waiters may depend on each other.

use crate::{
    state_machine::{LeaseRecord, Owner, Waiter},
    types::{AgentName, NodeId},
};

/// The leases and waiters that may depend on each other: those of one agent or client, unless they name a program.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Program {
    Process(NodeId),
    Named(AgentName),
}

impl Program {
    pub(super) fn new(owner: &Owner, name: Option<&AgentName>) -> Self {
        name.cloned().map_or(Self::Process(owner.node), Self::Named)
    }
}

impl Waiter {
    pub(crate) fn program(&self) -> Program {
        Program::new(&self.owner, self.options.program.as_ref())
    }
}

impl LeaseRecord {
    pub(crate) fn program(&self) -> Program {
        Program::new(&self.owner, self.options.program.as_ref())
    }
}
