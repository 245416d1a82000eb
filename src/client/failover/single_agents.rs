//! The requests of a client that only one agent can answer, such as those for its status.
//!
//! A client behind a load balancer or a NAT can't reach the address of a member. So it can also ask through its current agent
//! (`src/agent/requests/member_calls.rs`).

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{FailoverClient, is_from_other_cluster};
use crate::{
    codec,
    lease::{slow_link_allowance, try_call_once},
    rpc::{
        Call, ClusterHealth, MEMBER_REQUEST, MEMBER_SLOWDOWNS, Query, QueryReply, RequestError, Response,
        Slowdown, StatusReport, TimedRequest,
    },
    runtime::{self, Either},
    transport::{ConnectionClass, Method, Payload, Peer},
    types::NodeId,
};

/// How long the address of a member may be silent until the current agent is asked as well.
const DIRECT_WAIT: Duration = Duration::from_millis(250);
/// How many new connections look for an agent with a majority behind a load balancer, and for how long together.
const STATUS_TRIES: (u32, Duration) = (4, Duration::from_millis(500));

impl FailoverClient {
    /// Sends the call to the agent at this address, once.
    pub(in crate::client) async fn call_at<R>(
        &self,
        address: &str,
        call: &Call<R>,
        timeout: Duration,
    ) -> Result<R, RequestError> {
        let response = self
            .ask_over(&self.connection(), address, ConnectionClass::Request, call.request(), timeout)
            .await;
        call.reply(response.map_err(|error| RequestError::from(&error))?)
    }

    /// The status of the agent at this address, also if it belongs to another cluster.
    pub(in crate::client) async fn status_at(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<StatusReport, RequestError> {
        let connection = self.connection();
        let start = self.clock.now();
        match try_call_once(connection.transport.as_ref(), address, &Call::status(), timeout).await {
            Ok(result) => result,
            Err(error) if is_from_other_cluster(&error) => {
                let left = timeout.saturating_sub(self.clock.now().since(start));
                self.connector.status_at(address, left).await
            }
            Err(error) => Err(RequestError::from(&error)),
        }
    }

    /// What the agent at this address finds slow.
    pub(in crate::client) async fn slowdowns_at(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<Vec<Slowdown>, RequestError> {
        let transport = self.connection().transport.clone();
        match Query::Slowdowns.ask(&*transport, address, timeout + slow_link_allowance(&*transport)).await? {
            QueryReply::Slowdowns(slowdowns) => Ok(slowdowns),
            _ => Err(QueryReply::unexpected()),
        }
    }

    /// How safe the cluster is, according to the agent at this address.
    pub(in crate::client) async fn health_at(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<ClusterHealth, RequestError> {
        let transport = self.connection().transport.clone();
        let within = timeout + slow_link_allowance(&*transport);
        ClusterHealth::ask(&*transport, address, false, within).await
    }

    /// The status of the current agent. Behind a load balancer, it prefers an agent with a majority.
    pub(in crate::client) async fn status(&self, timeout: Duration) -> Result<StatusReport, RequestError> {
        let (call, (tries, within)) = (Call::status(), STATUS_TRIES);
        let status = call.send(self, timeout).await.result?;
        let at = self.hosts.borrow().current().to_owned();
        if status.has_quorum || status.members.iter().any(|member| member.address == at) {
            return Ok(status);
        }
        let find_other = async {
            for _ in 0..tries {
                self.reconnections.reconnect(&*self.connection().transport, &at, within).await;
                match self.call_at(&at, &call, within).await {
                    Ok(other) if other.has_quorum => return Some(other),
                    _ => {}
                }
            }
            None
        };
        Ok(runtime::timeout(within, find_other).await.ok().flatten().unwrap_or(status))
    }

    /// Sends a call without an effect to a member: at its address, and through the current agent if that fails or is late. The error
    /// is that of its address.
    pub(in crate::client) async fn read_at_member<R>(
        &self,
        (node, address): (NodeId, &str),
        call: &Call<R>,
        timeout: Duration,
    ) -> Result<R, RequestError> {
        let mut direct = pin!(self.call_at(address, call, timeout));
        let failure = match runtime::timeout(DIRECT_WAIT, direct.as_mut()).await {
            Ok(result @ (Ok(_) | Err(RequestError::Refused(_)))) => return result,
            Ok(Err(failure)) => failure,
            Err(runtime::TimedOut) => {
                let mut indirect = pin!(self.call_through_agent(node, call, timeout));
                return match runtime::select2(direct.as_mut(), indirect.as_mut()).await {
                    Either::First(Ok(answer)) | Either::Second(Ok(answer)) => Ok(answer),
                    Either::First(Err(failure)) => indirect.await.map_err(|_| failure),
                    Either::Second(Err(_)) => direct.await,
                };
            }
        };
        self.call_through_agent(node, call, timeout).await.map_err(|_| failure)
    }

    /// Lets the current agent send the call to a member, once.
    pub(in crate::client) async fn call_through_agent<R>(
        &self,
        node: NodeId,
        call: &Call<R>,
        timeout: Duration,
    ) -> Result<R, RequestError> {
        // The agent gets less time, so that its reason for a failure arrives.
        let timed = TimedRequest { request: call.request().clone(), timeout: timeout - timeout / 8 };
        call.reply(self.ask_current_agent::<Response>(MEMBER_REQUEST, &(node, timed), timeout).await?)
    }

    /// Lets the current agent ask a member what that finds slow.
    pub(in crate::client) async fn slowdowns_through_agent(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Vec<Slowdown>, RequestError> {
        self.ask_current_agent(MEMBER_SLOWDOWNS, &(node, timeout - timeout / 8), timeout).await?
    }

    async fn ask_current_agent<R: DeserializeOwned>(
        &self,
        method: Method,
        request: &(impl Serialize + Sync),
        timeout: Duration,
    ) -> Result<R, RequestError> {
        let to = Peer { address: self.hosts.borrow().current().to_owned(), node: None };
        let transport = self.connection().transport.clone();
        let encode_for = |version| Bytes::from(codec::encode_for(version, request));
        let (payload, timeout) = (Payload::new(&encode_for), timeout + slow_link_allowance(&*transport));
        let reply = transport.call_versioned(&to, ConnectionClass::Request, method, payload, timeout).await;
        codec::decode(&reply.map_err(|error| RequestError::from(&error))?).map_err(|error| {
            RequestError::Unknown(
                format!("the response from {} can't be decoded: {error}", to.address).into(),
            )
        })
    }
}
