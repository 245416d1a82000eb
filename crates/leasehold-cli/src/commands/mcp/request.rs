//! [`Request`]: acquires the leases of a claim.
//!
//! Several files, or a folder, are one set. One file is a plain lease for each of its names, because a set can't be handed
//! over, can't be one of several choices, and needs a cluster in which all members know sets. Every caller takes the folded
//! name before the spellings, so two of them never wait for each other's spelling.

use std::{sync::Arc, time::Duration};

use leasehold::{
    Client, Lease,
    errors::AcquireError,
    leases::{LeaseRequest, Mode},
};
use tokio::sync::Notify;

use super::state::Claim;
use crate::commands::claims::{
    party::Note,
    target::{Extent, Target, extents_of},
};

#[derive(Clone)]
pub(super) struct Request {
    pub(super) targets: Vec<Target>,
    /// Whether one of the targets is enough.
    pub(super) is_any: bool,
    pub(super) is_shared: bool,
    pub(super) note: Note,
    pub(super) ttl: Option<Duration>,
    /// Notified when the request has joined the queue.
    pub(super) queued: Arc<Notify>,
}

impl Request {
    /// Whether both ask for the same, in any spelling and order.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let includes = |a: &Self, b: &Self| {
            b.targets.iter().all(|wanted| {
                a.targets
                    .iter()
                    .any(|target| target.key == wanted.key && target.other_key == wanted.other_key)
            })
        };
        (self.is_any, self.is_shared) == (other.is_any, other.is_shared)
            && includes(self, other)
            && includes(other, self)
    }

    pub(super) async fn acquire(&self, client: &Client, wait: bool) -> Result<Claim, AcquireError> {
        match &self.targets[..] {
            [file] if !file.is_folder() => self.acquire_file(client, file, Vec::new(), wait).await,
            _ if self.is_any => self.acquire_any(client, wait).await,
            _ => self.acquire_set(client, wait).await,
        }
    }

    /// Acquires all targets with one lease.
    pub(super) async fn acquire_set(&self, client: &Client, wait: bool) -> Result<Claim, AcquireError> {
        let (subtrees, names): (Vec<Extent>, Vec<Extent>) =
            extents_of(&self.targets).into_iter().partition(|extent| extent.is_subtree);
        let names: Vec<String> = names.into_iter().map(|extent| extent.name).collect();
        let request =
            subtrees.iter().fold(client.lease_all(names), |request, root| request.subtree(&root.name));
        let lease = self.send(client, request, wait).await?;
        Ok(self.claim(self.targets.clone(), vec![lease]))
    }

    /// Acquires the names of the file that follow those in `leases`.
    async fn acquire_file(
        &self,
        client: &Client,
        file: &Target,
        mut leases: Vec<Lease>,
        wait: bool,
    ) -> Result<Claim, AcquireError> {
        for extent in &file.extents[leases.len()..] {
            leases.push(self.send(client, client.lease(&extent.name), wait).await?);
        }
        Ok(self.claim(vec![file.clone()], leases))
    }

    async fn acquire_any(&self, client: &Client, wait: bool) -> Result<Claim, AcquireError> {
        // Another program may hold only a further name of a file. Then the next choice may still be free.
        let mut choices: Vec<&Target> = self.targets.iter().collect();
        let error = loop {
            let (file, lease) = match self.acquire_choice(client, &choices, false).await {
                Ok(granted) => granted,
                Err(error) => break error,
            };
            match self.acquire_file(client, file, vec![lease], false).await {
                Err(error) if is_taken(&error) && choices.len() > 1 => {
                    choices.retain(|other| other.key != file.key)
                }
                Err(error) => break error,
                claim => return claim,
            }
        };
        if !(wait && is_taken(&error)) {
            return Err(error);
        }
        let (file, lease) = self.acquire_choice(client, &choices, true).await?;
        self.acquire_file(client, file, vec![lease], true).await
    }

    /// Acquires the first name of one of the choices, which are not empty.
    async fn acquire_choice<'a>(
        &self,
        client: &Client,
        choices: &[&'a Target],
        wait: bool,
    ) -> Result<(&'a Target, Lease), AcquireError> {
        let names: Vec<String> = choices.iter().map(|file| file.extents[0].name.clone()).collect();
        let lease = self.send(client, client.lease_any(names), wait).await?;
        let granted = choices.iter().position(|file| file.extents[0].name == lease.name().as_str());
        Ok((choices[granted.unwrap_or(0)], lease))
    }

    async fn send(&self, client: &Client, request: LeaseRequest, wait: bool) -> Result<Lease, AcquireError> {
        let mode = if self.is_shared { Mode::Shared } else { Mode::Exclusive };
        let queued = self.queued.clone();
        let mut request =
            request.metadata(self.note.to_metadata()).mode(mode).on_wait(move |_| queued.notify_one());
        if let Some(ttl) = self.ttl {
            request = request.ttl(ttl);
        }
        if let Some(caller) = &self.note.caller {
            request = request.program(&format!("{}/{caller}", client.node()));
        }
        let lease = if wait { request.acquire().await } else { request.try_acquire().await }?;

        // The coding agent works on until it is told of a loss, so dropping a lost claim must not free its files.
        lease.expire_if_lost();
        Ok(lease)
    }

    fn claim(&self, targets: Vec<Target>, leases: Vec<Lease>) -> Claim {
        let (caller, purpose) = (self.note.caller.clone(), self.note.purpose.clone());
        let leases = leases.into_iter().map(Arc::new).collect();
        Claim { caller, purpose, is_shared: self.is_shared, targets, leases }
    }
}

pub(super) fn is_taken(error: &AcquireError) -> bool {
    matches!(error, AcquireError::Held { .. } | AcquireError::InLockDelay { .. })
}
