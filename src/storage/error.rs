//! Errors of opening and changing a data directory.
//!
//! Every error names the path, what is wrong with it and what to do. The directory is unchanged then, except that the
//! leftovers of an interrupted write were removed.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{data_dir::IDENTITY, format_3::FORMAT_3};
use crate::{
    codec::newest_version,
    types::{Diagnose, Diagnostic, NodeId, text},
};

/// A data directory that can't be used.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum StorageError {
    /// The directory has files, but no file `identity`: no agent created it.
    NotADataDir {
        /// The directory.
        path: PathBuf,
        /// The first few files in it.
        found: String,
    },
    /// Another agent uses the directory. Or it has stopped, and its process still runs with a lease that was left to expire, or with a
    /// write that hangs.
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// A file in the directory is damaged.
    Corrupted {
        /// The file or directory.
        path: PathBuf,
        /// The damage.
        detail: String,
    },
    /// A file or directory that must exist is missing.
    Missing {
        /// The file or directory.
        path: PathBuf,
        /// Its former content.
        detail: String,
    },
    /// A file has a format that this program can't read. [`migrate`](crate::upgrades::migrate) converts a directory of format 3.
    FormatVersion {
        /// The file.
        path: PathBuf,
        /// The version in the file.
        found: u8,
        /// The version that this program reads and writes.
        supported: u8,
    },
    /// The directory belongs to another member than the one whose identity is to be saved.
    OtherMember {
        /// The identity file.
        path: PathBuf,
        /// The id in the file.
        stored: NodeId,
        /// The id that was to be saved.
        given: NodeId,
    },
    /// The operating system reported an error.
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operation that failed.
        operation: &'static str,
        /// The system's error.
        source: Arc<io::Error>,
    },
}

impl Diagnose for StorageError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::NotADataDir { path, found } => text!["{path:?} is not an agent's data directory"]
                .because(text!["it contains {found} and no file \"identity\""])
                .help(
                    "check the path: the data directory may be one inside of it; a new member needs an \
                     empty directory, also if this one was an agent's and has lost that file",
                ),
            Self::Locked { path } => text!["another agent is running on {path:?}"]
                .because("it has locked the file \"lock\" there")
                .help("stop that agent, or give this one its own directory"),
            Self::Corrupted { path, detail } => text!["{path:?} is damaged"]
                .because(detail)
                .detail("an agent can't keep its member id after losing data")
                .help(
                    "move the data directory away and start the agent with an empty one, as a new member, \
                     while a majority of the voters runs",
                ),
            Self::Missing { path, detail } => text!["{path:?} is missing"].because(detail).help(
                "put it back, or move the data directory away and start the agent with an empty one, as a \
                 new member, while a majority of the voters runs",
            ),
            Self::FormatVersion { path, found, supported } => {
                text!["{path:?} has format version {found}, ", format_remedy(path, *found, *supported)]
            }
            Self::OtherMember { path, stored, given } => {
                text!["{path:?} belongs to member {stored}, not to member {given}"]
                    .help("a directory keeps its member id, so give this agent another directory")
            }
            Self::Io { path, operation, source } => {
                text!["cannot {operation} {path:?}"].because(text!["{source}"]).help(
                    "check that the path is right, that this user may write there, and that the disk is \
                     healthy and not full",
                )
            }
        }
    }
}

fn format_remedy(path: &Path, found: u8, supported: u8) -> Diagnostic {
    match path.parent().filter(|_| found == FORMAT_3 && path.ends_with(IDENTITY)) {
        Some(dir) => text!["which this program must convert first"].help(text![
            "stop all agents of the cluster, and run `leasehold migrate --data-dir {dir:?}` for each of \
             them (in a program, call `leasehold::upgrades::migrate`)"
        ]),
        None if crate::codec::is_retired(found) => text!["which is older than release 0.1.0"].help(text![
            "this program reads version {supported}, and `leasehold migrate` converts only a whole data \
             directory of format 3"
        ]),
        None => text!["this program reads version {supported}"]
            .help("use the program version that wrote it, or upgrade this one"),
    }
}

impl StorageError {
    /// For `map_err`: the operation failed on this path.
    pub(crate) fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { path, operation, source: Arc::new(source) }
    }

    /// The file was written by a program that knows a newer version, or only older ones.
    pub(super) fn format_version(path: &Path, found: u8) -> Self {
        Self::FormatVersion { path: path.to_owned(), found, supported: newest_version() }
    }

    pub(crate) fn corrupted(path: &Path, detail: impl Into<String>) -> Self {
        Self::Corrupted { path: path.to_owned(), detail: detail.into() }
    }

    pub(crate) fn missing(path: &Path, detail: impl Into<String>) -> Self {
        Self::Missing { path: path.to_owned(), detail: detail.into() }
    }
}
