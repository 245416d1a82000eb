//! [`Detail`] and [`Cause`]: why a request failed, for people and for programs. They are part of the wire format.

use std::{fmt, ops::Deref};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::code;
use crate::{
    codec::Since,
    transport::{CallError, NotSentReason, error::RejectionCode},
    types::{Diagnose, Diagnostic},
};

/// Why a call failed: a text for people, and a [`Cause`] for programs. It dereferences to the text, which any release may reword.
///
/// ```
/// use leasehold::errors::{AcquireError, Cause};
///
/// fn should_shed_load(error: &AcquireError) -> bool {
///     matches!(error, AcquireError::Unavailable { detail, .. } if detail.cause() == Cause::Overloaded)
/// }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Detail {
    pub(crate) text: String,
    pub(crate) cause: Cause,
}

/// The cause in a [`Detail`]. The variant of the error says whether the call may have had an effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Cause {
    /// None of the others, or one that only a later release knows.
    Other = 0,
    /// An agent has too many requests.
    Overloaded = 1,
    /// An agent has too many connections.
    TooManyConnections = 2,
    /// One side doesn't accept the other's certificate or ticket.
    Certificate = 3,
    /// No leader has answered in time, and nothing else explains that.
    NoMajority = 4,
    /// An agent has given up its leases in order to leave, and then could not.
    LeasesReleased = 5,
    /// The cluster works, and waits for the leases of an older one.
    OlderLeases = 6,
    /// The asked agent serves no requests: it is still starting, or is shutting down.
    Starting = 7,
    /// An agent has rejected the other side, for example because of its cluster or its address.
    Rejected = 8,
    /// This process, or the agent that forwards for it, has too many calls under way.
    TooManyCalls = 9,
    /// The request needs a format version that an agent of the cluster doesn't know yet.
    OldFormat = 10,
    /// The agent or client of this process had stopped before the call, so nothing was sent.
    AlreadyStopped = 254,
    /// The response belongs to another kind of request, so asking again won't help.
    UnexpectedResponse = 255,
}

impl Cause {
    /// Their numbers never change. Whoever gets another cause over the wire reads `Other`.
    const ON_THE_WIRE: [Self; 10] = [
        Self::LeasesReleased,
        Self::Overloaded,
        Self::TooManyConnections,
        Self::NoMajority,
        Self::Certificate,
        Self::OlderLeases,
        Self::Starting,
        Self::Rejected,
        Self::TooManyCalls,
        Self::OldFormat,
    ];

    pub(crate) fn of_call(error: &CallError) -> Self {
        match error {
            CallError::NotSent { reason, .. } => match reason {
                NotSentReason::Busy => Self::Overloaded,
                NotSentReason::TooManyInFlight { .. } => Self::TooManyCalls,
                NotSentReason::Tls { .. } => Self::Certificate,
                NotSentReason::Rejected { code: RejectionCode::TooManyConnections, .. } => {
                    Self::TooManyConnections
                }
                NotSentReason::Rejected { .. } | NotSentReason::WrongCluster { .. } => Self::Rejected,
                _ => Self::Other,
            },
            CallError::Refused { refusal, .. } if refusal.code == code::NOT_SERVING => Self::Starting,
            _ => Self::Other,
        }
    }

    /// A failure with this cause and this text.
    #[must_use]
    pub fn with(self, text: impl fmt::Display) -> Detail {
        Detail { text: text.to_string(), cause: self }
    }
}

impl Detail {
    /// The cause, which stays the same if the text is reworded.
    #[must_use]
    pub fn cause(&self) -> Cause {
        self.cause
    }

    /// Nothing was sent, because the agent or client had stopped for this reason.
    pub(crate) fn already_stopped(reason: &str) -> Self {
        Cause::AlreadyStopped.with(format_args!("{reason}; the call had no effect"))
    }

    /// The failure of a status call to one agent. A starting agent refuses with nothing but what it waits for.
    pub(crate) fn of_status_call(error: &CallError, text: impl fmt::Display) -> Self {
        match Cause::of_call(error) {
            Cause::Starting => Cause::Starting.with(error.reason()),
            cause => cause.with(text),
        }
    }
}

impl Diagnose for Detail {
    fn diagnostic(&self) -> Diagnostic {
        let failure = self.text.diagnostic();
        match self.cause {
            Cause::NoMajority => failure.help("check that a majority of the agents is running and connected"),
            _ => failure,
        }
    }
}

/// With [`Cause::Other`].
impl From<String> for Detail {
    fn from(text: String) -> Self {
        Self { text, cause: Cause::Other }
    }
}

/// With [`Cause::Other`].
impl From<&str> for Detail {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl Deref for Detail {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Detail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The encoding of a detail, with its cause from this format version on.
#[derive(Serialize, Deserialize)]
pub(super) struct WithCause<const VERSION: u8>(String, #[serde(with = "Since::<VERSION>")] u8);

impl<const VERSION: u8> WithCause<VERSION> {
    pub(super) fn serialize<S: Serializer>(detail: &Detail, serializer: S) -> Result<S::Ok, S::Error> {
        Serialize::serialize(&Self(detail.text.clone(), detail.cause as u8), serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Detail, D::Error> {
        let Self(text, number) = Deserialize::deserialize(deserializer)?;
        let known = Cause::ON_THE_WIRE.into_iter().find(|cause| *cause as u8 == number);
        Ok(Detail { cause: known.unwrap_or(Cause::Other), text })
    }
}

/// The encoding of a detail whose cause only counts in its own process.
pub(super) mod only_text {
    use serde::{Deserialize as _, Deserializer, Serializer};

    use super::Detail;

    pub(crate) fn serialize<S: Serializer>(detail: &Detail, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(detail)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Detail, D::Error> {
        String::deserialize(deserializer).map(Detail::from)
    }
}
