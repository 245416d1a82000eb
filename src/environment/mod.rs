//! Settings from environment variables.
//!
//! [`from_env`](crate::from_env), [`AgentBuilder::from_env`](crate::AgentBuilder::from_env) and
//! [`ClientBuilder::from_env`](crate::ClientBuilder::from_env) read the same variables as the `leasehold` command.
//! [Configuration](crate::operations::configuration#environment-variables) says how they relate to flags and files.
//!
//! # All variables
//!
//! | subject | variables | read by |
//! | --- | --- | --- |
//! | name and addresses | `LEASEHOLD_AGENT_NAME`, `LEASEHOLD_LISTEN`, `LEASEHOLD_ADVERTISE` | agents |
//! | finding the cluster | `LEASEHOLD_DISCOVER`, `LEASEHOLD_EXPECT`, `LEASEHOLD_FOUNDER`, `LEASEHOLD_JOIN` | agents |
//! | membership | `LEASEHOLD_ZONE`, `LEASEHOLD_LEARNER_ONLY`, `LEASEHOLD_LEAVE_ON_STOP`, `LEASEHOLD_VOTERS_MAX`, `LEASEHOLD_VOTERS_MIN`, `LEASEHOLD_DEAD_AFTER`, `LEASEHOLD_FORGET_AFTER` | agents |
//! | storage and limits | `LEASEHOLD_DATA_DIR`, `LEASEHOLD_TTL`, `LEASEHOLD_TTL_MAX`, `LEASEHOLD_DANGER_HOLDERS_GONE`, `LEASEHOLD_PROFILE`, `LEASEHOLD_QUOTA` | agents |
//! | who may connect | `LEASEHOLD_ALLOW_MEMBER`, `LEASEHOLD_ALLOW_CLIENT`, `LEASEHOLD_ALLOW_READER` | agents |
//! | TLS | `LEASEHOLD_SECRET`, `LEASEHOLD_SECRET_FILE`, `LEASEHOLD_TLS_CA`, `LEASEHOLD_TLS_CERT`, `LEASEHOLD_TLS_KEY`, `LEASEHOLD_DANGER_PLAINTEXT` | agents and clients |
//! | finding the cluster on one LAN | `LEASEHOLD_LAN` | agents and clients |
//! | keeping fleets apart | `LEASEHOLD_CLUSTER_NAME` | agents and clients |
//! | reaching the cluster | `LEASEHOLD_CONNECT`, `LEASEHOLD_TICKET`, `LEASEHOLD_TICKET_FILE` | clients |
//! | HTTP | `LEASEHOLD_HTTP`, `LEASEHOLD_HTTP_TOKEN_FILE`, `LEASEHOLD_HTTP_READER_TOKEN_FILE`, `LEASEHOLD_DANGER_OPEN_READS` | `leasehold agent`, and a member of `from_env` |
//! | permissions, log | `LEASEHOLD_PERMISSIONS`, `LEASEHOLD_LOG_FORMAT`, `RUST_LOG` | only `leasehold agent` |
//! | the file of settings | `LEASEHOLD_CONFIG` | only the CLI |
//! | one machine | `LEASEHOLD_LOCAL` for `--local` | the CLI's client commands, and `from_env` |
//! | the directory of that cluster, and of the default secret | `LEASEHOLD_LOCAL_DIR` | agents and clients |
//! | leases that end with their process | `LEASEHOLD_WILL_DIR` | agents and clients |
//! | set by `run` for its command | `LEASEHOLD_NAME`, `LEASEHOLD_NAMES`, `LEASEHOLD_SUBTREES`, `LEASEHOLD_TOKEN`, `LEASEHOLD_LEASE_ID`, `LEASEHOLD_SLOT`, `LEASEHOLD_PROGRAM_ID` | the command; the last also by `run` and Python |
//!
//! # Misspelt variables
//!
//! An unknown variable gets a warning. But an agent refuses to start if that variable begins with, or is at most two typos
//! from, a setting that the agent lacks and whose name has eight or more characters after `LEASEHOLD_`. Examples are
//! `LEASEHOLD_DATADIR` and `LEASEHOLD_PERMISSIONS_FILE`.
//!
//! # A missing cluster
//!
//! `from_env` refuses an environment that names no cluster, because a server that has lost its variables must not get a private
//! lock. It doesn't wait for a quorum. A warning in the log says why there is no cluster: after 15 s in a client, and after 35 s
//! in a member. Python's `from_env` makes the same choice, but becomes a member through `per_host`, except on a LAN.

#[cfg(feature = "tls")]
mod agent_variables;
mod builders;
mod choice;
mod duration;
#[cfg(all(feature = "http", feature = "tls"))]
mod http_variables;
mod names;
mod quotas;
#[cfg(feature = "tls")]
mod security;
#[cfg(not(feature = "tls"))]
#[path = "without_tls.rs"]
mod security;
mod settings;
mod variables;

#[cfg(feature = "tls")]
pub(crate) use self::agent_variables::AgentVariables;
pub(crate) use self::choice::fleet_ttl_max;
#[cfg(all(feature = "http", feature = "tls"))]
pub(crate) use self::http_variables::HttpVariables;
pub use self::names::unknown_variables;

/// For the command line and the Python package, which must read values in the same way. Not part of the public interface.
#[doc(hidden)]
pub mod values {
    #[cfg(feature = "tls")]
    pub use super::security::certified_or_process_name;
    pub use super::{
        builders::process_name,
        choice::{Choice, choose, implies_a_cluster, is_local},
        duration::parse as parse_duration,
        names::{refuse_misspelt_variables, unread_agent_variables},
        settings::{parse_names, set, setting_names},
        variables::{contains_secret, describe_empty_quotes, parse_switch},
    };
    pub use crate::runtime::paths::{expand_path, may_exist, path_from_text};
}
