//! The HTTP ports of an agent. The library's [`HttpApi`] answers, and decides on access, as for `leasehold agent --http`.

use std::convert::Infallible;

use leasehold::{
    diagnostics::Diagnostic,
    http::{
        HttpApi,
        values::{TOKEN_BYTES_MIN, parse_bearer_token},
    },
};
use pyo3::prelude::*;
use tokio::{sync::Mutex, task::JoinSet};

use crate::{
    call::Call,
    connection::Connection,
    errors::{Failure, rejected},
    process::Process,
};

/// The tasks that serve the ports. Dropping this closes the ports in the background.
#[derive(Default)]
pub(crate) struct HttpPorts(Mutex<JoinSet<Infallible>>);

impl HttpPorts {
    /// Returns when the ports are free.
    pub(crate) async fn close(&self) {
        self.0.lock().await.shutdown().await;
    }
}

/// Opens a port. The call returns its address.
pub(crate) fn serve(
    py: Python<'_>,
    connection: Connection,
    address: String,
    token: Option<&str>,
    danger_plaintext: bool,
    danger_open_reads: bool,
) -> PyResult<Call> {
    let process = Process::current(py)?;
    let agent = connection.agent().ok_or_else(|| rejected("this is no agent"))?;
    let mut api = HttpApi::new(agent).metrics(|| process.metrics.render());
    if let Some(token) = token {
        api = api.token(parse_bearer_token(token).map_err(|cause| wrong_token(&cause))?);
    }
    if danger_plaintext {
        api = api.danger_plaintext();
    }
    if danger_open_reads {
        api = api.danger_open_reads();
    }

    Call::start(py, async move {
        // A close that has not begun by now waits for this lock, and then finds the port.
        let mut ports = connection.http_ports().0.lock().await;
        if connection.is_closing() {
            return Err(Failure::Python(rejected("the agent was closed, so no port was opened")));
        }

        let listener = api.listen(&address).await.map_err(|error| Failure::Python(rejected(error)))?;
        let address = listener.address();
        tracing::info!(target: "leasehold", %address, "listening for HTTP");
        ports.spawn(listener.run());
        Ok(address.to_string())
    })
}

fn wrong_token(cause: &str) -> PyErr {
    rejected(Diagnostic::of(format!("the bearer token {cause}")).help(format!(
        "give at least {TOKEN_BYTES_MIN} characters without spaces, as from `openssl rand -hex 32`"
    )))
}
