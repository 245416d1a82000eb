//! The variables for secrets, tickets and certificates.

use std::path::Path;

use super::{builders::process_name, variables::Variables};
use crate::{
    agent::AgentBuilder,
    client::{Client, ClientBuilder},
    transport::{Secret, Ticket, Tls},
};

/// The secret and the certificates. A cluster that moves from one to the other has both.
pub(super) struct Security {
    secret: Option<Secret>,
    tls: Option<Tls>,
}

impl Security {
    pub(super) fn read(variables: &mut Variables) -> Self {
        variables.exclude("SECRET", "SECRET_FILE");
        let secret = variables.parse("SECRET", str::parse::<Secret>).or_else(|| {
            let secret = Secret::from_file(variables.path("SECRET_FILE")?);
            secret.map_err(|error| variables.refuse("SECRET_FILE", error)).ok()
        });
        let names = ["TLS_CA", "TLS_CERT", "TLS_KEY"];
        let tls = match names.map(|name| variables.path(name)) {
            [Some(ca), Some(certificate), Some(key)] => Some(Tls::from_files(ca, certificate, key)),
            _ => None,
        };
        let find = |is_set| names.into_iter().find(|name| variables.is_set(name) == is_set);
        if let (Some(given), Some(missing)) = (find(true), find(false)) {
            variables.refuse(given, format_args!("TLS needs three files; also set LEASEHOLD_{missing}"));
        }
        Self { secret, tls }
    }

    pub(super) fn add_to_agent(self, builder: AgentBuilder) -> AgentBuilder {
        let builder = self.secret.into_iter().fold(builder, AgentBuilder::secret);
        self.tls.into_iter().fold(builder, AgentBuilder::tls)
    }

    /// The client gets the name in the certificate.
    pub(super) fn add_to_client(self, mut builder: ClientBuilder) -> ClientBuilder {
        if let Some(tls) = self.tls {
            builder = builder.name(certified_or_process_name(&tls)).tls(tls);
        }
        self.secret.into_iter().fold(builder, ClientBuilder::secret)
    }
}

/// The name of a client with these certificates, because an agent accepts only the name in them. Blocks. `connect` reports
/// the faults of the files.
#[must_use]
pub fn certified_or_process_name(tls: &Tls) -> String {
    let identity = tls.certificate().ok().and_then(|certificate| certificate.identity);
    identity.map_or_else(process_name, |(_, name)| name.as_str().to_owned())
}

/// A client with the ticket in the environment, and whether the ticket has addresses.
pub(super) fn client_with_ticket(variables: &mut Variables) -> Option<(ClientBuilder, bool)> {
    variables.exclude("TICKET", "TICKET_FILE");
    let ticket = variables.parse("TICKET", str::parse::<Ticket>).or_else(|| {
        let ticket = read_ticket(&variables.path("TICKET_FILE")?);
        ticket.map_err(|error| variables.refuse("TICKET_FILE", error)).ok()
    })?;
    let has_addresses = !ticket.addresses().is_empty();
    Some((Client::from_ticket(ticket), has_addresses))
}

fn read_ticket(path: &Path) -> Result<Ticket, String> {
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(format!("{path:?} is not a regular file; give the path of the file with the ticket"));
    }
    Ticket::from_file(path).map_err(|error| error.to_string())
}
