//! `status --wait`: asks the agents again and again, until the cluster is ready for the next restart or replacement.

use std::time::Duration;

use futures_util::future::join_all;
use leasehold::{
    Client,
    diagnostics::{Diagnose as _, Diagnostic},
    errors::ReadError,
    leases::look_alike::escape,
    members::{ClusterHealth, NodeId},
    time::{Clock as _, SystemClock},
};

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
            None => {
                return (survey, Err(CliError::new(format!("not ready within {limit:?}")).because(obstacle)));
            }
        }
    }
}

/// The error says what is still missing.
async fn look(connector: &Connector) -> (Survey, Result<(), Diagnostic>) {
    let mut readiness = Ok(());
    let survey =
        Survey::take(connector, async |client, survey| readiness = check(connector, client, survey).await)
            .await;
    let readiness = survey.failure.as_ref().map_or(readiness, |failure| Err(failure.error.diagnostic()));
    (survey, readiness)
}

async fn check(connector: &Connector, client: &Client, survey: &Survey) -> Result<(), Diagnostic> {
    check_health(survey).map_err(|error| error.diagnostic())?;
    check_voters(survey.health.as_ref().ok_or_else(|| summary::answer(survey).diagnostic())?)?;
    check_rows(survey)?;
    let given = match connector.uses_lan() {
        true => [client.addresses(), &awake_peers(survey)?].concat(),
        false => client.hosts(),
    };
    join_all(given.iter().map(|address| check_member(client, survey, address))).await.into_iter().collect()
}

/// mDNS also lists peers that have gone to sleep. Fails if a peer is still starting.
fn awake_peers(survey: &Survey) -> Result<Vec<String>, Diagnostic> {
    let awake = survey.results.iter().filter_map(|(address, result)| match result {
        Ok(answer) => answer.is_direct.then(|| Ok(address.clone())),
        Err(error) => error
            .waiting_for()
            .map(|wait| Err(Diagnostic::of(format!("{address} is starting")).because(wait))),
    });
    awake.collect()
}

fn check_voters(health: &ClusterHealth) -> Result<(), Diagnostic> {
    let ClusterHealth { voters, caught_up_voters, .. } = *health;
    if let Some(left) = health.grants_in {
        Err(summary::describe_wait(left).diagnostic())
    } else if let Some(expected) = health.expected_voters.filter(|expected| voters < *expected) {
        Err(Diagnostic::of(format!(
            "the cluster has {voters} of the {expected} voters that --expect or --voters-min implies"
        ))
        .help("start more agents"))
    } else if caught_up_voters < voters {
        Err(Diagnostic::of(format!(
            "only {caught_up_voters} of the {voters} voters answer and have caught up"
        ))
        .help("see `leasehold members`"))
    } else if health.is_changing {
        Err(CHANGING.diagnostic())
    } else {
        Ok(())
    }
}

/// The rows are what the command prints, and they are older than the health.
fn check_rows(survey: &Survey) -> Result<(), Diagnostic> {
    match survey.members().find(|member| member.voter && lacks_quorum(survey, member.node)) {
        Some(voter) => Err(Diagnostic::of(format!("the voter {} has no quorum yet", escape(&voter.agent)))
            .help("see its log")),
        None => Ok(()),
    }
}

fn lacks_quorum(survey: &Survey, node: NodeId) -> bool {
    statuses(&survey.results).any(|(_, row)| row.node == node && !row.has_quorum)
}

async fn check_member(client: &Client, survey: &Survey, address: &str) -> Result<(), Diagnostic> {
    let describe = |error: ReadError| {
        Diagnostic::of(format!("{address} doesn't answer as a ready member")).because(error)
    };
    let status = client.status_of(address).await.map_err(describe)?;
    let is_member = survey.members().any(|member| member.node == status.node);
    if !status.is_healthy() || !is_member || lacks_quorum(survey, status.node) {
        return Err(Diagnostic::of(format!("{address} has not joined and caught up yet")).help("see its log"));
    }
    // Only the agent itself knows whether it still starts, or stops.
    match client.cluster_health_at(address).await.map_err(describe)?.is_changing {
        true => Err(Diagnostic::of(format!("{address} is starting or stopping, or {CHANGING}"))),
        false => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use leasehold::{
        members::{ClusterId, MemberRole, StatusReport},
        settings::Timing,
    };
    use serde_json::json;

    use super::*;
    use crate::commands::status::survey::Answer;

    /// Node 1 and node 2 vote, and node 3 is a learner.
    pub(crate) fn status(node: u64, has_quorum: bool) -> StatusReport {
        let member = |node: u64| {
            json!({
                "node": NodeId::from_bits(node), "agent": format!("agent-{node}"),
                "address": format!("host-{node}:7100"), "voter": node < 3,
            })
        };
        let own = member(node);
        let status = json!({
            "agent": own["agent"], "node": own["node"], "address": own["address"], "members": ([1, 2, 3].map(member)),
            "cluster": ClusterId::from_bits(1), "role": MemberRole::Follower, "term": 1, "leader": null, "has_quorum": has_quorum,
            "applied": 1, "behind": 0, "leases": 0, "waiters": 0, "memory_used": 0, "memory_budget": 0,
            "version": "", "format_version": 5, "durable": true, "timing": Timing::default(), "stopped": null,
        });
        serde_json::from_value(status).unwrap()
    }

    fn survey_with_one_row_without_quorum(node: u64) -> Survey {
        let result = |row: u64| {
            let status = status(row, row != node);
            (
                status.address.clone(),
                Ok(Answer { status, expiry: None, slowdowns: Vec::new(), is_direct: true }),
            )
        };
        Survey { results: (1..=3).map(result).collect(), latest: Some(status(1, true)), ..Survey::default() }
    }

    #[test]
    fn every_voter_needs_a_row_with_a_quorum_although_its_address_was_not_given() {
        let obstacle = check_rows(&survey_with_one_row_without_quorum(2)).unwrap_err().to_string();
        assert!(obstacle.contains("agent-2"), "{obstacle}");
        assert_eq!(check_rows(&survey_with_one_row_without_quorum(3)), Ok(()));
    }
}
