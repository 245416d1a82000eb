//! The methods with which a client asks a member through another agent.

use crate::transport::Method;

/// A node id and a [`TimedRequest`](super::TimedRequest): for the status or the history of that member, or that it leaves. The reply
/// is its [`Response`](super::Response).
pub(crate) const MEMBER_REQUEST: Method = Method(30);
/// A node id and a timeout. The reply is a `Result` with the [slowdowns](super::Slowdown) of that member, or a
/// [`RequestError`](super::RequestError).
pub(crate) const MEMBER_SLOWDOWNS: Method = Method(31);
