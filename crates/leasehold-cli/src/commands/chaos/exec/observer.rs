//! Learns the holders and the leader from the agents. Each replica has a client of its own, because any replica may be paused or cut
//! off. The first report of a change counts. These clients may only read, so they have no effect on the cluster.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use leasehold::{
    Client,
    events::{Change, ChangeKind, EndReason},
    members::{MemberRole, StatusReport},
    security::Ticket,
};

use super::{launch::agent_address, record::Record, tenures::End};
use crate::runtime::{self, select2};

/// The pause between two requests for the status, and after a failure.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub(super) struct SharedRecord(Arc<Mutex<Record>>);

impl SharedRecord {
    pub(super) fn new(record: Record) -> Self {
        Self(Arc::new(Mutex::new(record)))
    }

    /// Also advances the record's time.
    pub(super) fn lock(&self) -> MutexGuard<'_, Record> {
        let mut record = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        record.read_clock();
        record
    }
}

/// Follows the agent of this replica, for ever.
pub(super) async fn observe(host: usize, ticket: Ticket, record: SharedRecord) {
    let address = agent_address(host);
    let client = loop {
        match Client::from_ticket(ticket.clone()).agents([&address]).share_runtime(true).connect().await {
            Ok(client) => break client,
            Err(_) => runtime::sleep(POLL_INTERVAL).await,
        }
    };
    let statuses = async {
        loop {
            if let Ok(status) = client.status_of(&address).await {
                add_status(&mut record.lock(), host, &status);
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
    };
    let changes = async {
        let mut watch = loop {
            match client.watch_prefix("").await {
                // The names of the agents show the replica of a holder, so they must be known first.
                Ok(watch) if record.lock().agent_names[host].is_some() => break watch.since(0),
                _ => runtime::sleep(POLL_INTERVAL).await,
            }
        };
        while let Some(change) = watch.next().await {
            add_change(&mut record.lock(), &change);
        }
    };
    select2(statuses, changes).await;
}

fn add_status(record: &mut Record, host: usize, status: &StatusReport) {
    for (replica, name) in record.agent_names.iter_mut().enumerate() {
        let member = status.members.iter().find(|member| member.address == agent_address(replica));
        *name = member.map(|member| member.agent.clone()).or(name.take());
    }
    if status.role == MemberRole::Leader && status.has_quorum {
        record.add_leader(host, &status.cluster.to_string(), status.term);
    }
}

fn add_change(record: &mut Record, change: &Change) {
    match &change.kind {
        ChangeKind::Granted { name, agent, token, ttl, .. } => {
            record.add_grant(
                token.get(),
                (name.as_str(), change.set.as_ref()),
                agent.as_str(),
                *ttl,
                change.index,
            );
        }
        ChangeKind::Ended { token, reason, .. } => {
            let end =
                if *reason == EndReason::Expired { End::Expired } else { End::Other(reason.to_string()) };
            record.add_end(token.get(), end);
        }
        ChangeKind::CurrentLeases { leases, complete, .. } => {
            let mut leases: Vec<_> = leases.iter().collect();
            leases.sort_by_key(|(_, holder)| holder.token);
            if *complete {
                let is_held =
                    |token| leases.binary_search_by_key(&token, |(_, holder)| holder.token.get()).is_ok();
                let ended =
                    record.tenures.open().filter(|held| held.index <= change.index && !is_held(held.token));
                for token in ended.map(|tenure| tenure.token).collect::<Vec<_>>() {
                    record.add_end(token, End::Other("ended".to_owned()));
                }
            }
            for (name, holder) in leases {
                let name = (name.as_str(), holder.set.as_ref());
                record.add_grant(holder.token.get(), name, holder.agent.as_str(), holder.ttl, change.index);
            }
        }
        _ => {}
    }
}
