//! The signals that ask a program to end, and its exit. The library uses them only in `wait`, so that a web server keeps its own.

use std::{future::pending, io};

/// Resolves at SIGTERM or Ctrl-C. From its first poll on, these don't end the process.
pub(crate) async fn termination_signal() {
    #[cfg(feature = "chaos")]
    if super::simulation::current().is_some() {
        return pending().await;
    }

    if let Err(error) = next_signal().await {
        tracing::warn!(%error, "signals can't be handled, so they end this process at once");
        pending().await
    }
}

/// Ends the process with exit code 1. Returns only in the script of a simulation, which has no process.
pub(crate) async fn exit_process() {
    #[cfg(feature = "chaos")]
    let machine = super::simulation::current().map(|simulation| simulation.process().machine);
    #[cfg(feature = "chaos")]
    match machine {
        None => {}
        Some(0) => return,
        Some(_) => {
            super::program_event::emit(|| super::program_event::ProgramEvent::Exited);
            return pending().await;
        }
    }

    std::process::exit(1)
}

async fn next_signal() -> io::Result<()> {
    cfg_select! {
        unix => {
            use tokio::signal::unix::{SignalKind, signal};

            let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
            super::select2(terminate.recv(), interrupt.recv()).await;
            Ok(())
        }
        _ => { tokio::signal::ctrl_c().await }
    }
}
