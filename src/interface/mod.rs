//! How the types of all other folders appear to a program: their modules, their other names, and their way into
//! [`Error`](crate::Error).

pub(crate) mod aliases;
mod conversions;
pub(crate) mod groups;
pub mod limit_groups;
