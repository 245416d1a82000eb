//! Follows the files of the permissions and of the bearer tokens. The library follows the secret and the certificates.
//!
//! A half-written file of permissions can be valid, and would shut clients out. So a change counts only when two readings in
//! a row agree on it. SIGHUP says that the writing has ended, and applies all files at once.

use leasehold::{
    Agent,
    diagnostics::Diagnose as _,
    limits::tls::TLS_RELOAD_EVERY,
    security::{Secret, Tls},
};

use crate::{
    args::AgentArgs,
    error::CliError,
    permissions::{self, Files},
    runtime,
    signals::Signals,
};

/// What an agent was started with.
pub(super) struct Sources<'a> {
    pub(super) args: &'a AgentArgs,
    pub(super) secret: Option<Secret>,
    pub(super) tls: Option<Tls>,
    /// The last texts that were applied or refused.
    pub(super) files: Files,
}

impl Sources<'_> {
    /// Invalid files change nothing.
    pub(super) async fn follow(mut self, agent: &Agent, mut hangups: Signals) -> ! {
        let mut last_reading = self.files.clone();
        loop {
            let is_asked = runtime::timeout(TLS_RELOAD_EVERY, hangups.next()).await.is_some();
            if is_asked {
                self.reload_credentials();
            }

            let known = self.files.clone();
            let Some(reading) = runtime::run_blocking(|| known.read_again()).await else { continue };
            if is_asked || reading == last_reading && reading != self.files {
                self.files = reading.clone();
                self.apply_permissions(agent);
            }
            last_reading = reading;
        }
    }

    fn reload_credentials(&self) {
        match self.secret.as_ref().map(Secret::reload) {
            Some(Err(error)) => tracing::error!(%error, "the old secret stays in use; correct the file"),
            Some(Ok(true)) => tracing::info!("new connections use the new secret"),
            Some(Ok(false)) | None => {}
        }
        match self.tls.as_ref().map(Tls::reload) {
            Some(Err(error)) => {
                tracing::error!(%error, "the old certificates stay in use; correct the files")
            }
            Some(Ok(true)) => tracing::info!("new connections use the new certificates"),
            Some(Ok(false)) | None => {}
        }
    }

    fn apply_permissions(&mut self, agent: &Agent) {
        let replace = |permissions| agent.set_permissions(permissions).map_err(CliError::new);
        match permissions::load(self.args, &mut self.files).and_then(replace) {
            Err(error) => tracing::error!(
                error = error.diagnostic().to_string(),
                "the old permissions stay in use; correct the file"
            ),
            Ok(changed) => tracing::info!(changed, "read the permissions again"),
        }
    }
}
