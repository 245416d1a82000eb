//! `is_retryable` for the errors that are defined beside a value, a setting, the storage or the transport.

use super::{ScheduleError, WriteLost};
use crate::{
    codec::CodecError,
    config::{ConfigError, ConfigFault, TlsError, TlsFault, TtlError},
    expiry::holder::{LeaseLost, LossReason},
    storage::StorageError,
    transport::BindError,
    types::{DriftError, IdError, NameError, RoleError},
};

/// Gives error types an `is_retryable` that is always false, for the given reason.
macro_rules! never_retryable {
    ($reason:literal: $($error:ty),+) => {
        $(impl $error {
            #[doc = concat!("Whether trying again can help. Always false: ", $reason, ".")]
            #[must_use]
            pub fn is_retryable(&self) -> bool {
                false
            }
        })+
    };
}
#[cfg(any(feature = "chaos", feature = "conformance"))]
pub(crate) use never_retryable;

never_retryable!("the same input fails again": CodecError, DriftError, IdError, NameError, RoleError, ScheduleError, TtlError);
never_retryable!("the settings must be corrected first": ConfigError, ConfigFault, TlsError, TlsFault);
never_retryable!("a lost lease never comes back, so acquire a new one": LeaseLost, LossReason, WriteLost);

impl BindError {
    /// Whether trying again can help, because the cause may pass by itself: another process uses the address.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::AddressInUse { .. })
    }
}

impl StorageError {
    /// Whether trying again can help, because the cause may pass by itself: another process uses the directory.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Locked { .. })
    }
}
