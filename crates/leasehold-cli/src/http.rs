//! The port of `agent --http`, with its metrics. The agent's permissions contain the tokens.

use std::{convert::Infallible, net::TcpListener};

use leasehold::{
    Agent,
    http::{
        HttpApi, HttpListener,
        values::{BUCKETS, UPKEEP_INTERVAL},
    },
};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

use crate::{
    args::AgentArgs,
    error::CliError,
    runtime::{self, select2},
    standard_error,
};

const DROPPED_LINES: &str = "leasehold_log_lines_dropped_total";

/// The settings for HTTP, and the recorder for metrics. Without `--http`, there are none.
pub(crate) struct HttpSettings(Option<Settings>);

struct Settings {
    address: String,
    /// Keeps an agent that chooses its own port from taking this one.
    reservation: Option<TcpListener>,
    plaintext: bool,
    has_open_reads: bool,
    metrics: PrometheusHandle,
}

/// An open port, or none.
pub(crate) struct Http(Option<(HttpListener, PrometheusHandle)>);

impl HttpSettings {
    /// Call this before the agent starts, so that no metric is missed, and the port stays free.
    pub(crate) fn new(args: &AgentArgs) -> Result<Self, CliError> {
        let Some(address) = &args.http else { return Ok(Self(None)) };
        let failed = |error| CliError::new(format!("can't export metrics: {error}"));
        let metrics = PrometheusBuilder::new().set_buckets(&BUCKETS).map_err(failed)?;
        let metrics = metrics.install_recorder().map_err(failed)?;
        metrics::describe_counter!(DROPPED_LINES, "The lines of the log that could not be written.");
        let address = address.trim().to_owned();
        let chooses_port = args.lan && args.listen.is_none() && args.advertise.is_none();
        // `listen` reports an address that can't be used.
        let reservation = chooses_port.then(|| reserve(&address)).flatten();
        Ok(Self(Some(Settings {
            address,
            reservation,
            plaintext: args.tls.danger_plaintext,
            has_open_reads: args.danger_open_reads,
            metrics,
        })))
    }

    pub(crate) async fn listen(self, agent: &Agent) -> Result<Http, CliError> {
        let Some(Settings { address, reservation, plaintext, has_open_reads, metrics }) = self.0 else {
            return Ok(Http(None));
        };
        let render = metrics.clone();
        let mut api = HttpApi::new(agent).metrics(move || {
            metrics::counter!(DROPPED_LINES).absolute(standard_error::dropped_lines());
            render.render()
        });
        if plaintext {
            api = api.danger_plaintext();
        }
        if has_open_reads {
            api = api.danger_open_reads();
        }
        drop(reservation);
        let listener = api.listen(&address).await?;
        tracing::info!(address = %listener.address(), "listening for HTTP");
        Ok(Http(Some((listener, metrics))))
    }
}

/// `[::]` means all interfaces, also on a machine that has only IPv4.
fn reserve(address: &str) -> Option<TcpListener> {
    let without_ipv6 = || TcpListener::bind(format!("0.0.0.0:{}", address.strip_prefix("[::]:")?)).ok();
    TcpListener::bind(address).ok().or_else(without_ipv6)
}

impl Http {
    /// Answers requests until the future is dropped.
    pub(crate) async fn run(self) -> Infallible {
        let Some((listener, metrics)) = self.0 else { std::future::pending().await };
        let upkeep = async {
            loop {
                runtime::sleep(UPKEEP_INTERVAL).await;
                metrics.run_upkeep();
            }
        };
        match select2(listener.run(), upkeep).await {
            runtime::Either::First(never) | runtime::Either::Second(never) => never,
        }
    }
}
