//! `agent`: an agent in a process of its own.

mod reload;

use std::convert::identity;

use leasehold::{Agent, diagnostics::Diagnostic, environment::unknown_variables};
use rustix::process::Signal;

use self::reload::Sources;
use crate::{
    args::{AgentArgs, LogFormat},
    credentials,
    error::{CliError, STORAGE_FAILED},
    http::HttpSettings,
    log, output,
    permissions::{self, Files},
    runtime::{self, Either, never, race, select2},
    service_manager,
    signals::Signals,
    standard_error,
};

/// Runs the agent until a signal ends it, or until it stops by itself.
pub(crate) async fn agent(args: AgentArgs) -> Result<(), CliError> {
    log::init(args.log_format);
    for warning in unknown_variables() {
        tracing::warn!("{warning}");
    }
    let is_json = matches!(args.log_format, LogFormat::Json);
    let result = serve_until(args, CliError::from, async |_| std::future::pending().await).await;
    result.map_err(|error| if is_json { error.for_log() } else { error })
}

/// The same with a further reason to end. `end` is called as soon as the agent listens, and `explain` gets an error from
/// before that.
pub(super) async fn serve_until(
    args: AgentArgs,
    explain: fn(leasehold::errors::StartError) -> CliError,
    end: impl AsyncFnOnce(&Agent),
) -> Result<(), CliError> {
    crate::open_files::raise_limit();
    let http = HttpSettings::new(&args)?;
    let (secret, tls) = (credentials::secret(&args.secret)?, credentials::certificates(&args.tls)?);
    let mut files = Files::default();
    // Before signals are handled, so that they can end the wait for a pipe.
    let permissions = permissions::load(&args, &mut files)?;
    let mut builder = args.builder()?.share_runtime(true).permissions(permissions);
    if let Some(secret) = &secret {
        builder = builder.secret(secret.clone());
    }
    if let Some(tls) = &tls {
        builder = builder.tls(tls.clone());
    }

    let mut signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
    // Also after `nohup`, which ignores the signal.
    let hangups = Signals::listen_always([Signal::HUP])?;
    let agent = match select2(builder.start_in_background(), signals.next()).await {
        Either::First(started) => started.map_err(explain)?,
        Either::Second(_) => return Ok(()),
    };
    // HTTP also answers while the agent starts, so that probes see the reason if it isn't ready.
    let http = match http.listen(&agent).await {
        Ok(http) => http,
        Err(error) => {
            agent.shutdown().await;
            return Err(error);
        }
    };
    service_manager::notify_started();

    let reloads = Sources { args: &args, secret, tls, files }.follow(&agent, hangups);
    let result = race(run(&agent, &mut signals), identity)
        .or(end(&agent), Ok)
        .or(http.run(), never)
        .or(reloads, never)
        .await;

    let closed = agent.try_shutdown().await;
    result.and(closed.map_err(|error| CliError::with_exit_code(STORAGE_FAILED, error)))
}

/// Why an agent that was ready ends.
enum End {
    Signal(Signal),
    StoppedItself(String),
}

async fn run(agent: &Agent, signals: &mut Signals) -> Result<(), CliError> {
    match select2(agent.ready(), signals.next()).await {
        Either::First(ready) => ready?,
        // An agent that isn't ready may have a vote already, which it must hand over.
        Either::Second(signal) => {
            stop(agent, Some(signal)).await;
            return Ok(());
        }
    }
    let status = agent.status();
    let ready = format!(
        "ready agent={} address={} node={} cluster={} storage={}",
        status.agent,
        status.address,
        status.node,
        status.cluster,
        if status.durable { "disk" } else { "memory" },
    );
    // The agent serves even if this line can't be written, or has to wait for a reader.
    runtime::spawn_blocking(move || {
        // A script that has read this line finds the earlier ones in the log, such as the address for HTTP.
        standard_error::flush();
        if let Err(error) = output::print_line(&ready) {
            // The agent goes on, so there is no exit code.
            let _ = error.print();
        }
    });

    let end = race(signals.next(), End::Signal)
        .or(agent.stopped(), End::StoppedItself)
        .or(service_manager::report_status(agent), never)
        .await;
    stop(agent, if let End::Signal(signal) = end { Some(signal) } else { None }).await;
    match end {
        End::StoppedItself(reason) if !agent.has_left() => Err(CliError::with_exit_code(
            STORAGE_FAILED,
            Diagnostic::of(format!("agent {} has stopped", status.agent))
                .because(reason)
                .help("fix the cause, then start it again"),
        )),
        _ => Ok(()),
    }
}

async fn stop(agent: &Agent, signal: Option<Signal>) {
    if let Some(signal) = signal {
        tracing::info!(?signal, "stopping");
    }
    service_manager::notify_stopping();
    agent.shutdown().await;
}
