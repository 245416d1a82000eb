//! Keeps incoming connections from using up the open files of the process.
//!
//! # The problem
//!
//! Each connection is an open file, and a process may have only a limited number. An agent that can't open the next file
//! of its log stops. To count connections is not enough: the files belong to the whole process, which may have several
//! agents and files of its own, and whose limit can change while it runs.
//!
//! # The rule
//!
//! Unix gives a new file the lowest free descriptor, and the limit is a bound on that number. So the highest descriptors
//! are a reserve, and the descriptor of a new connection decides what it may be used for ([`Room`]). No client keeps a
//! descriptor of the reserve for long, however many listeners the process has.
//!
//! Windows has no such limit.
//!
//! Rejected: raising the limit in the library. That would break a program that uses `select`.

use tokio::net::TcpStream;

/// The reserve is a quarter of the limit, within these bounds. The largest cluster needs six files for each member.
const RESERVE_MIN: u64 = 32;
const RESERVE_MAX: u64 = 8_192;
/// The last quarter of the reserve, up to this number, is for no incoming connection at all.
const STORAGE_FILES_MAX: u64 = 32;
/// See [`handshakes_max`].
const HANDSHAKES_MIN: usize = 256;
/// See [`spare_connections_max`].
const SPARE_CONNECTIONS_MAX: u64 = 32;

/// What a connection may be used for, by the files that remain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    /// For everything.
    Plenty,
    /// In the first half of the reserve: for handshakes, members and spare connections.
    Reserve,
    /// In its second half: the same, but each host has one handshake at a time.
    LastReserve,
    /// For nothing. The rest is for storage, for connections to other members, and for the program.
    Exhausted,
}

impl Room {
    /// For a connection that was just accepted.
    pub(crate) fn of(stream: &TcpStream) -> Self {
        system::descriptor(stream)
            .zip(limit())
            .map_or(Self::Plenty, |(number, limit)| Self::at(number, limit))
    }

    /// For the next file that this process opens.
    #[cfg(feature = "http")]
    pub(crate) fn now() -> Self {
        system::next_descriptor().zip(limit()).map_or(Self::Plenty, |(number, limit)| Self::at(number, limit))
    }

    /// For the file with this descriptor.
    pub(crate) fn at(descriptor: u64, limit: u64) -> Self {
        let (left, reserve) = (limit.saturating_sub(descriptor), reserve(limit));
        if left > reserve {
            Self::Plenty
        } else if left > reserve / 2 {
            Self::Reserve
        } else if left > (reserve / 4).min(STORAGE_FILES_MAX) {
            Self::LastReserve
        } else {
            Self::Exhausted
        }
    }
}

fn reserve(limit: u64) -> u64 {
    (limit / 4).clamp(RESERVE_MIN, RESERVE_MAX)
}

/// The number of files that this process may have open. `None` if there is no limit.
fn limit() -> Option<u64> {
    system::limit()
}

/// How many short connections a listener accepts when there is no room for clients: those of operators and probes.
pub(crate) fn spare_connections_max() -> usize {
    (reserve(limit().unwrap_or(u64::MAX)) / 8).min(SPARE_CONNECTIONS_MAX) as usize
}

/// How many handshakes may be in progress with the default quotas. One host gets half of them. So unknown callers can take only a
/// part of the files that clients need.
pub(crate) fn handshakes_max() -> usize {
    handshakes_within(limit().unwrap_or(u64::MAX))
}

fn handshakes_within(limit: u64) -> usize {
    usize::try_from(limit / 4).unwrap_or(usize::MAX).max(HANDSHAKES_MIN)
}

/// Why a client is refused if there is no [`Room::Plenty`], and what to do.
pub(crate) fn describe_shortage() -> String {
    let limit = limit().unwrap_or(u64::MAX);
    format!(
        "this agent's process may have {limit} open files, and the last {} are reserved for storage and members; connect to \
         another agent, or raise the limit (ulimit -n, LimitNOFILE)",
        reserve(limit).min(limit)
    )
}

#[cfg(unix)]
mod system {
    use std::os::fd::AsRawFd;

    use rustix::process::{Resource, getrlimit};

    pub(super) fn limit() -> Option<u64> {
        getrlimit(Resource::Nofile).current
    }

    pub(super) fn descriptor(file: &impl AsRawFd) -> Option<u64> {
        u64::try_from(file.as_raw_fd()).ok()
    }

    #[cfg(feature = "http")]
    pub(super) fn next_descriptor() -> Option<u64> {
        match std::fs::File::open("/dev/null") {
            Ok(file) => descriptor(&file),
            Err(error) => {
                limit().filter(|_| error.raw_os_error() == Some(rustix::io::Errno::MFILE.raw_os_error()))
            }
        }
    }
}

#[cfg(not(unix))]
mod system {
    pub(super) fn limit() -> Option<u64> {
        None
    }

    pub(super) fn descriptor<T>(_: &T) -> Option<u64> {
        None
    }

    #[cfg(feature = "http")]
    pub(super) fn next_descriptor() -> Option<u64> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshakes_get_a_quarter_of_many_files() {
        assert_eq!([64, 1_024, 20_000].map(handshakes_within), [256, 256, 5_000]);
    }

    #[test]
    fn highest_descriptors_are_reserved() {
        // The limit, and the first descriptors of the reserve, of its second half, and of the rest.
        for (limit, reserve, last, exhausted) in
            [(64, 32, 48, 56), (1_024, 768, 896, 992), (1_000_000, 991_808, 995_904, 999_968)]
        {
            let around = |first: u64| [first - 1, first].map(|descriptor| Room::at(descriptor, limit));
            assert_eq!(around(reserve), [Room::Plenty, Room::Reserve], "{limit}");
            assert_eq!(around(last), [Room::Reserve, Room::LastReserve], "{limit}");
            assert_eq!(around(exhausted), [Room::LastReserve, Room::Exhausted], "{limit}");
        }
        assert_eq!(Room::at(100, 64), Room::Exhausted, "the limit was lowered since");
    }
}
