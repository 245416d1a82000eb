//! `status --wait`: asks the agents again and again, until the cluster is ready for the next restart or replacement.

use std::time::Duration;

use futures_util::future::join_all;
use leasehold::{Client, Clock as _, ReadError, SystemClock, members::ClusterHealth};

use super::{
    check_health, summary,
    survey::{Survey, statuses},
};
use crate::{connect::Connector, error::CliError, runtime};

const PAUSE: Duration = Duration::from_millis(250);
const CHANGING: &str = "a change of the voters is under way, or may be due";

/// Returns the last survey, and the result of the command. The first survey always has its usual time.
pub(super) async fn until_ready(connector: &Connector, limit: Duration) -> (Survey, Result<(), CliError>) {
    let start = SystemClock.now();
    let mut last = look(connector).await;
    loop {
        let (mut survey, readiness) = last;
        let Err(obstacle) = readiness else { return (survey, Ok(())) };
        if let Some(failure) = survey.failure.take_if(|failure| !failure.is_retryable) {
            return (survey, Err(failure.error));
        }
        let again = async {
            runtime::sleep(PAUSE).await;
            look(connector).await
        };
        match runtime::timeout(limit.saturating_sub(SystemClock.now().since(start)), again).await {
            Some(next) => last = next,
            None => return (survey, Err(CliError::new(format!("not ready within {limit:?}: {obstacle}")))),
        }
    }
}

/// The error says what is still missing.
async fn look(connector: &Connector) -> (Survey, Result<(), String>) {
    let mut readiness = Ok(());
    let survey =
        Survey::take(connector, async |client, survey| readiness = check(connector, client, survey).await)
            .await;
    let readiness =
        survey.failure.as_ref().map_or(readiness, |failure| Err(failure.error.message().to_owned()));
    (survey, readiness)
}

async fn check(connector: &Connector, client: &Client, survey: &Survey) -> Result<(), String> {
    check_health(survey).map_err(|error| error.message().to_owned())?;
    check_voters(survey.health.as_ref().ok_or_else(|| summary::answer(survey))?)?;
    let given = match connector.uses_lan() {
        true => [client.addresses(), &awake_peers(survey)?].concat(),
        false => client.hosts(),
    };
    join_all(given.iter().map(|address| check_member(client, survey, address))).await.into_iter().collect()
}

/// mDNS also lists peers that have gone to sleep. Fails if a peer is still starting.
fn awake_peers(survey: &Survey) -> Result<Vec<String>, String> {
    let awake = survey.results.iter().filter_map(|(address, result)| match result {
        Ok(answer) => answer.is_direct.then(|| Ok(address.clone())),
        Err(error) => error.waiting_for().map(|wait| Err(format!("{address} is starting: {wait}"))),
    });
    awake.collect()
}

fn check_voters(health: &ClusterHealth) -> Result<(), String> {
    let ClusterHealth { voters, caught_up_voters, .. } = *health;
    if let Some(left) = health.grants_in {
        Err(summary::describe_wait(left))
    } else if let Some(expected) = health.expected_voters.filter(|expected| voters < *expected) {
        Err(format!(
            "the cluster has {voters} of the {expected} voters that --expect or --voters-min implies; start more agents"
        ))
    } else if caught_up_voters < voters {
        Err(format!(
            "only {caught_up_voters} of the {voters} voters answer and have caught up; see `leasehold members`"
        ))
    } else if health.is_changing {
        Err(CHANGING.to_owned())
    } else {
        Ok(())
    }
}

async fn check_member(client: &Client, survey: &Survey, address: &str) -> Result<(), String> {
    let describe = |error: ReadError| format!("{address} doesn't answer as a ready member: {error}");
    let status = client.status_of(address).await.map_err(describe)?;
    // The survey is what the command prints.
    let had_no_quorum = statuses(&survey.results).any(|(_, row)| row.node == status.node && !row.has_quorum);
    if !status.is_healthy() || had_no_quorum || !survey.members().any(|member| member.node == status.node) {
        return Err(format!("{address} has not joined and caught up yet; see its log"));
    }
    // Only the agent itself knows whether it still starts, or stops.
    match client.cluster_health_at(address).await.map_err(describe)?.is_changing {
        true => Err(format!("{address} is starting or stopping, or {CHANGING}")),
        false => Ok(()),
    }
}
