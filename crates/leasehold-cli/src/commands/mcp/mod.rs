//! `mcp`: lets coding agents claim work, over the Model Context Protocol.
//!
//! A coding agent starts this process, which holds and renews the leases of its claims. So they end with the process. Several
//! conversations and subagents can share it; each call can name its *caller*.
//!
//! A language model can't be interrupted. It learns of a lost claim, of a waiter and of a deadlock from the answer to its next
//! call.
//!
//! | file | content |
//! | --- | --- |
//! | `args.rs` | the flags and the help |
//! | `server.rs`, `parameters.rs` | the tools and resources, with the descriptions that the model reads |
//! | `session.rs`, `state.rs` | the connection, and the claims of all callers |
//! | `claiming.rs`, `waiting.rs`, `releasing.rs`, `queries.rs` | what the tools do |
//! | `request.rs`, `place.rs` | acquires the leases of a claim, at once or in the queue |
//! | `exchange.rs` | lets a claim grow or shrink |
//! | `deadlock.rs` | finds callers that wait for each other |
//! | `revocations.rs` | finds revoked claims before their next renewal |
//! | `recorder.rs` | lets the next server tell a caller that its claims have ended with this one |
//! | `hook_requests.rs` | releases the claims of a caller that has ended, and tells a hook of losses |

mod args;
mod claiming;
mod deadlock;
mod exchange;
mod hook_requests;
mod parameters;
mod place;
mod queries;
mod recorder;
mod releasing;
mod request;
mod revocations;
mod server;
mod session;
mod state;
mod waiting;

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use rmcp::{ServiceExt as _, service::ServerInitializeError};
use rustix::process::Signal;
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};
use tokio_util::sync::CancellationToken;

pub(crate) use self::args::{HELP, McpArgs};
use self::{server::Server, session::Session};
use crate::{
    error::CliError,
    runtime::{Either, never, race, select2},
    signals::Signals,
};

/// Why the server ends.
enum End {
    Served(Result<(), CliError>),
    Signal,
}

/// Serves one client on standard input and output. Then releases all claims.
pub(crate) async fn mcp(args: McpArgs) -> Result<(), CliError> {
    let mut signals = Signals::listen(&[Signal::HUP, Signal::TERM, Signal::INT])?;
    let session = match select2(Session::start(args), signals.next()).await {
        Either::First(session) => Arc::new(session?),
        Either::Second(_) => return Ok(()),
    };

    let end = race(serve(session.clone()), End::Served)
        .or(signals.next(), |_| End::Signal)
        .or(session.sweep(), never)
        .or(session.watch_revocations(), never)
        .or(session.serve_hooks(), never)
        .await;

    // A second signal ends the program at once. A client may send the first one right after it has closed the input.
    let second_signal = async {
        if !matches!(end, End::Signal) {
            signals.next().await;
        }
        signals.next().await
    };
    let _ = select2(session.close(), second_signal).await;
    match end {
        End::Served(result) => result,
        End::Signal => Ok(()),
    }
}

async fn serve(session: Arc<Session>) -> Result<(), CliError> {
    let end = CancellationToken::new();
    let input = tokio::io::stdin().chain(CancelAtEnd(end.clone()));
    match Server::new(session).serve_with_ct((input, tokio::io::stdout()), end).await {
        Ok(service) => {
            let ended = service.waiting().await;
            ended.map(drop).map_err(|error| CliError::new(format!("the server failed: {error}")))
        }
        // The client has gone away before it sent a request.
        Err(ServerInitializeError::ConnectionClosed(_) | ServerInitializeError::Cancelled) => Ok(()),
        Err(error) => Err(CliError::new(format!(
            "this is a server for MCP clients, such as Claude Code, and the client sent something else: {error}"
        ))),
    }
}

/// The end of the input: cancels all calls. Otherwise the service would wait for them before it ends.
struct CancelAtEnd(CancellationToken);

impl AsyncRead for CancelAtEnd {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.0.cancel();
        Poll::Ready(Ok(()))
    }
}
