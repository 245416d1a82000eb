//! Settings from environment variables.
