//! The member that [`from_env`](super::from_env) starts, with the port of `LEASEHOLD_HTTP`.

use std::{convert::Infallible, ops::Deref, path::Path, sync::Arc};

use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    Agent, AgentBuilder, ClusterHandle, Error, Result,
    config::ConfigFault,
    environment::HttpVariables,
    http::{
        HttpApi,
        values::{TOKEN_BYTES_MIN, parse_bearer_token},
    },
    runtime::{self, Spawner},
    transport::read_file,
    types::{LeasePermissions, Permissions, limits::TLS_RELOAD_EVERY, text},
};

/// An agent whose port closes with it. The listener has a clone of the agent, which would keep it running.
struct Member {
    agent: Agent,
    _closes_port: DropGuard,
}

impl Deref for Member {
    type Target = ClusterHandle;

    fn deref(&self) -> &ClusterHandle {
        &self.agent
    }
}

pub(super) async fn start_member() -> Result<ClusterHandle> {
    let builder = AgentBuilder::read_env(None)?;
    let Some(http) = HttpVariables::read()? else {
        return Ok(ClusterHandle::owning(builder.start_in_background().await?));
    };
    let agent = builder.permissions(read_tokens(&http)?).start_in_background().await?;

    let mut api = HttpApi::new(&agent);
    if http.has_open_reads {
        api = api.danger_open_reads();
    }
    if http.permits_plaintext {
        api = api.danger_plaintext();
    }
    let listener = match api.listen(&http.address).await {
        Ok(listener) => listener,
        Err(error) => {
            // The agent may have a vote already, which it must hand over.
            agent.shutdown().await;
            return Err(Error::Other { is_retryable: false, error: Box::new(error) });
        }
    };
    tracing::info!(address = %listener.address(), "listening for HTTP");

    let dropped = CancellationToken::new();
    let member = Member { agent: agent.clone(), _closes_port: dropped.clone().drop_guard() };
    Spawner::current().spawn(async move {
        let serve = runtime::select2(listener.run(), follow_tokens(&agent, Arc::new(http)));
        runtime::select2(runtime::select2(dropped.cancelled(), agent.stopped()), serve).await;
    });
    Ok(ClusterHandle::owning(member))
}

/// Applies changed bearer tokens. A file may be half written, so a change counts only when two readings in a row agree on it.
async fn follow_tokens(agent: &Agent, http: Arc<HttpVariables>) -> Infallible {
    let mut last_reading = None;
    loop {
        runtime::sleep(TLS_RELOAD_EVERY).await;
        let http = http.clone();
        let Ok(reading) = runtime::spawn_blocking(move || read_tokens(&http)).await else { continue };

        match reading {
            Ok(tokens) if last_reading.replace(tokens.clone()).as_ref() == Some(&tokens) => {
                let permissions = &agent.security().permissions;
                permissions.replace(tokens.with_certificates_of(&permissions.get()));
            }
            Ok(_) => {}
            Err(error) => {
                runtime::log_limited!(error, %error, "the old bearer tokens stay in use; correct the file")
            }
        }
    }
}

/// Blocks.
fn read_tokens(http: &HttpVariables) -> Result<Permissions, ConfigFault> {
    // A token that is in both files only reads, because the first name in sorted order counts.
    let only_reading = LeasePermissions { read: LeasePermissions::all().read, ..LeasePermissions::default() };
    let mut permissions = Permissions::default();
    for (variable, path, leases) in [
        ("LEASEHOLD_HTTP_READER_TOKEN_FILE", &http.reader_token_file, only_reading),
        ("LEASEHOLD_HTTP_TOKEN_FILE", &http.token_file, LeasePermissions::all()),
    ] {
        let Some(path) = path else { continue };
        let token =
            read_token(path).map_err(|detail| ConfigFault::Variable { name: variable.to_owned(), detail })?;
        permissions = permissions.token(variable, token, leases);
    }
    Ok(permissions)
}

fn read_token(path: &Path) -> Result<String, String> {
    let bytes = read_file(path).map_err(|cause| format!("can't read {path:?}: {cause}; check the path"))?;
    let content = text::decode(&bytes).map_err(|cause| format!("can't read {path:?}: {cause}"))?;
    parse_bearer_token(&content).map(str::to_owned).map_err(|cause| {
        format!("{path:?} {cause}; it must contain one token of at least {TOKEN_BYTES_MIN} characters without spaces")
    })
}
