//! How the types of all other folders appear to a program: `from_env`, their modules, and their way into [`Error`](crate::Error).

mod conversions;
pub(crate) mod from_env;
pub(crate) mod groups;
#[cfg(all(feature = "http", feature = "tls"))]
mod http_member;
pub mod limit_groups;
