//! The limit of open files. The agents of all test clusters in a process share it, and a terminal of macOS allows only 256.

use crate::types::Diagnostic;

/// The soft limit that a test cluster asks for. A higher one would break a program that uses `select`.
#[cfg(unix)]
const LIMIT_WANTED: u64 = 1_024;

/// Raises a lower soft limit to [`LIMIT_WANTED`], as far as the hard limit allows.
#[cfg(unix)]
pub(super) fn raise_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(LIMIT_WANTED, |maximum| maximum.min(LIMIT_WANTED));
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        tracing::debug!(%error, "can't raise the limit of open files for a test cluster");
    }
}

/// The problem and its remedy, if so many files are open that agents refuse clients.
#[cfg(unix)]
pub(super) fn shortage() -> Option<Diagnostic> {
    use rustix::{
        io::Errno,
        process::{Resource, getrlimit},
    };

    use crate::transport::open_files::Room;

    let limit = getrlimit(Resource::Nofile).current?;
    let open = match std::fs::read_dir("/dev/fd") {
        Ok(files) => files.count() as u64,
        Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) => limit,
        Err(_) => return None,
    };
    (Room::at(open, limit) != Room::Plenty).then(|| {
        Diagnostic::of(format!("this process uses {open} of its {limit} open files"))
            .help("raise the limit (ulimit -n), or run fewer tests at a time")
    })
}

#[cfg(not(unix))]
pub(super) fn raise_limit() {}

#[cfg(not(unix))]
pub(super) fn shortage() -> Option<Diagnostic> {
    None
}
