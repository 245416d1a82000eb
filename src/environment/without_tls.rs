//! Stands for `security.rs` in a build without TLS. Its variables are refused, because plaintext is not what they ask for.

use super::variables::Variables;
use crate::{agent::AgentBuilder, client::ClientBuilder};

pub(super) struct Security;

impl Security {
    pub(super) fn read(variables: &mut Variables) -> Self {
        refuse(variables, &["SECRET", "SECRET_FILE", "TLS_CA", "TLS_CERT", "TLS_KEY"]);
        Self
    }

    pub(super) fn add_to_agent(self, builder: AgentBuilder) -> AgentBuilder {
        builder
    }

    pub(super) fn add_to_client(self, builder: ClientBuilder) -> ClientBuilder {
        builder
    }
}

pub(super) fn client_with_ticket(variables: &mut Variables) -> Option<(ClientBuilder, bool)> {
    refuse(variables, &["TICKET", "TICKET_FILE"]);
    None
}

fn refuse(variables: &mut Variables, names: &[&str]) {
    for name in names {
        if variables.is_set(name) {
            variables
                .refuse(name, "this program was built without TLS; enable the feature `tls` of leasehold");
        }
    }
}
