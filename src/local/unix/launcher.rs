//! [`Launcher`]: finds the server of a directory, or starts one.

use std::{
    io,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{
    directory::{Directory, Endpoint},
    reserve::is_disk_full,
    server::Server,
};
use crate::{
    lease::EarlierLeases,
    local::{LocalError, SERVER_COMMAND},
    runtime::{self, Spawner},
    types::user,
};

/// The pause between two looks at a lock or a process.
pub(super) const PAUSE: Duration = Duration::from_millis(10);
/// The pause grows to this while a server process runs.
const REAP_PAUSE_MAX: Duration = Duration::from_secs(1);

/// See the module's documentation.
pub(super) struct Launcher {
    directory: Directory,
    program: Option<PathBuf>,
    /// The server, if it runs in this process.
    hosted: Option<Server>,
    /// Gets the exit code of the process that was started last.
    exit: Option<oneshot::Receiver<Option<i32>>>,
}

impl Launcher {
    pub(super) fn new(directory: Directory, program: Option<PathBuf>) -> Self {
        Self { directory, program, hosted: None, exit: None }
    }

    /// Those of a server in this process. One in another process runs until they have expired.
    pub(super) fn earlier_leases(&self) -> Option<Arc<dyn EarlierLeases>> {
        self.hosted.as_ref()?.agent().earlier_leases()
    }

    /// Waits until a server is ready, and starts one if none runs.
    pub(super) async fn find_or_start(&mut self) -> Result<Endpoint, LocalError> {
        if self.hosted.as_ref().is_some_and(|server| server.agent().status().stopped.is_some()) {
            self.stop().await;
        }
        let directory = self.directory.clone();
        let fault = |error| directory.fault(error);
        loop {
            if directory.has_server().map_err(fault)? {
                if let Some(endpoint) = directory.endpoint().filter(|endpoint| endpoint.port != 0) {
                    self.exit = None;
                    return Ok(endpoint);
                }
            } else if !self.is_starting()? {
                if directory.claims().has_server().map_err(fault)? {
                    return Err(LocalError::Deleted { path: directory.path().to_owned() });
                }
                if let Some(program) = &self.program {
                    let child = spawn(program, &directory).map_err(|error| {
                        directory.agent_error(format!("can't start {}: {error}", user(program.display())))
                    })?;
                    self.exit = Some(reap(child));
                } else if let Some(server) = Server::start(&directory).await? {
                    self.hosted = Some(server);
                    continue;
                }
            }
            runtime::sleep(PAUSE).await;
        }
    }

    /// Whether the process that was started last still runs. An error if it has failed.
    fn is_starting(&mut self) -> Result<bool, LocalError> {
        let code = match self.exit.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return Ok(true),
            Some(Ok(code)) => code,
            Some(Err(TryRecvError::Closed)) | None => None,
        };
        self.exit = None;
        match code {
            // Another server was faster, or this one was killed.
            Some(0) | None => Ok(false),
            Some(code) => {
                let mut log = self.directory.read_log();
                // Then there may be no room for the error either.
                if is_disk_full(self.directory.path()) {
                    log.insert_str(
                        0,
                        "the disk is full, and no reserved space is left; free some megabytes\n",
                    );
                }
                Err(self.directory.agent_error(format!("its process has exited with {code}: {}", log.trim())))
            }
        }
    }

    /// Stops the server if it runs in this process.
    pub(super) async fn stop(&mut self) {
        if let Some(server) = self.hosted.take() {
            server.stop().await;
        }
    }
}

/// Starts a server process that keeps nothing of this one in use. It leaves the session and closes inherited files itself.
fn spawn(program: &Path, directory: &Directory) -> io::Result<Child> {
    let mut command = Command::new(program);
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"LEASEHOLD_"))
    {
        if name != crate::will::FOLDER_VARIABLE {
            command.env_remove(name);
        }
    }
    command.arg(SERVER_COMMAND).arg(directory.path()).current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(directory.create_log()?).spawn()
}

/// Waits for the process in the background, so that it leaves no zombie. Sends its exit code, if it has one.
pub(super) fn reap(mut child: Child) -> oneshot::Receiver<Option<i32>> {
    let (sender, receiver) = oneshot::channel();
    Spawner::current().spawn(async move {
        let mut pause = PAUSE;
        let status = loop {
            match child.try_wait() {
                Ok(None) => runtime::sleep(pause).await,
                ended => break ended.ok().flatten(),
            }
            pause = (pause + pause / 4).min(REAP_PAUSE_MAX);
        };
        let _ = sender.send(status.and_then(|status| status.code()));
    });
    receiver
}
