//! [`Survey`]: asks the given agents, and all other members that they know, once.

use std::{collections::BTreeSet, pin::pin, time::Duration};

use chrono::{DateTime, Utc};
use futures_util::future::{join, join_all};
use leasehold::{
    Client, Clock as _, MemberRole, MemberStatus, ReadError, StatusReport, SystemClock,
    diagnostics::Diagnostic,
    http::json,
    members::{ClusterHealth, Slowdown},
};

use super::silent_aliases;
use crate::{
    connect::{Connector, NotConnected},
    error::CliError,
    runtime::{self, Either, select2},
};

/// `status` takes at most about this long, also if agents are silent. A cluster with long timeouts or slow links gets more time.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_800);
/// The time for finding the first agent. The rest is for the others.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_400);
/// The question about the health has this time, also after a silent member has used up the rest.
const HEALTH_TIME_MIN: Duration = Duration::from_secs(1);
/// A new connection with TLS and its first answer take this many round trips, and one more is spare.
const ROUND_TRIPS: u32 = 5;
/// A round trip that is longer by this much belongs to another link, and not to jitter.
const SLOWER_LINK: Duration = Duration::from_millis(100);
/// How long the address of a member may be silent until the connected agent asks it as well.
const DIRECT_WAIT: Duration = Duration::from_millis(100);
/// How many agents are asked for the health. Each of them asks the leader.
const HEALTH_SOURCES_MAX: usize = 16;

/// What an agent has answered.
pub(super) struct Answer {
    pub(super) status: StatusReport,
    /// The expiry of the certificate that it presented.
    pub(super) expiry: Option<DateTime<Utc>>,
    pub(super) slowdowns: Vec<Slowdown>,
    /// Whether it has answered at its address. Otherwise another agent has passed the answer on.
    pub(super) is_direct: bool,
}

pub(super) type StatusResult = Result<Answer, ReadError>;

/// What the agents have answered.
#[derive(Default)]
pub(super) struct Survey {
    /// One for each agent, by its address.
    pub(super) results: Vec<(String, StatusResult)>,
    /// The addresses of the given agents.
    pub(super) asked: BTreeSet<String>,
    /// The status with the latest membership, in the cluster of the connected agent.
    pub(super) latest: Option<StatusReport>,
    /// `None` if no leader with a majority has answered.
    pub(super) health: Option<ClusterHealth>,
    /// Why no agent has told its status.
    pub(super) failure: Option<NotConnected>,
}

impl Survey {
    /// `then` can ask more, before the client is closed.
    pub(super) async fn take(connector: &Connector, then: impl AsyncFnOnce(&Client, &Self)) -> Self {
        let start = SystemClock.now();
        let client =
            match connector.connect(|builder| builder.short_lived().connect_within(CONNECT_TIMEOUT)).await {
                Ok(client) => client,
                Err(failure) => {
                    return Self::of_waiting_agents(connector).await.unwrap_or_else(|| Self::failed(failure));
                }
            };
        // The wait for mDNS says nothing about the agents.
        let start = if connector.uses_lan() { SystemClock.now() } else { start };
        let remaining = || {
            time_limit(&client)
                .saturating_sub(SystemClock.now().since(start))
                .max(client.timing().election_timeout_min)
        };
        let survey = Self::of_cluster(&client, remaining).await.unwrap_or_else(|error| {
            Self::failed(NotConnected { is_retryable: error.is_retryable(), error: error.into() })
        });
        then(&client, &survey).await;
        client.close().await;
        survey
    }

    fn failed(failure: NotConnected) -> Self {
        Self { failure: Some(failure), ..Self::default() }
    }

    async fn of_cluster(client: &Client, remaining: impl Fn() -> Duration) -> Result<Self, ReadError> {
        let mut asked: BTreeSet<String> = client.hosts().into_iter().collect();
        let first =
            timeout_on_links(client, remaining(), client.status()).await.ok_or_else(|| silent(client))??;
        let addresses_in = |status: &StatusReport| -> BTreeSet<String> {
            status.members.iter().map(|member| member.address.clone()).collect()
        };
        let ask = async |address: &String| {
            (
                address.clone(),
                ask_both_ways(client, &first, address, asked.contains(address), remaining()).await,
            )
        };
        let known = &addresses_in(&first) | &asked;
        let mut results = join_all(known.iter().map(&ask)).await;
        // The connected agent may have slept while the members changed.
        let more = &addresses_in(latest(&first, &results)) - &known;
        results.extend(join_all(more.iter().map(&ask)).await);
        let latest = latest(&first, &results).clone();
        let health = ask_for_health(client, &latest, &results, remaining().max(HEALTH_TIME_MIN));
        let (health, aliases) =
            join(health, silent_aliases::find(&results, &latest.members, remaining())).await;
        results.retain(|(address, result)| result.is_ok() || !aliases.contains(address));
        remove_aliases(&mut results, &mut asked);
        let mut survey = Self { results, asked, latest: Some(latest), health, ..Self::default() };
        survey.discount_missing_voters();
        Ok(survey)
    }

    /// The agents that have no cluster yet. `None` if there is no such agent.
    async fn of_waiting_agents(connector: &Connector) -> Option<Self> {
        let asked = connector
            .builder()?
            .short_lived()
            .connect_within(STATUS_TIMEOUT - CONNECT_TIMEOUT)
            .statuses()
            .await;
        let answer = |status| Answer { status, expiry: None, slowdowns: Vec::new(), is_direct: true };
        let results: Vec<(String, StatusResult)> =
            asked.into_iter().flatten().map(|(address, result)| (address, result.map(answer))).collect();
        let wait = results.iter().find_map(|(_, result)| result.as_ref().err()?.waiting_for())?;
        let error = CliError::new("no agent is ready").because(Diagnostic::new(wait));
        Some(Self { results, ..Self::failed(NotConnected { error, is_retryable: true }) })
    }

    /// The leader counts a voter for a moment after its end.
    fn discount_missing_voters(&mut self) {
        let present = self.members().filter(|member| member.voter && !self.is_missing(member)).count();
        self.health.take_if(|health| present <= health.voters / 2);
        if let Some(health) = &mut self.health {
            health.survives_zone_loss.take_if(|survives| *survives && present < health.reachable_voters);
            health.reachable_voters = health.reachable_voters.min(present);
            health.caught_up_voters = health.caught_up_voters.min(present);
            health.failure_tolerance =
                health.failure_tolerance.min(present.saturating_sub(health.voters / 2 + 1));
        }
    }

    /// The members, as far as the agents know them.
    pub(super) fn members(&self) -> impl Iterator<Item = &MemberStatus> {
        self.latest.iter().flat_map(|status| &status.members)
    }

    /// The member with this address. Of several, a voter.
    pub(super) fn member_at(&self, address: &str) -> Option<&MemberStatus> {
        self.members().filter(|member| member.address == address).max_by_key(|member| member.voter)
    }

    /// Whether the member has answered at no address, or has stopped.
    pub(super) fn is_missing(&self, member: &MemberStatus) -> bool {
        !statuses(&self.results).any(|(_, status)| status.node == member.node && status.stopped.is_none())
    }

    /// The health of this agent's cluster, unless the agent is cut off from it.
    pub(super) fn health_for(&self, status: &StatusReport) -> Option<&ClusterHealth> {
        let is_same_cluster = self.latest.as_ref()?.cluster == status.cluster;
        self.health.as_ref().filter(|_| is_same_cluster && status.has_quorum)
    }
}

/// A cluster with longer timeouts has a slower network.
fn time_limit(client: &Client) -> Duration {
    STATUS_TIMEOUT.max(client.timing().election_timeout_max * 2)
}

fn silent(client: &Client) -> ReadError {
    let ms = json::milliseconds(time_limit(client) + ROUND_TRIPS * client.round_trip());
    ReadError::Unavailable { detail: format!("no answer within {ms} ms") }
}

fn latest<'a>(first: &'a StatusReport, results: &'a [(String, StatusResult)]) -> &'a StatusReport {
    let same_cluster =
        statuses(results).map(|(_, status)| status).filter(|status| status.cluster == first.cluster);
    same_cluster.max_by_key(|status| (status.has_quorum, status.applied)).unwrap_or(first)
}

/// Asks an agent with a majority: one of this release if possible, because older ones tell less, and then the leader. Further agents
/// add the other clusters that only they know.
async fn ask_for_health(
    client: &Client,
    latest: &StatusReport,
    results: &[(String, StatusResult)],
    within: Duration,
) -> Option<ClusterHealth> {
    let mut sources = Vec::new();
    for (address, result) in results {
        if let Ok(Answer { status, is_direct: true, .. }) = result
            && status.cluster == latest.cluster
            && has_quorum(status, results)
        {
            sources.push((
                status.version == env!("CARGO_PKG_VERSION"),
                status.role == MemberRole::Leader,
                address,
            ));
        }
    }
    sources.sort();

    let best = sources.iter().rev().take(HEALTH_SOURCES_MAX);
    let answers =
        best.map(|(.., address)| timeout_on_links(client, within, client.cluster_health_at(address)));
    let mut answers = join_all(answers).await.into_iter().filter_map(|answer| answer?.ok());
    let mut health = answers.next()?;
    for other in answers {
        health.second_cluster = health.second_cluster.or(other.second_cluster);
        health.rival_generation = health.rival_generation.or(other.rival_generation);
    }
    Some(health)
}

/// Asks an agent at its address, and through the connected agent, which has told the `first` status.
async fn ask_both_ways(
    client: &Client,
    first: &StatusReport,
    address: &str,
    is_asked: bool,
    within: Duration,
) -> StatusResult {
    let mut direct = pin!(async {
        let answer = timeout_on_links(client, within, ask(client, address)).await;
        answer.unwrap_or_else(|| Err(silent(client)))
    });
    let mut indirect =
        pin!(timeout_on_links(client, within, ask_through_agent(client, &first.members, address)));
    let (direct, indirect) = match select2(direct.as_mut(), indirect.as_mut()).await {
        Either::First(direct) if is_final(&direct, first, is_asked) => (direct, None),
        Either::First(direct) => (direct, indirect.await.flatten()),
        Either::Second(indirect) => (direct.await, indirect.flatten()),
    };
    indirect.filter(|_| !is_final(&direct, first, is_asked)).map_or(direct, Ok)
}

/// Whether this answer from a member's address counts. In the network of this host, the address may belong to something else.
fn is_final(direct: &StatusResult, first: &StatusReport, is_asked: bool) -> bool {
    direct.as_ref().is_ok_and(|answer| is_asked || answer.status.cluster == first.cluster)
}

/// Lets the connected agent ask the member with this address. A load balancer or a NAT may be this host's only way to the cluster.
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

/// A timeout that grows with the round trip. The client may measure a slow link only while it connects over it.
async fn timeout_on_links<T>(
    client: &Client,
    within: Duration,
    answer: impl Future<Output = T>,
) -> Option<T> {
    let (start, mut answer) = (SystemClock.now(), pin!(answer));
    loop {
        let limit = within + ROUND_TRIPS * client.round_trip();
        let left = limit.checked_sub(SystemClock.now().since(start))?;
        if let Some(answer) = runtime::timeout(left, answer.as_mut()).await {
            return Some(answer);
        }
    }
}

async fn ask(client: &Client, address: &str) -> StatusResult {
    let ask_once = || join(client.status_of(address), client.slowdowns_of(address));
    let known_round_trip = client.round_trip();
    let (status, slowdowns) = match ask_once().await {
        // Its own timeout was set for a quicker link.
        (Err(_), _) if client.round_trip() > known_round_trip + SLOWER_LINK => ask_once().await,
        answers => answers,
    };
    let expiry = client.certificate_of(address).map(|certificate| certificate.expires);
    // An agent of another cluster tells only its status.
    Ok(Answer { status: status?, expiry, slowdowns: slowdowns.unwrap_or_default(), is_direct: true })
}

pub(super) fn statuses(results: &[(String, StatusResult)]) -> impl Iterator<Item = (&String, &StatusReport)> {
    results.iter().filter_map(|(address, result)| Some((address, &result.as_ref().ok()?.status)))
}

/// Keeps one result for each agent: that at its own address, which counts as asked if a name for it was.
fn remove_aliases(results: &mut Vec<(String, StatusResult)>, asked: &mut BTreeSet<String>) {
    let mut aliases = BTreeSet::new();
    for (address, status) in statuses(results) {
        let same = statuses(results)
            .filter(|(_, other)| (other.cluster, other.node) == (status.cluster, status.node));
        let kept = same.map(|(at, _)| at).min_by_key(|at| **at != status.address).unwrap_or(address);
        if kept != address {
            aliases.insert(address.clone());
            asked.extend(asked.contains(address).then(|| kept.clone()));
        }
    }
    results.retain(|(address, _)| !aliases.contains(address));
}

/// Whether the agent belongs to a majority. One that hears a leader of release 0.1.1 may not know that this one has lost it.
pub(super) fn has_quorum(status: &StatusReport, results: &[(String, StatusResult)]) -> bool {
    let mut leaders = statuses(results).filter(|(_, other)| Some(other.node) == status.leader);
    status.has_quorum && leaders.all(|(_, leader)| leader.has_quorum)
}
