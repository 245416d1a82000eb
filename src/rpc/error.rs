//! [`RequestError`]: why a request failed. It is part of the wire format.
//!
//! A decision depends on the variant and on the [`Cause`], never on the text.

use serde::{Deserialize, Serialize};

use super::cause::{Cause, Detail, WithCause, only_text};
use crate::{
    state_machine::{BATCHES_VERSION, SLOTS_VERSION},
    transport::CallError,
    types::NodeId,
};

/// Why a request failed. Each variant says whether it may have had an effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum RequestError {
    /// No effect: the agent is not the leader.
    #[error("the contacted agent is not the leader")]
    NotLeader {
        /// The leader's id and address, if they are known.
        leader: Option<(NodeId, String)>,
    },
    /// No effect: no leader was found in time.
    #[error("{0}")]
    Unavailable(#[serde(with = "WithCause::<BATCHES_VERSION>")] Detail),
    /// It may have had an effect.
    #[error("{0}")]
    Unknown(#[serde(with = "WithCause::<BATCHES_VERSION>")] Detail),
    /// No effect, and a retry won't help.
    #[error("{0}")]
    Refused(#[serde(with = "WithCause::<SLOTS_VERSION>")] Detail),
    /// No effect: the agent has stopped, or is stopping.
    #[error("{0}")]
    Stopped(#[serde(with = "only_text")] Detail),
}

impl From<RequestError> for Detail {
    fn from(failure: RequestError) -> Self {
        match failure {
            RequestError::Unavailable(detail)
            | RequestError::Unknown(detail)
            | RequestError::Refused(detail)
            | RequestError::Stopped(detail) => detail,
            RequestError::NotLeader { .. } => failure.to_string().into(),
        }
    }
}

/// The meaning of a failed call for its request: no effect, unknown effect, or refused for good.
impl From<&CallError> for RequestError {
    fn from(error: &CallError) -> Self {
        match error {
            CallError::Unknown { .. } => Self::Unknown(error.to_string().into()),
            CallError::TooLarge { .. } => Self::Refused(error.to_string().into()),
            // A refusal comes from the peer's handler, before the request had an effect.
            CallError::NotSent { .. } | CallError::Refused { .. } => {
                Self::Unavailable(Cause::of_call(error).with(error))
            }
        }
    }
}

impl RequestError {
    /// The cause of a failure that may pass.
    pub(crate) fn cause(&self) -> Cause {
        match self {
            Self::Unavailable(detail) | Self::Unknown(detail) => detail.cause,
            Self::NotLeader { .. } | Self::Refused(_) | Self::Stopped(_) => Cause::Other,
        }
    }

    /// Whether an agent has refused the request because it has too many. Then it had no effect.
    pub(crate) fn is_overload(&self) -> bool {
        matches!(self, Self::Unavailable(Detail { cause: Cause::Overloaded, .. }))
    }

    /// Whether the same request may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::Unknown(_)) && self.cause() != Cause::UnexpectedResponse
    }

    /// The same failure, for the request of a scheduled job. Its process may be the first one of a rollout, so a cluster that is too
    /// old counts as an outage. The layers below must take that for a refusal, or they would wait without saying why.
    pub(crate) fn of_job(self) -> Self {
        match self {
            Self::Refused(detail) if detail.cause == Cause::OldFormat => Self::Unavailable(detail),
            other => other,
        }
    }

    /// The same failure, if the request was only a read, which has no effect.
    pub(crate) fn of_read(self) -> Self {
        if let Self::Unknown(detail) = self { Self::Unavailable(detail) } else { self }
    }

    /// The same failure, if an earlier copy of the request may have had an effect.
    pub(crate) fn into_unknown(self) -> Self {
        Self::Unknown(self.cause().with(&self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        codec::{self, FORMAT_VERSION},
        rpc::code,
        testing::golden,
        transport::{NotSentReason, RequestRefusal, error::RejectionCode},
    };

    fn sent_in(version: u8, error: &RequestError) -> RequestError {
        codec::decode(&codec::encode_for(version, error)).unwrap()
    }

    #[test]
    fn failed_call_keeps_its_cause_on_the_wire() {
        let rejected = |code| NotSentReason::Rejected { code, text: String::new() };
        for (reason, cause) in [
            (NotSentReason::Busy, Cause::Overloaded),
            (rejected(RejectionCode::TooManyConnections), Cause::TooManyConnections),
            (rejected(RejectionCode::Cluster), Cause::Rejected),
            (NotSentReason::Tls { detail: String::new() }, Cause::Certificate),
            (NotSentReason::ShutDown, Cause::Other),
        ] {
            let error = RequestError::from(&CallError::NotSent { address: "a:1".to_owned(), reason });
            assert_eq!(error.cause(), cause);
            assert_eq!(sent_in(FORMAT_VERSION, &error), error);
        }
    }

    #[test]
    fn starting_agent_is_known_by_its_code_and_not_by_its_words() {
        let refused = |code| {
            let refusal = RequestRefusal::new(code, "waiting for a leader");
            CallError::Refused { address: "a:1".to_owned(), refusal }
        };
        let cause = |code| sent_in(FORMAT_VERSION, &RequestError::from(&refused(code))).cause();
        assert_eq!([cause(code::NOT_SERVING), cause(code::NOT_PERMITTED)], [Cause::Starting, Cause::Other]);
        assert_eq!(&*Detail::of_status_call(&refused(code::NOT_SERVING), "other"), "waiting for a leader");
    }

    #[test]
    fn text_decides_no_overload() {
        let is_overload = |detail| sent_in(FORMAT_VERSION, &RequestError::Unavailable(detail)).is_overload();
        assert!(!is_overload(NotSentReason::Busy.to_string().into()));
        assert!(is_overload(Cause::Overloaded.with("other words")));
    }

    #[test]
    fn causes_keep_their_numbers_and_an_unknown_one_is_no_error() {
        use Cause::*;
        let failure = |cause: Cause| RequestError::Unknown(cause.with("x"));
        golden::check(
            "rpc/causes",
            &[LeasesReleased, Overloaded, TooManyConnections, NoMajority, Certificate].map(failure),
        );
        golden::check("rpc/cause_older_leases", &failure(OlderLeases));
        for (number, cause) in
            [(7, Starting), (8, Rejected), (9, TooManyCalls), (200, Other), (AlreadyStopped as u8, Other)]
        {
            assert_eq!(codec::decode(&[5, 2, 1, b'x', number]), Ok(failure(cause)));
        }
    }
}
