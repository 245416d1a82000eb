//! Queries about the cluster and its leases.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json,
    extract::{Query, State, rejection::QueryRejection},
    http::header,
    response::IntoResponse,
};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;

use super::{Problem, Shared, access::HttpCaller, json, whole_number};
use crate::{
    admission::{Class, Tenant, Ticket},
    rpc::{Call, ClusterHistory, Filter, Request, RequestError},
    runtime::clock,
    transport::open_files::{self, Room},
    types::{
        Name, Token,
        limits::{HTTP_ANSWER_BYTES, HTTP_WATCHES_MAX, HTTP_WORK_UNITS, PAGE_MAX, TTL_MAX},
    },
};

const LIST_COST: u32 = HTTP_WORK_UNITS / 2;
/// How long a request waits for its turn.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);

impl Shared {
    /// Waits until the agent may work on a request with this cost. Cancel-safe.
    pub(super) async fn admit_work(&self, class: Class, cost: u32) -> Result<Ticket<'_>, Problem> {
        let admitted = self.agent.admission().admit_work(Tenant::Http, class, cost, ADMISSION_TIMEOUT).await;
        Ok(admitted.map_err(RequestError::from)?)
    }

    /// Admits a watch, which keeps its connection for long.
    pub(super) fn admit_watch(&self, is_spare_connection: bool) -> Result<OwnedSemaphorePermit, Problem> {
        if lacks_open_files(is_spare_connection) {
            return Err(Problem::too_many(open_files::describe_shortage()));
        }
        self.watches.clone().try_acquire_owned().map_err(|_| {
            Problem::too_many(format!(
                "this agent has {HTTP_WATCHES_MAX} watches over HTTP, which is the limit; close one, or ask another agent"
            ))
        })
    }
}

/// Whether the process has too few open files for a request that keeps its connection for long.
pub(super) fn lacks_open_files(is_spare_connection: bool) -> bool {
    // The application's own server has no spare connections, but its files are those of the agent, too.
    is_spare_connection || Room::now() != Room::Plenty
}

/// How many leases or waiters with this metadata an answer can list. Metadata can be long, and a client may not read its answer, which then stays
/// in memory.
pub(super) fn count_fitting<'a>(metadata: impl IntoIterator<Item = &'a Bytes>) -> usize {
    /// A lease or waiter without metadata, with long names.
    const ROW_BYTES: usize = 1_024;
    /// In JSON, a control character takes six bytes.
    const ESCAPED_BYTES: usize = 6;
    let sizes = metadata.into_iter().map(|metadata| ROW_BYTES + ESCAPED_BYTES * metadata.len());
    let totals = sizes.scan(0, |total, size| {
        *total += size;
        Some(*total)
    });
    totals.take_while(|total| *total <= HTTP_ANSWER_BYTES).count()
}

/// The OpenAPI document, with the shortest ttl of this cluster.
pub(super) async fn openapi(State(shared): State<Arc<Shared>>) -> impl IntoResponse {
    let ttl_range = |min: u64| format!(r#""minimum": {min}, "maximum": {}"#, json::milliseconds(TTL_MAX));
    let ttl_min = json::milliseconds(shared.agent.timing().ttl_min());
    let document = include_str!("openapi.json").replace(&ttl_range(1), &ttl_range(ttl_min));
    ([(header::CONTENT_TYPE, "application/json")], document)
}

pub(super) async fn status(State(shared): State<Arc<Shared>>) -> Json<Value> {
    let health = shared.agent.cluster_health().await.ok();
    let mut status = json::status_with_health(&shared.agent.status(), health.as_ref());
    status["members"] = shared.agent.known_members().iter().map(json::member_status).collect();
    status["slowdowns"] = shared.agent.slowdowns().iter().map(json::slowdown).collect();
    Json(status)
}

pub(super) async fn members(State(shared): State<Arc<Shared>>) -> Result<Json<Value>, Problem> {
    let _work = shared.admit_work(Class::Query, 1).await?;
    let members = shared.agent.members().await?;
    let health = shared.agent.cluster_health().await.ok();
    let members = members.iter().map(|member| json::member_with_zone(member, health.as_ref()));
    Ok(Json(json!({ "members": members.collect::<Value>() })))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HolderQuery {
    name: String,
}

/// The holders, the queue and the lock delay of a name.
pub(super) async fn holder(
    State(shared): State<Arc<Shared>>,
    Extension(caller): Extension<HttpCaller>,
    query: Result<Query<HolderQuery>, QueryRejection>,
) -> Result<Json<Value>, Problem> {
    let Query(query) = query.map_err(Problem::invalid)?;
    let name = Name::new(&query.name).map_err(Problem::invalid)?;
    caller.check(&Request::NameReport { name, with_expiry: false })?;
    let _work = shared.admit_work(Class::Query, LIST_COST).await?;
    let mut report = shared.agent.inspect(&query.name).await?;
    report.holders.truncate(count_fitting(report.holders.iter().map(|holder| &holder.metadata)));
    // A queue is listed in full, as its callers expect. So the metadata is left out where it doesn't fit.
    let fitting = count_fitting(report.waiters.iter().map(|waiter| &waiter.metadata));
    report.waiters.iter_mut().skip(fitting).for_each(|waiter| waiter.metadata.clear());
    let mut answer = json::name(&report);
    for waiter in answer["queue"].as_array_mut().into_iter().flatten().skip(fitting) {
        waiter["metadata"] = Value::Null;
    }
    Ok(Json(answer))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TokenQuery {
    name: String,
    token: String,
}

/// Whether an unrevoked lease with a token covers a name.
pub(super) async fn is_current(
    State(shared): State<Arc<Shared>>,
    Extension(caller): Extension<HttpCaller>,
    query: Result<Query<TokenQuery>, QueryRejection>,
) -> Result<impl IntoResponse, Problem> {
    let Query(query) = query.map_err(Problem::invalid)?;
    let name = Name::new(&query.name).map_err(Problem::invalid)?;
    caller.check(&Request::NameReport { name, with_expiry: false })?;
    let token = query.token.parse().map(Token::new).map_err(|_| {
        Problem::invalid("`token` must be a fencing token: a decimal number of at most 64 bits")
    })?;
    let _work = shared.admit_work(Class::Query, 1).await?;
    let is_current = shared.agent.is_current(&query.name, token).await?;
    // An answer from the cache of a proxy would not be linearizable.
    Ok(([(header::CACHE_CONTROL, "no-store")], Json(json!({ "current": is_current }))))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ListQuery {
    #[serde(default)]
    prefix: String,
    /// The `next` of the page before.
    after: Option<String>,
    #[serde(default, deserialize_with = "whole_number::in_query")]
    limit: Option<u64>,
}

impl ListQuery {
    /// Checks the query and the caller's permission. Returns the name and the number after which the page begins.
    fn check(&self, caller: &HttpCaller) -> Result<Option<(Name, u64)>, Problem> {
        caller.check(&Request::Leases {
            prefix: self.prefix.clone(),
            after: None,
            limit: 0,
            with_expiry: false,
        })?;
        if self.limit == Some(0) {
            return Err(Problem::invalid("`limit` must be at least 1"));
        }
        let invalid = || Problem::invalid("`after` must be the `next` of another answer");
        self.after.as_deref().map(|after| parse_position(after).ok_or_else(invalid)).transpose()
    }
}

/// A page of the leases.
pub(super) async fn leases(
    State(shared): State<Arc<Shared>>,
    Extension(caller): Extension<HttpCaller>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Json<Value>, Problem> {
    let Query(query) = query.map_err(Problem::invalid)?;
    let after = query.check(&caller)?;
    let _work = shared.admit_work(Class::Query, LIST_COST).await?;
    let after = after.as_ref().map(|(name, token)| (name, Token::new(*token)));
    let (mut leases, more) = shared.agent.leases(&query.prefix, after, page_size(query.limit)).await?;
    let fitting = count_fitting(leases.iter().map(|(_, holder)| &holder.metadata));
    let has_more = more || fitting < leases.len();
    leases.truncate(fitting);
    let last = leases.last().filter(|_| has_more);
    Ok(Json(json!({
        "leases": leases.iter().map(|(name, holder)| json::lease(name, holder)).collect::<Value>(),
        "next": last.map(|(name, holder)| format!("{}:{name}", holder.token)),
    })))
}

/// A page of the waiters.
pub(super) async fn waiters(
    State(shared): State<Arc<Shared>>,
    Extension(caller): Extension<HttpCaller>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Json<Value>, Problem> {
    let Query(query) = query.map_err(Problem::invalid)?;
    let after = query.check(&caller)?;
    let _work = shared.admit_work(Class::Query, LIST_COST).await?;
    let after = after.as_ref().map(|(name, queued_at)| (name, *queued_at));
    let (mut waiters, more) = shared.agent.waiters(&query.prefix, after, page_size(query.limit)).await?;
    let fitting = count_fitting(waiters.iter().map(|(_, waiter)| &waiter.metadata));
    let has_more = more || fitting < waiters.len();
    waiters.truncate(fitting);
    let last = waiters.last().filter(|_| has_more);
    Ok(Json(json!({
        "waiters": waiters.iter().map(|(name, waiter)| json::waiter(name, waiter)).collect::<Value>(),
        "next": last.map(|(name, waiter)| format!("{}:{name}", waiter.queued_at)),
    })))
}

/// A page of the scheduled jobs.
pub(super) async fn jobs(
    State(shared): State<Arc<Shared>>,
    Extension(caller): Extension<HttpCaller>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Json<Value>, Problem> {
    let Query(query) = query.map_err(Problem::invalid)?;
    let after = query.check(&caller)?.map(|(name, _)| name);
    let _work = shared.admit_work(Class::Query, LIST_COST).await?;
    let (jobs, more) = shared.agent.jobs_page(&query.prefix, after, page_size(query.limit)).await?;

    // A position has the same form in all lists, although a job needs no number.
    let next = if more { jobs.last().map(|job| format!("0:{}", job.name)) } else { None };
    Ok(Json(json!({ "jobs": jobs.iter().map(json::job).collect::<Value>(), "next": next })))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HistoryQuery {
    name: Option<String>,
    #[serde(default)]
    prefix: String,
    #[serde(default, deserialize_with = "whole_number::in_query")]
    within_ms: Option<u64>,
    #[serde(default, deserialize_with = "whole_number::in_query")]
    limit: Option<u64>,
}

/// The latest events that the members know, in order. Works without a majority, too.
pub(super) async fn history(
    State(shared): State<Arc<Shared>>,
    Extension(caller): Extension<HttpCaller>,
    query: Result<Query<HistoryQuery>, QueryRejection>,
) -> Result<Json<Value>, Problem> {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    let Query(query) = query.map_err(Problem::invalid)?;
    let filter = name_or_prefix(query.name.as_deref(), &query.prefix)?;
    let since_unix_ms = clock::wall_unix_ms().saturating_sub(query.within_ms.unwrap_or(DAY_MS));
    let call = Call::history(filter, since_unix_ms);
    caller.check(call.request())?;
    let _work = shared.admit_work(Class::Query, LIST_COST).await?;
    let ClusterHistory { mut events, more, silent } = shared.agent.history(&call).await?;
    let left_out = events.len().saturating_sub(page_size(query.limit));
    events.drain(..left_out);
    Ok(Json(json!({
        "events": events.iter().map(json::past_event).collect::<Value>(),
        "complete": !more && left_out == 0,
        "silent": silent.into_iter().map(|(member, _)| member.agent).collect::<Value>(),
    })))
}

fn page_size(limit: Option<u64>) -> usize {
    limit.and_then(|limit| usize::try_from(limit).ok()).map_or(PAGE_MAX, |limit| limit.min(PAGE_MAX))
}

/// The filter of a query with either a name or a prefix.
pub(super) fn name_or_prefix(name: Option<&str>, prefix: &str) -> Result<Filter, Problem> {
    match name {
        Some(_) if !prefix.is_empty() => Err(Problem::invalid("use either `name` or `prefix`")),
        Some(name) => Name::new(name).map(Filter::Name).map_err(Problem::invalid),
        None => Filter::prefix(prefix).map_err(Problem::invalid),
    }
}

/// A position in a list: `TOKEN:NAME` for a lease, and `QUEUED_AT:NAME` for a waiter.
pub(super) fn parse_position(text: &str) -> Option<(Name, u64)> {
    let (number, name) = text.split_once(':')?;
    Some((Name::new(name).ok()?, whole_number::parse(number)?))
}
