//! The limit of open files of an agent.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// macOS may report no hard limit, and still refuse more than this.
const MACOS_OPEN_MAX: u64 = 10_240;

/// Raises the soft limit to the hard one. The soft limit is low for programs that use `select`, so no command that starts
/// other programs calls this.
pub(crate) fn raise_limit() {
    let Rlimit { current: Some(current), maximum } = getrlimit(Resource::Nofile) else { return };
    let raise = |to: Option<u64>| match to {
        Some(to) if to <= current => Ok(()),
        _ => setrlimit(Resource::Nofile, Rlimit { current: to, maximum }),
    };
    let modest = maximum.map_or(MACOS_OPEN_MAX, |maximum| maximum.min(MACOS_OPEN_MAX));
    if let Err(error) = raise(maximum).or_else(|_| raise(Some(modest))) {
        tracing::warn!(%error, limit = current, "can't raise the limit of open files, so fewer clients can connect");
    }
}
