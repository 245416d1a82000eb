//! Chooses between the IPv4 and the IPv6 addresses of a name that has both (`transport/dual_stack.rs`), at each lookup.
//!
//! Rejected: using both. If a firewall drops one version, a renewal would wait for each of its hosts, and `leasehold status` would
//! report them as dead agents.

use std::{pin::pin, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};

use super::hints::FIRST_WAVE;
use crate::{
    lease::{slow_link_allowance, try_call_once},
    rpc::Call,
    runtime::{self, Either},
    transport::{Transport, dual_stack},
};

/// IPv4 is asked this much earlier, so that a client usually connects with only one version.
const HEAD_START: Duration = Duration::from_millis(100);
/// When one version has led to agents without a quorum, the other has this long to do better.
const GRACE_TIME: Duration = Duration::from_millis(350);

/// The best answer of some hosts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    Nothing,
    Agent,
    Quorum,
}

/// Those hosts of one name that the client uses. Each asked host has the time `within`. Cancel-safe.
pub(super) async fn choose(
    transport: &dyn Transport,
    hosts: Vec<String>,
    uses_ipv6: bool,
    within: Duration,
) -> Vec<String> {
    let (ipv4, ipv6) = dual_stack::split(hosts);

    // The name of a single machine stays a name, and each connection tries both of its addresses.
    let is_one_machine = ipv4.len() == 1 && ipv6.len() == 1;
    if ipv6.is_empty() || is_one_machine {
        return ipv4;
    }

    // In an outage, neither version answers. That is no reason to leave the one that has worked.
    let is_better = Box::pin(is_ipv6_better(transport, &ipv4, &ipv6, within)).await;
    if !is_better.unwrap_or(uses_ipv6) {
        return ipv4;
    }

    // A single host would stay a name, too, whose connection may end at any of the others.
    if ipv6.len() == 1 { [ipv6, ipv4].concat() } else { ipv6 }
}

/// `None` if neither version leads to an agent.
async fn is_ipv6_better(
    transport: &dyn Transport,
    ipv4: &[String],
    ipv6: &[String],
    within: Duration,
) -> Option<bool> {
    let mut over_ipv4 = pin!(reach(transport, ipv4, within));
    let mut over_ipv6 = pin!(async {
        runtime::sleep(HEAD_START).await;
        reach(transport, ipv6, within).await
    });
    let (ipv4_reach, ipv6_reach) = match runtime::select2(over_ipv4.as_mut(), over_ipv6.as_mut()).await {
        Either::First(first) => (first, reach_after(transport, first, over_ipv6).await),
        Either::Second(first) => (reach_after(transport, first, over_ipv4).await, first),
    };
    if ipv4_reach.max(ipv6_reach) == Reach::Nothing { None } else { Some(ipv6_reach > ipv4_reach) }
}

/// Waits for the slower version, as far as the result of the `first` one leaves a reason to.
async fn reach_after(transport: &dyn Transport, first: Reach, slower: impl Future<Output = Reach>) -> Reach {
    match first {
        Reach::Nothing => slower.await,
        Reach::Agent => {
            let within = GRACE_TIME + slow_link_allowance(transport);
            runtime::timeout(within, slower).await.unwrap_or(Reach::Nothing)
        }
        Reach::Quorum => Reach::Nothing,
    }
}

/// Asks a few of these hosts at once.
async fn reach(transport: &dyn Transport, hosts: &[String], within: Duration) -> Reach {
    let mut hosts = hosts.to_vec();
    hosts.sort_by_cached_key(|_| runtime::random_u64());
    let question = Call::status();
    let mut answers = FuturesUnordered::new();
    for host in hosts.iter().take(FIRST_WAVE) {
        answers.push(try_call_once(transport, host, &question, within));
    }

    let mut best = Reach::Nothing;
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(Ok(status)) if status.has_quorum => return Reach::Quorum,
            Err(error) if !error.is_refusal() => {}
            _ => best = Reach::Agent,
        }
    }
    best
}
