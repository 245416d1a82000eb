//! [`ClusterHistory`]: asks all members for their history, for a client and for an agent's HTTP interface.

use std::future::Future;

use futures_util::future::join_all;

use super::{MemberStatus, Page, PastEvent, RequestError};
use crate::types::NodeId;

/// The history that all members know together.
#[derive(Debug, Default)]
pub(crate) struct ClusterHistory {
    /// In the order in which they happened.
    pub(crate) events: Vec<PastEvent>,
    /// Whether a member has left out earlier events, has dropped them, or has never got them.
    pub(crate) more: bool,
    /// The members that sent no history, and why. Only they know which of their requests got no lease.
    pub(crate) silent: Vec<(MemberStatus, RequestError)>,
}

impl ClusterHistory {
    /// Asks all these members at the same time, so it needs no majority. `ask` asks one of them. Cancel-safe.
    pub(crate) async fn collect<F>(members: Vec<MemberStatus>, ask: impl Fn(NodeId, String) -> F) -> Self
    where
        F: Future<Output = Result<Page<PastEvent>, RequestError>>,
    {
        let calls: Vec<F> = members.iter().map(|member| ask(member.node, member.address.clone())).collect();
        let replies = join_all(calls).await;
        let (mut found, mut histories) = (Self::default(), Vec::new());
        for (member, reply) in members.into_iter().zip(replies) {
            match reply {
                Ok((events, more)) => {
                    histories.push(events);
                    found.more |= more;
                }
                Err(failure) => found.silent.push((member, failure)),
            }
        }
        found.events = PastEvent::merge(histories);
        found
    }
}
