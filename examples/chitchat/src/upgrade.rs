//! The agent's streams are upgraded connections of the HTTP server, as WebSockets are. So it needs no port of its own.
//!
//! Anybody may ask for the upgrade. The agent then begins TLS, and admits only peers that have the secret.

use std::{io, net::SocketAddr};

use axum::{
    body::Body,
    extract::{ConnectInfo, Request, State},
    http::{
        StatusCode,
        header::{CONNECTION, HOST, UPGRADE},
    },
    response::IntoResponse,
};
use hyper::{client::conn::http1, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use leasehold::peers::StreamNetwork;
use tokio::net::TcpStream;

pub const PATH: &str = "/leasehold";
const PROTOCOL: &str = "leasehold";

/// Opens a stream to the agent of the peer at this address.
pub async fn dial(address: String) -> io::Result<TokioIo<Upgraded>> {
    let stream = TcpStream::connect(&address).await?;
    stream.set_nodelay(true)?;
    let request = Request::get(PATH).header(HOST, address).header(CONNECTION, "upgrade");
    let request = request.header(UPGRADE, PROTOCOL).body(Body::empty()).map_err(io::Error::other)?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(connection.with_upgrades());
    let response = sender.send_request(request).await.map_err(io::Error::other)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(io::Error::other(format!("GET {PATH} was answered with {}", response.status())));
    }
    hyper::upgrade::on(response).await.map(TokioIo::new).map_err(io::Error::other)
}

/// Answers a [`dial`], and hands the stream to the agent.
pub async fn accept(
    State(network): State<StreamNetwork>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    request: Request,
) -> impl IntoResponse {
    let headers = [(CONNECTION, "upgrade"), (UPGRADE, PROTOCOL)];
    if request.headers().get(UPGRADE).is_none_or(|protocol| protocol != PROTOCOL) {
        return (StatusCode::UPGRADE_REQUIRED, headers);
    }
    tokio::spawn(async move {
        if let Ok(stream) = hyper::upgrade::on(request).await {
            let _ = network.accept(TokioIo::new(stream), from); // after an error, the peer dials again
        }
    });
    (StatusCode::SWITCHING_PROTOCOLS, headers)
}
