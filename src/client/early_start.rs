//! A client that starts before its cluster does.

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
    runtime::{self, BoxFuture, Tasks},
    types::{ClusterId, NodeId},
};

/// How long [`ClientBuilder::connect_now_or_later`] waits for an agent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

impl ClientBuilder {
    /// Doesn't wait for an agent: until one answers, calls wait, and the log says why. Only for `from_env` of each language.
    #[doc(hidden)]
    pub fn connect_in_background(self) -> BoxFuture<'static, Result<Client, ConnectError>> {
        Box::pin(runtime::run_start(self.host, self.connect_now_or_later(true, None)))
    }

    /// Connects if an agent `is_ready` and answers. Otherwise the client begins with a cluster that no agent has, and moves to the first
    /// one that it finds. `timing` is that of this host's agent, if there is one; its ttl stays the default.
    ///
    /// A refusal of the client's credentials is an error only if an agent `is_ready`. Otherwise it comes from a stranger at a listed address.
    pub(crate) async fn connect_now_or_later(
        self,
        is_ready: bool,
        timing: Option<Timing>,
    ) -> Result<Client, ConnectError> {
        let (clock, host) = (Arc::clone(&self.clock), runtime::Host::current(self.host));
        // On a slow network, the client goes on to connect in the background.
        let time =
            ConnectTime { within: CONNECT_TIMEOUT, allowance_max: Duration::ZERO, jitter: Duration::ZERO };
        let connector = Connector { ttl: timing.map(|timing| timing.ttl), ..self.connector().await? };
        let connected = if is_ready { Some(connector.connect(&*clock, time).await) } else { None };
        let (hosts, connection) = match connected {
            Some(result) if !result.as_ref().is_err_and(ConnectError::is_retryable) => result?,
            _ => {
                let (transport, identity) = connector.transport();
                identity.send_modify(|identity| identity.cluster = Some(ClusterId::NONE));
                let node = NodeId::from_bits(runtime::random_u64());
                let connection = ClusterConnection {
                    cluster: ClusterId::NONE,
                    timing: timing.unwrap_or_default(),
                    node,
                    transport,
                };
                (Hosts::new(connector.addresses.clone(), 0), connection)
            }
        };
        let tasks = Tasks::new();
        connector.lan.iter().for_each(|lan| lan.end_with(&tasks));
        let requester = FailoverClient::new(connector, hosts, connection, clock, tasks.clone());
        let client = Client::start(requester.clone(), tasks.clone(), host).await;

        let renewer = client.shared.renewer.clone();
        tasks.spawn(async move {
            requester.find_first_cluster(&renewer, is_ready).await;
            requester.report_outages().await;
        });
        Ok(client)
    }
}
