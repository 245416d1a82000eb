//! [`ClusterConnection`]: the connection of a client to one cluster.
//!
//! When a client connects, it learns the cluster's id and timing. It must use the cluster's limit for clock drift:
//! with a smaller one, a lease could still be valid here after the leader has granted the name to another agent. From
//! then on, the client refuses agents of other clusters, and they refuse the client.
//!
//! # When another cluster replaces this one
//!
//! The agents of a client can form a new cluster: after a [disaster recovery](crate::disaster_recovery), or after the
//! loss of a majority without data directories. Then [`Connector::find_successor`] makes another connection, and the
//! client forgets the old one with everything that belongs to it. So that it never returns to an old cluster, it moves
//! only in two cases:
//!
//! - **The new cluster is a later generation of the old one.** An operator has declared the old one lost. A single
//!   agent is enough to show that.
//! - **More than half of the client's addresses belong to the new cluster, and none to the old one.** Then the old one
//!   has lost its majority. An address that doesn't answer belongs to neither. A DNS name counts with each of its hosts.
//!   A load balancer shows only one of its agents, so the client also stays while its present agent has a majority.
//!   With hints, which may have any address, the agents that answer count, and the client also asks those that it has used.
//!
//! Either way the client tells the new cluster its longest ttl. Other clients may hold such leases, and be cut off.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};

use super::{
    hints::FIRST_WAVE,
    hosts::{Hosts, Lookup},
    search::Found,
};
use crate::{
    codec,
    config::{Peers, Timing},
    error::{ConnectError, InitError},
    lease::{SHORT_ATTEMPT, call_once, repeat_init, slow_link_allowance, try_ask_once, try_call_once},
    rpc::{Call, Detail, LeasesSince, MemberRole, OlderLeases, RequestError, StatusReport},
    runtime::{self, Either, clock::Clock, watch},
    transport::{
        CallError, Lan, LocalIdentity, Role, Security, StreamNetwork, TcpSettings, TcpTransport, Transport,
        dual_stack,
    },
    types::{AgentName, ClusterId, ClusterName, Deadline, Diagnostic, NodeId, round_to_ms, user},
};

/// The timeout for each agent.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an agent may be silent until the next one is asked as well: at first, and at most. The delay doubles, so a
/// hung agent costs little time, and a slow link or a busy fleet costs few connections.
const NEXT_AGENT_DELAY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(250));
/// The timeout for the leader's answer to an agent that was found.
const LEADER_TIMEOUT: Duration = Duration::from_millis(300);
/// The pause after all addresses have failed.
const PAUSE: Duration = Duration::from_millis(100);
/// The first and the longest pause between new connections, while no agent is found.
const RECONNECT_PAUSE: (Duration, Duration) = (Duration::from_millis(750), Duration::from_secs(4));

/// See the module's documentation.
pub(super) struct ClusterConnection {
    pub(super) cluster: ClusterId,
    pub(super) timing: Timing,
    /// The client's node id in this cluster. It tells requests of this connection from those of an earlier one.
    pub(super) node: NodeId,
    /// Accepts only agents of this cluster.
    pub(super) transport: Arc<dyn Transport>,
}

/// What slow lookups and links may add to the time for connecting, by default.
pub(super) const SLOW_NETWORK_ALLOWANCE: Duration = Duration::from_secs(30);

/// The time for connecting.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectTime {
    pub(super) within: Duration,
    /// Slow lookups and links may add this much.
    pub(super) allowance_max: Duration,
    /// A random time up to this is added to each pause, for a wait that thousands of clients may share.
    pub(super) jitter: Duration,
}

impl ConnectTime {
    async fn pause(self) {
        let pause =
            if self.jitter.is_zero() { PAUSE } else { runtime::random_between(PAUSE, PAUSE + self.jitter) };
        runtime::sleep(pause).await;
    }
}

/// Makes the transport of a client with this name, on another network than TCP.
pub(crate) type Network =
    Arc<dyn Fn(&str, watch::Receiver<LocalIdentity>) -> Arc<dyn Transport> + Send + Sync>;

/// Connects to clusters.
pub(super) struct Connector {
    pub(super) addresses: Vec<String>,
    pub(super) name: AgentName,
    pub(super) cluster_name: Option<ClusterName>,
    pub(super) role: Role,
    pub(super) network: Option<Network>,
    pub(super) streams: Option<StreamNetwork>,
    pub(super) peers: Vec<Peers>,
    /// Its hints are among the `peers`.
    pub(super) lan: Option<Lan>,
    pub(super) security: Security,
    pub(super) is_short_lived: bool,
    /// The default ttl, instead of that of the agent that answers first.
    pub(super) ttl: Option<Duration>,
    pub(super) lookup: Lookup,
}

impl Connector {
    /// A transport that accepts any cluster until its identity names one.
    pub(super) fn transport(&self) -> (Arc<dyn Transport>, watch::Sender<LocalIdentity>) {
        let (identity, identity_changes) = watch::channel(LocalIdentity {
            cluster: None,
            node: None,
            role: self.role,
            agent: self.name.clone(),
            cluster_name: self.cluster_name.clone(),
            version: codec::newest_version(),
        });
        let transport: Arc<dyn Transport> = match &self.network {
            Some(network) => network(self.name.as_str(), identity_changes),
            None => {
                let (security, is_short_lived) = (self.security.clone(), self.is_short_lived);
                let settings =
                    TcpSettings { security, is_short_lived, ..TcpSettings::on(self.streams.as_ref()) };
                Arc::new(TcpTransport::caller(identity_changes, settings))
            }
        };
        (transport, identity)
    }

    /// The agents behind the addresses now.
    pub(super) async fn hosts(&self, transport: &dyn Transport) -> Found {
        self.search(transport, (ATTEMPT_TIMEOUT, ATTEMPT_TIMEOUT), FIRST_WAVE).await
    }

    /// Connects to the first agent that answers. Also returns all agents, with that one as the current one.
    pub(super) async fn connect(
        &self,
        clock: &dyn Clock,
        within: ConnectTime,
    ) -> Result<(Hosts, ClusterConnection), ConnectError> {
        let (transport, identity) = self.transport();
        let found = self.find_agent(transport.as_ref(), clock, within);
        let found = match runtime::select2(found, self.keep_reconnecting(transport.as_ref())).await {
            Either::First(found) => found,
            Either::Second(never) => match never {},
        };
        match found {
            Ok((hosts, status)) => Ok((hosts, ClusterConnection::new(transport, &identity, &status))),
            Err(error) => {
                transport.shutdown().await;
                Err(error)
            }
        }
    }

    /// A load balancer may have chosen an agent that is starting, or hangs. It chooses again for a new connection.
    async fn keep_reconnecting(&self, transport: &dyn Transport) -> Infallible {
        let mut pause = RECONNECT_PAUSE.0;
        loop {
            runtime::sleep(pause + slow_link_allowance(transport)).await;
            let within = pause + slow_link_allowance(transport);
            join_all(self.addresses.iter().map(|address| transport.reconnect(address, within))).await;
            pause = (pause + pause / 4).min(RECONNECT_PAUSE.1);
        }
    }

    async fn find_agent(
        &self,
        transport: &dyn Transport,
        clock: &dyn Clock,
        time: ConnectTime,
    ) -> Result<(Hosts, StatusReport), ConnectError> {
        let ConnectTime { within, allowance_max, .. } = time;
        let mut deadline = Deadline::new(clock.now(), within.saturating_add(allowance_max));
        let mut failure = None;
        loop {
            let lookup = transport.slowest_lookup();
            let allowance = lookup.as_ref().map(|(_, delay)| *delay).unwrap_or_default()
                + slow_link_allowance(transport)
                + self.lan_time();
            let remaining_max = deadline.remaining(clock.now()).unwrap_or_default();
            let remaining = remaining_max.saturating_sub(allowance_max.saturating_sub(allowance));
            if remaining.is_zero() {
                return Err(
                    match lookup
                        .filter(|(name, delay)| *delay >= within / 2 && transport.last_hosts(name).is_none())
                    {
                        Some((name, delay)) => self.unreachable(format!(
                            "the DNS lookup of {name} has no answer after {:?}; check the name servers",
                            round_to_ms(delay)
                        )),
                        None => failure.unwrap_or_else(|| {
                            self.unreachable("the time was over before the first attempt")
                        }),
                    },
                );
            }
            // A slow name must not delay the others. It is looked up again for its connection.
            let times = (NEXT_AGENT_DELAY.1.min(remaining / 4), ATTEMPT_TIMEOUT.min(remaining / 2));
            let Found { hosts, failure: why_none, .. } = self.search(transport, times, FIRST_WAVE).await;
            if hosts.is_empty() {
                failure = failure.filter(|_| times.1 < SHORT_ATTEMPT).or(Some(self.unreachable(why_none)));
                time.pause().await;
                continue;
            }
            let timeout = remaining.min(ATTEMPT_TIMEOUT + slow_link_allowance(transport));
            // Its first host has answered without a comparison with the others, and may be of another fleet.
            let is_late_name = |address: &String| {
                hosts.contains(address)
                    && transport
                        .last_hosts(address)
                        .map(dual_stack::split)
                        .is_some_and(|(all, _)| all.len() > 1 && !all.contains(address))
            };
            match self.ask_fleet(transport, &hosts, timeout).await {
                Ok(_) if self.cluster_name.is_none() && self.addresses.iter().any(is_late_name) => {
                    failure = Some(self.unreachable("the DNS lookup has left no time to ask its hosts"));
                    continue;
                }
                // A hint may lead to a stranger, and the next one to the right agent.
                Err(error) if error.is_retryable() || self.has_hints() => {
                    failure = failure.filter(|_| timeout < SHORT_ATTEMPT).or(Some(error));
                }
                Err(error) => return Err(error),
                Ok((at, status)) => return Ok((Hosts::connected(hosts, at, &status), status)),
            }
            time.pause().await;
        }
    }

    pub(super) fn unreachable(&self, detail: impl Into<Detail>) -> ConnectError {
        ConnectError::Unreachable { addresses: self.described_addresses(), detail: detail.into() }
    }

    /// Asks each agent once, until one reaches a leader. The next one is asked when the last one has failed, or was silent
    /// for a moment.
    pub(super) async fn ask_agents(
        &self,
        transport: &dyn Transport,
        hosts: &[String],
        timeout: Duration,
    ) -> Result<(usize, StatusReport), ConnectError> {
        let mut others = 0..hosts.len();
        let mut attempts = FuturesUnordered::new();
        // An agent without a leader may belong to an older generation, so it is only the second choice.
        let mut without_leader: Option<(usize, StatusReport)> = None;
        let mut failure = None;
        let mut silent = Vec::new();
        let mut patience = NEXT_AGENT_DELAY.0;
        loop {
            attempts.extend(others.next().map(|at| self.ask_agent(transport, hosts, at, timeout)));
            let has_more = !others.is_empty();
            let delay =
                async move { if has_more { runtime::sleep(patience).await } else { pending().await } };
            match runtime::select2(attempts.next(), delay).await {
                Either::First(Some(Ok((at, status, true)))) => {
                    let is_member =
                        |host: &String| status.members.iter().any(|member| member.address == *host);
                    if hosts[..at].iter().all(is_member) {
                        return Ok((at, status));
                    }

                    // This address may have gone to another fleet, which must not win only because it is a little nearer.
                    let earlier = async {
                        while let Some(answer) = attempts.next().await {
                            if let Ok((other, status, true)) = answer
                                && other < at
                            {
                                return Some((other, status));
                            }
                        }
                        None
                    };
                    let earlier = runtime::timeout(NEXT_AGENT_DELAY.1, earlier).await;
                    return Ok(earlier.ok().flatten().unwrap_or((at, status)));
                }
                Either::First(Some(Ok((at, status, false)))) => {
                    let is_later = |(_, first): &(usize, StatusReport)| {
                        first.cluster.is_earlier_generation(status.cluster)
                    };
                    if without_leader.as_ref().is_none_or(is_later) {
                        without_leader = Some((at, status));
                    }
                }
                Either::First(Some(Err((error, is_refusal)))) => {
                    if let (ConnectError::Unreachable { detail, .. }, false) = (&error, is_refusal) {
                        silent.push(detail.text.clone());
                    }
                    // A refusal says more than the silence of others, for example that of an agent that is full.
                    let says_more = |(first, was_refusal): &(ConnectError, bool)| {
                        !first.is_retryable() || (*was_refusal && !is_refusal)
                    };
                    failure = failure.filter(says_more).or(Some((error, is_refusal)));
                }
                Either::First(None) => {
                    return without_leader.ok_or_else(|| match failure {
                        Some((refusal, true)) => refusal,
                        _ => self.unreachable(list_failures(silent)),
                    });
                }
                Either::Second(()) => patience = (2 * patience).min(NEXT_AGENT_DELAY.1),
            }
        }
    }

    /// The status of an agent, and whether it reaches a leader. If there is no other agent, that doesn't matter. An error comes with
    /// whether the agent has refused the client.
    async fn ask_agent(
        &self,
        transport: &dyn Transport,
        hosts: &[String],
        at: usize,
        timeout: Duration,
    ) -> Result<(usize, StatusReport, bool), (ConnectError, bool)> {
        let address = &hosts[at];
        let call = Call::status();
        match try_ask_once(transport, address, call.request(), timeout)
            .await
            .map(|response| call.reply(response))
        {
            Ok(Ok(status)) => {
                let is_found = hosts.len() == 1 || has_leader(transport, address, &status).await;
                Ok((at, status, is_found))
            }
            Ok(Err(failure)) => Err((self.unreachable(format!("{}: {failure}", user(address))), false)),
            Err(error) if error.is_certificate_refusal() => {
                Err((ConnectError::Refused { address: address.clone(), detail: error.reason() }, true))
            }
            Err(error) => {
                let detail = Detail::of_status_call(&error, user(address).because(error.reason()));
                Err((self.unreachable(detail), error.is_refusal()))
            }
        }
    }

    /// Asks an agent of any cluster for its status.
    pub(super) async fn status_at(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<StatusReport, RequestError> {
        let (transport, _identity) = self.transport();
        let status = call_once(transport.as_ref(), address, &Call::status(), timeout).await;
        transport.shutdown().await;
        status
    }

    /// Tells the first agent that answers to form a cluster. An error names the failure at each host that was asked.
    pub(super) async fn init(
        &self,
        clock: &dyn Clock,
        holders_gone: bool,
        within: Duration,
    ) -> Result<ClusterId, InitError> {
        let (transport, _identity) = self.transport();
        // After a request without an answer, a refusal doesn't prove that no cluster was formed.
        let (caller, may_have_formed) = (transport.as_ref(), &AtomicBool::new(false));
        let result = repeat_init(clock, within, |timeout| async move {
            // Sorted, so that two commands at the same time reach the same agent.
            let Found { mut hosts, failure, .. } = self.hosts(caller).await;
            hosts.sort();
            let mut failures = Vec::from_iter(hosts.is_empty().then_some(failure));
            for host in hosts {
                let result = match try_call_once(caller, &host, &Call::init(holders_gone), timeout).await {
                    Ok(reply) => {
                        may_have_formed
                            .fetch_or(matches!(reply, Err(RequestError::Unknown(_))), Ordering::Relaxed);
                        InitError::check(reply)
                    }
                    Err(error) if error.is_certificate_refusal() && !self.has_hints() => {
                        Err(InitError::Refused { detail: error.reason() })
                    }
                    Err(error) => {
                        may_have_formed
                            .fetch_or(matches!(error, CallError::Unknown { .. }), Ordering::Relaxed);
                        Err(InitError::Unavailable { detail: error.reason() })
                    }
                };
                match result {
                    Err(InitError::Refused { detail }) if !may_have_formed.load(Ordering::Relaxed) => {
                        let refusal = user(&host).because(detail);
                        let detail = failures.iter().fold(refusal, Diagnostic::detail).to_string();
                        return Err(InitError::Refused { detail });
                    }
                    Err(InitError::Refused { detail } | InitError::Unavailable { detail }) => {
                        failures.push(format!("{}: {detail}", user(&host)));
                    }
                    result => return result,
                }
            }
            Err(InitError::Unavailable { detail: list_failures(failures) })
        })
        .await;
        transport.shutdown().await;
        result
    }

    /// Connects to the cluster that has replaced the old one. `None` if there is none. `ttl` is the longest that the client has had.
    /// `allowance` is for slow links, which the new transport has not measured yet. `known` are the agents that the client uses.
    pub(super) async fn find_successor(
        &self,
        (old, known): (ClusterId, Vec<String>),
        ttl: Duration,
        allowance: Duration,
    ) -> Option<(Hosts, ClusterConnection)> {
        let (transport, identity) = self.transport();
        let times = (ATTEMPT_TIMEOUT, ATTEMPT_TIMEOUT + allowance);
        let mut hosts = self.search(transport.as_ref(), times, FIRST_WAVE).await.hosts;
        if self.has_hints() {
            hosts.retain(|host| !known.contains(host));
            hosts.extend(known);
        }
        let leases = Call::older_leases(OlderLeases {
            cluster: old,
            ttl,
            since: LeasesSince::Formation,
            is_forwarded: false,
        });
        let agents = join_all(hosts.iter().map(|address| async {
            let status = call_once(transport.as_ref(), address, &Call::status(), ATTEMPT_TIMEOUT + allowance)
                .await
                .ok()?;
            if self.is_of_another_fleet(transport.as_ref(), address, status.cluster, old).await {
                return None;
            }
            if status.cluster != old && !ttl.is_zero() {
                let _ = call_once(transport.as_ref(), address, &leases, ATTEMPT_TIMEOUT).await;
            }
            Some(status)
        }))
        .await;
        let clusters: Vec<_> = agents.iter().map(|agent| Some(agent.as_ref()?.cluster)).collect();
        let counted: Vec<_> =
            clusters.iter().copied().filter(|it| it.is_some() || !self.has_hints()).collect();
        let found = successor(old, &counted)
            .and_then(|cluster| clusters.iter().position(|found| *found == Some(cluster)))
            .and_then(|at| Some((at, agents[at].as_ref()?)));
        match found {
            Some((at, status)) => Some((
                Hosts::connected(hosts, at, status),
                ClusterConnection::new(transport, &identity, status),
            )),
            None => {
                transport.shutdown().await;
                None
            }
        }
    }
}

impl ClusterConnection {
    fn new(
        transport: Arc<dyn Transport>,
        identity: &watch::Sender<LocalIdentity>,
        status: &StatusReport,
    ) -> Self {
        identity.send_modify(|identity| identity.cluster = Some(status.cluster));
        let node = NodeId::from_bits(runtime::random_u64());
        Self { cluster: status.cluster, timing: status.timing, node, transport }
    }
}

/// One text with the failures at some hosts.
fn list_failures(mut failures: Vec<String>) -> String {
    const LISTED_MAX: usize = 9;
    failures.sort();
    let Some((first, others)) = failures.split_first() else { return "there is no address".to_owned() };
    let more = (failures.len() > LISTED_MAX).then(|| format!("and {} more", failures.len() - LISTED_MAX));
    others
        .iter()
        .take(LISTED_MAX - 1)
        .chain(&more)
        .fold(Diagnostic::of(first), Diagnostic::detail)
        .to_string()
}

/// Whether the agent reaches its leader. A restarted agent may still name one that is gone.
async fn has_leader(transport: &dyn Transport, address: &str, status: &StatusReport) -> bool {
    if status.leader.is_none() || status.role == MemberRole::Leader {
        return status.leader.is_some();
    }
    call_once(transport, address, &Call::members(), LEADER_TIMEOUT).await.is_ok()
}

/// The cluster that has replaced the old one, if the clusters of all addresses prove it. See the module's
/// documentation.
fn successor(old: ClusterId, clusters: &[Option<ClusterId>]) -> Option<ClusterId> {
    let found = || clusters.iter().flatten().copied();
    let later = found().filter(|cluster| old.is_earlier_generation(*cluster));
    if let Some(latest) = later.max_by_key(|cluster| cluster.generation()) {
        return Some(latest);
    }
    let mut counts = BTreeMap::new();
    found().for_each(|cluster| *counts.entry(cluster).or_insert(0) += 1);
    if counts.contains_key(&old) {
        return None;
    }
    let is_successor = |(cluster, count): &(ClusterId, usize)| {
        count * 2 > clusters.len() && !cluster.is_earlier_generation(old)
    };
    counts.into_iter().find(is_successor).map(|(cluster, _)| cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_moves_only_to_a_later_generation_or_if_the_old_cluster_has_lost_its_majority() {
        let [a, b] = [1, 2].map(ClusterId::from_random);
        let next = a.next_generation(5).unwrap();
        let last = next.next_generation(6).unwrap();
        for (old, clusters, expected) in [
            // One agent of a later generation is enough. An earlier generation never wins.
            (a, [Some(a), Some(a), Some(next)], Some(next)),
            (a, [Some(next), Some(last), None], Some(last)),
            (next, [Some(a), Some(a), Some(next)], None),
            (next, [Some(a), Some(a), Some(a)], None),
            // Another cluster needs a majority, and no agent of the old one.
            (a, [Some(b), Some(b), Some(b)], Some(b)),
            (a, [Some(b), None, Some(b)], Some(b)),
            (a, [Some(b), None, None], None),
            (a, [Some(b), Some(b), Some(a)], None),
            (a, [None, None, None], None),
            (a, [Some(a), Some(a), Some(a)], None),
        ] {
            assert_eq!(successor(old, &clusters), expected, "{old} {clusters:?}");
        }
    }
}
