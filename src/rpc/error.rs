//! [`RequestError`]: why a request failed. It is part of the wire format.
//!
//! A decision depends on the variant and on the [`Cause`], never on the text. For releases before format version 5, which send no
//! cause, see `words.rs`.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use super::words;
use crate::{
    codec::{self, Since},
    state_machine::BATCHES_VERSION,
    transport::{CallError, NotSentReason, error::RejectionCode},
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
    Unavailable(Detail),
    /// It may have had an effect.
    #[error("{0}")]
    Unknown(Detail),
    /// No effect, and a retry won't help.
    #[error("{0}")]
    Refused(String),
    /// No effect: the agent has stopped, or is stopping.
    #[error("{0}")]
    Stopped(String),
}

/// The text of a failure for people, and its cause for the program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Detail {
    pub(crate) text: String,
    #[serde(with = "Since::<BATCHES_VERSION>")]
    pub(crate) cause: Cause,
}

/// A cause on which a decision depends. Its number on the wire never changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
pub(crate) enum Cause {
    /// Also one that only a later release knows.
    #[default]
    Other = 0,
    /// An agent has too many requests.
    Overloaded = 1,
    /// An agent has too many connections.
    TooManyConnections = 2,
    /// One side doesn't accept the other's certificate or ticket.
    Certificate = 3,
    /// No leader has answered in time.
    NoMajority = 4,
    /// An agent has given up its leases in order to leave, and then could not.
    LeasesReleased = 5,
    /// The cluster works, and waits for the leases of an older one.
    OlderLeases = 6,
    /// The response belongs to another kind of request, so asking again won't help. Whoever gets it over the wire reads `Other`.
    UnexpectedResponse = 255,
}

impl Cause {
    const ON_THE_WIRE: [Self; 6] = [
        Self::LeasesReleased,
        Self::Overloaded,
        Self::TooManyConnections,
        Self::NoMajority,
        Self::Certificate,
        Self::OlderLeases,
    ];

    fn of_call(error: &CallError) -> Self {
        match error {
            CallError::NotSent { reason: NotSentReason::Busy, .. } => Self::Overloaded,
            CallError::NotSent { reason: NotSentReason::Tls { .. }, .. } => Self::Certificate,
            CallError::NotSent {
                reason: NotSentReason::Rejected { code: RejectionCode::TooManyConnections, .. },
                ..
            } => Self::TooManyConnections,
            _ => Self::Other,
        }
    }

    /// A failure with this cause. The text must have the cause's [`words`].
    pub(crate) fn with(self, text: impl fmt::Display) -> Detail {
        Detail { text: text.to_string(), cause: self }
    }
}

impl From<u8> for Cause {
    fn from(number: u8) -> Self {
        Self::ON_THE_WIRE.into_iter().find(|cause| *cause as u8 == number).unwrap_or_default()
    }
}

impl From<Cause> for u8 {
    fn from(cause: Cause) -> Self {
        cause as Self
    }
}

impl<'de> Deserialize<'de> for Detail {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Sent(String, #[serde(with = "Since::<BATCHES_VERSION>")] Cause);
        let Sent(text, cause) = Sent::deserialize(deserializer)?;
        let cause = if codec::present_version() < BATCHES_VERSION { words::cause_in(&text) } else { cause };
        Ok(Self { text, cause })
    }
}

impl From<String> for Detail {
    fn from(text: String) -> Self {
        Self { text, cause: Cause::Other }
    }
}

impl From<&str> for Detail {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl fmt::Display for Detail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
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
    use crate::{testing::golden, transport::error::BUSY};

    fn sent_in(version: u8, error: &RequestError) -> RequestError {
        codec::decode(&codec::encode_for(version, error)).unwrap()
    }

    #[test]
    fn older_releases_get_the_words_of_each_cause_and_their_words_give_the_cause() {
        let too_many =
            NotSentReason::Rejected { code: RejectionCode::TooManyConnections, text: String::new() };
        for (reason, cause, words) in [
            (
                NotSentReason::Busy,
                Cause::Overloaded,
                "the agent is overloaded: it is working on too many requests",
            ),
            (too_many, Cause::TooManyConnections, "too many connections"),
            (NotSentReason::Tls { detail: String::new() }, Cause::Certificate, "no TLS connection: "),
            (NotSentReason::ShutDown, Cause::Other, ""),
        ] {
            let error = RequestError::from(&CallError::NotSent { address: "a:1".to_owned(), reason });
            assert!(error.cause() == cause && error.to_string().contains(words), "{error:?}");
            assert_eq!([sent_in(4, &error), sent_in(5, &error)], [error.clone(), error]);
        }
    }

    #[test]
    fn text_decides_nothing_from_format_5_on() {
        let error = RequestError::Unavailable(format!("the lease {BUSY:?} is not free").into());
        assert!(!sent_in(5, &error).is_overload());
        assert!(sent_in(5, &RequestError::Unavailable(Cause::Overloaded.with("other words"))).is_overload());
    }

    #[test]
    fn causes_match_their_golden_file_and_an_unknown_one_is_no_error() {
        let [first @ .., older_leases] =
            Cause::ON_THE_WIRE.map(|cause| RequestError::Unknown(cause.with("x")));
        golden::check("rpc/causes", &first);
        golden::check("rpc/cause_older_leases", &older_leases);
        assert_eq!(codec::decode(&[5, 1, b'x', 200]), Ok(Detail::from("x")));
    }
}
