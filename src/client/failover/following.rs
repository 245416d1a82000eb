//! The tasks with which a client finds its first cluster, and follows its DNS names to other hosts, and its agents to a new cluster.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::FailoverClient;
use crate::{
    client::connection::{ClusterConnection, ConnectTime, SLOW_NETWORK_ALLOWANCE},
    client::hosts::{self, Hosts},
    config::timers::WAIT_REPEAT_INTERVAL,
    expiry::holder::LossReason,
    lease::{Renewer, Requester as _, slow_link_allowance},
    rpc::Call,
    runtime::{self, Either, Stopwatch, injected_bug::injected},
    types::{ClusterId, Name},
};

/// A wait for the cluster that lasts this long is a warning, because many programs log nothing below that level.
const WAIT_WARNING_TIME: Duration = Duration::from_secs(15);
/// Spreads the attempts of clients that wait for their first cluster.
const SEARCH_JITTER: Duration = Duration::from_secs(1);
/// The pause before and after looking for another cluster.
const FOLLOW_PAUSE: Duration = Duration::from_secs(1);
/// How often a client with leases looks for a new cluster in the time that one waits, and for new members in a ttl.
const LOOKS_PER_WAIT: u32 = 4;

impl FailoverClient {
    /// Looks for a cluster until the client has one, and says why it waits. A refusal that `is_final` fails the client's calls, as it
    /// would have failed its start.
    pub(in crate::client) async fn find_first_cluster(&self, renewer: &Renewer, is_final: bool) {
        let time = ConnectTime {
            within: WAIT_WARNING_TIME,
            allowance_max: SLOW_NETWORK_ALLOWANCE,
            jitter: SEARCH_JITTER,
        };
        let mut last_warning: Option<Stopwatch> = None;
        while self.connection().cluster == ClusterId::NONE {
            let error = match self.connector.connect(&*self.clock, time).await {
                Ok((hosts, connection)) => return self.move_to(hosts, connection, renewer).await,
                Err(error) => error,
            };
            injected!(ClientLooksOnce => std::future::pending::<()>().await);

            if last_warning.is_none_or(|warning| warning.elapsed() >= WAIT_REPEAT_INTERVAL) {
                tracing::warn!("waiting for the cluster: {error}");
                last_warning = Some(Stopwatch::start());
            }

            let is_refused = is_final && !error.is_retryable();
            self.first_refusal.send_replace(is_refused.then(|| error.to_string()));
            runtime::sleep(runtime::random_between(Duration::ZERO, SEARCH_JITTER)).await;
        }
    }

    /// Waits until the client has a cluster. Cancel-safe.
    pub(super) async fn cluster_found(&self) {
        // Can't fail, because `self` has the sender.
        let _ =
            self.connection.subscribe().wait_for(|connection| connection.cluster != ClusterId::NONE).await;
    }

    /// Says why the cluster doesn't answer. An acquire without a time limit would wait silently. Runs until it is dropped.
    pub(in crate::client) async fn report_outages(&self) {
        // Only a majority can answer a read. Any name will do, also one that this client may not read.
        let probe = Call::holder(Name::literal("leasehold"));
        loop {
            let pause = match probe.send(self, WAIT_WARNING_TIME).await.result {
                Err(error) if error.is_transient() => {
                    tracing::warn!("waiting for the cluster: {error}");
                    WAIT_REPEAT_INTERVAL
                }
                _ => WAIT_WARNING_TIME,
            };
            runtime::sleep(pause).await;
        }
    }

    /// Moves to the cluster that replaces the present one. Runs until it is dropped.
    pub(in crate::client) async fn follow_cluster(self: Arc<Self>, renewer: Arc<Renewer>) {
        self.cluster_found().await;

        // The first agent that answered may belong to an older generation, and never refuse the client.
        runtime::select2(self.found_other_cluster.notified(), runtime::sleep(FOLLOW_PAUSE)).await;
        loop {
            let old = self.connection();
            let allowance = slow_link_allowance(&*old.transport);
            let mut successor = self
                .connector
                .find_successor((old.cluster, self.hosts()), renewer.longest_ttl(), allowance)
                .await;
            if let Some((_, new)) = &successor
                && !old.cluster.is_earlier_generation(new.cluster)
                && self.has_majority_behind_balancer(allowance).await
            {
                new.transport.shutdown().await;
                successor = None;
            }
            if let Some((hosts, new)) = successor {
                tracing::warn!(
                    client = %self.connector.name, old = %old.cluster, new = %new.cluster,
                    "another cluster has replaced the one of this client; its leases are lost"
                );
                self.move_to(hosts, new, &renewer).await;
            }
            runtime::sleep(FOLLOW_PAUSE).await;
            runtime::select2(self.found_other_cluster.notified(), self.watch_over_long_leases(&renewer))
                .await;
        }
    }

    async fn move_to(&self, hosts: Hosts, new: ClusterConnection, renewer: &Renewer) {
        // In this order, no lease of the old cluster outlives the change: `Lease::new` ends those that arrive later.
        renewer.end_all(&LossReason::ClusterLost);
        let old = self.connection.send_replace(Arc::new(new));
        self.hosts.send_replace(hosts);
        renewer.resume();
        if self.closing.load(Ordering::Acquire) {
            renewer.end_all(&LossReason::ClientClosed);
            self.connection().transport.shutdown().await;
        }

        // Ends the requests to the old cluster.
        old.transport.shutdown().await;
    }

    /// Whether the current address may be a load balancer, and its connection leads to an agent with a majority.
    async fn has_majority_behind_balancer(&self, allowance: Duration) -> bool {
        let at = self.hosts.borrow().current().to_owned();
        let may_be_balancer = self.hosts.borrow().may_be_balancer(&at);
        may_be_balancer
            && self
                .call_at(&at, &Call::status(), FOLLOW_PAUSE + allowance)
                .await
                .is_ok_and(|it| it.has_quorum)
    }

    /// Asks an agent from time to time while the client has leases that are longer than a new cluster waits. Their renewals are
    /// too rare to meet such a cluster before its first grant. Runs until it is dropped.
    async fn watch_over_long_leases(&self, renewer: &Renewer) {
        loop {
            let wait = self.timing().ttl_max_default;
            runtime::sleep((wait / LOOKS_PER_WAIT).max(FOLLOW_PAUSE)).await;
            if !wait.is_zero() && renewer.longest_ttl() > wait && renewer.has_entries() {
                let _ = Call::applied_index().send(self, FOLLOW_PAUSE).await;
            }
        }
    }

    /// Looks the names up again when an agent has failed. Runs until it is dropped.
    ///
    /// The name service may be late or down just when the last known host stops. So a client that has leases, and a name with several
    /// hosts, also asks for the members from time to time.
    pub(in crate::client) async fn follow_names(self: Arc<Self>, renewer: Arc<Renewer>) {
        let mut looked_up = self.hosts.borrow().all().to_vec();
        let mut members: Vec<String> = Vec::new();
        loop {
            let is_fleet = !members.is_empty()
                || !self.connector.peers.is_empty()
                || self.connector.lookup.has_many_hosts();
            let interval = (self.timing().ttl / LOOKS_PER_WAIT).max(FOLLOW_PAUSE);
            let is_due = async {
                if is_fleet { runtime::sleep(interval).await } else { std::future::pending().await }
            };
            match runtime::select2(self.agent_failed.notified(), is_due).await {
                Either::First(()) => {
                    let found = self.connector.hosts(&*self.connection().transport).await.hosts;
                    // A list of peers may be empty for a while.
                    if !found.is_empty() {
                        looked_up = found;
                    }
                }
                Either::Second(()) if !renewer.has_entries() => continue,
                Either::Second(()) => {
                    // One attempt: after a failure, the lookup must not wait for it.
                    let at = self.hosts.borrow().current().to_owned();
                    let Ok(status) = self
                        .call_at(&at, &Call::status(), hosts::LOOKUP_PAUSE + 2 * self.usual_answers().other)
                        .await
                    else {
                        continue;
                    };
                    self.hosts.send_if_modified(|hosts| {
                        hosts.note_members(&status);
                        false
                    });
                    let addresses: Vec<String> =
                        status.members.into_iter().map(|member| member.address).collect();
                    // Otherwise the members have addresses that aren't meant for this client.
                    if addresses.contains(&at) {
                        members = addresses;
                    }
                }
            }
            let unlisted = members.iter().filter(|member| !looked_up.contains(member));
            let found = looked_up.iter().chain(unlisted).cloned().collect();
            self.hosts.send_if_modified(|hosts| hosts.update(found));
            runtime::sleep(hosts::LOOKUP_PAUSE).await;
        }
    }
}
