//! Decides what a failed copy of a request means for the later requests of a client. Pure.

use crate::rpc::RequestError;

/// A copy of a request that has failed at one agent.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EndedCopy {
    /// Also for a batch of acquires.
    pub(super) is_acquire: bool,
    /// Whether it has taken longer than its hedge delay.
    pub(super) is_overdue: bool,
    /// Whether no connection to the agent could be made.
    pub(super) is_unreachable: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reaction {
    Stay,
    SendFewerAcquires,
    /// The next address becomes the current one.
    MoveOn,
    /// The same, and a load balancer gets a new connection, which may lead to another agent.
    ReconnectAndMoveOn,
}

impl EndedCopy {
    /// The first rule that applies decides.
    pub(super) fn reaction_to(self, failure: &RequestError) -> Reaction {
        // The other agents have the same leader.
        if self.is_acquire && failure.is_overload() {
            return Reaction::SendFewerAcquires;
        }

        // An agent that refuses a request works.
        if matches!(failure, RequestError::Refused(_)) {
            return Reaction::Stay;
        }

        // Others were asked long ago, and the agent may have recovered since. But one without a connection is left, or each
        // request would spend its time on the same few agents.
        if self.is_overdue && !self.is_unreachable {
            return Reaction::Stay;
        }

        // A handshake would add to an overload.
        if failure.is_overload() { Reaction::MoveOn } else { Reaction::ReconnectAndMoveOn }
    }
}

#[cfg(test)]
mod tests {
    use super::{Reaction::*, *};
    use crate::rpc::Cause;

    #[test]
    fn first_rule_that_applies_decides_whether_a_client_leaves_its_agent() {
        let read = EndedCopy::default();
        let acquires = EndedCopy { is_acquire: true, ..read };
        let overdue = EndedCopy { is_overdue: true, ..read };

        let overload = RequestError::Unavailable(Cause::Overloaded.with("overloaded"));
        let refused = RequestError::Refused("not allowed".into());
        let unavailable = RequestError::Unavailable("no leader".into());

        for (copy, failure, expected) in [
            (acquires, &overload, SendFewerAcquires),
            (EndedCopy { is_overdue: true, ..acquires }, &overload, SendFewerAcquires),
            (acquires, &refused, Stay),
            (read, &refused, Stay),
            (overdue, &unavailable, Stay),
            (overdue, &overload, Stay),
            (EndedCopy { is_unreachable: true, ..overdue }, &unavailable, ReconnectAndMoveOn),
            (read, &overload, MoveOn),
            (acquires, &unavailable, ReconnectAndMoveOn),
        ] {
            assert_eq!(copy.reaction_to(failure), expected, "{copy:?}, {failure:?}");
        }
    }
}
