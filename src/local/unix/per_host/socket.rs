//! The Unix socket of a host's agent. The process that listens on it is the agent, and each open connection is a worker. So the kernel
//! tells each side of the other's end, also after `kill -9`.
//!
//! On Linux it has an abstract name, which belongs to the network namespace, and needs no file system. Elsewhere it is a file, with a
//! lock beside it. Any user could take that name first, so both sides check the user of the other one.

use std::{fs::File, io, os::unix::fs::OpenOptionsExt as _, path::PathBuf};

use nix::{libc::O_NOFOLLOW, unistd::geteuid};
use tokio::net::{UnixListener, UnixStream};

use crate::runtime::file_system::is_granted;

const IS_ABSTRACT: bool = cfg!(target_os = "linux");

/// The socket for one user and one fleet.
pub(super) struct Socket(PathBuf);

/// Only one process has it at a time.
pub(super) struct Listener {
    listener: UnixListener,
    _lock: Option<File>,
}

impl Socket {
    /// All releases must compute the same name.
    pub(super) fn of_fleet(discover: &[String]) -> Self {
        let name = format!("leasehold-{}-{:08x}", geteuid(), crc32fast::hash(discover.join(",").as_bytes()));
        Self(if IS_ABSTRACT { format!("\0{name}") } else { format!("/tmp/{name}.socket") }.into())
    }

    /// `None` if another process listens.
    pub(super) fn listen(&self) -> io::Result<Option<Listener>> {
        let mut lock = None;
        if !IS_ABSTRACT {
            let mut options = File::options();
            options.create(true).truncate(false).write(true).mode(0o600).custom_flags(O_NOFOLLOW);
            let file = options.open(self.0.with_extension("lock"))?;
            if !is_granted(file.try_lock())? {
                return Ok(None);
            }
            // The file of the last agent, if there was one.
            let _ = std::fs::remove_file(&self.0);
            lock = Some(file);
        }
        match UnixListener::bind(&self.0) {
            Err(error) if IS_ABSTRACT && error.kind() == io::ErrorKind::AddrInUse => Ok(None),
            bound => Ok(Some(Listener { listener: bound?, _lock: lock })),
        }
    }

    /// `None` if no process accepts the connection now.
    pub(super) async fn connect(&self) -> io::Result<Option<UnixStream>> {
        use io::ErrorKind::{ConnectionRefused, ConnectionReset, NotFound, WouldBlock};
        match UnixStream::connect(&self.0).await {
            Err(error)
                if matches!(error.kind(), ConnectionRefused | ConnectionReset | NotFound | WouldBlock) =>
            {
                Ok(None)
            }
            connected => of_this_user(connected?).map(Some),
        }
    }
}

impl Listener {
    pub(super) async fn accept(&self) -> io::Result<UnixStream> {
        of_this_user(self.listener.accept().await?.0)
    }
}

fn of_this_user(stream: UnixStream) -> io::Result<UnixStream> {
    match stream.peer_cred()?.uid() {
        uid if uid == geteuid().as_raw() => Ok(stream),
        uid => {
            Err(io::Error::other(format!("a process of user {uid} has taken it; have that process ended")))
        }
    }
}
