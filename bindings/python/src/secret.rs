//! Makes and reads secrets and tickets, for `leasehold/_secret.py`.

use std::path::PathBuf;

use leasehold::security::{Role, Secret, Ticket};
use pyo3::prelude::*;

use crate::{errors::rejected, handle::duration};

/// Python's `Secret`.
#[derive(FromPyObject)]
pub(crate) struct SecretSource {
    #[pyo3(attribute("_text"))]
    text: String,
    /// Replaces the text.
    #[pyo3(attribute("_path"))]
    path: Option<PathBuf>,
}

impl SecretSource {
    pub(crate) fn read(self, py: Python<'_>) -> PyResult<Secret> {
        py.detach(|| self.path.map_or_else(|| self.text.parse(), Secret::from_file)).map_err(rejected)
    }
}

/// Python's `Ticket`.
#[derive(FromPyObject)]
pub(crate) struct TicketSource {
    #[pyo3(attribute("_text"))]
    text: String,
    /// Replaces the text.
    #[pyo3(attribute("_path"))]
    path: Option<PathBuf>,
}

impl TicketSource {
    pub(crate) fn read(self, py: Python<'_>) -> PyResult<Ticket> {
        py.detach(|| self.path.map_or_else(|| self.text.parse(), Ticket::from_file)).map_err(rejected)
    }
}

#[pyfunction]
pub(crate) fn generate_secret() -> String {
    Secret::generate().reveal()
}

/// Checks the secret, and returns its text.
#[pyfunction]
pub(crate) fn read_secret(py: Python<'_>, secret: SecretSource) -> PyResult<String> {
    Ok(secret.read(py)?.reveal())
}

#[pyfunction]
#[allow(clippy::too_many_arguments, reason = "they are those of `Secret.ticket`")]
pub(crate) fn issue_ticket(
    py: Python<'_>,
    secret: SecretSource,
    name: &str,
    role: &str,
    addresses: Vec<String>,
    valid_for: f64,
    cluster_name: Option<&str>,
    lan: bool,
) -> PyResult<String> {
    let role: Role = role.parse().map_err(rejected)?;
    let ticket = secret.read(py)?.ticket(name, role, addresses, duration(valid_for)?).map_err(rejected)?;
    let ticket = if lan { ticket.with_lan() } else { ticket };
    Ok(cluster_name.into_iter().try_fold(ticket, Ticket::with_cluster_name).map_err(rejected)?.reveal())
}

/// The name, role, addresses and cluster name of a ticket, its end in seconds since 1970, and whether it uses the LAN.
type TicketFields = (String, &'static str, Vec<String>, Option<String>, i64, bool);

/// Checks the ticket.
#[pyfunction]
pub(crate) fn read_ticket(py: Python<'_>, ticket: TicketSource) -> PyResult<TicketFields> {
    let ticket = ticket.read(py)?;
    let (name, role) = (ticket.name().to_string(), ticket.role().as_str());
    Ok((
        name,
        role,
        ticket.addresses().to_vec(),
        ticket.cluster_name().map(str::to_owned),
        ticket.expires().timestamp(),
        ticket.uses_lan(),
    ))
}
