//! Errors: one enum for each kind of call. Each variant says whether the call may have had an effect.
//!
//! `src/types/diagnostic.rs` describes the parts of their messages.
//!
//! [`Error`](crate::Error), which contains all of them, is in `src/lease/error.rs`, because one of its
//! variants contains a lease.

mod access;
mod init;
pub(crate) mod job;
mod lease;
mod members;
mod permit_totals;
mod readable;
mod recover;
mod retryable;
mod start;
mod store;

#[cfg(any(feature = "chaos", feature = "conformance"))]
pub(crate) use self::retryable::never_retryable;
pub use self::{
    access::{AccessError, WriteLost},
    init::InitError,
    job::ScheduleError,
    lease::{AcquireError, ReadError, ReleaseError, RenewError, RevokeError},
    members::MemberError,
    recover::RecoverError,
    start::{ConnectError, StartError},
    store::StoreError,
};
pub(crate) use self::{
    readable::{readable_debug, write_message},
    start::THE_LAN,
};

/// For the command line and the Python package, which show errors to people. Not part of the public interface.
#[doc(hidden)]
pub mod diagnostics {
    pub use super::{
        lease::leases_are,
        permit_totals::{find_other_total, other_total},
    };
    pub use crate::types::{Diagnose, Diagnostic, user};
}
