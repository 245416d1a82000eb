//! [`OwnName`]: the name of an agent.
//!
//! A data directory keeps a generated name, so all machines that boot from one image have the same. Only one of them could join. So
//! an agent that gives such a directory up takes another name. That happens at most once, and before the agent is ready for the first time.

use std::{
    fmt,
    ops::Deref,
    sync::atomic::{AtomicBool, Ordering},
};

use crate::{transport::Security, types::AgentName};

/// Dereferences to the present name.
pub(crate) struct OwnName {
    first: AgentName,
    /// `None` unless the first name is a generated one from a data directory.
    spare: Option<AgentName>,
    is_replaced: AtomicBool,
}

impl OwnName {
    pub(super) fn new(first: AgentName, spare: Option<AgentName>) -> Self {
        Self { first, spare, is_replaced: AtomicBool::new(false) }
    }

    /// Takes the spare name, if there is one, also for the certificates from a secret. No node may run.
    pub(super) fn replace_generated(&self, security: &Security) {
        if let Some(spare) = &self.spare
            && !self.is_replaced.swap(true, Ordering::AcqRel)
        {
            tracing::info!(before = %self.first, agent = %spare, "the new member has a new name");
            security.rename(spare);
        }
    }
}

impl Deref for OwnName {
    type Target = AgentName;

    fn deref(&self) -> &AgentName {
        self.spare.as_ref().filter(|_| self.is_replaced.load(Ordering::Acquire)).unwrap_or(&self.first)
    }
}

impl fmt::Display for OwnName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&**self, f)
    }
}
