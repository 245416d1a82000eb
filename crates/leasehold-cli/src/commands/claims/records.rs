//! [`Records`]: the files through which the servers and hooks of one user and project find each other.
//!
//! The cluster knows only present leases. It can't tell what a model believes to hold, nor a released claim from one that
//! ended with its server. And a revocation ends all readers of a name. So each server has a socket for hooks, and a [`Record`]
//! for each caller with claims. A record whose socket doesn't accept connections was left by a server that has ended, and its
//! caller must be told.
//!
//! No exclusion depends on these files.
//!
//! | file | is |
//! | --- | --- |
//! | `PROJECT-SERVER` | a socket |
//! | `PROJECT-SERVER.CALLER` | a record; the caller is in hexadecimal digits |

use std::{
    fs::{self, DirBuilder},
    io::{self, ErrorKind},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

use super::{digest::digest, party::Caller, project::Project, text::describe_server_end};
use crate::{input::file, runtime};

/// How long a session can be resumed, and is still told.
const RECORD_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);
/// A younger socket may be about to listen.
const SOCKET_AGE_MIN: Duration = Duration::from_secs(60);
const RECORD_BYTES_MAX: usize = 1 << 20;

/// What a caller has been told to hold.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The paths, in quotes.
    pub(crate) claims: String,
    pub(crate) root: PathBuf,
    pub(crate) origin: Origin,
    /// Whether a hook has told the session of the loss. Which of its callers has read that, is unknown.
    pub(crate) is_told_at_edit: bool,
}

/// What a restarted server has in common with its predecessor. It identifies a caller that the hook hasn't named.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// The process of the coding agent.
    pub(crate) starter: Option<u32>,
    /// The value of `--as`.
    pub(crate) name: Option<String>,
    pub(crate) addresses: Vec<String>,
}

impl Record {
    pub(crate) fn describe_loss(&self) -> String {
        describe_server_end(&self.claims)
    }
}

/// The place of a record.
#[derive(Clone)]
pub(crate) struct RecordFile {
    pub(crate) socket: PathBuf,
    pub(crate) caller: Caller,
}

impl RecordFile {
    fn parse(path: &Path) -> Option<Self> {
        let digits = path.extension()?.to_str()?.strip_prefix('c')?;
        let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        let caller =
            String::from_utf8((0..digits.len()).step_by(2).map(byte).collect::<Option<_>>()?).ok()?;
        Some(Self { socket: path.with_extension(""), caller: Some(caller).filter(|name| !name.is_empty()) })
    }

    fn path(&self) -> PathBuf {
        let digits = self.caller.iter().flat_map(|name| name.bytes()).map(|byte| format!("{byte:02x}"));
        self.socket.with_extension(format!("c{}", digits.collect::<String>()))
    }

    pub(crate) fn read(&self) -> Option<Record> {
        serde_json::from_slice(&file::read(&self.path(), RECORD_BYTES_MAX).ok()?).ok()
    }

    /// Replaces the record in one step.
    pub(crate) fn write(&self, record: &Record) -> io::Result<()> {
        let temporary = self.socket.with_extension(format!("tmp{}", std::process::id()));
        fs::write(&temporary, serde_json::to_vec(record)?)?;
        fs::rename(temporary, self.path())
    }

    /// Returns whether the record was there. So only one of two processes tells the caller.
    pub(crate) fn remove(&self) -> bool {
        fs::remove_file(self.path()).is_ok()
    }
}

#[derive(Clone)]
pub(crate) struct Records {
    directory: PathBuf,
    /// Begins the names of the project's files.
    project: String,
}

impl Records {
    /// The directory depends on no variable, because coding agents give their servers and hooks different ones.
    pub(crate) fn open(project: &Project) -> Result<Self, String> {
        let user = rustix::process::geteuid().as_raw();
        let directory = PathBuf::from(format!("/var/tmp/leasehold-claims-{user}"));
        let created = DirBuilder::new().mode(0o700).create(&directory);
        match directory.symlink_metadata() {
            Ok(found) if found.is_dir() && found.uid() == user && found.mode() & 0o077 == 0 => {
                let project = digest(&format!("{}\n{}", project.identity().display(), project.prefix()));
                Ok(Self { directory, project })
            }
            Ok(_) => Err(format!("{directory:?} is not a private directory of this user; remove it")),
            Err(error) => Err(format!("can't create {directory:?}: {}", created.err().unwrap_or(error))),
        }
    }

    /// A path that no other server has used.
    pub(crate) fn new_socket(&self) -> PathBuf {
        let time = runtime::wall_clock().timestamp_micros();
        self.directory.join(format!("{}-{:x}-{time:x}", self.project, std::process::id()))
    }

    pub(crate) fn sockets(&self) -> Vec<PathBuf> {
        self.paths(&self.project).filter(|path| path.extension().is_none()).collect()
    }

    pub(crate) fn files(&self) -> Vec<RecordFile> {
        self.paths(&self.project).filter_map(|path| RecordFile::parse(&path)).collect()
    }

    fn paths<'a>(&self, start: &'a str) -> impl Iterator<Item = PathBuf> + 'a {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        entries
            .filter(move |entry| entry.file_name().to_string_lossy().starts_with(start))
            .map(|entry| entry.path())
    }

    /// Removes the files of all projects that are of no use any more.
    pub(crate) async fn prune(self) {
        let is_useless = |path: &PathBuf| {
            let modified = path.symlink_metadata().and_then(|found| found.modified());
            let age = modified.ok().and_then(|time| {
                std::time::SystemTime::from(runtime::wall_clock()).duration_since(time).ok()
            });
            match RecordFile::parse(path).and_then(|file| file.read()) {
                Some(record) => age > Some(RECORD_AGE_MAX) || !record.root.exists(),
                None => age > Some(SOCKET_AGE_MIN),
            }
        };
        let candidates = runtime::run_blocking(move || self.paths("").filter(is_useless).collect::<Vec<_>>());
        for path in candidates.await.unwrap_or_default() {
            if has_ended(&path.with_extension("")).await {
                runtime::run_blocking(move || fs::remove_file(path)).await;
            }
        }
    }
}

/// Whether the server of this socket has certainly ended.
pub(crate) async fn has_ended(socket: &Path) -> bool {
    let connected = UnixStream::connect(socket).await;
    connected.is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}
