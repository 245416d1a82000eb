//! `/`: a page for people, which shows what the other paths answer.
//!
//! | section | shows |
//! | --- | --- |
//! | the first line | whether the cluster grants, and how many more failures it survives |
//! | Members | each agent; those that the leader doesn't hear come first; without a quorum, the voters that must return |
//! | Jobs | each scheduled job with its last run; those that have failed or are overdue come first |
//! | Contended | the leases that have waiters, the longest queue first, and free names that a waiter needs |
//! | Shard groups | the workers of each group, their numbers of shards, the shards without an owner, and the shards and workers that keep failing |
//! | Leases | the leases outside of shard groups, with one row for a set; a click on a name shows its queue |
//! | Timeline, Events | who held each name, and when; a failed job and an expired or revoked lease are red |
//!
//! The page sums up sets and shard groups in the browser. Rejected: a route for that, which would be public for ever, and would
//! scan the table for each viewer.

use axum::{
    http::header,
    response::{Html, IntoResponse},
};

/// The scripts are part of the page, so it needs no further paths.
const PAGE: &str = concat!(
    include_str!("page.html"),
    "<script>\n\"use strict\";\n",
    include_str!("text.js"),
    include_str!("overview.js"),
    include_str!("update.js"),
    include_str!("tables.js"),
    include_str!("jobs.js"),
    include_str!("timeline.js"),
    include_str!("refresh.js"),
    "</script>\n",
);

pub(super) async fn page() -> impl IntoResponse {
    // The page loads nothing from elsewhere, and no other page can embed it.
    const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data:; \
                          connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
    ([(header::CONTENT_SECURITY_POLICY, POLICY)], Html(PAGE))
}
