//! [`RequestError`]: why a request failed. It is part of the wire format.
//!
//! A decision depends on the variant and on the [`Cause`], never on the text.

use serde::{Deserialize, Serialize};

use super::cause::{Cause, Detail, only_text, with_cause};
use crate::{transport::CallError, types::NodeId};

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
    Unavailable(#[serde(with = "with_cause")] Detail),
    /// It may have had an effect.
    #[error("{0}")]
    Unknown(#[serde(with = "with_cause")] Detail),
    /// No effect, and a retry won't help.
    #[error("{0}")]
    Refused(String),
    /// No effect: the agent has stopped, or is stopping.
    #[error("{0}")]
    Stopped(#[serde(with = "only_text")] Detail),
}

impl From<RequestError> for Detail {
    fn from(failure: RequestError) -> Self {
        match failure {
            RequestError::Unavailable(detail)
            | RequestError::Unknown(detail)
            | RequestError::Stopped(detail) => detail,
            RequestError::NotLeader { .. } | RequestError::Refused(_) => failure.to_string().into(),
        }
    }
}

/// The meaning of a failed call for its request: no effect, unknown effect, or refused for good.
impl From<&CallError> for RequestError {
    fn from(error: &CallError) -> Self {
        match error {
            CallError::Unknown { .. } => Self::Unknown(error.to_string().into()),
            CallError::TooLarge { .. } => Self::Refused(error.to_string()),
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
        rpc::{code, words::STILL_STARTING},
        testing::golden,
        transport::{
            NotSentReason, RequestRefusal,
            error::{BUSY, RejectionCode},
        },
    };

    fn sent_in(version: u8, error: &RequestError) -> RequestError {
        codec::decode(&codec::encode_for(version, error)).unwrap()
    }

    #[test]
    fn failed_call_has_its_cause_and_the_words_that_release_0_1_8_looks_for() {
        let rejected = |code| NotSentReason::Rejected { code, text: String::new() };
        for (reason, cause, words) in [
            (
                NotSentReason::Busy,
                Cause::Overloaded,
                "the agent is overloaded: it is working on too many requests",
            ),
            (rejected(RejectionCode::TooManyConnections), Cause::TooManyConnections, "too many connections"),
            (rejected(RejectionCode::Cluster), Cause::Rejected, "the agent there rejected the connection"),
            (NotSentReason::Tls { detail: String::new() }, Cause::Certificate, "no TLS connection: "),
            (NotSentReason::ShutDown, Cause::Other, ""),
        ] {
            let error = RequestError::from(&CallError::NotSent { address: "a:1".to_owned(), reason });
            assert!(error.cause() == cause && error.to_string().contains(words), "{error:?}");
            assert_eq!(sent_in(5, &error), error);
        }
    }

    #[test]
    fn starting_agent_is_known_by_its_code_and_only_from_release_0_1_8_by_its_words() {
        let refusal = RequestRefusal::new(code::NOT_SERVING, "not yet");
        let reworded = RequestError::from(&CallError::Refused { address: "a:1".to_owned(), refusal });
        assert_eq!(sent_in(FORMAT_VERSION, &reworded).cause(), Cause::Starting);

        let only_words = RequestError::Unavailable(format!("a:1: {STILL_STARTING}no founder").into());
        assert_eq!(Detail::from(sent_in(5, &only_words)).waiting_for(), Some("no founder"));
        assert_eq!(Detail::from(sent_in(FORMAT_VERSION, &only_words)).waiting_for(), None);
    }

    #[test]
    fn text_decides_no_overload() {
        assert!(!sent_in(5, &RequestError::Unavailable(BUSY.into())).is_overload());
        assert!(sent_in(5, &RequestError::Unavailable(Cause::Overloaded.with("other words"))).is_overload());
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
