//! [`Problem`]: the answer to a request that failed, as RFC 9457 describes it.

use std::time::Duration;

use axum::{
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use serde_json::{Value, json};

use crate::{
    error::ReadError,
    rpc::{Detail, RequestError},
    types::Diagnose,
};

/// The module's documentation describes each problem.
const DOCUMENTATION: &str = "https://docs.rs/leasehold/latest/leasehold/http/index.html";

/// Why a request failed, and whether it may have had an effect.
#[derive(Debug)]
pub(super) struct Problem {
    kind: ProblemKind,
    /// The caller reads it as it is.
    detail: String,
    /// The further members of the answer, which only some kinds have.
    extensions: Vec<(&'static str, Value)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProblemKind {
    Invalid,
    Unauthorized,
    Forbidden,
    NotFound,
    MethodNotAllowed,
    Held,
    AlreadyRan,
    Missed,
    Ended,
    TooLarge,
    Refused,
    Waiting,
    TooMany,
    /// The request has a place in the queue, but can't keep its connection.
    CannotWait,
    Unavailable,
    Unknown,
}

impl ProblemKind {
    /// The name in the documentation, the status, and a title.
    fn describe(self) -> (&'static str, StatusCode, &'static str) {
        match self {
            Self::Invalid => ("invalid", StatusCode::BAD_REQUEST, "The request is invalid"),
            Self::Unauthorized => ("unauthorized", StatusCode::UNAUTHORIZED, "The token is missing or wrong"),
            Self::Forbidden => ("forbidden", StatusCode::FORBIDDEN, "The request is not permitted"),
            Self::NotFound => ("not-found", StatusCode::NOT_FOUND, "There is nothing at this path"),
            Self::MethodNotAllowed => {
                ("invalid", StatusCode::METHOD_NOT_ALLOWED, "The path has another method")
            }
            Self::Held => ("held", StatusCode::CONFLICT, "The name is not free"),
            Self::AlreadyRan => ("already-ran", StatusCode::CONFLICT, "The job has run in this slot"),
            Self::Missed => ("missed", StatusCode::CONFLICT, "The job has missed its slot"),
            Self::Ended => ("ended", StatusCode::GONE, "The lease has ended"),
            Self::TooLarge => ("too-large", StatusCode::PAYLOAD_TOO_LARGE, "The request is too large"),
            Self::Refused => ("refused", StatusCode::UNPROCESSABLE_ENTITY, "The cluster refused the request"),
            Self::Waiting => ("waiting", StatusCode::LOCKED, "The request waits in the queue"),
            Self::TooMany | Self::CannotWait => {
                ("too-many", StatusCode::TOO_MANY_REQUESTS, "Too many requests")
            }
            Self::Unavailable => {
                ("unavailable", StatusCode::SERVICE_UNAVAILABLE, "The cluster doesn't answer")
            }
            Self::Unknown => (
                "unknown",
                StatusCode::SERVICE_UNAVAILABLE,
                "It is unknown whether the request had an effect",
            ),
        }
    }

    /// A waiter may get the lease at any moment. So its caller, too, must send the request again with the same id.
    fn effect(self) -> &'static str {
        if matches!(self, Self::Unknown | Self::Waiting | Self::CannotWait) { "unknown" } else { "none" }
    }
}

impl Problem {
    fn new(kind: ProblemKind, detail: impl ToString) -> Self {
        Self { kind, detail: detail.to_string(), extensions: Vec::new() }
    }

    pub(super) fn invalid(detail: impl ToString) -> Self {
        Self::new(ProblemKind::Invalid, detail)
    }

    pub(super) fn unauthorized(detail: &str) -> Self {
        Self::new(ProblemKind::Unauthorized, detail)
    }

    pub(super) fn forbidden(detail: String) -> Self {
        Self::new(ProblemKind::Forbidden, detail)
    }

    /// The permissions refuse the caller, with the line that a client would get over the wire.
    pub(super) fn denied(denial: impl AsRef<str>) -> Self {
        Self::forbidden(denial.as_ref().to_owned())
    }

    pub(super) fn not_found(detail: &str) -> Self {
        Self::new(ProblemKind::NotFound, detail)
    }

    pub(super) async fn method_not_allowed() -> Self {
        Self::new(ProblemKind::MethodNotAllowed, "see /v1/openapi.json for the method of each path")
    }

    /// `holder` is the holder of the name, if it has one.
    pub(super) fn held(detail: String, holder: Option<Value>) -> Self {
        let extensions = Vec::from_iter(holder.map(|holder| ("holder", holder)));
        Self { extensions, ..Self::new(ProblemKind::Held, detail) }
    }

    /// The lease id has this position in the queue. That is no success, or `curl -f … && work` would work without the
    /// lease.
    pub(super) fn waiting(position: u64) -> Self {
        let detail = format!(
            "the lease is not granted yet, and the request has position {position} in the queue; to keep that \
             place, send the same request again within the ttl; to leave the queue, release the lease id"
        );
        let extensions = vec![("state", "waiting".into()), ("position", position.into())];
        Self { extensions, ..Self::new(ProblemKind::Waiting, detail) }
    }

    /// The same before `wait_ms` is over. With the status of [`waiting`](Self::waiting), the caller would ask again at once.
    pub(super) fn cannot_wait(position: u64, reason: &str) -> Self {
        let detail = format!(
            "the request has position {position} in the queue, but can't wait here; to keep that place, send it \
             again after `Retry-After`: {reason}"
        );
        Self { kind: ProblemKind::CannotWait, detail, ..Self::waiting(position) }
    }

    pub(super) fn already_ran(detail: String, run: Value) -> Self {
        Self { extensions: vec![("last_run", run)], ..Self::new(ProblemKind::AlreadyRan, detail) }
    }

    pub(super) fn missed(detail: impl ToString) -> Self {
        Self::new(ProblemKind::Missed, detail)
    }

    pub(super) fn ended(detail: impl ToString) -> Self {
        Self::new(ProblemKind::Ended, detail)
    }

    pub(super) fn too_large(bytes_max: usize) -> Self {
        let detail = format!("the body must arrive completely, and have at most {bytes_max} bytes");
        Self::new(ProblemKind::TooLarge, detail)
    }

    pub(super) fn too_slow(within: Duration) -> Self {
        Self::invalid(format!("the body did not arrive within {within:?}"))
    }

    pub(super) fn refused(detail: impl ToString) -> Self {
        Self::new(ProblemKind::Refused, detail)
    }

    pub(super) fn too_many(detail: String) -> Self {
        Self::new(ProblemKind::TooMany, detail)
    }

    pub(super) fn unavailable(detail: impl ToString) -> Self {
        Self::new(ProblemKind::Unavailable, detail)
    }

    pub(super) fn unknown(detail: impl ToString) -> Self {
        Self::new(ProblemKind::Unknown, detail)
    }

    /// The same problem, after an earlier step of the request had an effect.
    pub(super) fn after_an_effect(mut self) -> Self {
        if self.kind == ProblemKind::Unavailable {
            self.kind = ProblemKind::Unknown;
        }
        self
    }
}

impl From<RequestError> for Problem {
    fn from(error: RequestError) -> Self {
        let detail = Detail::from(error.clone()).diagnostic();
        match error {
            RequestError::NotLeader { .. } | RequestError::Unavailable(_) => Self::unavailable(detail),
            RequestError::Refused(_) => Self::refused(detail),
            RequestError::Unknown(_) => Self::unknown(detail),
            RequestError::Stopped(_) => Self::unknown(format!("this agent has stopped: {detail}")),
        }
    }
}

impl From<ReadError> for Problem {
    fn from(error: ReadError) -> Self {
        let detail = error.diagnostic();
        match error {
            ReadError::Name(_) => Self::invalid(detail),
            ReadError::Refused { .. } => Self::refused(detail),
            ReadError::Unavailable { .. } | ReadError::Stopped { .. } => Self::unavailable(detail),
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let (name, status, title) = self.kind.describe();
        let mut body = json!({
            "type": format!("{DOCUMENTATION}#{name}"),
            "title": title,
            "status": status.as_u16(),
            "detail": self.detail,
            "effect": self.kind.effect(),
        });
        for (key, value) in self.extensions {
            body[key] = value;
        }
        let content_type = (header::CONTENT_TYPE, "application/problem+json");
        let mut response = (status, [content_type], format!("{body}\n")).into_response();
        if self.kind == ProblemKind::Unauthorized {
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, header::HeaderValue::from_static("Bearer"));
        }
        if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            response.headers_mut().insert(header::RETRY_AFTER, header::HeaderValue::from_static("1"));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_problem_is_documented_with_its_status_and_effect() {
        use ProblemKind as Kind;
        let documentation = include_str!("mod.rs");
        for kind in [
            Kind::Invalid,
            Kind::Unauthorized,
            Kind::Forbidden,
            Kind::NotFound,
            Kind::Held,
            Kind::AlreadyRan,
            Kind::Missed,
            Kind::Ended,
            Kind::TooLarge,
            Kind::Refused,
            Kind::Waiting,
            Kind::TooMany,
            Kind::Unavailable,
            Kind::Unknown,
        ] {
            let (name, status, _) = kind.describe();
            let effect = kind.effect();
            let row = format!("| <a id=\"{name}\"></a>`{name}` | {} | {effect} |", status.as_u16());
            assert!(documentation.contains(&row), "{row}");
            let name = format!("`{name}` ({}", status.as_u16());
            assert!(include_str!("openapi.json").contains(&name), "{name}");
        }
    }

    #[test]
    fn failure_after_a_grant_has_an_unknown_effect() {
        let after = |problem: Problem| problem.after_an_effect().kind;
        assert_eq!(after(Problem::unavailable("")), ProblemKind::Unknown);
        assert_eq!(after(Problem::ended("")), ProblemKind::Ended);
    }
}
