//! Starts the service, waits until it is ready, and stops it.

use std::time::Duration;

use leasehold::diagnostics::Diagnostic;

use super::{Failure, STEP_INTERVAL, Trial, describe_exit, is_unrunnable};
use crate::{
    commands::chaos::harness::{self, hosts::SERVICE, injector::STOP_TIMEOUT},
    error::USAGE,
    runtime::{self, Either, select2},
};

/// The name of the output of `--service-ready`.
pub(super) const READY: &str = "service-ready";
/// The pause between two runs of it.
const READY_INTERVAL: Duration = Duration::from_millis(250);
/// Without it, the service gets this time after it has opened its port. Many servers refuse their first callers.
const WARM_UP_TIME: Duration = Duration::from_secs(1);
/// One Ctrl-C arrives several times within this time, because the outer processes pass it on.
const SIGNAL_ECHO_TIME: Duration = Duration::from_millis(500);

impl Trial<'_> {
    /// The replicas would fail if they started before the service.
    pub(super) async fn start_service(&mut self) -> Result<(), Failure> {
        let Some(script) = &self.args.service else { return Ok(()) };
        self.service = Some(self.start_script(SERVICE, script)?);
        if let Some(ready) = &self.args.service_ready {
            self.begin_phase(
                "the service starts; the replicas wait until --service-ready succeeds".to_owned(),
            );
            self.wait_until_ready(ready).await?;
        } else {
            self.begin_phase(
                "the service starts; the replicas wait until it listens on a TCP port".to_owned(),
            );
            self.wait_until(self.grants_within(), |_| is_service_listening()).await?;
            self.wait_until(WARM_UP_TIME, |_| false).await?;
        }
        if !is_service_listening() {
            self.warn(
                "the service listens on no TCP port that the replicas can reach; let it listen on 0.0.0.0",
            );
        }
        Ok(())
    }

    async fn wait_until_ready(&mut self, script: &str) -> Result<(), Failure> {
        let limit = self.grants_within();
        let deadline = harness::now() + limit;
        while let Some(left) = deadline.checked_sub(harness::now()) {
            let mut attempt = self.start_script(READY, script)?;
            self.wait_until(left, |_| attempt.exit_status().is_some()).await?;
            match attempt.exit_status() {
                Some(status) if status.success() => return Ok(()),
                Some(status) if is_unrunnable(status) => {
                    let message = Diagnostic::of(format!(
                        "the shell can't run a command of --service-ready, and has ended {}",
                        describe_exit(status)
                    ))
                    .help("check the command");
                    return Err(Failure::new(USAGE, message, [READY.to_owned()]));
                }
                _ => self.wait_until(READY_INTERVAL, |_| false).await?,
            };
        }
        let causes = [
            "the service needs more time: raise --grants-within",
            "--service-ready fails on the data of an earlier run: delete that, or let the command accept it",
        ];
        let reason = format!("--service-ready didn't succeed within {limit:?}");
        Err(Failure::shown_nothing(&reason, &causes, [SERVICE, READY].map(str::to_owned)))
    }

    /// Sends SIGTERM to all processes of the service, as systemd does: the first one may be a shell that passes no signal on. A
    /// signal ends the wait.
    pub(super) async fn stop_service(&mut self) {
        let Some(service) = self.service.take() else { return };
        self.begin_phase("the service gets SIGTERM".to_owned());
        // A server may wait for its clients.
        self.injector.abort();
        service.terminate_all();
        let start = harness::now();
        while service.has_members() {
            self.read_output();
            let woken = select2(self.signals.next(), runtime::sleep(STEP_INTERVAL)).await;
            let waited = harness::now() - start;
            if waited >= STOP_TIMEOUT || matches!(woken, Either::First(_)) && waited >= SIGNAL_ECHO_TIME {
                return self.warn(
                    "the service had to be killed, because SIGTERM didn't end it in time; it may have left files in /dev/shm, and may need a recovery",
                );
            }
        }
    }
}

/// Whether a socket of the service host accepts connections from other hosts.
fn is_service_listening() -> bool {
    const LISTENING: &str = "0A";
    let tables =
        ["tcp", "tcp6"].map(|name| std::fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default());
    let loopback = format!("{:08X}:", u32::from_ne_bytes([127, 0, 0, 1]));
    let loopback_v6 = format!("{:032X}:", u32::from_ne_bytes([0, 0, 0, 1]));
    tables.iter().flat_map(|table| table.lines()).any(|line| {
        matches!(line.split_whitespace().collect::<Vec<_>>()[..], [_, local, _, LISTENING, ..]
            if !local.contains(&loopback) && !local.starts_with(&loopback_v6))
    })
}
