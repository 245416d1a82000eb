//! Passes over a listed address that has gone to another fleet with the same secret. That fleet would grant names that are held.
//!
//! The handshake refuses an agent with another cluster name. Without such a name there is only evidence. The first agent that answers
//! is right if all hosts are its members, or if it discovers the others by a name that the client has. One fleet can have several
//! names, so anything else is only a reason to ask the other hosts. Then [`choose`] decides.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use futures_util::future::{join, join_all};

use super::{connection::Connector, hints::FIRST_WAVE_OF_OPERATOR};
use crate::{
    codec,
    error::{ConnectError, ReadError},
    lease::{call_once, slow_link_allowance, try_call_once},
    rpc::{Call, DISCOVERY_NAMES, Detail, StatusReport},
    runtime::injected_bug::injected,
    transport::{ConnectionClass, Peer, Transport},
    types::{ClusterId, user},
};

/// The timeout for the names of an agent that has just answered.
const NAMES_TIMEOUT: Duration = Duration::from_secs(1);

/// The answer of each host.
pub(super) type Statuses = Vec<(String, Result<StatusReport, ReadError>)>;

/// What one host has said.
#[derive(Debug, Clone, Copy)]
struct Witness {
    /// `None` if it is silent, or starting.
    cluster: Option<ClusterId>,
    /// Whether it discovers the others by a name that the client has. `None` without discovery, and without an answer.
    has_name: Option<bool>,
}

/// The host to connect to, or why there is none yet. `first` has answered first. `is_outsider` says that most voters of its cluster are
/// not behind the client's name.
fn choose(witnesses: &[Witness], first: usize, is_outsider: bool) -> Result<usize, &'static str> {
    let named = || witnesses.iter().enumerate().filter(|(_, it)| it.has_name == Some(true));
    if let Some((at, _)) = named().find(|(_, it)| it.cluster.is_some()) {
        return Ok(at);
    }
    if named().next().is_some() {
        return Err("the agents that have this name are still starting");
    }
    let is_with = |one: usize, other: &Witness| {
        witnesses[one].cluster.zip(other.cluster).is_some_and(|(one, other)| one.has_same_origin(other))
    };
    let size = |at: usize| witnesses.iter().filter(|other| is_with(at, other)).count();
    let largest = (0..witnesses.len()).fold(first, |best, at| if size(at) > size(best) { at } else { best });
    let mut others = (0..witnesses.len()).filter(|at| !is_with(largest, &witnesses[*at]));
    if others.any(|at| size(at) == size(largest)) {
        return Err("as many hosts belong to another cluster");
    }
    if is_outsider && is_with(largest, &witnesses[first]) && 2 * size(largest) <= witnesses.len() {
        return Err("most hosts don't answer, and most voters of that cluster are not among them");
    }
    Ok(largest)
}

impl Connector {
    /// As [`ask_agents`](Self::ask_agents), for an agent of the right fleet.
    pub(super) async fn ask_fleet(
        &self,
        transport: &dyn Transport,
        hosts: &[String],
        timeout: Duration,
    ) -> Result<(usize, StatusReport), ConnectError> {
        let (first, status) = self.ask_agents(transport, hosts, timeout).await?;
        injected!(JoinsStranger => return Ok((first, status)));
        let is_member = |host: &String| status.members.iter().any(|member| member.address == *host);
        if self.cluster_name.is_some() || hosts.len() == 1 || hosts.iter().all(is_member) {
            return Ok((first, status));
        }
        let has_name = self.has_name(transport, &hosts[first], timeout).await;
        let is_name = self.lookup.has_many_hosts();
        if has_name.unwrap_or(!is_name) {
            return Ok((first, status));
        }
        // Short, because a host that is gone would delay every connection.
        let timeout = timeout.min(status.timing.election_timeout_max + slow_link_allowance(transport));
        let question = Call::status();
        let ask = |host| {
            join(call_once(transport, host, &question, timeout), self.has_name(transport, host, timeout))
        };
        let mut answers = join_all(hosts.iter().map(String::as_str).map(ask)).await;
        let voters = || status.members.iter().filter(|member| member.voter);
        let listed_voters = voters().filter(|voter| hosts.contains(&voter.address)).count();
        // Otherwise the members have addresses that aren't meant for this client.
        let is_comparable = is_name && has_name.is_some() && is_member(&hosts[first]);
        let is_outsider = is_comparable && 2 * listed_voters <= voters().count();
        let agent = status.agent.clone();
        answers[first] = (Ok(status), has_name);
        let witness = |(status, has_name): &(Result<StatusReport, _>, _)| Witness {
            cluster: status.as_ref().ok().map(|status| status.cluster),
            has_name: *has_name,
        };
        let witnesses: Vec<Witness> = answers.iter().map(witness).collect();
        let at = choose(&witnesses, first, is_outsider).map_err(|doubt| {
            self.unreachable(format!(
                "{} answers at {}, but may be of another fleet: {doubt}; to be certain, give agents and clients a cluster name (`cluster_name`, --cluster-name)",
                user(agent),
                hosts[first]
            ))
        })?;
        let status = answers.swap_remove(at).0.map_err(|error| self.unreachable(error))?;
        Ok((at, status))
    }

    /// Whether this agent of `cluster` has other names than those of the client's cluster `own` had. Then it can't be a successor.
    pub(super) async fn is_of_another_fleet(
        &self,
        transport: &dyn Transport,
        host: &str,
        cluster: ClusterId,
        own: ClusterId,
    ) -> bool {
        let had_name = &self.lookup.has_name_of_fleet;
        let is_own = cluster.has_same_origin(own);
        if self.cluster_name.is_some()
            || !self.lookup.has_many_hosts()
            || is_own == had_name.load(Ordering::Relaxed)
        {
            return false;
        }
        let has_name = self.has_name(transport, host, NAMES_TIMEOUT + slow_link_allowance(transport)).await;
        had_name.fetch_or(is_own && has_name == Some(true), Ordering::Relaxed);
        !is_own && has_name == Some(false)
    }

    /// See [`Witness::has_name`].
    async fn has_name(&self, transport: &dyn Transport, host: &str, timeout: Duration) -> Option<bool> {
        let (peer, class) = (Peer { address: host.to_owned(), node: None }, ConnectionClass::Request);
        let answer =
            transport.call_versioned(&peer, class, DISCOVERY_NAMES, Bytes::new().into(), timeout).await;
        let names: Vec<String> = codec::decode(&answer.ok()?).ok()?;
        let mut own = self.addresses.iter().filter_map(|address| self.address_kind().normalize(address));
        (!names.is_empty()).then(|| own.any(|address| names.contains(&address)))
    }

    /// Asks each host once, whichever cluster it belongs to.
    pub(super) async fn statuses(&self, within: Duration) -> Statuses {
        let (transport, _identity) = self.transport();
        self.wait_for_peers(within / 2).await;
        let found = self.search(&*transport, (within, within / 2), FIRST_WAVE_OF_OPERATOR).await;
        let mut hosts = if found.hosts.is_empty() { found.failed } else { found.hosts };
        hosts.sort();
        let question = Call::status();
        let answers = join_all(hosts.iter().map(|host| async {
            match try_call_once(&*transport, host, &question, within).await {
                Ok(answer) => answer.map_err(ReadError::from),
                Err(error) => Err(ReadError::Unavailable { detail: Detail::of_status_call(&error, &error) }),
            }
        }))
        .await;
        transport.shutdown().await;
        hosts.into_iter().zip(answers).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a` and `b` are agents of two clusters with other names than the client has, `A` is one with its name, `?` is starting with its
    /// name, and `-` is silent.
    fn witnesses(drawn: &str) -> Vec<Witness> {
        let [a, b] = [1, 2].map(ClusterId::from_random).map(Some);
        let witness = |letter| match letter {
            'a' => (a, Some(false)),
            'b' => (b, Some(false)),
            'A' => (a, Some(true)),
            '?' => (None, Some(true)),
            _ => (None, None),
        };
        drawn.chars().map(witness).map(|(cluster, has_name)| Witness { cluster, has_name }).collect()
    }

    #[test]
    fn client_takes_the_fleet_with_its_name_or_else_the_one_with_most_hosts() {
        for (drawn, is_outsider, expected) in [
            ("bAA", true, Some(1)),
            ("bbA", false, Some(2)),
            ("b??", false, None),
            // The client has another name for its fleet.
            ("baa", true, Some(1)),
            ("aa-", true, Some(0)),
            ("ab-", false, None),
            // A fleet that has shrunk has its voters among the hosts, and a stranger has not.
            ("a--", false, Some(0)),
            ("b--", true, None),
        ] {
            assert_eq!(choose(&witnesses(drawn), 0, is_outsider).ok(), expected, "{drawn}");
        }
    }
}
