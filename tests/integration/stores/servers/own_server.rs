//! [`OwnServer`]: a server that one test starts, with settings of its own.

use std::{
    fs::{self, File},
    net::{TcpListener, TcpStream},
    path::Path,
    process::{Child, Command},
    sync::atomic::{AtomicU16, Ordering},
};

use tempfile::TempDir;

use super::eventually;

/// A port for a server that can't choose one itself. It is below those that the system chooses, so no connection takes it in
/// the meantime. The listener on the port before it keeps other tests away.
pub(super) struct Port {
    pub(super) number: u16,
    _reservation: TcpListener,
}

impl Port {
    pub(super) fn reserve() -> Self {
        static TRIED: AtomicU16 = AtomicU16::new(0);
        loop {
            let number = 10_001 + 2 * (TRIED.fetch_add(1, Ordering::Relaxed) % 4_000);
            if let Ok(_reservation) = TcpListener::bind(("127.0.0.1", number - 1))
                && TcpListener::bind(("127.0.0.1", number)).is_ok()
            {
                return Self { number, _reservation };
            }
        }
    }
}

/// A server's process, which ends when this value is dropped.
pub(super) struct OwnServer {
    process: Child,
    pub(super) folder: TempDir,
    pub(super) port: Port,
}

impl OwnServer {
    /// Starts the command in the folder, and waits until the port is open.
    pub(super) async fn start(command: &mut Command, folder: TempDir, port: Port) -> Self {
        let log = File::create(folder.path().join("log")).unwrap();
        let process = command.current_dir(folder.path()).stdout(log.try_clone().unwrap()).stderr(log).spawn();
        let process = process
            .unwrap_or_else(|error| panic!("{command:?}: {error}; run the tests with .ci/with-stores"));
        let mut server = Self { process, folder, port };
        eventually(async || {
            let has_ended = server.process.try_wait().unwrap().is_some();
            assert!(!has_ended, "{command:?} has ended: {}", read_log(server.folder.path()));
            TcpStream::connect(server.address())
        })
        .await;
        server
    }

    pub(super) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port.number)
    }

    pub(super) fn signal(&self, signal: &str) {
        assert!(
            Command::new("kill").args([signal, &self.process.id().to_string()]).status().unwrap().success()
        );
    }
}

impl Drop for OwnServer {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            // PostgreSQL cleans up after its other processes only if it isn't killed.
            self.signal(if self.folder.path().join("data/postmaster.pid").exists() {
                "-QUIT"
            } else {
                "-KILL"
            });
        }
        let _ = self.process.wait();
    }
}

fn read_log(folder: &Path) -> String {
    fs::read_to_string(folder.join("log")).unwrap()
}
