//! Asks one agent for its status.
//!
//! A load balancer or a NAT may be this host's only way to the cluster. Then a member's address is silent here, or belongs
//! to something else. So the connected agent asks the member as well, and its answer counts if the direct one doesn't.

use std::{pin::pin, time::Duration};

use futures_util::future::{join, join_all};
use leasehold::{
    Client,
    members::{MemberStatus, StatusReport},
};

use super::{Answer, StatusResult, time_limit::TimeLimit};
use crate::runtime::{self, Either, select2};

/// A round trip that is longer by this much belongs to another link, and not to jitter.
const SLOWER_LINK: Duration = Duration::from_millis(100);
/// How long the address of a member may be silent until the connected agent asks it as well.
const DIRECT_WAIT: Duration = Duration::from_millis(100);

/// Asks an agent at its address, and through the connected agent, which has told the `first` status.
pub(super) async fn ask_both_ways(
    client: &Client,
    limit: TimeLimit<'_>,
    first: &StatusReport,
    address: &str,
    is_given: bool,
) -> StatusResult {
    // The user wants to see whatever answers at a given address. At any other, an agent of another cluster is an accident.
    let counts = |direct: &StatusResult| {
        direct.as_ref().is_ok_and(|answer| is_given || answer.status.cluster == first.cluster)
    };

    let mut direct = pin!(async {
        limit.wait(ask_directly(client, address)).await.unwrap_or_else(|| Err(limit.silence()))
    });
    let mut indirect = pin!(limit.wait(ask_through_agent(client, &first.members, address)));
    let (direct, indirect) = match select2(direct.as_mut(), indirect.as_mut()).await {
        Either::First(direct) if counts(&direct) => return direct,
        Either::First(direct) => (direct, indirect.await),
        // Only the direct answer shows that this host reaches the agent, and which certificate it has.
        Either::Second(indirect) => (direct.await, indirect),
    };

    match indirect.flatten() {
        Some(answer) if !counts(&direct) => Ok(answer),
        _ => direct,
    }
}

async fn ask_directly(client: &Client, address: &str) -> StatusResult {
    let ask_once = || join(client.status_of(address), client.slowdowns_of(address));
    let known_round_trip = client.round_trip();
    let (status, slowdowns) = match ask_once().await {
        // Its own timeout was set for a quicker link.
        (Err(_), _) if client.round_trip() > known_round_trip + SLOWER_LINK => ask_once().await,
        answers => answers,
    };

    Ok(Answer {
        status: status?,
        expiry: client.certificate_of(address).map(|certificate| certificate.expires),
        // An agent of another cluster tells only its status.
        slowdowns: slowdowns.unwrap_or_default(),
        is_direct: true,
    })
}

/// Lets the connected agent ask the member with this address.
async fn ask_through_agent(client: &Client, members: &[MemberStatus], address: &str) -> Option<Answer> {
    runtime::sleep(DIRECT_WAIT).await;

    // A member that has lost its data is listed twice for a while.
    let requests = members.iter().filter(|member| member.address == address).map(async |member| {
        let (status, slowdowns) =
            join(client.status_of_member(member.node), client.slowdowns_of_member(member.node)).await;
        Some(Answer {
            status: status.ok()?,
            expiry: None,
            slowdowns: slowdowns.unwrap_or_default(),
            is_direct: false,
        })
    });
    join_all(requests).await.into_iter().flatten().next()
}
