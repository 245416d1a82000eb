//! [`ObjectError`]. It has no type of `object_store`, so it can serve every version of that crate.

use crate::types::{Diagnose, Diagnostic, Token, text};

type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Why a [fenced object](crate::object_store_0_14::FencedObject) was not opened, read or written.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum ObjectError {
    /// *No effect*: a larger token has opened the object. So the writer's lease has ended.
    #[non_exhaustive]
    Stale {
        /// The object.
        key: String,
        /// The token that was refused.
        token: Token,
        /// The token in the object.
        largest: Token,
    },
    /// *No effect*: the object may have content that this handle hasn't seen. Another handle has opened it with the same
    /// token, or the outcome of this handle's last write is unknown. The lease may still be valid, so open the object again.
    #[non_exhaustive]
    Conflict {
        /// The object.
        key: String,
        /// Which of the two has happened.
        detail: &'static str,
    },
    /// *Unknown effect*: the write may be applied, even later. Open the object again, which settles that.
    #[non_exhaustive]
    Unknown {
        /// The object.
        key: String,
        /// The cause, usually an error of the store.
        source: Cause,
        /// Whether the cause may pass by itself.
        is_retryable: bool,
    },
    /// *Unknown effect*: the object was deleted, or overwritten without the fence. It doesn't contain the write, but may
    /// have contained it before.
    #[non_exhaustive]
    Gone {
        /// The object.
        key: String,
    },
    /// *No effect*: the key is empty.
    EmptyKey,
    /// *No effect*: the key has a plain object.
    #[non_exhaustive]
    NotFenced {
        /// The object.
        key: String,
    },
    /// *No effect*: the object is damaged, or has the format of a later release. It may have any token.
    #[non_exhaustive]
    Damaged {
        /// The object.
        key: String,
        /// The damage.
        detail: String,
    },
    /// *No effect*: the store has no conditional writes, judges their conditions wrongly, or changes the content.
    #[non_exhaustive]
    Unsupported {
        /// The object.
        key: String,
        /// What the store does.
        detail: &'static str,
        /// What to change.
        remedy: &'static str,
    },
    /// *No effect* on the content: a request has failed, or other writers were always faster.
    #[non_exhaustive]
    Store {
        /// The object, or the key that tests the store.
        key: String,
        /// The operation that failed.
        operation: &'static str,
        /// The cause, usually an error of the store.
        source: Cause,
        /// Whether the cause may pass by itself.
        is_retryable: bool,
    },
}

impl Diagnose for ObjectError {
    fn diagnostic(&self) -> Diagnostic {
        const OPEN_AGAIN: &str = "open it again, and look at its content";
        match self {
            Self::Stale { key, token, largest } => {
                text!["token {token} is stale, because {largest} has opened the object {key:?}"]
                    .help("stop writing, and acquire the lease again")
            }
            Self::Conflict { key, detail } => {
                text!["the object {key:?} was not written"].because(detail).help(OPEN_AGAIN)
            }
            Self::Unknown { key, source, .. } => {
                text!["it is unknown whether the object {key:?} was written"]
                    .because(source.to_string())
                    .help(OPEN_AGAIN)
            }
            Self::Gone { key } => {
                text!["the fenced object {key:?} was deleted or overwritten, and with it the largest token"]
                    .help("stop all writers, and restore it")
            }
            Self::EmptyKey => Diagnostic::of("the key of a fenced object is empty").help("name the object"),
            Self::NotFenced { key } => text!["the object {key:?} is not fenced"]
                .because("it lacks the first line with the token")
                .help("check the key, or stop the object's other users and call `FencedObject::adopt`"),
            Self::Damaged { key, detail } => text!["the fenced object {key:?} is unreadable"]
                .because(detail)
                .help("use the release that wrote it, or stop all writers and restore it"),
            Self::Unsupported { key, detail, remedy } => {
                text!["the store can't fence the object {key:?}"].because(detail).help(*remedy)
            }
            Self::Store { key, operation, source, is_retryable } => {
                let remedy = if *is_retryable {
                    "try again"
                } else {
                    "check the bucket, its region, the credentials and their rights"
                };
                text!["can't {operation} the object {key:?}"].because(source.to_string()).help(remedy)
            }
        }
    }
}

crate::error::readable_debug!(ObjectError);

impl ObjectError {
    /// Whether trying again can help, because the cause may pass by itself. After a failed write, begin with the opening.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unknown { is_retryable: true, .. } | Self::Store { is_retryable: true, .. })
    }

    /// Whether the call may have had an effect. Otherwise nothing happened.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        matches!(self, Self::Unknown { .. } | Self::Gone { .. })
    }
}
