//! Checks the address and the name of an agent that wants to register.

use crate::{
    agent::{
        fleet::loopback,
        forming::bootstrap::{BootstrapRequest, REQUEST_TIMEOUT, send_request},
    },
    config::AddressKind,
    raft::{Consensus, Seat},
    rpc::{Cause, RequestError},
    runtime::injected_bug::injected,
    transport::{CallError, NotSentReason, Transport},
    types::{AgentName, NodeId, user},
};

/// The remedy for an agent that the others can't call.
const BEHIND_NAT: &str = "if nobody can call this machine, as behind NAT, use a client there in place of an agent, or a \
                                     network that passes NAT (a VPN, or AgentBuilder::stream_network)";

/// The suspicion of an agent with this address that reaches the others, and gets no call from them.
pub(crate) fn suspect_nat(address: &str) -> Option<&'static str> {
    (!loopback::is_loopback(address)).then_some(BEHIND_NAT)
}

/// Checks a member that wants to register this address: the address must lead to it, and no other agent may run under
/// its name. Otherwise two agents with one address or name would replace each other again and again.
pub(crate) async fn check_new_address(
    consensus: &Consensus,
    transport: &dyn Transport,
    node: NodeId,
    agent: &AgentName,
    (address, kind): (&str, AddressKind),
) -> Result<(), RequestError> {
    let members = consensus.membership().members;
    let listed = members.get(&node);
    if listed.is_some_and(|seat| seat.member.addr == address) {
        return Ok(());
    }
    let others = members.iter().filter(|(other, _)| **other != node).map(|(_, seat)| &seat.member.addr);
    let is_loopback = kind == AddressKind::HostAndPort && loopback::is_loopback(address);
    if let Some(remote) = is_loopback.then(|| loopback::find_remote(others)).flatten() {
        return Err(rejected(format!(
            "the member at {remote} is on another machine, and can't reach this agent at {}; advertise an address that it can use (`advertise`, --advertise)",
            user(address)
        )));
    }
    let contact = |address, node| {
        let request = BootstrapRequest::Identify;
        async move { send_request(transport, (address, Some(node)), &request, REQUEST_TIMEOUT / 2).await }
    };
    match contact(address, node).await {
        Ok(_) => {}
        Err(CallError::NotSent { reason: NotSentReason::WrongNode { found, .. }, .. }) => {
            let found = found.and_then(|found| members.get(&found));
            let found = found.map_or("another agent", |seat| seat.member.agent.as_str());
            return Err(rejected(format!(
                "{} runs at the address {} of this agent; stop one of them, or advertise another address",
                user(found),
                user(address)
            )));
        }
        Err(error) => {
            return Err(rejected(format!(
                "no connection to this agent at its address {} ({}); advertise one that others can use (`advertise`, --advertise); {BEHIND_NAT}",
                user(address),
                error.reason()
            )));
        }
    }
    injected!(DuplicateNameAccepted => return Ok(()));
    let namesakes = members
        .iter()
        .filter(|(other, seat)| listed.is_none() && **other != node && seat.member.agent == agent.as_str());
    for (other, Seat { member, .. }) in namesakes {
        if contact(&member.addr, *other).await.is_ok() {
            return Err(rejected(format!(
                "another agent with the name {} runs at {}; stop one of them, or give it another name",
                user(agent),
                member.addr
            )));
        }
    }
    Ok(())
}

fn rejected(reason: String) -> RequestError {
    RequestError::Unavailable(Cause::Rejected.with(reason))
}
