//! `/livez`, `/readyz` and `/metrics`: for probes and for Prometheus.

use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

use axum::{
    Extension,
    extract::{RawQuery, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};

use futures_util::FutureExt as _;

use super::{Problem, Shared, access::HttpCaller, job_gauges};
use crate::{
    metrics,
    rpc::{MemberRole, Request, Slowdown, StatusReport},
    runtime::{self, clock},
};

/// How long a request for metrics waits for the list of members.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the agent runs. If not, only a new start helps. An agent that waits for others, or that has lost a cluster in
/// memory and forms a new one, runs.
pub(super) async fn livez(State(shared): State<Arc<Shared>>) -> Response {
    let stopped = shared.agent.stopped().now_or_never();
    answer(stopped.map(|reason| format!("the agent has stopped: {reason}")), &[])
}

/// Whether the agent can serve. It can with a slow part, also with its own disk hanging.
///
/// With `?rollout`, it is enough that the agent allows a rollout.
pub(super) async fn readyz(State(shared): State<Arc<Shared>>, RawQuery(query): RawQuery) -> Response {
    let query = query.unwrap_or_default();
    let is_for_rollout = query.split('&').any(|parameter| parameter.split('=').next() == Some("rollout"));
    if is_for_rollout && shared.agent.allows_rollout() {
        return answer(None, &shared.agent.slowdowns());
    }

    let expires = shared.agent.security().certificate_expires();
    let has_expired = expires.is_some_and(|expires| expires < clock::wall_now().timestamp());
    let fault = shared.agent.waiting_for().or_else(|| find_fault(&shared.agent.status()));
    let fault = fault.map(|fault| match has_expired {
        true => "this agent's certificate has expired, so the others refuse it; issue a new one with `leasehold certs \
                 issue`, and replace the files"
            .to_owned(),
        false => fault,
    });
    answer(fault, &shared.agent.slowdowns())
}

/// Why the agent can't serve. `None` if it is [healthy](StatusReport::is_healthy).
fn find_fault(status: &StatusReport) -> Option<String> {
    if status.is_healthy() {
        return None;
    }
    Some(match &status.stopped {
        Some(reason) => format!("the agent has stopped: {reason}"),
        None if !status.has_quorum => "no majority of the voters is connected; start the \
             missing agents with their data, or check the network between them"
            .to_owned(),
        None => format!("the agent lacks {} log entries; wait until it has caught up", status.behind),
    })
}

fn answer(fault: Option<String>, slowdowns: &[Slowdown]) -> Response {
    let slow: String = slowdowns.iter().map(|slowdown| format!("{slowdown}\n")).collect();
    match fault {
        None => format!("ok\n{slow}").into_response(),
        Some(fault) => (StatusCode::SERVICE_UNAVAILABLE, format!("{fault}\n{slow}")).into_response(),
    }
}

/// The metrics of this process.
pub(super) async fn metrics(
    State(shared): State<Arc<Shared>>,
    Extension(caller): Extension<HttpCaller>,
) -> Result<Response, Problem> {
    let Some(render) = &shared.metrics else {
        return Err(Problem::not_found("this program exports no metrics; set HttpApi::metrics"));
    };
    let status = shared.agent.status();
    let silent_members = match status.role {
        MemberRole::Leader => shared.count_silent_members(&status).await,
        _ => 0,
    };
    shared.queues.lock().unwrap_or_else(PoisonError::into_inner).report(&shared.agent, status.applied);
    let measuring = shared.measuring_disk.acquire().await;
    let disk_usage = shared.agent.disk_usage().await;
    drop(measuring);
    metrics::record_status(
        &status,
        silent_members,
        shared.agent.shortest_remaining(),
        disk_usage,
        shared.agent.security().certificate_expires(),
    );
    metrics::record_health(&status.agent, shared.agent.cluster_health().await.ok().as_ref());
    shared.report_slowdowns();

    // In a replica that is cut off or behind, every job would become overdue.
    let mut text = String::new();
    if status.is_healthy() {
        let mut jobs = shared.agent.jobs_local();
        jobs.retain(|job| caller.check(&Request::Holder { name: job.name.clone() }).is_ok());
        text = job_gauges::render(&jobs);
    }
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text + &render()).into_response())
}

impl Shared {
    /// A gauge can't be removed, so those of the parts that have recovered become zero.
    fn report_slowdowns(&self) {
        let mut reported = runtime::lock(&self.slowdowns);
        let present = self.agent.slowdowns();
        let recovered = reported.iter().filter(|old| !present.iter().any(|new| new.is_same_part(old)));
        recovered.for_each(|slowdown| metrics::record_slowdown(slowdown, false));
        present.iter().for_each(|slowdown| metrics::record_slowdown(slowdown, true));
        *reported = present;
    }

    /// The members that the leader has not heard for a while. Only for the leader, which needs no network to answer.
    async fn count_silent_members(&self, status: &StatusReport) -> usize {
        let members = runtime::timeout(MEMBERS_TIMEOUT, self.agent.members()).await;
        let members = members.ok().and_then(Result::ok).unwrap_or_default();
        members.iter().filter(|member| !member.is_reachable(&status.timing)).count()
    }
}
