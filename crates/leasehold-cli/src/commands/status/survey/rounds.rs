//! Takes a [`Survey`] in five rounds. The questions of one round are asked at once.
//!
//! 1. The connected agent tells its status, with the members that it knows.
//! 2. Those members and the given agents tell theirs.
//! 3. So do the members that only the second round has shown.
//! 4. Agents with a quorum tell the health of the cluster.
//! 5. If the cluster works, it lists its jobs.

use std::{collections::BTreeSet, convert::identity, time::Duration};

use futures_util::future::{join, join_all};
use leasehold::{
    Client,
    errors::ReadError,
    members::{ClusterHealth, StatusReport},
};

use super::{
    Answer, StatusResult, Survey, health_sources, latest,
    questions::ask_both_ways,
    stopwatch::Stopwatch,
    time_limit::{CONNECT_TIMEOUT, STATUS_TIMEOUT, TimeLimit},
};
use crate::{
    commands::status::silent_aliases,
    connect::{Connector, NotConnected},
    error::CliError,
    runtime,
};

/// The questions about the health and the jobs each have this time, also after a silent member has used up the rest.
const HEALTH_TIME_MIN: Duration = Duration::from_secs(1);

impl Survey {
    /// `then` can ask more, before the client is closed.
    pub(crate) async fn take(connector: &Connector, then: impl AsyncFnOnce(&Client, &Self)) -> Self {
        let stopwatch = Stopwatch::new();
        let survey = Self::take_with(&stopwatch, connector, then);
        runtime::race(stopwatch.run(), runtime::never).or(survey, identity).await
    }

    async fn take_with(
        stopwatch: &Stopwatch,
        connector: &Connector,
        then: impl AsyncFnOnce(&Client, &Self),
    ) -> Self {
        let connected =
            connector.connect(|builder| builder.short_lived().connect_within(CONNECT_TIMEOUT)).await;
        let client = match connected {
            Ok(client) => client,
            Err(failure) => {
                return Self::of_waiting_agents(connector).await.unwrap_or_else(|| Self::failed(failure));
            }
        };

        // The wait for mDNS says nothing about the agents.
        if connector.uses_lan() {
            stopwatch.reset();
        }
        let survey = match Self::of_cluster(&client, TimeLimit { client: &client, stopwatch }).await {
            Ok(survey) => survey,
            Err(error) => {
                Self::failed(NotConnected { is_retryable: error.is_retryable(), error: error.into() })
            }
        };

        then(&client, &survey).await;
        client.close().await;
        survey
    }

    fn failed(failure: NotConnected) -> Self {
        Self { failure: Some(failure), ..Self::default() }
    }

    async fn of_cluster(client: &Client, limit: TimeLimit<'_>) -> Result<Self, ReadError> {
        let asked: BTreeSet<String> = client.hosts().into_iter().collect();
        let first = limit.wait(client.status()).await.ok_or_else(|| limit.silence())??;

        let ask = async |address: &String| {
            let result = ask_both_ways(client, limit, &first, address, asked.contains(address)).await;
            (address.clone(), result)
        };
        let known = &addresses_of_members(&first) | &asked;
        let mut results = join_all(known.iter().map(&ask)).await;

        // The connected agent may have slept while the members changed.
        let more = &addresses_of_members(latest(&first, &results)) - &known;
        results.extend(join_all(more.iter().map(&ask)).await);

        // A silent agent must not count twice, once by its address and once by a name that the user has given.
        let latest = latest(&first, &results).clone();
        let (health, silent_aliases) = join(
            ask_for_health(client, limit, health_sources(&latest, &results)),
            silent_aliases::find(&results, &latest.members, limit.remaining()),
        )
        .await;
        results.retain(|(address, result)| result.is_ok() || !silent_aliases.contains(address));

        let mut survey = Self { results, asked, latest: Some(latest), health, ..Self::default() };
        survey.remove_aliases();
        survey.discount_missing_voters();

        if survey.health.is_some() {
            let jobs = limit.wait_at_least(HEALTH_TIME_MIN, client.jobs("")).await;
            survey.jobs = Some(jobs.unwrap_or_else(|| Err(limit.silence())));
        }
        Ok(survey)
    }

    /// The agents that have no cluster yet. `None` if there is no such agent.
    async fn of_waiting_agents(connector: &Connector) -> Option<Self> {
        let builder = connector.builder()?.short_lived().connect_within(STATUS_TIMEOUT - CONNECT_TIMEOUT);
        let answer = |status| Answer { status, expiry: None, slowdowns: Vec::new(), is_direct: true };
        let statuses = builder.statuses().await.into_iter().flatten();
        let results: Vec<(String, StatusResult)> =
            statuses.map(|(address, result)| (address, result.map(answer))).collect();

        let wait = results.iter().find_map(|(_, result)| result.as_ref().err()?.waiting_for())?;
        let error = CliError::new("no agent is ready").because(wait);
        Some(Self { results, ..Self::failed(NotConnected { error, is_retryable: true }) })
    }
}

fn addresses_of_members(status: &StatusReport) -> BTreeSet<String> {
    status.members.iter().map(|member| member.address.clone()).collect()
}

/// The health according to the first of these agents that answers in time.
async fn ask_for_health(
    client: &Client,
    limit: TimeLimit<'_>,
    sources: Vec<&String>,
) -> Option<ClusterHealth> {
    let questions = sources
        .into_iter()
        .map(|address| limit.wait_at_least(HEALTH_TIME_MIN, client.cluster_health_at(address)));
    let mut answers = join_all(questions).await.into_iter().filter_map(|answer| answer?.ok());
    let mut health = answers.next()?;

    // Each agent knows only the other clusters that it has met itself.
    for other in answers {
        health.second_cluster = health.second_cluster.or(other.second_cluster);
        health.rival_generation = health.rival_generation.or(other.rival_generation);
    }
    Some(health)
}
