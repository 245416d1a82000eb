//! Leases on one machine, without set-up.
//!
//! [`Local`] connects to a cluster of one agent that belongs to this user, and starts it if it doesn't run.
//! [`leasehold run --local`](crate::operations::run#one-machine) and Python's `leasehold.local()` use the same cluster. It needs
//! Linux or macOS.
//!
//! [`PerHost`] does the same for this machine's agent of a fleet, whose leases hold on all of its machines. The rest of this page
//! is about [`Local`].
//!
//! # The agent
//!
//! The first program that needs the agent starts it. There is no bootstrap wait, so that program gets its lease in less than a
//! second, with any ttl. Tokens and the last runs of periodic jobs survive the end of the agent.
//!
//! | started by | the agent runs | until |
//! | --- | --- | --- |
//! | the CLI, Python, or Rust with [`Local::program`] | in the background, as `leasehold local-server` | it has had no client, lease or lock delay for 10 s |
//! | Rust without [`Local::program`] | inside that program | its client is closed |
//!
//! If the agent ends or is killed, the next client that needs it starts it again, and the leases go on. While the agent's process
//! is suspended, no lease can be renewed.
//!
//! When the agent starts, the ttls and lock delays of the stored leases begin again. So while the agent runs inside a Rust program,
//! a request of that program waits such a lease out before it is refused, unless somebody renews it. With
//! [`ends_with_process`](crate::leases::LeaseRequest::ends_with_process), the lease of a crashed program ends at once.
//!
//! # The directory
//!
//! | the user has | directory |
//! | --- | --- |
//! | a home directory that belongs to them | `~/.local/state/leasehold/MACHINE`; `MACHINE` is the content of `/etc/machine-id`, or else begins with `host-` |
//! | none | none: the connection fails unless `LEASEHOLD_LOCAL_DIR` or [`Local::directory`] names one |
//!
//! On Linux without that file, the directory is named after the host. A new container has a new host name, and looks like another
//! machine that shares the home directory. So a new host name is refused if the directory of another one exists. Then set
//! `LEASEHOLD_LOCAL_DIR`: on the same machine to that directory, and on another machine to a new one.
//!
//! A Mac keeps one cluster when its host name changes: the link
//! `machine-UUID` leads to its directory. If releases up to 0.1.4 have left several directories, the connection fails and
//! names them. In a home on the network, it continues only the directory of its present host name.
//!
//! The home directory comes from the user database. `HOME`, `TMPDIR` and `XDG_*` don't count, so cron, a login shell and an MCP
//! client find the same cluster. A container or a sandbox that hides the directory, as systemd's `ProtectHome` does,
//! doesn't share the cluster.
//!
//! `LEASEHOLD_LOCAL_DIR` or [`Local::directory`] chooses another directory. Use that for tests, and if your home directory isn't
//! always mounted: a missing home directory counts as none. A home directory that can't be read is an error.
//!
//! # Deleting the directory
//!
//! Stop the programs that use the cluster, and then delete the directory. The cluster forgets the last runs of periodic jobs.
//! Tokens still increase, unless the system's clock was set back.
//!
//! If programs still use the old cluster, new programs fail with "was deleted while programs use it" until the old programs have
//! ended. This check needs a lock on the home directory, or on the parent of any other directory, so don't delete that parent.
//! The check can miss work whose client is closed or was just killed, and on macOS a process can lose the lock.
//!
//! A cleaner of old files, as many systems have for `/var/tmp`, deletes only a cluster that was not used for that long: the agent
//! renews the times of all its files.
//!
//! # Sandboxes
//!
//! A sandbox can share the directory and have a network of its own, as with bubblewrap or systemd's `PrivateNetwork`. There is still
//! only one agent, and only the programs in its network can reach it. A program in another network asks the agent to end, and then
//! starts a new agent in its own network:
//!
//! | the agent has | it ends |
//! | --- | --- |
//! | no client | at once |
//! | clients, but has had no lease for 10 s | at once; when these clients need it again, they ask the new agent to end |
//! | clients with leases, or runs inside a Rust program | not yet |
//!
//! Meanwhile, `leasehold run` waits as it does for the lease, and says why; after `--wait`, it exits with 69. `run --no-wait`, other
//! commands and the libraries fail after 15 s with "runs in another network". So programs that hold leases at the same time need
//! one network.
//!
//! # A full disk
//!
//! The agent reserves 4 MiB in the directory, or half of the free space if that is less. It starts from this reserve when the disk is
//! full, so the job that frees the disk gets its lease. The reserve is filled again when there is room.
//!
//! There is no reserve before the first use. The reserve doesn't help if another program takes the freed space at once, or if the
//! file system doesn't give the space back, as with snapshots or after root has used its own reserve. Then you get an error: the
//! agent never keeps leases only in memory.
//!
//! # Other users
//!
//! The agent listens on a free port of the loopback interface, with TLS. Both sides need a secret that only the user can read. So
//! other users can't connect, and can't pose as the agent. A directory that belongs to another user, or that everybody may write to,
//! is refused. Root can do everything.
//!
//! Other users can get in the way: they can flood the port, create a named directory first, or lock a home directory that
//! they may read. Then you get an error, and no second holder.

mod error;
mod per_host;

cfg_select! {
    any(target_os = "linux", target_vendor = "apple") => {
        #[path = "unix/mod.rs"]
        mod system;

        #[doc(hidden)]
        pub use self::system::HostAgent;
        #[cfg(feature = "test-support")]
        pub(crate) use self::system::fuzz;
    }
    _ => {
        #[path = "unsupported.rs"]
        mod system;
    }
}

use std::{path::PathBuf, time::Duration};

pub use self::{
    error::LocalError,
    per_host::{PerHost, PerHostError},
};
use crate::{
    client::Client,
    config::ConfigError,
    environment,
    runtime::{
        self, BoxFuture, HostSettings,
        paths::{PRIVATE_DIRECTORY_VARIABLE, StatePath, path_from_variable, program_path},
    },
};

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
    /// The error is that of the variable.
    directory: Result<Option<StatePath>, String>,
    ttl_max: Option<Duration>,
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
        Self {
            directory: path_from_variable(PRIVATE_DIRECTORY_VARIABLE).map(|path| path.map(StatePath::new)),
            ttl_max: None,
            program: None,
            unreachable_wait: UNREACHABLE_WAIT,
            host: HostSettings::default(),
        }
    }

    /// The cluster that [`from_env`](crate::from_env) gives on a laptop. Its client refuses the ttls that a fleet would.
    #[doc(hidden)]
    pub fn like_a_fleet() -> Result<Self, ConfigError> {
        Ok(Self { ttl_max: Some(environment::fleet_ttl_max()?), ..Self::new() })
    }

    /// The `leasehold` binary. If no agent runs, the client starts the binary as a process of its own, which ends when it has
    /// been idle for 10 s.
    ///
    /// Without it, the agent runs in this process until the client is closed, and then the next client that needs it takes over.
    /// While this process is suspended, the others can't renew their leases.
    pub fn program(mut self, path: impl Into<PathBuf>) -> Self {
        self.program = Some(program_path(path.into()));
        self
    }

    /// Another directory, for tests. It is created if it is missing, and only this user may enter it from then on. Programs with
    /// different directories don't exclude each other.
    pub fn directory(mut self, path: impl Into<PathBuf>) -> Self {
        self.directory = Ok(Some(StatePath::new(path.into())));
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
