//! The history of a name, from all agents.

use std::time::Duration;

use super::{Client, STATUS_TIMEOUT};
use crate::{
    error::ReadError,
    rpc::{Call, ClusterHistory, Filter, MemberStatus, PastEvent, RequestError},
    runtime::clock,
    types::{Name, floor_ms},
};

/// The history of a name, or of all names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PastEvents {
    /// The events in the order in which they happened.
    pub events: Vec<PastEvent>,
    /// The members that didn't answer. Only they know which of their requests got no lease.
    pub silent: Vec<MemberStatus>,
    /// Whether earlier events of the period may be missing. They didn't fit into a response, an agent has dropped them,
    /// or it has caught up by a snapshot.
    pub more: bool,
}

impl Client {
    /// The history of a name in this time until now: who got it, waited for it, lost it, or asked for it in vain. `None` is
    /// for all names. Asks all members, also without a majority. Cancel-safe.
    ///
    /// Each agent keeps about 8 MiB of events, over restarts if it has a data directory.
    ///
    /// # Errors
    /// [`ReadError`] if no agent answered within 10 s, or if this client may not read the names.
    pub async fn history(&self, name: Option<&str>, within: Duration) -> Result<PastEvents, ReadError> {
        let filter = match name {
            Some(name) => Filter::Name(Name::new(name)?),
            None => Filter::Prefix(String::new()),
        };
        let since_unix_ms = clock::wall_unix_ms().saturating_sub(floor_ms(within));
        let (call, members) = (&Call::history(filter, since_unix_ms), self.status().await?.members);
        let ask = |node, address: String| async move {
            self.shared.requester.read_at_member((node, &address), call, STATUS_TIMEOUT).await
        };
        let ClusterHistory { events, more, silent } = ClusterHistory::collect(members, ask).await;
        let silent = silent.into_iter().map(|(member, failure)| match failure {
            // The client may not read these names. The other members refuse it, too.
            RequestError::Refused(_) => Err(failure),
            _ => Ok(member),
        });
        Ok(PastEvents { events, silent: silent.collect::<Result<_, _>>()?, more })
    }
}
