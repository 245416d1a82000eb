//! [`ClusterName`].

use std::{fmt, sync::Arc};

use super::{NameError, limits::AGENT_NAME_BYTES_MAX, name::validate};

/// The name that an operator has given to all clusters of one deployment. Unlike their ids, it is known before the first connection,
/// and stays the same when a new cluster forms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClusterName(Arc<str>);

impl ClusterName {
    /// White space around the text doesn't count.
    pub(crate) fn new(text: &str) -> Result<Self, NameError> {
        let text = text.trim();
        validate("the cluster name", text, AGENT_NAME_BYTES_MAX)?;
        Ok(Self(text.into()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
