//! `/v1/watch`: the changes of leases, as server-sent events.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Extension,
    extract::{Query, State, rejection::QueryRejection},
    http::HeaderMap,
    response::{
        IntoResponse, Sse,
        sse::{Event, KeepAlive},
    },
};
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;

use super::{
    Problem, Shared,
    access::HttpCaller,
    json,
    listener::SpareConnection,
    queries::{count_fitting, name_or_prefix},
    whole_number,
};
use crate::{
    lease::Watch,
    rpc::{ChangeKind, Request},
    runtime::{Either, select2},
};

/// Proxies close a connection that is silent for a minute or so.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The header with which a browser continues after the last event that it has received.
const LAST_EVENT_ID: &str = "last-event-id";
/// By default, nginx passes an answer on only when its buffer is full.
const NO_BUFFERING: (&str, &str) = ("x-accel-buffering", "no");

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WatchQuery {
    name: Option<String>,
    #[serde(default)]
    prefix: String,
    #[serde(default, deserialize_with = "whole_number::in_query")]
    since: Option<u64>,
    /// Whether to report the current leases first.
    #[serde(default)]
    current: bool,
}

pub(super) async fn watch(
    State(shared): State<Arc<Shared>>,
    Extension(caller): Extension<HttpCaller>,
    spare: Option<Extension<SpareConnection>>,
    headers: HeaderMap,
    query: Result<Query<WatchQuery>, QueryRejection>,
) -> Result<impl IntoResponse, Problem> {
    let Query(query) = query.map_err(Problem::invalid)?;
    if query.since.is_some() && query.current {
        return Err(Problem::invalid("use either `since` or `current`"));
    }
    let filter = name_or_prefix(query.name.as_deref(), &query.prefix)?;
    caller.check(&Request::Watch { filter, after: None, timeout_ms: 0 })?;
    let slot = shared.admit_watch(spare.is_some())?;
    let watch = match &query.name {
        Some(name) => shared.agent.watch(name).await?,
        None => shared.agent.watch_prefix(&query.prefix).await?,
    };
    let last_event_id = headers.get(LAST_EVENT_ID).and_then(|id| whole_number::parse(id.to_str().ok()?));
    let watch = match last_event_id.or(query.since) {
        Some(index) => watch.since(index),
        None if query.current => watch.with_current_leases(),
        None => watch,
    };
    // An id without data is no event, but the caller continues after it if the connection is lost before the first one.
    // The current leases have an id of their own: an earlier one would make the caller continue without them.
    let start = watch.start_index().map(|index| Ok(Event::default().id(index.to_string())));
    let permissions = shared.agent.security().permissions.clone();
    let present = permissions.get();
    // The caller watches again, and may no longer be permitted to.
    let ended = Box::pin(async move { permissions.until(|permissions| *permissions != *present).await });
    let events = stream::unfold((watch, slot, ended), async |(mut watch, slot, mut ended)| {
        match select2(next_event(&mut watch), &mut ended).await {
            Either::First(event) => Some((Ok::<_, Infallible>(event?), (watch, slot, ended))),
            Either::Second(()) => None,
        }
    });
    let events = Sse::new(stream::iter(start).chain(events));
    Ok(([NO_BUFFERING], events.keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL))))
}

/// The next change. `None` when the agent has stopped.
async fn next_event(watch: &mut Watch) -> Option<Event> {
    let mut change = watch.next().await?;
    if let ChangeKind::CurrentLeases { leases, complete, .. } = &mut change.kind {
        let fitting = count_fitting(leases.iter().map(|(_, holder)| &holder.metadata));
        *complete &= fitting == leases.len();
        leases.truncate(fitting);
    }
    // One log entry can cause several changes. A watcher continues after an entry, so only its last change has the id.
    let is_last = watch.next_index() != Some(change.index);
    let event = if is_last { Event::default().id(change.index.to_string()) } else { Event::default() };
    Some(event.data(json::change(&change).to_string()))
}
