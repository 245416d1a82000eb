//! [`HttpListener`]: a port for the HTTP interface, with limits for connections and for the header of a request.
//!
//! If the process has no open files left for clients, a few spare connections still get one short request each. So probes,
//! operators and renewals get through.
//!
//! The port uses the certificates of the cluster, except on loopback. Browsers and probes on the same machine have none, and
//! nobody else can listen there. On other addresses, a token can replace the caller's certificate. Rejected: certificates only
//! for HTTP, which somebody would have to renew, too.
//!
//! `kubectl port-forward` and `ssh -L` connect from and to localhost. An agent with a secret gives such a connection the
//! rules of a port on loopback, because no browser can have a certificate of that secret. A sidecar of a service mesh, which
//! connects for other machines, usually has another loopback address or connects to that of the pod. So only 127.0.0.1 and
//! ::1 count, at both ends.

use std::{
    convert::Infallible,
    io,
    mem::DropGuard,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::{
    Extension, Router,
    http::{
        HeaderValue,
        header::{CONNECTION, CONTENT_TYPE},
    },
    response::Response,
};
use hyper::{
    Request,
    body::Incoming,
    server::conn::http1,
    service::{Service as _, service_fn},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use tokio::net::{TcpListener, TcpStream};

use super::{
    HttpApi, Problem,
    access::Source,
    connections::{Connection, Connections},
};
use crate::{
    runtime::{self, Either, Tasks, select2},
    transport::{
        HttpSocket, Security, accept_http,
        open_files::{self, Room},
    },
    types::{
        Diagnose, Diagnostic, Rights, Role,
        limits::{HTTP_CONNECTIONS_MAX, HTTP_HEADER_BYTES_MAX, HTTP_HEADERS_MAX, HTTP_READ_TIMEOUT},
        text, user,
    },
};

/// The pause after a connection was not accepted, for example because the process has too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long a connection is idle at least before another one takes its place.
const IDLE_MIN: Duration = Duration::from_millis(200);

/// Marks the requests of a spare connection, which must not wait for events.
#[derive(Clone)]
pub(super) struct SpareConnection;

/// Why the HTTP interface can't listen.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum HttpError {
    /// The port can't be opened.
    Bind {
        /// The address.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// Other machines can reach the address, and there is no TLS.
    Plaintext {
        /// The address.
        address: SocketAddr,
    },
    /// Other machines can reach the address without TLS, and there is no token.
    NoToken {
        /// The address.
        address: SocketAddr,
    },
}

impl Diagnose for HttpError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Bind { address, source } => text!["can't listen for HTTP on ", user(address)]
                .because(text!["{source}"])
                .help("check the address, and that no other process uses the port"),
            Self::Plaintext { address } => text![
                "other machines can reach ",
                user(address),
                ", and the agent has no certificates and no secret"
            ]
            .help(
                "give it the secret that `leasehold secret` makes (`secret`, --secret-file or LEASEHOLD_SECRET) \
                 or certificates (`tls`, --tls-ca, --tls-cert and --tls-key), listen on 127.0.0.1, or permit \
                 plaintext in a fully trusted network",
            ),
            Self::NoToken { address } => {
                text!["other machines can reach ", user(address), ", so HTTP needs a token there"]
                    .help("set one, or listen on 127.0.0.1")
            }
        }
    }
}

crate::error::readable_debug!(HttpError);

/// An open port for HTTP. Made by [`HttpApi::listen`]. Dropping it closes the port.
#[must_use = "run() answers the requests"]
#[derive(Debug)]
pub struct HttpListener {
    listener: TcpListener,
    address: SocketAddr,
    router: Router,
    /// For connections from localhost, if they have other rules than the rest.
    localhost_router: Option<Router>,
    /// Whether other callers may omit TLS, while the cluster moves from plaintext to a secret.
    permits_plaintext: bool,
    /// Without certificates on loopback.
    security: Security,
}

impl HttpListener {
    pub(super) async fn open(api: HttpApi, address: &str) -> Result<Self, HttpError> {
        let failed = |source| HttpError::Bind { address: address.to_owned(), source };
        let hosts =
            tokio::net::lookup_host(crate::config::without_missing_ipv6(address)).await.map_err(failed)?;
        let listener = crate::transport::listen(&Vec::from_iter(hosts)).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        crate::transport::limit_packet_size(&listener, address.ip());
        let mut security = api.agent.security().clone();
        // No caller on another machine could verify a certificate from the default secret.
        if !security.has_own_credentials() {
            security.tls = None;
        }
        let is_local = address.ip().to_canonical().is_loopback();
        let has_token = api.access.has_tokens(&security.permissions.get());
        if !is_local && !security.is_tls() {
            if !api.plaintext {
                return Err(HttpError::Plaintext { address });
            }
            if !has_token {
                return Err(HttpError::NoToken { address });
            }
        }
        let accepts_tunnels = !is_local && security.has_only_secret();
        let permits_plaintext = api.plaintext && security.also_speaks_plaintext();
        if is_local {
            security.tls = None;
        }
        let not_found = || async { Problem::not_found("see /v1/openapi.json for all paths") };
        let router = api.router().fallback(not_found);
        let localhost_router = accepts_tunnels.then(|| router.clone().layer(Extension(Source::ThisMachine)));
        let router = router.layer(Extension(if is_local { Source::ThisMachine } else { Source::Network }));
        Ok(Self { listener, address, router, localhost_router, permits_plaintext, security })
    }

    /// The address, with the port that the system has chosen if that was 0.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Answers requests until the future is dropped. That closes all connections.
    pub async fn run(self) -> Infallible {
        let connections = Connections::new(HTTP_CONNECTIONS_MAX, IDLE_MIN);
        let spare_connections = Connections::new(open_files::spare_connections_max(), IDLE_MIN);
        // The connections end with the listener.
        let tasks = DropGuard::new(Tasks::new(), |tasks| tasks.stop());
        loop {
            match self.listener.accept().await {
                Ok((stream, remote)) => {
                    let is_spare = match Room::of(&stream) {
                        Room::Plenty => false,
                        Room::Reserve | Room::LastReserve => true,
                        Room::Exhausted => {
                            tracing::debug!(%remote, reason = open_files::describe_shortage(), "closed a connection for HTTP");
                            continue;
                        }
                    };
                    let connection = if is_spare { &spare_connections } else { &connections }.admit().await;
                    let (router, permits_plaintext) = match &self.localhost_router {
                        Some(router)
                            if is_localhost(remote) && stream.local_addr().is_ok_and(is_localhost) =>
                        {
                            (router.clone(), true)
                        }
                        _ => (self.router.clone(), self.permits_plaintext),
                    };
                    let security = self.security.clone();
                    tasks.spawn(async move {
                        let connection = Arc::new(connection);
                        let serving =
                            serve(&security, permits_plaintext, stream, router, connection.clone(), is_spare);
                        if let Some(Err(reason)) = connection.run_until_evicted(serving).await {
                            tracing::debug!(%remote, reason, "a connection for HTTP has ended");
                        }
                    });
                }
                Err(error) => {
                    tracing::debug!(%error, "can't accept a connection for HTTP");
                    runtime::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

fn is_localhost(address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST
}

/// Serves a connection. If the caller has a certificate, it needs no token. The error is for the log.
async fn serve(
    security: &Security,
    permits_plaintext: bool,
    stream: TcpStream,
    mut router: Router,
    connection: Arc<Connection>,
    is_spare: bool,
) -> Result<(), String> {
    let socket = HttpSocket::new(stream);
    let accepted =
        runtime::timeout(HTTP_READ_TIMEOUT, accept_http(security, socket.clone(), permits_plaintext)).await;
    let (stream, certificate) = accepted.map_err(|_| "the TLS handshake took too long")??;
    let mut rights = Rights::of_role(Role::Reader);
    if let Some(identity) = certificate.identity() {
        rights = identity.rights(&security.permissions.get())?;
        router = router.layer(Extension(Arc::new(identity.clone())));
    }
    if is_spare {
        router = router.layer(Extension(SpareConnection));
    }
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: Request<Incoming>| {
        connection.set_busy();
        request.extensions_mut().insert(socket.clone());
        request.extensions_mut().insert(connection.clone());
        let (connection, answer) = (connection.clone(), router.call(request));
        async move {
            let Ok(mut answer) = answer.await;
            if !connection.regain_slot() {
                answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }

            // A watch continues after its handler has returned.
            let is_watch = |answer: &Response| {
                answer
                    .headers()
                    .get(CONTENT_TYPE)
                    .is_some_and(|it| it.as_bytes().starts_with(b"text/event-stream"))
            };
            if !is_watch(&answer) {
                connection.set_idle();
            }
            Ok::<_, !>(answer)
        }
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .keep_alive(!is_spare)
        // Also closes a connection that is idle for this time.
        .header_read_timeout(HTTP_READ_TIMEOUT)
        .max_buf_size(HTTP_HEADER_BYTES_MAX)
        .max_headers(HTTP_HEADERS_MAX)
        .serve_connection(TokioIo::new(stream), service);
    match select2(certificate.until_refused(&security.permissions, &rights), serving).await {
        Either::First(reason) => Err(reason),
        Either::Second(result) => result.map_err(|error| error.to_string()),
    }
}
