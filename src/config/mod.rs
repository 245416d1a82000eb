//! The settings of agents and clients: timing and quotas. Starting with wrong settings reports all problems
//! at once.

mod address;
mod error;
mod peers;
mod quotas;
pub(crate) mod timers;
mod timing;
mod tls_error;

#[cfg(feature = "tls")]
pub(crate) use self::address::address_list;
pub(crate) use self::address::has_ipv6;
#[cfg(feature = "http")]
pub(crate) use self::address::without_missing_ipv6;
pub(crate) use self::address::{
    AddressKind, host_name, is_loopback, is_unspecified, normalize_address, plaintext_fault, split_address,
};
pub(crate) use self::error::THREE_CHOICES;
pub(crate) use self::peers::LAN_CLUSTER_NAME;
pub use self::{
    error::{ConfigError, ConfigFault, TtlError},
    peers::Peers,
    quotas::Quotas,
    timing::Timing,
    tls_error::{TlsError, TlsFault},
};
