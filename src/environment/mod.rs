//! Settings from environment variables.
//!
//! [`from_env`](crate::from_env), [`AgentBuilder::from_env`](crate::AgentBuilder::from_env) and
//! [`ClientBuilder::from_env`](crate::ClientBuilder::from_env) read the same variables as the `leasehold` command.
//! [Configuration](crate::operations::configuration#environment-variables) lists them.

#[cfg(feature = "tls")]
mod agent_variables;
mod builders;
mod choice;
mod duration;
mod names;
mod quotas;
#[cfg(feature = "tls")]
mod security;
#[cfg(not(feature = "tls"))]
#[path = "without_tls.rs"]
mod security;
mod variables;

#[cfg(feature = "tls")]
pub(crate) use self::agent_variables::AgentVariables;
pub(crate) use self::choice::fleet_ttl_max;
pub use self::names::unknown_variables;

/// For the command line and the Python package, which must read values in the same way. Not part of the public interface.
#[doc(hidden)]
pub mod values {
    pub use super::{
        builders::process_name,
        choice::{Choice, choose, is_local},
        duration::parse as parse_duration,
        names::{refuse_misspelt_variables, unread_agent_variables},
        quotas::{QuotaList, parse as parse_quotas},
        variables::{contains_secret, describe_empty_quotes, parse_count, parse_switch},
    };
    pub use crate::runtime::paths::{check_missing_parts, may_exist};
}
