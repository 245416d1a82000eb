//! [`Reconnections`]: finds another agent behind the same address.
//!
//! An address may be a load balancer, which chooses an agent for each connection. It usually keeps the open connections of an agent
//! that is cut off or hangs. So when an agent fails or is silent, the client makes a new connection to its address. The old one stays
//! in use until then, and its late answers count.
//!
//! During an outage, all clients do this again and again, and each handshake costs an agent more than many renewals. So the pauses
//! grow, and the address of a member is left alone: the cluster has checked that it leads to that member.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::sync::Notify;

use crate::{
    lease::slow_link_allowance,
    runtime::{self, Stopwatch, Tasks, watch},
    transport::Transport,
    types::backoff,
};

/// The first and the longest pause after a new connection.
const PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));
/// A load balancer may choose the same agent several times.
const TRIES_PER_DOUBLING: u32 = 4;
/// The shortest timeout for a new connection. The next one may reach an agent that doesn't hang.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// After this time without a try, the pauses are short again.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(20);

/// See the module's documentation.
pub(super) struct Reconnections {
    /// Wakes its receivers when an address leads to another agent.
    addresses: watch::Sender<BTreeMap<String, Tries>>,
    found_other_cluster: Arc<Notify>,
}

struct Tries {
    count: u32,
    /// `None` during a try and its pause.
    ended: Option<Stopwatch>,
    changes: AgentChanges,
}

/// How often an address has led to another agent. It tells a failure of the present agent from a late one of the agent before.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct AgentChanges(u32);

fn changes_of(addresses: &BTreeMap<String, Tries>, address: &str) -> AgentChanges {
    addresses.get(address).map(|tries| tries.changes).unwrap_or_default()
}

impl Reconnections {
    pub(super) fn new(found_other_cluster: Arc<Notify>) -> Arc<Self> {
        Arc::new(Self { addresses: watch::Sender::new(BTreeMap::new()), found_other_cluster })
    }

    pub(super) fn changes(&self, address: &str) -> AgentChanges {
        changes_of(&self.addresses.borrow(), address)
    }

    /// Resolves when the address leads to another agent than it did at `seen`. Cancel-safe.
    pub(super) async fn changed(&self, address: &str, seen: AgentChanges) {
        // Can't fail, because `self` has the sender.
        let _ = self.addresses.subscribe().wait_for(|all| changes_of(all, address) != seen).await;
    }

    /// Makes a new connection in the background, unless it is too early, or the address leads to another agent than at `seen`.
    pub(super) fn start(
        self: &Arc<Self>,
        tasks: &Tasks,
        transport: &Arc<dyn Transport>,
        address: &str,
        seen: AgentChanges,
    ) {
        let mut pause = None;
        self.addresses.send_if_modified(|all| {
            let is_recent = |tries: &Tries| tries.ended.is_none_or(|ended| ended.elapsed() < FORGOTTEN_AFTER);
            all.retain(|other, tries| other == address || is_recent(tries));
            let new = || Tries { count: 0, ended: Some(Stopwatch::start()), changes: seen };
            let tries = all.entry(address.to_owned()).or_insert_with(new);
            if tries.changes == seen && tries.ended.is_some() {
                let count = if is_recent(tries) { tries.count } else { 0 };
                pause = Some(backoff(PAUSE.0, count / TRIES_PER_DOUBLING, PAUSE.1));
                (tries.count, tries.ended) = (count.saturating_add(1), None);
            }
            false
        });
        let Some(pause) = pause else { return };
        let (this, transport, address) = (self.clone(), transport.clone(), address.to_owned());
        tasks.spawn(async move {
            this.reconnect(&*transport, &address, CONNECT_TIMEOUT.max(pause)).await;
            runtime::sleep(pause).await;
            this.addresses.send_if_modified(|all| {
                all.entry(address).and_modify(|tries| tries.ended = Some(Stopwatch::start()));
                false
            });
        });
    }

    /// Makes a new connection now.
    pub(super) async fn reconnect(&self, transport: &dyn Transport, address: &str, within: Duration) {
        match transport.reconnect(address, within + slow_link_allowance(transport)).await {
            Ok(true) => {
                tracing::debug!(address, "a new connection leads to another agent");
                self.addresses.send_modify(|all| {
                    let changes = AgentChanges::default();
                    let new = || Tries { count: 0, ended: Some(Stopwatch::start()), changes };
                    let changes = &mut all.entry(address.to_owned()).or_insert_with(new).changes;
                    changes.0 = changes.0.wrapping_add(1);
                });
            }
            Err(reason) if reason.is_other_cluster() || reason.is_outdated_generation() => {
                self.found_other_cluster.notify_one();
            }
            Ok(false) | Err(_) => {}
        }
    }
}
