//! What `local/` needs from a client, beyond its public interface.

use std::{sync::Arc, time::Duration};

use super::{
    Client, ClientBuilder,
    connection::{ClusterConnection, ConnectTime, Connector},
    failover::FailoverClient,
    hosts::Hosts,
};
use crate::{
    config::Timing,
    error::ConnectError,
    runtime::{self, Tasks},
    types::{ClusterId, NodeId},
};

/// How long [`ClientBuilder::connect_now_or_later`] waits for an agent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

impl ClientBuilder {
    /// Connects if an agent `is_ready` and answers. Otherwise the client begins with a cluster that no agent has, and moves to the first
    /// one that it finds, as it would to a successor. `timing` is that of this host's agent, whose ttl stays the default.
    pub(crate) async fn connect_now_or_later(
        self,
        is_ready: bool,
        timing: Timing,
    ) -> Result<Client, ConnectError> {
        let (clock, host) = (Arc::clone(&self.clock), runtime::Host::current(self.host));
        // On a slow network, the client goes on to connect in the background.
        let time = ConnectTime { within: CONNECT_TIMEOUT, allowance_max: Duration::ZERO };
        let connector = Connector { ttl: Some(timing.ttl), ..self.connector().await? };
        let connected = if is_ready { Some(connector.connect(&*clock, time).await) } else { None };
        let (hosts, connection) = match connected {
            Some(result) if !result.as_ref().is_err_and(ConnectError::is_retryable) => result?,
            _ => {
                let (transport, identity) = connector.transport();
                identity.send_modify(|identity| identity.cluster = Some(ClusterId::NONE));
                let node = NodeId::from_bits(runtime::random_u64());
                let connection = ClusterConnection { cluster: ClusterId::NONE, timing, node, transport };
                (Hosts::new(connector.addresses.clone(), 0), connection)
            }
        };
        let tasks = Tasks::new();
        let requester = FailoverClient::new(connector, hosts, connection, clock, tasks.clone());
        Ok(Client::start(requester, tasks, host).await)
    }
}

impl Client {
    pub(crate) fn renewer(&self) -> &Arc<crate::lease::Renewer> {
        &self.shared.renewer
    }

    /// The client's tasks. They stop when it has been closed and its leases have ended, and `close` waits for them.
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.shared.tasks
    }
}
