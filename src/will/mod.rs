//! *Wills*: the proof that a process has ended, for [`LeaseRequest::ends_with_process`](crate::leases::LeaseRequest::ends_with_process).
//!
//! A process writes its lease ids into a file that stays locked for as long as the process lives: its will. When the lock is free, another
//! process of the machine, the *executor*, lets these leases expire at once (`src/lease/will_executor.rs`).
//!
//! | file | contents |
//! | --- | --- |
//! | `format.rs` | the bytes of a will |
//! | `linux/holder.rs` | writes and locks the will of this process |
//! | `linux/folder.rs` | where the wills are, and which of them have ended |
//! | `linux/watch.rs` | notices that a will may have ended |
//! | `simulated.rs`, `unsupported.rs` | the same for a simulation, and for other systems |
//!
//! # Why no living process loses a lease (rule L1)
//!
//! 1. **A will names only lease ids that its own process has drawn.** They are never used again, so a late or repeated execution ends no
//!    other lease. A node id would: a durable agent has the same one after a restart.
//! 2. **The lock lasts as long as the memory of the process.** It is an `flock`, which belongs to an open file. The only reference to that
//!    open file is a mapping, which is never removed. So no `close` can free the lock, and a forked child inherits it together with the
//!    `Lease`. The kernel removes the mapping after the last thread has left its last system call, or at an `exec`.
//! 3. **The lock comes first.** A will gets its name and its lease ids only after a second open file has been refused the lock.
//! 4. **The executor tests the same lock.** The header names the boot, the device and the inode, so a copy proves nothing. Only local
//!    file systems count. Over a network, a living process can lose a lock. In an overlay, a mapping doesn't keep the lock, and the file
//!    below it has another one.
//!
//! Everything else may fail, and then costs only the ttl: a write, a deleted file, a missed event, or the executor's request.

#[cfg(any(target_os = "linux", feature = "test-support"))]
mod format;
#[cfg(feature = "test-support")]
#[path = "tests/fuzz.rs"]
pub(crate) mod fuzz;
#[cfg(feature = "chaos")]
pub(crate) mod simulated;

cfg_select! {
    target_os = "linux" => {
        mod linux;
        use self::linux as system;
    }
    _ => {
        mod unsupported;
        use self::unsupported as system;
    }
}

use std::time::Duration;

use crate::types::{ClusterId, Diagnostic, LeaseId};

/// Names another folder for the wills.
pub(crate) const FOLDER_VARIABLE: &str = "LEASEHOLD_WILL_DIR";

/// A lease or a waiter that ends with its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) cluster: ClusterId,
    pub(crate) lease: LeaseId,
}

/// The will of a process that has ended.
pub(crate) struct EndedWill {
    /// No other will has the same.
    pub(crate) id: u128,
    /// Those of one cluster. Many of them have ended long ago.
    pub(crate) leases: Vec<LeaseId>,
}

/// The place of one entry in the will of this process. After a drop, the entry stays until another one takes its place.
pub(crate) enum Slot {
    System {
        _slot: system::Slot,
    },
    #[cfg(feature = "chaos")]
    Simulated {
        _slot: simulated::Slot,
    },
}

impl Slot {
    /// Adds an entry to the will of this process, which is created if necessary. Nothing is synced. Cancel-safe.
    ///
    /// # Errors
    /// Why the lease won't end with this process, and the remedy.
    pub(crate) async fn write(entry: Entry) -> Result<Self, Diagnostic> {
        #[cfg(feature = "chaos")]
        if let Some(folder) = simulated::Folder::current() {
            return Ok(Self::Simulated { _slot: folder.write(entry) });
        }
        Ok(Self::System { _slot: system::Slot::write(entry).await? })
    }
}

/// The wills of this machine, as an executor sees them.
pub(crate) enum Folder {
    System(system::Folder),
    #[cfg(feature = "chaos")]
    Simulated(simulated::Folder),
}

impl Folder {
    pub(crate) fn of_this_process() -> Self {
        #[cfg(feature = "chaos")]
        if let Some(folder) = simulated::Folder::current() {
            return Self::Simulated(folder);
        }
        Self::System(system::Folder::of_this_process())
    }

    /// The wills that have ended and name leases of this cluster. Also deletes the files that nobody will execute.
    pub(crate) async fn ended_wills(&self, cluster: ClusterId) -> Vec<EndedWill> {
        match self {
            Self::System(folder) => folder.ended_wills(cluster).await,
            #[cfg(feature = "chaos")]
            Self::Simulated(folder) => folder.ended_wills(cluster),
        }
    }

    /// Removes the entries of this cluster from these wills, and deletes the wills that have no others.
    pub(crate) async fn remove_entries(&self, wills: Vec<u128>, cluster: ClusterId) {
        match self {
            Self::System(folder) => folder.remove_entries(wills, cluster).await,
            #[cfg(feature = "chaos")]
            Self::Simulated(folder) => folder.remove_entries(&wills, cluster),
        }
    }

    /// Creates the folder, and notices its changes from now on. `has_io` says whether the runtime can wait for a descriptor.
    pub(crate) fn watch(&self, has_io: bool) -> Watch {
        match self {
            Self::System(folder) => Watch::System(system::Watch::start(folder, has_io)),
            #[cfg(feature = "chaos")]
            Self::Simulated(folder) => Watch::Simulated(folder.watch()),
        }
    }
}

/// See [`Folder::watch`].
pub(crate) enum Watch {
    System(system::Watch),
    #[cfg(feature = "chaos")]
    Simulated(crate::runtime::watch::Receiver<()>),
}

impl Watch {
    /// Call this before each look at the folder. Returns the time until the next look, if [`changed`](Self::changed) would miss changes.
    pub(crate) fn refresh(&mut self) -> Option<Duration> {
        match self {
            Self::System(watch) => watch.refresh(),
            #[cfg(feature = "chaos")]
            Self::Simulated(_) => None,
        }
    }

    /// Waits until a will has ended, or may be about to. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        match self {
            Self::System(watch) => watch.changed().await,
            #[cfg(feature = "chaos")]
            Self::Simulated(changes) => {
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        }
    }
}
