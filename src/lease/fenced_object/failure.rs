//! What an error of `object_store` says about a request.
//!
//! Its variants are too coarse: `AlreadyExists` is a false condition or a request to try again, and `Generic` is a broken
//! connection or a wrong region. The type with the HTTP status is private, so only its text has the status.
//! `tests/fences/test_fenced_object.py` fails if that text changes.

use std::{error::Error as _, iter};

use object_store::{Error, path::Path};

use super::ObjectError;

pub(super) fn failed(path: &Path, operation: &'static str, error: Error) -> ObjectError {
    ObjectError::Store {
        key: path.to_string(),
        operation,
        is_retryable: may_pass(&error),
        source: error.into(),
    }
}

/// Whether another attempt can succeed.
pub(super) fn may_pass(error: &Error) -> bool {
    match error {
        Error::AlreadyExists { .. } | Error::Precondition { .. } => true,
        Error::Generic { .. } => match http_answer(error) {
            Some((408 | 429, _)) => true,
            Some((300..=499 | 501, text)) => text.contains("<Code>RequestTimeout<"),
            _ => true,
        },
        _ => false,
    }
}

/// Whether the store has judged the condition of a write, and found it false.
pub(super) fn is_false_condition(error: &Error) -> bool {
    match http_answer(error) {
        // S3 asks for another attempt with this status. Azure refuses with it, and says `BlobAlreadyExists`.
        Some((409, text)) => text.contains("AlreadyExists</Code>"),
        _ => matches!(error, Error::Precondition { .. } | Error::AlreadyExists { .. }),
    }
}

pub(super) fn is_unsupported(error: &Error) -> bool {
    matches!(error, Error::NotImplemented { .. } | Error::NotSupported { .. })
        || matches!(http_answer(error), Some((501, _)))
}

/// The status and the text of the server's answer, if there was one.
fn http_answer(error: &Error) -> Option<(u16, String)> {
    let text = iter::successors(error.source(), |&cause| cause.source()).last()?.to_string();
    if text.starts_with("Received redirect without LOCATION") {
        return Some((301, text));
    }
    let status = text.strip_prefix("Server returned non-2xx status code: ")?.get(..3)?.parse().ok()?;
    Some((status, text))
}
