//! How the types of all other folders appear to a program: their modules, and their way into [`Error`](crate::Error).

mod conversions;
pub(crate) mod groups;
pub mod limit_groups;
