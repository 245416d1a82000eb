//! [`Heartbeats`]: when each [`LeaseGuard`](crate::write_leases::LeaseGuard) was last granted or renewed.
//!
//! A guard lasts until its expiry, also when all clients have ended. But each start of the server begins the ttl again. So the guard of
//! a crashed writer would never expire, if all later programs run for less than a ttl. This file tells a start that it has.
//!
//! A client writes the time after the cluster's answer, and before it returns that answer. It holds its lock on the directory
//! meanwhile. So a start without clients finds no time that is earlier than a heartbeat that a writer counts on. The times are those of
//! the wall clock, as the guard's date of expiry is. The file isn't synced, because no writer survives a power failure.
//!
//! The file has a fixed number of slots, which the tokens share. A later time of another guard only delays an expiry.

use std::{io, os::unix::fs::FileExt as _};

use super::directory::Directory;
use crate::{runtime::clock, state_machine::LeaseRecord, types::Token};

/// So many fit into one block of a disk.
const SLOTS: u64 = 512;
/// A slot has the milliseconds since 1970, in little endian.
const SLOT_BYTES: usize = size_of::<u64>();

/// The content of the file.
pub(super) struct Heartbeats(Vec<u8>);

fn offset(token: Token) -> usize {
    (token.get() % SLOTS) as usize * SLOT_BYTES
}

/// The time in the slot of this token, or 0 if the file is too short for that slot.
pub(super) fn stored_time(file: &[u8], token: Token) -> u64 {
    let slot = file.get(offset(token)..).and_then(<[u8]>::first_chunk::<SLOT_BYTES>);
    slot.map_or(0, |slot| u64::from_le_bytes(*slot))
}

impl Heartbeats {
    /// Stores the present time for the guard with this token.
    pub(super) fn record(directory: &Directory, token: Token) -> io::Result<()> {
        let file = directory.open_heartbeats()?;
        // Otherwise a slow client could replace a later time by its own.
        while let Err(error) = file.lock() {
            if error.kind() != io::ErrorKind::Interrupted {
                return Err(error);
            }
        }
        let written = file.write_all_at(&clock::wall_unix_ms().to_le_bytes(), offset(token) as u64);
        // A forked child may have the file open, too.
        written.and(file.unlock())
    }

    /// The caller must have locked the directory exclusively.
    pub(super) fn read(directory: &Directory) -> io::Result<Self> {
        directory.read_heartbeats().map(Self)
    }

    /// Whether a whole ttl has passed since the grant and the last heartbeat of a guard.
    pub(super) fn has_expired(&self, guard: &LeaseRecord) -> bool {
        let last_ms = stored_time(&self.0, guard.token).max(guard.granted_at_unix_ms);
        clock::wall_unix_ms() > last_ms.saturating_add(guard.ttl_ms)
    }
}
