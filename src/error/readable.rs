//! `Debug` of the public errors prints their messages for people, because `main`, `unwrap` and `expect` show an error with it.

use std::{error::Error, fmt};

use super::{
    AccessError, AcquireError, ConnectError, InitError, MemberError, ReadError, RecoverError, ReleaseError,
    RenewError, RevokeError, ScheduleError, StartError, StoreError, WriteLost,
};
use crate::{
    codec::CodecError,
    config::{ConfigError, ConfigFault, TlsError, TlsFault, TtlError},
    expiry::holder::LeaseLost,
    storage::StorageError,
    transport::BindError,
    types::{Diagnose, DriftError, IdError, NameError, RoleError, SetError},
};

/// Implements `Debug` for error types with [`write_message`].
macro_rules! readable_debug {
    ($($error:ty),+) => {
        $(impl std::fmt::Debug for $error {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                $crate::error::write_message(self, f)
            }
        })+
    };
}
pub(crate) use readable_debug;

/// Writes the message, and those of its causes that it doesn't contain.
pub(crate) fn write_message(error: &(impl Error + Diagnose), f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut message = error.diagnostic();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()).map(ToString::to_string) {
        if !message.to_string().contains(&cause) {
            message = message.because(cause);
        }
    }
    f.write_str(&message.to_lines())
}

readable_debug!(AccessError, AcquireError, ConnectError, InitError, MemberError, ReadError, RecoverError);
readable_debug!(ReleaseError, RenewError, RevokeError, StartError, StoreError, WriteLost);
readable_debug!(BindError, CodecError, LeaseLost, StorageError);
readable_debug!(ConfigError, ConfigFault, TlsError, TlsFault, TtlError);
readable_debug!(DriftError, IdError, NameError, RoleError, ScheduleError, SetError);
