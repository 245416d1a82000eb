//! Registers this agent as a member, keeps its address in the membership up to date, and leaves the cluster.
//!
//! An agent reads its own copy of the membership. It asks all agents that it knows to register it, if the membership
//! doesn't contain it or has another address, or if it has had no message of a leader for a long time: it may have been
//! removed, and then the others don't contact it. This writes a log entry only if it changes the membership.

use std::{
    collections::BTreeSet,
    sync::{Arc, PoisonError, atomic::Ordering},
    time::Duration,
};

use super::{
    bootstrap::{
        BootstrapRequest, REQUEST_TIMEOUT, RESPONSE_GRACE, RETRY_PAUSE, agreement::START_PROMISED,
        send_request, sleep_between,
    },
    directory_check::START_NUMBER_INTERVAL,
};
use crate::{
    agent::{
        node::Node,
        progress_log::{Failures, ProgressLog},
    },
    expiry::holder::LossReason,
    lease::try_call_once,
    raft::{Member, Membership},
    rpc::{Call, JoinReply, RequestError},
    runtime::{self, injected_bug::injected},
    transport::{CallError, NotSentReason},
    types::{AgentName, NodeId},
};

/// The pause between two checks of a registered agent.
const CHECK_PAUSE: (Duration, Duration) = (Duration::from_millis(800), Duration::from_millis(1_200));
/// How long an agent waits for the log entry that registers it, before it asks again.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(1);
/// An agent that hears no leader for this many of the longest election timeouts asks whether it is still a member.
const SILENT_ELECTIONS: u32 = 20;
/// How long an agent tries to leave.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(4);
/// This many of the longest election timeouts are added to [`LEAVE_TIMEOUT`], because a new leader needs some time
/// before it can change the membership.
const LEAVE_ELECTIONS: u32 = 5;
/// The stop reason of an agent that has left.
pub(crate) const LEFT_REASON: &str = "it has left the cluster";

/// Why an agent can't be registered.
pub(crate) enum RegistrationError {
    /// Another agent has started as this member, with a copy of the data directory.
    Superseded,
    /// The leader's reason.
    Refused(String),
}

impl Node {
    /// Waits until the membership contains this agent with its present address, and a leader has contacted it. Asks
    /// other agents to register it if necessary. Reports a long wait to `progress`. Cancel-safe.
    ///
    /// # Errors
    /// [`RegistrationError`] if the cluster refuses this agent.
    pub(crate) async fn register(&self, progress: &ProgressLog) -> Result<(), RegistrationError> {
        let silence_max = self.timing.election_timeout_max * SILENT_ELECTIONS;
        let (mut start, last_message) = (self.clock.now(), self.consensus.last_leader_message());
        let mut accepted_at = None;
        loop {
            let membership = self.consensus.membership();
            let listed = membership.members.get(&self.owner.node);
            if listed.is_some_and(|(member, _)| member.start_number > self.start_number()) {
                return Err(RegistrationError::Superseded);
            }
            let wanted = Member { start_number: self.start_number(), ..self.member.clone() };
            let is_registered = listed.is_some_and(|(member, _)| *member == wanted);
            // A leader without a quorum may have been replaced. While it transfers its leadership, it sends no heartbeats,
            // and no response tells it so.
            let has_leader =
                self.consensus.last_leader_message() > last_message || self.consensus.has_recent_quorum_ack();
            if is_registered && has_leader || self.is_closing() {
                return Ok(());
            }
            // A founder with an empty log is registered by the coordinator of the bootstrap.
            let can_wait = is_registered || membership.members.is_empty() && self.is_founder;
            let now = self.clock.now();
            // If the clock goes back, the agent doesn't wait for the lost time as well.
            start = start.min(now);
            let is_silent = now.since(start) >= silence_max;
            let is_accepted = accepted_at.is_some_and(|at| at <= now && now.since(at) < ENTRY_TIMEOUT);
            if (!can_wait || is_silent) && !is_accepted {
                let (mut failures, mut outdated) = (Failures::new(), None);
                if self.request_registration(&membership, &mut failures, &mut outdated).await? {
                    accepted_at = Some(now);
                }
                // If the majority of this generation still exists, the generation continues. It may be starting.
                if let Some(detail) = outdated.filter(|_| is_silent) {
                    return Err(RegistrationError::Refused(detail));
                }
                let (wait, remedy) = if is_registered {
                    (
                        "waiting for a message of the leader",
                        "check that a majority of the voters runs, and that they can reach the address of this agent",
                    )
                } else if can_wait {
                    ("waiting for the founder that forms the cluster", START_PROMISED)
                } else {
                    ("waiting to become a member of the cluster", "the other agents give the reasons")
                };
                progress.report(self.clock.as_ref(), wait, remedy, &failures);
            }
            sleep_between(if is_silent { CHECK_PAUSE } else { RETRY_PAUSE }).await;
        }
    }

    /// Waits until this agent has taken the place of its former self, whose data it doesn't have. That one never comes back.
    /// While it counts as a voter, the next restart or replacement of an agent could cost the majority. Cancel-safe.
    pub(crate) async fn take_place(&self, voters_max: usize, progress: &ProgressLog) {
        injected!(ReadyWithoutVote => return);
        while !self.is_founder && !self.member.learner_only && !self.is_closing() {
            let membership = self.consensus.membership();
            let voters = || membership.members.iter().filter(|(_, (_, is_voter))| *is_voter);
            let votes = voters().any(|(node, _)| *node == self.owner.node);
            // With a data directory, it may have got the vote of another dead member. Then the former self only loses its
            // vote when there is one more learner.
            let former = voters()
                .find(|(node, (member, _))| **node != self.owner.node && member.agent == self.member.agent)
                .filter(|_| !(votes && self.is_durable));
            // An even number of voters can't afford more failures than one less.
            let is_needed =
                !self.is_durable && !votes && voters().count() % 2 == 0 && voters().count() < voters_max;
            if former.is_none() && !is_needed && membership.is_committed && !membership.is_joint {
                return;
            }
            let former =
                former.map(|(node, (member, _))| (member.addr.clone(), format!("it was node {node}")));
            progress.report(
                self.clock.as_ref(),
                "waiting for the vote of this agent's former self",
                "check that a majority of the voters runs, and that no other agent has the same name",
                &former.into_iter().collect(),
            );
            sleep_between(RETRY_PAUSE).await;
        }
    }

    /// Asks all known agents to register this one, until one of them succeeds. Returns false if none does.
    /// `outdated` is set if one of them belongs to a later generation of the cluster.
    async fn request_registration(
        &self,
        membership: &Membership,
        failures: &mut Failures,
        outdated: &mut Option<String>,
    ) -> Result<bool, RegistrationError> {
        if self.consensus.has_recent_quorum_ack() {
            // Only the leader can register a member, and that is this agent itself.
            return match self.join_call().send(self, REQUEST_TIMEOUT).await.result {
                Ok(JoinReply::Registered) => Ok(true),
                Ok(JoinReply::Superseded) => Err(RegistrationError::Superseded),
                Err(RequestError::Refused(detail)) => Err(RegistrationError::Refused(detail)),
                Err(_) => Ok(false),
            };
        }
        let mut addresses: BTreeSet<&str> = self.known_addresses.iter().map(String::as_str).collect();
        addresses.extend(membership.members.values().map(|(member, _)| member.addr.as_str()));
        addresses.remove(self.member.addr.as_str());
        for address in addresses {
            let call = self.join_call();
            let failure = match try_call_once(self.transport.as_ref(), address, &call, REQUEST_TIMEOUT).await
            {
                Ok(Ok(JoinReply::Registered)) => return Ok(true),
                Ok(Ok(JoinReply::Superseded)) => return Err(RegistrationError::Superseded),
                Ok(Err(RequestError::Refused(detail))) => {
                    return Err(RegistrationError::Refused(detail));
                }
                Err(CallError::NotSent { reason, .. }) if reason.is_outdated_generation() => {
                    *outdated = Some(format!(
                        "the agent at {address} belongs to a later generation of the cluster: {reason}"
                    ));
                    reason.to_string()
                }
                Ok(Err(error)) => error.to_string(),
                Err(error) => error.reason(),
            };
            failures.insert(address.to_owned(), failure);
        }
        Ok(false)
    }

    /// Checks a member that wants to register this address: the address must lead to it, and no other agent may run under
    /// its name. Otherwise two agents with one address or name would replace each other again and again.
    pub(crate) async fn check_new_address(
        &self,
        node: NodeId,
        agent: &AgentName,
        address: &str,
    ) -> Result<(), RequestError> {
        let members = self.consensus.membership().members;
        let listed = members.get(&node);
        if listed.is_some_and(|(member, _)| member.addr == address) {
            return Ok(());
        }
        let contact = |address, node| {
            let (transport, request) = (self.transport.as_ref(), BootstrapRequest::Identify);
            async move { send_request(transport, (address, Some(node)), &request, REQUEST_TIMEOUT / 2).await }
        };
        match contact(address, node).await {
            Ok(_) => {}
            Err(CallError::NotSent { reason: NotSentReason::WrongNode { found, .. }, .. }) => {
                let found = found.and_then(|found| members.get(&found));
                let found = found.map_or("another agent", |(member, _)| member.agent.as_str());
                return Err(RequestError::Unavailable(format!(
                    "{found} runs at the address {address} of this agent; stop one of them, or advertise another address"
                )));
            }
            Err(error) => {
                return Err(RequestError::Unavailable(format!(
                    "no connection to this agent at its address {address} ({}); advertise one that others can use",
                    error.reason()
                )));
            }
        }
        injected!(DuplicateNameAccepted => return Ok(()));
        let namesakes = members.iter().filter(|(other, (member, _))| {
            listed.is_none() && **other != node && member.agent == agent.as_str()
        });
        for (other, (member, _)) in namesakes {
            if contact(&member.addr, *other).await.is_ok() {
                return Err(RequestError::Unavailable(format!(
                    "another agent with the name {agent} runs at {}; stop one of them, or give it another name",
                    member.addr
                )));
            }
        }
        Ok(())
    }

    fn join_call(&self) -> Call<JoinReply> {
        let member = Member { start_number: self.start_number(), ..self.member.clone() };
        Call::join(self.owner.agent.clone(), self.owner.node, &member, self.timing)
    }

    fn start_number(&self) -> u64 {
        self.start_number.load(Ordering::Acquire)
    }

    /// Draws a new start number, if this node votes and there are other members. Then copies of the data directory from
    /// before are recognized.
    async fn renew_start_number(&self) {
        let members = self.consensus.membership().members;
        let is_voter = members.get(&self.owner.node).is_some_and(|(_, is_voter)| *is_voter);
        let Some(store) = self.identity_store.clone().filter(|_| is_voter && members.len() > 1) else {
            return;
        };
        match runtime::spawn_blocking(move || store.next_start_number()).await {
            Ok(Ok(number)) => self.start_number.store(number, Ordering::Release),
            Ok(Err(error)) => {
                tracing::warn!(%error, "the start number of the data directory was not renewed")
            }
            Err(_) => {}
        }
    }

    /// Checks the registration from time to time, and renews it if necessary. Runs until the node stops.
    pub(crate) async fn keep_registered(self: Arc<Self>) {
        let mut last_renewal = self.clock.now();
        let refusals = ProgressLog::new(self.clock.as_ref());
        loop {
            sleep_between(CHECK_PAUSE).await;
            let now = self.clock.now();
            if now.since(last_renewal) >= START_NUMBER_INTERVAL {
                last_renewal = now;
                self.renew_start_number().await;
            }
            match self.register(&ProgressLog::new(self.clock.as_ref())).await {
                Ok(()) => {}
                Err(RegistrationError::Superseded) => {
                    self.fail("another agent has started with a copy of its data directory".to_owned());
                    self.consensus.shutdown().await;
                    return;
                }
                Err(RegistrationError::Refused(detail)) => {
                    let wait = "this agent is not a member any more, and the leader refuses to register it";
                    refusals.report(self.clock.as_ref(), wait, &detail, &Failures::new());
                }
            }
        }
    }

    /// Releases the leases, transfers leadership and leaves the membership. If this fails, the agent continues without
    /// its leases.
    async fn leave(&self) -> Result<(), RequestError> {
        self.is_closing.store(true, Ordering::Release);
        let leases = self.renewer.end_all(&LossReason::AgentStopped);
        self.release_leases(leases).await;
        let result = self.leave_membership().await;
        match &result {
            Ok(()) => {
                self.has_left.store(true, Ordering::Release);
                tracing::info!(agent = %self.owner.agent, "the agent has left the cluster");
            }
            Err(_) => self.resume(),
        }
        result
    }

    /// Accepts leases again, unless the agent is being shut down or has stopped.
    fn resume(&self) {
        // Locked, so that a shutdown starts either before or after all of this.
        let shutdown_started = self.shutdown_started.lock().unwrap_or_else(PoisonError::into_inner);
        if !*shutdown_started && self.stop_reason.borrow().is_none() {
            self.renewer.resume();
            self.is_closing.store(false, Ordering::Release);
        }
    }

    async fn leave_membership(&self) -> Result<(), RequestError> {
        let timeout = LEAVE_TIMEOUT + self.timing.election_timeout_max * LEAVE_ELECTIONS;
        let mut deadline = self.clock.now() + timeout;
        let call = Call::remove_self(self.owner.node);
        loop {
            let result = if self.consensus.leadership().is_leader {
                // The timeout is needed, because without a majority this never ends. The change itself continues in its
                // own task.
                match runtime::timeout(REQUEST_TIMEOUT, self.membership_manager.add_successor()).await {
                    Err(runtime::TimedOut) => Err(RequestError::Unavailable(format!(
                        "no other member became a voter within {REQUEST_TIMEOUT:?}"
                    ))),
                    Ok(Err(error)) => Err(error),
                    Ok(Ok(())) => {
                        self.consensus.transfer_leadership(self.timing.election_timeout_max).await;
                        Err(RequestError::Unavailable("no other member took over leadership".to_owned()))
                    }
                }
            } else {
                call.send(self, REQUEST_TIMEOUT).await.result
            };
            let Err(error) = result else { return Ok(()) };
            // Even a refusal may be temporary: another member may be restarting, or the leader may be new.
            let now = self.clock.now();
            deadline = deadline.min(now + timeout);
            if matches!(error, RequestError::Stopped(_)) || now >= deadline {
                return Err(match error {
                    RequestError::NotLeader { .. } => {
                        RequestError::Unavailable("no leader was found".to_owned())
                    }
                    error => error,
                });
            }
            sleep_between(RETRY_PAUSE).await;
        }
    }

    /// Leaves the cluster, and then shuts the node down. Returns as soon as the agent has left.
    pub(crate) async fn leave_and_stop(self: &Arc<Self>) -> Result<(), RequestError> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let node = self.clone();
        self.tasks.spawn_detached(async move {
            let result = node.leave().await;
            let has_left = result.is_ok();
            let _ = sender.send(result);
            if has_left {
                // The program may end as soon as the node has stopped. The response must be sent before.
                runtime::sleep(RESPONSE_GRACE).await;
                node.refuse_requests(LEFT_REASON);
                node.shut_down().await;
            }
        });
        receiver.await.unwrap_or_else(|_| Err(RequestError::Stopped("the agent is shutting down".to_owned())))
    }
}
