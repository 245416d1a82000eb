//! The directory of the local cluster.
//!
//! | entry | contents |
//! | --- | --- |
//! | the directory itself | each client has a shared lock on it |
//! | `server.lock` | the server has an exclusive lock on it |
//! | `endpoint` | one line: the port, or 0 while the server starts; the cluster id; the secret; the server's network, if it is known |
//! | `waiting.lock` | each client that can't reach the server's network has a shared lock on it |
//! | `reserve-0` … | space for a start on a full disk |
//! | `data/` | the agent's data directory |
//! | `server.log` | the error with which the last server process has ended |

use std::{
    fmt::Display,
    fs::{self, File},
    io::{self, Read as _, Write as _},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, OpenOptionsExt as _},
    },
    path::{Path, PathBuf},
};

use nix::unistd::{Uid, geteuid};

use super::{claims::Claims, machine, reserve};
use crate::{
    local::LocalError,
    runtime::{
        self,
        file_system::is_granted,
        private_directory::{IN_HOME, check_owner, create_with_parents, home_of, make_private},
    },
    transport::Secret,
    types::ClusterId,
};

/// Where release 0.1.8 had the directory of a user without a home directory.
const WITHOUT_HOME: &str = "/var/tmp";
const DATA: &str = "data";
const ENDPOINT: &str = "endpoint";
const SERVER_LOCK: &str = "server.lock";
const WAITING_LOCK: &str = "waiting.lock";
/// No more than this is read of a file.
const READ_BYTES_MAX: u64 = 4_096;

/// See the module's documentation.
#[derive(Clone)]
pub(super) struct Directory {
    path: PathBuf,
    claims: Claims,
}

/// How to reach the server.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) port: u16,
    pub(super) cluster: ClusterId,
    pub(super) secret: Secret,
    pub(super) network: Option<u64>,
}

impl Endpoint {
    pub(super) fn encode(&self) -> String {
        let Self { port, cluster, secret, network } = self;
        let network = network.map_or_else(String::new, |network| format!(" {network}"));
        format!("{port} {cluster} {}{network}\n", secret.reveal())
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        let (port, cluster, secret) = (words.next()?, words.next()?, words.next()?);
        Some(Self {
            port: port.parse().ok()?,
            cluster: cluster.parse().ok()?,
            secret: secret.parse().ok()?,
            network: words.next().and_then(|network| network.parse().ok()),
        })
    }
}

/// No other place will do: a unit with `PrivateTmp` and a job of cron would each have a cluster of their own in `/var/tmp`.
fn missing_home(uid: Uid) -> LocalError {
    let old = Path::new(WITHOUT_HOME).join(format!("leasehold-{uid}"));
    let mut detail = format!(
        "user {uid} has no home directory of their own; give all programs of this user one directory in LEASEHOLD_LOCAL_DIR"
    );
    if old.exists() {
        detail += &format!(
            "; to keep the tokens and the last runs of jobs, name {}, or move it there",
            old.display()
        );
    }
    fault(Path::new("~"), detail)
}

impl Directory {
    /// Creates this directory or that of the user, and checks that no other user can use it.
    pub(super) async fn prepare(path: Option<PathBuf>) -> Result<Self, LocalError> {
        let described = path.clone().unwrap_or_else(|| Path::new("~").join(IN_HOME));
        // The user database may be on the network.
        let prepared = runtime::spawn_blocking(move || Self::prepare_blocking(path)).await;
        prepared.unwrap_or_else(|_| Err(fault(&described, "the runtime is shutting down")))
    }

    fn prepare_blocking(path: Option<PathBuf>) -> Result<Self, LocalError> {
        let uid = geteuid();
        let home = home_of(uid);
        let path = match (path, &home) {
            (Some(path), _) => path,
            (None, Ok(Some(home))) => {
                let parent = home.join(IN_HOME);
                create_with_parents(&parent)
                    .and_then(|()| machine::directory_in(&parent))
                    .map_err(|error| fault(&parent, error))?
            }
            (None, Ok(None)) => return Err(missing_home(uid)),
            (None, Err(error)) => {
                return Err(fault(
                    Path::new("~"),
                    format!("can't read the home directory of user {uid}: {error}"),
                ));
            }
        };
        make_private(&path).map_err(|error| fault(&path, error))?;
        let path = match (path.parent(), path.file_name(), home.ok().flatten()) {
            // Also if the name of the machine changes, its clients must see each other's claims.
            (Some(parent), _, Some(home)) if parent == home.join(IN_HOME) => {
                return Ok(Self { claims: Claims::new(home, IN_HOME.as_bytes()), path });
            }
            _ => path.canonicalize().map_err(|error| fault(&path, error))?,
        };
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(fault(&path, "it has no parent; choose another directory"));
        };
        Ok(Self { claims: Claims::new(parent.to_owned(), name.as_bytes()), path })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The entries that the cluster needs. A directory that the user has chosen may have others, too.
    pub(super) fn entries(&self) -> impl Iterator<Item = PathBuf> {
        let names = [DATA, ENDPOINT, SERVER_LOCK, WAITING_LOCK];
        names.map(|name| self.path.join(name)).into_iter().chain(reserve::parts(&self.path))
    }

    pub(super) fn claims(&self) -> &Claims {
        &self.claims
    }

    pub(super) fn fault(&self, detail: impl Display) -> LocalError {
        fault(&self.path, detail)
    }

    pub(super) fn agent_error(&self, detail: impl Display) -> LocalError {
        LocalError::Agent { path: self.path.clone(), detail: detail.to_string() }
    }

    /// Opens the directory itself, to lock it.
    pub(super) fn open(&self) -> io::Result<File> {
        File::open(&self.path)
    }

    /// Whether the file from [`open`](Self::open) is still the directory at this path.
    pub(super) fn is_same(&self, opened: &File) -> bool {
        let id = |found: fs::Metadata| (found.dev(), found.ino());
        matches!((opened.metadata().map(id), fs::metadata(&self.path).map(id)), (Ok(old), Ok(new)) if old == new)
    }

    pub(super) fn server_lock(&self) -> io::Result<File> {
        self.open_to_write(SERVER_LOCK, false)
    }

    /// Whether a process has locked `server.lock`.
    pub(super) fn has_server(&self) -> io::Result<bool> {
        Ok(!is_granted(self.server_lock()?.try_lock_shared())?)
    }

    pub(super) fn waiting_lock(&self) -> io::Result<File> {
        self.open_to_write(WAITING_LOCK, false)
    }

    /// Whether a client has locked `waiting.lock`.
    pub(super) fn has_waiting_client(&self) -> bool {
        let is_free = File::open(self.path.join(WAITING_LOCK)).and_then(|lock| is_granted(lock.try_lock()));
        is_free.is_ok_and(|is_free| !is_free)
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        self.path.join(DATA)
    }

    pub(super) fn create_log(&self) -> io::Result<File> {
        self.create("server.log")
    }

    pub(super) fn read_log(&self) -> String {
        self.read("server.log").unwrap_or_default()
    }

    /// `None` if no server has written it yet, or a power failure has damaged it.
    pub(super) fn endpoint(&self) -> Option<Endpoint> {
        Endpoint::decode(&self.read(ENDPOINT)?)
    }

    /// Only for the process that has locked `server.lock`.
    pub(super) fn publish(&self, endpoint: &Endpoint) -> io::Result<()> {
        self.create("endpoint.new")?.write_all(endpoint.encode().as_bytes())?;
        fs::rename(self.path.join("endpoint.new"), self.path.join(ENDPOINT))
    }

    fn create(&self, name: &str) -> io::Result<File> {
        let file = self.open_to_write(name, true)?;
        check_owner(&file.metadata()?)?;
        Ok(file)
    }

    /// Creates the file if it is missing, also on a full disk.
    fn open_to_write(&self, name: &str, truncate: bool) -> io::Result<File> {
        let mut options = File::options();
        options.create(true).truncate(truncate).write(true).mode(0o600);
        match options.open(self.path.join(name)) {
            Err(error) if reserve::is_lack_of_space(&error) && reserve::free_one_part(&self.path) => {
                options.open(self.path.join(name))
            }
            result => result,
        }
    }

    fn read(&self, name: &str) -> Option<String> {
        let file = File::open(self.path.join(name)).ok()?;
        // Another user may have put a directory in the place of a deleted one.
        check_owner(&file.metadata().ok()?).ok()?;
        let mut bytes = Vec::new();
        file.take(READ_BYTES_MAX).read_to_end(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }
}

fn fault(path: &Path, detail: impl Display) -> LocalError {
    LocalError::Directory { path: path.to_owned(), detail: detail.to_string() }
}
