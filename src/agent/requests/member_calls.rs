//! Asks another member for a client that can't reach it, for example because the client knows only a load balancer.
//!
//! The member takes this agent for the caller. So the server checks the client's permissions first, and only requests that need one
//! particular member take this way, to the address in the membership.

use std::time::Duration;

use crate::{
    agent::node::Node,
    lease::try_ask_once,
    rpc::{Query, QueryReply, Request, RequestError, Response, Slowdown},
    transport::Transport,
    types::NodeId,
};

fn address_of(node: &Node, member: NodeId) -> Result<String, RequestError> {
    let listed = node.consensus().membership().members.remove(&member);
    let unknown = || RequestError::Unavailable(format!("the asked agent knows no member {member}").into());
    listed.map(|seat| seat.member.addr).ok_or_else(unknown)
}

/// Sends the request to another member, once.
pub(super) async fn ask(
    (node, transport): (&Node, &dyn Transport),
    member: NodeId,
    request: &Request,
    within: Duration,
) -> Result<Response, RequestError> {
    if !matches!(request, Request::Status | Request::History { .. } | Request::Leave { .. }) {
        return Err(RequestError::Refused("any agent answers this request; send it directly".into()));
    }
    let address = address_of(node, member)?;
    match try_ask_once(transport, &address, request, within).await {
        Ok(Response::Status(status)) if status.node != member => Err(RequestError::Unavailable(
            format!("another node has the address {address} of {member} now").into(),
        )),
        result => result.map_err(|error| RequestError::from(&error)),
    }
}

/// What a member finds slow. It may be this node, whose own address may not be reachable from here.
pub(super) async fn slowdowns(
    (node, transport): (&Node, &dyn Transport),
    member: NodeId,
    within: Duration,
) -> Result<Vec<Slowdown>, RequestError> {
    if member == node.id() {
        return Ok(node.slowdowns());
    }
    match Query::Slowdowns.ask(transport, &address_of(node, member)?, within).await? {
        QueryReply::Slowdowns(slowdowns) => Ok(slowdowns),
        _ => Err(QueryReply::unexpected()),
    }
}
