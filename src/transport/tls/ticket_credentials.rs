//! The credentials of a client that has a ticket. They follow the ticket's file, if it has one.

use std::sync::{Arc, Mutex};

use super::{Ticket, credentials::Credentials};
use crate::{config::TlsError, runtime::lock};

pub(super) struct TicketCredentials(Mutex<InUse>);

struct InUse {
    ticket: Ticket,
    /// `None` until they are needed.
    credentials: Option<Arc<Credentials>>,
}

fn credentials_of(ticket: &Ticket) -> Result<Arc<Credentials>, TlsError> {
    Ok(Arc::new(Credentials::new(vec![ticket.own_certificate()?], Vec::new())?))
}

impl TicketCredentials {
    pub(super) fn new(ticket: Ticket) -> Self {
        Self(Mutex::new(InUse { ticket, credentials: None }))
    }

    /// The ticket in use.
    pub(super) fn ticket(&self) -> Ticket {
        lock(&self.0).ticket.clone()
    }

    /// The same `Arc` until the ticket changes. `None` before [`load`](Self::load).
    pub(super) fn get(&self) -> Option<Arc<Credentials>> {
        lock(&self.0).credentials.clone()
    }

    /// Makes the first credentials. A program may connect long after it has read the ticket, so this reads the file again.
    pub(super) fn load(&self) -> Result<Arc<Credentials>, TlsError> {
        if self.get().is_none() {
            self.reload_and_log();
        }
        let mut in_use = lock(&self.0);
        let credentials = in_use.credentials.clone().map_or_else(|| credentials_of(&in_use.ticket), Ok)?;
        Ok(in_use.credentials.insert(credentials).clone())
    }

    /// Returns the ticket in the file, if that has replaced the one in use.
    fn reload(&self) -> Result<Option<Ticket>, TlsError> {
        let old = self.ticket();
        let new = old.file().map(Ticket::from_file).transpose()?;
        let Some(new) = new.filter(|new| !new.is_same(&old)) else { return Ok(None) };
        new.check_successor_of(&old)?;
        let credentials = Some(credentials_of(&new)?);
        *lock(&self.0) = InUse { ticket: new.clone(), credentials };
        Ok(Some(new))
    }

    /// Reads the file again, and logs a change or an error. Blocks while it reads.
    pub(super) fn reload_and_log(&self) {
        match self.reload() {
            Ok(None) => {}
            Ok(Some(new)) => {
                tracing::info!(expires = %new.expires(), "the file of the ticket has changed: new connections use it");
            }
            Err(error) => crate::runtime::log_limited!(
                warn,
                %error,
                "the file of the ticket can't be used: the old ticket stays in use; correct the file, it is read again"
            ),
        }
    }
}
