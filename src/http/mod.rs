//! An HTTP interface for an agent (feature `http`): leases for programs in any language, health checks and metrics.
//!
//! [`HttpApi::router`] is a router to mount into your own [axum](https://docs.rs/axum) server.
//! [`HttpApi::listen`] opens a port of its own, as `leasehold agent --http` does.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let network = leasehold::settings::InProcessNetwork::new(1);
//! # let agent = leasehold::Agent::builder("agent-a").listen("127.0.0.1:7101").founders(["127.0.0.1:7101"])
//! #     .network(&network).start().await?;
//! use leasehold::http::HttpApi;
//!
//! let listener = HttpApi::new(&agent).token("a-long-random-secret").listen("127.0.0.1:0").await?;
//! println!("http://{}/v1/leases", listener.address());
//!
//! // The port answers only while this task runs.
//! let server = tokio::spawn(listener.run());
//! # server.abort(); agent.shutdown().await; Ok(()) }
//! ```
//!
//! The [user guide](crate::guide::http) shows how to use leases over HTTP, and `GET /v1/openapi.json` describes every
//! request. [HTTP access](crate::operations::tls#http-access) says who may send which request.
//!
//! # Paths
//!
//! | path | does |
//! | --- | --- |
//! | `/v1/acquire`, `/v1/renew`, `/v1/release` | acquires, renews and releases a lease |
//! | `/v1/leases?prefix=orders/`, `/v1/holder?name=orders` | lists leases; shows the holders and the queue of a name |
//! | `/v1/waiters?prefix=orders/` | lists waiters, also those for free names |
//! | `/v1/jobs?prefix=billing/` | lists scheduled jobs, and says which have failed or are overdue |
//! | `/v1/is-current?name=orders&token=7` | tells whether a fencing token is still current |
//! | `/v1/history?name=orders` | shows what happened to a name, and when |
//! | `/v1/watch?prefix=orders/` | reports each change, as server-sent events |
//! | `/v1/status`, `/v1/members` | shows the agent and how safe its cluster is, and the members of the cluster |
//! | `/v1/openapi.json` | describes all requests and answers, with the limits of each field |
//! | `/livez`, `/readyz`, `/metrics`, `/` | the health probes, the metrics and the dashboard, for [monitoring](crate::operations::monitoring) |
//!
//! # Limits
//!
//! | limit | value |
//! | --- | --- |
//! | connections, besides those of waiting acquires | 256 |
//! | watches | 128; they also need [open files](crate::operations::configuration#open-files) |
//! | waiting acquires | only the open files limit them |
//! | header, body | 16 KiB, 512 KiB |
//! | time for the header, and for the body | 10 s |
//! | `wait_ms` of an acquire | 30 s; more counts as 30 s |
//! | `limit` of a list | 1,000; more counts as 1,000 |
//!
//! # Errors
//!
//! An error is a problem object ([RFC 9457](https://www.rfc-editor.org/rfc/rfc9457)). Its `type` leads to this table. Its
//! `effect` tells whether the request may have changed something: `none` or `unknown`.
//!
//! | problem | status | effect | what to do |
//! | --- | --- | --- | --- |
//! | <a id="invalid"></a>`invalid` | 400 | none | correct the request |
//! | <a id="unauthorized"></a>`unauthorized` | 401 | none | send the right bearer token, or use a certificate of the cluster |
//! | <a id="forbidden"></a>`forbidden` | 403 | none | follow the `detail` |
//! | <a id="not-found"></a>`not-found` | 404 | none | correct the path |
//! | <a id="held"></a>`held` | 409 | none | try again later with a new lease id, or wait (`wait_ms`) |
//! | <a id="already-ran"></a>`already-ran` | 409 | none | nothing, unless `last_run.failed` is true: then the job's work is not done |
//! | <a id="missed"></a>`missed` | 409 | none | report that you have not run the slot; `detail` says why, and whether it may have run |
//! | <a id="ended"></a>`ended` | 410 | none | stop using the lease; acquire another one with a new lease id |
//! | <a id="too-large"></a>`too-large` | 413 | none | send less |
//! | <a id="refused"></a>`refused` | 422 | none | follow the `detail`; the same request will be refused again |
//! | <a id="waiting"></a>`waiting` | 423 | unknown | don't work yet; send the same request again within the ttl, to keep the `position` in the queue |
//! | <a id="too-many"></a>`too-many` | 429 | none | ask again after the seconds in `Retry-After`, or at another agent; an acquire has a `position` in the queue meanwhile, so its effect is `unknown` |
//! | <a id="unavailable"></a>`unavailable` | 503 | none | no leader answers, or the agent is overloaded; try again after the seconds in `Retry-After` |
//! | <a id="unknown"></a>`unknown` | 503 | unknown | send the same request again, with the same lease id |
//!
//! In the problem `held`, `holder.name` is the name that is in the way. If that name is free, but an earlier waiter needs it,
//! `holder.waiter_ahead` names the waiter, and the other fields describe the lease that it waits for. A cluster whose format version
//! is too old for several names answers such an acquire with `refused`.
//!
//! An error's `type` is a URL. Compare only the part after `#`, such as `held`, `waiting` or `ended`.
//!
//! # Other kinds of lease
//!
//! | for | add to the acquire |
//! | --- | --- |
//! | a shared lease | `"mode": "shared"` |
//! | a semaphore | `"mode": "permits", "permits": 4` |
//! | several names and subtrees, with one token | `names` and `subtrees` |
//! | the first free name | `any_of` instead of `name`; the answer has the granted `name` |
//! | a scheduled job | `cron` and `timezone`; the answer has the `slot`; if a wait has `ended`, ask again with its id as `unused_lease_id` |
//!
//! Give the job's `exit_code` to the release. Without one, the run has failed.
//!
//! A resource that can't keep a token can ask `/v1/is-current?name=orders&token=7`, with a reader's bearer token. The answer is
//! `{"current": true}` or `{"current": false}`, both with the status 200.
//!
//! # Many waiters
//!
//! Each waiting acquire keeps a connection, and only the agent's open files limit their number.
//! When those run short, an acquire that would have to wait gets the status 429, with its `position` in the queue. Send it
//! again after the seconds in `Retry-After`, or to another agent.
//!
//! # Dead waiters
//!
//! The agent renews a waiter while its request is open. Meanwhile it probes the connection with TCP keepalive, and drops
//! the request after 5 s without an answer. So if a machine dies with any number of waiters, they block the name for one
//! ttl and 5 s together. A living waiter that is cut off for that long gets no answer, so give each request a timeout.
//!
//! A proxy answers these probes itself. Behind one, and in your own server, each dead waiter can add a whole ttl until its
//! `wait_ms` is over. Turn TCP keepalive on there, or wait in steps of a few seconds.
//!
//! # Resuming a watch
//!
//! To resume at any agent, send the last `id` as the header `Last-Event-ID`. If the agent no longer has all later changes, you
//! get the current leases, with `"lagged": true`. If they don't fit into one event, it has `"complete": false`, and `/v1/leases`
//! lists them all.
//!
//! # Behind a proxy
//!
//! nginx passes each caller's bearer token on. If it asks for a password of its own, let it send a reader's bearer token
//! instead, with `proxy_set_header Authorization "Bearer TOKEN";`. Watches turn nginx's buffering off, and send a
//! keep-alive every 15 s.
//!
//! In a read without a bearer token, the header `Host` (`:authority` in HTTP/2) must be an IP address or `localhost`. In
//! your own server, `HttpApi::allow_host` permits other names.
//!
//! # Access
//!
//! | the caller connects | protocol | credentials | `/metrics` |
//! | --- | --- | --- | --- |
//! | to a port on loopback | HTTP | a bearer token | open |
//! | from and to localhost, as through a port-forward, and the agent has only a secret | HTTP | a bearer token | open |
//! | in any other way | HTTPS | a bearer token or certificate | needs them, too |
//!
//! `--danger-open-reads` lets the callers of the first two rows read everything without credentials.
//!
//! In your own server, mount `HttpApi::new(&agent).token(token).router()`. The router knows callers on loopback by axum's
//! `ConnectInfo<SocketAddr>`, and `protect_reads` closes `/metrics` for them, too. `danger_open_reads` lets every caller
//! read, which suits a server with a login of its own.
//!
//! A browser asks for a password: enter a bearer token and any user name, which permits only reading. A browser can't
//! verify an agent that has a secret, so use a port-forward in an untrusted network. Agents refuse web pages of other
//! origins.
//!
//! # Dashboard
//!
//! Click a name to see its queue, and whether a revocation can kill its holder. The dashboard loads 10,000 names at a time,
//! and shows only the shard groups among them.

mod access;
mod connections;
#[cfg(feature = "test-support")]
#[path = "tests/fuzz.rs"]
pub(crate) mod fuzz;
mod health;
mod job_gauges;
pub mod json;
mod leases;
mod listener;
mod page;
mod problem;
mod queries;
mod queues;
mod request_body;
#[doc(hidden)]
pub mod values;
mod watch;
mod whole_number;

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use axum::{
    Router, middleware,
    routing::{MethodRouter, get, post},
};
use tokio::sync::Semaphore;

pub use self::listener::{HttpError, HttpListener};
use self::{
    access::{AccessRules, Reads},
    problem::Problem,
    queues::QueueHistory,
};
use crate::{
    agent::Agent,
    runtime,
    types::{NodeId, limits::HTTP_WATCHES_MAX},
};

/// Returns the metrics of this process as text.
type RenderMetrics = Arc<dyn Fn() -> String + Send + Sync>;

/// The HTTP interface of an agent, with its settings.
///
/// | setting | default | |
/// | --- | --- | --- |
/// | [`token`](Self::token) | none: only the probes and `/metrics` answer | the bearer token |
/// | [`protect_reads`](Self::protect_reads) | `/metrics` is open on this machine | closes that, too |
/// | [`danger_open_reads`](Self::danger_open_reads) | reads need credentials | lets others read |
/// | [`allow_host`](Self::allow_host) | IP addresses and `localhost` | a name under which browsers may reach it |
/// | [`metrics`](Self::metrics) | none | the content of `/metrics` |
/// | [`danger_plaintext`](Self::danger_plaintext) | loopback only | listens on other addresses without certificates |
///
/// The [permissions](crate::Agent::set_permissions) of the agent apply here, too, and can have more bearer tokens.
///
/// It keeps a clone of the agent. So shut the agent down, instead of dropping it.
#[must_use = "call router() or listen()"]
pub struct HttpApi {
    agent: Agent,
    access: AccessRules,
    metrics: Option<RenderMetrics>,
    plaintext: bool,
}

/// The state that all requests share.
struct Shared {
    agent: Agent,
    access: AccessRules,
    metrics: Option<RenderMetrics>,
    /// The owner of the leases that are acquired over HTTP; `leases.rs` says why this is not the agent's own node id.
    node: NodeId,
    watches: Arc<Semaphore>,
    queues: Mutex<QueueHistory>,
    /// Those in the last metrics.
    slowdowns: Mutex<Vec<crate::rpc::Slowdown>>,
    /// To measure the data directory takes open files, so one request does it at a time.
    measuring_disk: Semaphore,
}

impl HttpApi {
    /// The HTTP interface of this agent.
    pub fn new(agent: &Agent) -> Self {
        Self { agent: agent.clone(), access: AccessRules::default(), metrics: None, plaintext: false }
    }

    /// The bearer token that requests must have, as `Authorization: Bearer TOKEN`. Without it, and without a certificate,
    /// no request can read or change a lease.
    ///
    /// A process with the bearer token can acquire leases under any name, so use a long random text. An empty text counts as none.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.access.token = Some(token.into()).filter(|token| !token.is_empty());
        self
    }

    /// Makes all requests need credentials, except those for `/livez`, `/readyz` and `/v1/openapi.json`. Use it behind a
    /// proxy on this machine, whose callers could otherwise read `/metrics`.
    pub fn protect_reads(mut self) -> Self {
        self.access.reads = Reads::Protected;
        self
    }

    /// **Danger.** Lets callers without credentials read all leases, holders and metadata, whatever the permissions. For
    /// a [listener](Self::listen), those are all users of this machine, and the callers of a proxy there. For a
    /// [router](Self::router), they are all callers that your server lets through.
    pub fn danger_open_reads(mut self) -> Self {
        self.access.reads = Reads::Open;
        self
    }

    /// Accepts this name in the header `Host` of requests without the bearer token.
    ///
    /// Any web page can make a browser send requests to this machine, and can give its own name the address 127.0.0.1 to
    /// read the answers. So by default only IP addresses and `localhost` are accepted.
    pub fn allow_host(mut self, name: impl Into<String>) -> Self {
        self.access.hosts.push(name.into());
        self
    }

    /// The content of `/metrics`: usually that of an exporter for the crate `metrics`, in the text format of Prometheus. It
    /// is called for each request, after the gauges for the state of the agent were set. The gauges of jobs are put before it.
    ///
    /// The exporter must use version 0.25 of that crate, or it gets nothing. It needs the feature `metrics`.
    pub fn metrics(mut self, render: impl Fn() -> String + Send + Sync + 'static) -> Self {
        self.metrics = Some(Arc::new(render));
        self
    }

    /// **Danger.** Lets [`listen`](Self::listen) accept addresses that other machines can reach, although the agent has no
    /// certificates. Others can read the bearer token in the network, and then do everything that it permits. Only for fully
    /// trusted networks. No effect with certificates.
    pub fn danger_plaintext(mut self) -> Self {
        self.plaintext = true;
        self
    }

    /// The routes, to [nest](Router::nest) or [merge](Router::merge) into the router of your server.
    ///
    /// ```
    /// # fn routes(agent: &leasehold::Agent, bearer_token: &str) -> axum::Router {
    /// let api = leasehold::http::HttpApi::new(agent).token(bearer_token);
    /// axum::Router::new().nest("/leasehold", api.router())
    /// # }
    /// ```
    ///
    /// Reading needs credentials, too. Only `/metrics` is open to callers on loopback, which the router knows by the
    /// [`ConnectInfo`](axum::extract::ConnectInfo) with a `SocketAddr` from your server.
    ///
    /// Your server limits the number of connections, and the time and size of a request's header. The routes limit the rest.
    /// They work with HTTP/1 and HTTP/2.
    pub fn router(self) -> Router {
        let shared = Arc::new(Shared {
            agent: self.agent,
            access: self.access,
            metrics: self.metrics,
            node: NodeId::from_bits(runtime::random_u64()),
            watches: Arc::new(Semaphore::new(HTTP_WATCHES_MAX)),
            queues: Mutex::default(),
            slowdowns: Mutex::default(),
            measuring_disk: Semaphore::new(1),
        });
        let checked = add_routes(Router::new(), checked_routes())
            .route_layer(middleware::from_fn_with_state(shared.clone(), access::check));
        add_routes(checked, open_routes())
            .method_not_allowed_fallback(Problem::method_not_allowed)
            .with_state(shared)
    }

    /// Opens a port. [`HttpListener::run`] then answers the requests.
    ///
    /// On a loopback address, there is no TLS. On any other address, the port uses the certificates of the agent. If the
    /// agent has a secret instead of certificates, connections from and to localhost, such as those of a port-forward, are
    /// treated as on a loopback address. [HTTP access](crate::operations::tls#http-access) says which requests need
    /// credentials.
    ///
    /// # Errors
    /// [`HttpError`] if the port can't be opened, or if other machines can reach it and a setting for that is missing.
    pub async fn listen(self, address: &str) -> Result<HttpListener, HttpError> {
        HttpListener::open(self, address).await
    }
}

impl fmt::Debug for HttpApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpApi").field("agent", &self.agent).finish_non_exhaustive()
    }
}

/// Paths with their handlers. A test compares them with the OpenAPI document.
type Routes = Vec<(&'static str, MethodRouter<Arc<Shared>>)>;

/// Routes without any check, for probes and generators that know neither a token nor a host.
fn open_routes() -> Routes {
    vec![
        // HAProxy probes with OPTIONS by default.
        ("/livez", get(health::livez).options(health::livez)),
        ("/readyz", get(health::readyz).options(health::readyz)),
        ("/v1/openapi.json", get(queries::openapi)),
    ]
}

/// Routes behind [`access::check`].
fn checked_routes() -> Routes {
    vec![
        ("/", get(page::page)),
        ("/metrics", get(health::metrics)),
        ("/v1/status", get(queries::status)),
        ("/v1/members", get(queries::members)),
        ("/v1/leases", get(queries::leases)),
        ("/v1/waiters", get(queries::waiters)),
        ("/v1/jobs", get(queries::jobs)),
        ("/v1/holder", get(queries::holder)),
        ("/v1/is-current", get(queries::is_current)),
        ("/v1/history", get(queries::history)),
        ("/v1/watch", get(watch::watch)),
        ("/v1/acquire", post(leases::acquire)),
        ("/v1/renew", post(leases::renew)),
        ("/v1/release", post(leases::release)),
    ]
}

fn add_routes(router: Router<Arc<Shared>>, routes: Routes) -> Router<Arc<Shared>> {
    routes.into_iter().fold(router, |router, (path, handlers)| router.route(path, handlers))
}

#[cfg(test)]
mod tests;
