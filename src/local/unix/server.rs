//! [`Server`]: the agent of the local cluster, in a process of its own or in that of a client.

use std::{
    fs::File,
    path::{Path, PathBuf},
    time::Duration,
};

use super::{
    claims::Claim,
    cleaners::{self, Refresher},
    directory::{Directory, Endpoint},
    network::own_network,
    reserve::Reserve,
};
use crate::{
    agent::Agent,
    config::Timing,
    error::StartError,
    local::LocalError,
    runtime::{self, Either, Spawner, file_system::is_granted},
    storage::StorageError,
    transport::Secret,
};

/// The agent's address in the membership and for clients. It is never resolved, and stays the same although the port changes.
pub(super) const MEMBER_ADDRESS: &str = "local:1";
/// A server process ends when it has had no client and no lease for this long.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// How often it checks that.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// See the module's documentation.
pub(super) struct Server {
    agent: Agent,
    reserve: Reserve,
    refresher: Refresher,
    _claim: Claim,
    _lock: File,
}

impl Server {
    /// Starts the agent, and tells the clients its port. `None` if another process runs it.
    pub(super) async fn start(directory: &Directory) -> Result<Option<Self>, LocalError> {
        let fault = |error| directory.fault(error);
        let lock = directory.server_lock().map_err(fault)?;
        if !is_granted(lock.try_lock()).map_err(fault)? {
            return Ok(None);
        }
        // The server of a deleted directory would write its files into this one.
        let Some(claim) = directory.claims().claim_server().map_err(fault)? else { return Ok(None) };
        let mut reserve = Reserve::release(directory.path());
        let secret = match directory.endpoint() {
            Some(last) => {
                directory.publish(&Endpoint { port: 0, ..last.clone() }).map_err(fault)?;
                last.secret
            }
            None => Secret::generate(),
        };
        let builder = Agent::builder("local")
            // The caller has chosen the runtime.
            .share_runtime(true)
            .listen("127.0.0.1:0")
            .advertise(MEMBER_ADDRESS)
            .founders([MEMBER_ADDRESS])
            .voters_max(1)
            .data_dir(directory.data_dir())
            // A restarted agent is silent for an election timeout.
            .timing(Timing::fast_lan())
            .danger_holders_gone()
            .secret(secret.clone());

        let started = match cleaners::prepare_start(directory) {
            Ok(()) => builder.start().await,
            Err(error) => Err(StartError::Storage(error)),
        };
        let agent = match started {
            Ok(agent) => agent,
            // The last server is still closing its files.
            Err(StartError::Storage(StorageError::Locked { .. })) => return Ok(None),
            Err(error @ StartError::CopiedDirectory { .. }) => {
                tracing::debug!(%error, "the local cluster did not start");
                return Err(
                    directory.fault("it was copied or restored, and may lack later tokens; delete it")
                );
            }
            // The agent's own advice needs other members.
            Err(StartError::Storage(StorageError::Missing { path, .. })) => {
                return Err(lost_file(directory, &path));
            }
            Err(StartError::Storage(StorageError::NotADataDir { path, .. })) => {
                return Err(lost_file(directory, &path.join("identity")));
            }
            Err(error) => return Err(directory.agent_error(error)),
        };

        let port = agent.listen_address().ok_or_else(|| directory.agent_error("it has no port"))?.port();
        let endpoint = Endpoint { port, cluster: agent.status().cluster, secret, network: own_network() };
        let refresher = Refresher::start(directory, &agent);
        directory.publish(&endpoint).map_err(fault)?;
        reserve.restore();
        Ok(Some(Self { agent, reserve, refresher, _claim: claim, _lock: lock }))
    }

    pub(super) fn agent(&self) -> &Agent {
        &self.agent
    }

    pub(super) async fn stop(self) {
        if self.agent.try_shutdown().await.is_err() {
            // Its locks keep others from starting a server on the disk that hangs.
            Spawner::current().spawn(async move {
                let server = self;
                server.agent.wait_until_down().await;
            });
            return;
        }
        self.refresher.finish().await;
    }

    /// Returns with an exclusive lock on `users`, so that no client connects to a server that is ending.
    ///
    /// Leases and lock delays count too, because each start would begin their time again.
    ///
    /// For a client in another network, it returns as soon as it has no client. It also returns, without the lock, if its clients have had
    /// no lease for [`IDLE_TIME`]: they may be in that network themselves, and must keep their lock.
    async fn wait_until_idle(&mut self, directory: &Directory, users: &File) {
        let (mut idle, mut unused, mut applied) = (Duration::ZERO, Duration::ZERO, 0);
        loop {
            runtime::sleep(IDLE_CHECK_INTERVAL).await;
            self.reserve.grow_if_there_is_room();
            let applied_before = std::mem::replace(&mut applied, self.agent.status().applied);
            let is_used = applied != applied_before || self.agent.has_deadlines();
            unused = if is_used { Duration::ZERO } else { unused + IDLE_CHECK_INTERVAL };
            let has_clients = users.try_lock().is_err();
            if (!has_clients || unused >= IDLE_TIME) && directory.has_waiting_client() {
                return;
            }
            if has_clients {
                idle = Duration::ZERO;
                continue;
            }
            idle = if self.agent.has_deadlines() { Duration::ZERO } else { idle + IDLE_CHECK_INTERVAL };
            // No client can find a server whose directory is gone.
            if idle >= IDLE_TIME || !idle.is_zero() && !directory.is_same(users) {
                return;
            }
            let _ = users.unlock();
        }
    }
}

fn lost_file(directory: &Directory, path: &Path) -> LocalError {
    directory.fault(format!("{path:?} is missing | a cleaner of old files may have taken it; delete the directory, or choose another one"))
}

/// See [`crate::local::serve`].
pub(in crate::local) async fn serve(path: PathBuf) -> Result<(), LocalError> {
    let directory = Directory::prepare(Some(path)).await?;
    let users = directory.open().map_err(|error| directory.fault(error))?;
    let Some(mut server) = Server::start(&directory).await? else { return Ok(()) };
    let agent = server.agent.clone();
    let end = runtime::select2(agent.stopped(), server.wait_until_idle(&directory, &users)).await;
    server.stop().await;
    match end {
        Either::First(reason) => Err(directory.agent_error(reason)),
        Either::Second(()) => Ok(()),
    }
}
