//! Connecting to a cluster: addresses, certificates, and the name that others see.

use std::time::Duration;

use leasehold::{AgentBuilder, AgentName, Client, ClientBuilder, Tls};

use crate::{
    args::{AgentArgs, ConnectArgs, TlsArgs},
    error::CliError,
    permissions,
};

/// How long a query looks for an agent that answers.
pub(crate) const QUERY_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A client for a query, which doesn't wait for long.
pub(crate) async fn connect(args: &ConnectArgs, name: Option<&str>) -> Result<Client, CliError> {
    Ok(client_builder(args, name)?.short_lived().connect_within(QUERY_CONNECT_TIMEOUT).connect().await?)
}

/// A client with this name. Without a name, the client uses the name in its certificate, or `host/pid` if there is no
/// certificate.
pub(crate) fn client_builder(args: &ConnectArgs, name: Option<&str>) -> Result<ClientBuilder, CliError> {
    let tls = certificates(&args.tls)?;
    let name = match (name, &tls) {
        (Some(name), _) => name.to_owned(),
        (None, None) => default_name(),
        (None, Some(tls)) => {
            let certificate = tls.certificate().map_err(CliError::usage)?;
            certificate.identity.map_or_else(default_name, |(_, name)| name.as_str().to_owned())
        }
    };
    let mut builder = Client::builder(name).agents(&args.connect);
    if let Some(tls) = tls {
        builder = builder.tls(tls);
    }
    Ok(if args.tls.danger_plaintext { builder.danger_plaintext() } else { builder })
}

/// Adds the certificates and the permissions of callers to an agent.
pub(crate) fn secure_agent(
    mut builder: AgentBuilder,
    args: &AgentArgs,
    tls: Option<Tls>,
) -> Result<AgentBuilder, CliError> {
    if let Some(tls) = tls {
        builder = builder.tls(tls);
    }
    builder = builder.permissions(permissions::load(args)?);
    Ok(if args.tls.danger_plaintext { builder.danger_plaintext() } else { builder })
}

/// The certificates of this process, if it has any.
pub(crate) fn certificates(args: &TlsArgs) -> Result<Option<Tls>, CliError> {
    let flags = [("--tls-ca", &args.tls_ca), ("--tls-cert", &args.tls_cert), ("--tls-key", &args.tls_key)];
    if let [(_, Some(ca)), (_, Some(cert)), (_, Some(key))] = flags {
        return Ok(Some(Tls::from_files(ca, cert, key)));
    }
    let missing: Vec<&str> = flags.iter().filter(|(_, path)| path.is_none()).map(|(flag, _)| *flag).collect();
    if missing.len() == flags.len() {
        return Ok(None);
    }
    Err(CliError::usage(format!(
        "TLS needs all of --tls-ca, --tls-cert and --tls-key; add {}",
        missing.join(" and ")
    )))
}

/// `host/pid`, or `leasehold/pid` if the host's name can't be part of a client's.
fn default_name() -> String {
    let pid = std::process::id();
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let name = format!("{host}/{pid}");
    AgentName::new(&name).map_or_else(|_| format!("leasehold/{pid}"), |name| name.as_str().to_owned())
}
