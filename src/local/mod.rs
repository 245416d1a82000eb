//! Leases on one machine, without set-up.
//!
//! [`Local`] connects to a cluster of one agent that belongs to this user, and starts it if it doesn't run.
//! [The guide](crate::guide::one_machine) describes it.
//!
//! [`PerHost`] does the same for this machine's agent of a fleet, whose leases hold on all of its machines.

mod error;
mod per_host;
#[cfg(any(target_os = "linux", target_vendor = "apple"))]
#[path = "unix/mod.rs"]
mod system;
#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
#[path = "unsupported.rs"]
mod system;

use std::{path::PathBuf, time::Duration};

#[cfg(any(target_os = "linux", target_vendor = "apple"))]
#[doc(hidden)]
pub use self::system::HostAgent;
pub use self::{
    error::LocalError,
    per_host::{PerHost, PerHostError},
};
use crate::{
    client::Client,
    runtime::{self, BoxFuture, HostSettings},
};

/// The variable that replaces the user's directory.
const DIRECTORY_VARIABLE: &str = "LEASEHOLD_LOCAL_DIR";

/// How long a client waits for the end of an agent in another network. That takes 10 s if the agent has clients without leases.
const UNREACHABLE_WAIT: Duration = Duration::from_secs(15);

/// The subcommand of the `leasehold` program that calls [`serve`].
#[doc(hidden)]
pub const SERVER_COMMAND: &str = "local-server";
/// The subcommand that runs the agent of [`PerHost`].
#[doc(hidden)]
pub const HOST_AGENT_COMMAND: &str = "host-agent";

/// Connects to the cluster of this user on this machine. All programs of the user share it, and no other user can use it.
///
/// Its leases exclude nothing on other machines.
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// let client = leasehold::local::Local::new().connect("backup").await?;
/// let lease = client.acquire("orders.db").await?;
/// lease.release().await?;
/// client.close().await;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "call connect() to connect"]
pub struct Local {
    directory: Option<PathBuf>,
    program: Option<PathBuf>,
    unreachable_wait: Duration,
    host: HostSettings,
}

impl Default for Local {
    fn default() -> Self {
        Self::new()
    }
}

impl Local {
    /// The cluster in the user's directory, or in that of the variable `LEASEHOLD_LOCAL_DIR`.
    pub fn new() -> Self {
        let directory = std::env::var_os(DIRECTORY_VARIABLE).filter(|value| !value.is_empty());
        Self {
            directory: directory.map(PathBuf::from),
            program: None,
            unreachable_wait: UNREACHABLE_WAIT,
            host: HostSettings::default(),
        }
    }

    /// The `leasehold` program. If no agent runs, the client starts it as a process of its own, which ends when it has been
    /// idle for 10 s.
    ///
    /// Without it, the agent runs in this process until the client is closed, and then the next client that needs it takes over.
    /// While this process is suspended, the others can't renew their leases.
    pub fn program(mut self, path: impl Into<PathBuf>) -> Self {
        self.program = Some(path.into());
        self
    }

    /// Another directory, for tests. It is created if it is missing, and only this user may enter it from then on. Programs with
    /// different directories don't exclude each other.
    pub fn directory(mut self, path: impl Into<PathBuf>) -> Self {
        self.directory = Some(path.into());
        self
    }

    /// See [`ClientBuilder::share_runtime`](crate::ClientBuilder::share_runtime). It also applies to an agent in this process.
    pub fn share_runtime(mut self, shares: bool) -> Self {
        self.host.is_shared = shares;
        self
    }

    /// See [`ClientBuilder::hung_after`](crate::ClientBuilder::hung_after).
    pub fn hung_after(mut self, span: Duration) -> Self {
        self.host.hung_after = span;
        self
    }

    /// How long to wait for the end of an agent in another network. Only for the `leasehold` program, which tries again.
    #[doc(hidden)]
    pub fn wait_for_unreachable_agent(mut self, span: Duration) -> Self {
        self.unreachable_wait = span;
        self
    }

    /// Connects a client with this name. The client starts the agent now and whenever it has ended.
    ///
    /// Needs a tokio runtime, as [`ClientBuilder::connect`](crate::ClientBuilder::connect) does. Cancel-safe.
    ///
    /// # Errors
    /// [`LocalError`].
    pub async fn connect(self, name: impl Into<String>) -> Result<Client, LocalError> {
        self.connect_boxed(name.into()).await
    }

    fn connect_boxed(self, name: String) -> BoxFuture<'static, Result<Client, LocalError>> {
        Box::pin(runtime::run_start(self.host, system::connect(self, name)))
    }
}

/// Runs the agent of this directory until it is idle. Returns at once if another process runs it. Only for the `leasehold`
/// program.
#[doc(hidden)]
pub fn serve(directory: PathBuf) -> BoxFuture<'static, Result<(), LocalError>> {
    Box::pin(system::serve(directory))
}
