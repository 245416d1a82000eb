//! `/`: a page for people, which shows what the other paths answer.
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
    include_str!("tables.js"),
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
