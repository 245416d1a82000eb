//! Registers this agent as a member, and keeps its address in the membership up to date.
//!
//! An agent reads its own copy of the membership. It asks other agents (`registrars.rs`) to register it, if the membership
//! doesn't contain it or has another address, or if it has had no message of a leader for a long time: it may have been
//! removed, and then the others don't contact it. This writes a log entry only if it changes the membership.
//!
//! The request also tells each agent the present address. Without a leader, the voters may need it to elect one. An agent whose
//! log is behind doesn't know all voters, so after a long silence it also asks the members that the others know. Voters that have moved
//! stay apart only if no agent that they can find lists one of them. Then discovery must have their present addresses.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};

use super::registrars::{Prospect, Registrars};
use crate::{
    agent::{
        context::NodeContext,
        forming::{
            belonging::reasons::{Hindrance, Hindrances, Wait, WaitFor},
            bootstrap::{REQUEST_TIMEOUT, RETRY_PAUSE, sleep_between},
            directory_check::START_NUMBER_INTERVAL,
        },
        lifecycle::Lifecycle,
        live_state::LiveState,
        progress_log::ProgressLog,
        requests::router::Router,
        settings::AgentSettings,
    },
    config::timers::ANSWER_TIME_MAX,
    lease::{call_once, try_call_once},
    raft::{Consensus, FLEET_VERSION, Member, Membership},
    rpc::{Call, Cause, JoinReply, MemberStatus, RequestError},
    runtime::{self, injected_bug::injected},
    storage::IdentityStore,
    transport::{CallError, Transport},
    types::{ClusterId, NodeId},
};

/// The pause between two checks of a registered agent, and between two passes that probably fail.
const CHECK_PAUSE: (Duration, Duration) = (Duration::from_millis(800), Duration::from_millis(1_200));
/// How long an agent waits for the log entry that registers it, before it asks again.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(1);
const NEWS_POLL: Duration = Duration::from_millis(3);
/// An agent that hears no leader for this many of the longest election timeouts asks whether it is still a member.
const SILENT_ELECTIONS: u32 = 20;
/// In a large fleet, only this many failed passes are followed by a short pause. Each pass opens new connections there.
const QUICK_PASSES: u32 = 2;
/// How many of the agents that have answered with a leader are asked in each pass.
const WITH_LEADER_PER_PASS: usize = 2;

/// Why an agent can't be registered.
pub(crate) enum RegistrationError {
    /// Another agent has started as this member, with a copy of the data directory.
    Superseded,
    /// The leader's reason.
    Refused(String),
}

/// Why the agents of one pass have not registered this one.
#[derive(Default)]
struct FailedPass {
    failures: Hindrances,
    /// Whether the leader has answered that its cluster is too new. The asked agent has then repeated the request until its timeout.
    is_bootstrap_wait: bool,
}

/// The facts about a member that its start has found.
pub(crate) struct MemberStart {
    /// The number of this start for the membership.
    pub(crate) number: u64,
    /// Whether this agent bootstrapped the cluster together with the other founders.
    pub(crate) is_founder: bool,
    /// `None` in memory.
    pub(crate) identity_store: Option<Arc<dyn IdentityStore>>,
}

/// See the module's documentation.
pub(crate) struct Registration {
    settings: Arc<AgentSettings>,
    live: Arc<LiveState>,
    node_id: NodeId,
    cluster: ClusterId,
    /// The addresses of the first voters, if this agent has promised to join their plan.
    planned_voters: Vec<String>,
    /// The entry of this agent at its start. See [`wanted`](Self::wanted).
    member: Member,
    /// The present start number.
    start_number: AtomicU64,
    is_founder: bool,
    identity_store: Option<Arc<dyn IdentityStore>>,
    lifecycle: Arc<Lifecycle>,
    consensus: Consensus,
    transport: Arc<dyn Transport>,
    router: Arc<Router>,
}

impl Registration {
    pub(crate) fn new(context: &NodeContext, router: Arc<Router>, start: MemberStart) -> Self {
        let NodeContext { settings, live, node_id, cluster, lifecycle, consensus, transport, .. } =
            context.clone();
        let MemberStart { number, is_founder, identity_store } = start;
        let member = Member { start_number: number, ..live.member() };
        let start_number = AtomicU64::new(number);
        Self {
            settings,
            live,
            node_id,
            cluster,
            planned_voters: context.meetings.planned_voters().into_values().map(|voter| voter.addr).collect(),
            member,
            start_number,
            is_founder,
            identity_store,
            lifecycle,
            consensus,
            transport,
            router,
        }
    }

    /// Whether this agent bootstrapped the cluster together with the other founders.
    pub(crate) fn is_founder(&self) -> bool {
        self.is_founder
    }

    fn wants_no_vote(&self) -> bool {
        self.member.learner_only || self.live.is_standby.load(Ordering::Acquire)
    }

    /// The entry that this agent wants to have in the membership now. It has only what all members can read.
    fn wanted(&self, membership: &Membership) -> Member {
        let all_know_limit = membership.members.values().all(|seat| seat.member.version >= FLEET_VERSION);
        Member {
            addr: self.live.address.get(),
            learner_only: self.wants_no_vote(),
            start_number: self.start_number(),
            ttl_max_ms: if all_know_limit { self.member.ttl_max_ms } else { 0 },
            ..self.member.clone()
        }
    }

    /// Waits until the membership contains this agent with its present address, and a leader has contacted it. Asks
    /// other agents to register it if necessary. Reports a long wait to `progress`. Cancel-safe.
    ///
    /// # Errors
    /// [`RegistrationError`] if the cluster refuses this agent.
    pub(crate) async fn register(&self, progress: &ProgressLog) -> Result<(), RegistrationError> {
        let silence_max = self.settings.timing.election_timeout_max * SILENT_ELECTIONS;
        let (mut start, last_message) = (self.settings.clock.now(), self.consensus.last_leader_message());
        let mut accepted_at = None;
        let mut registrars = Registrars::new(self.node_id);
        let mut failed_passes = 0;
        loop {
            let membership = self.consensus.membership();
            if membership.has_start_after(self.node_id, self.start_number()) {
                return Err(RegistrationError::Superseded);
            }
            let wanted = self.wanted(&membership);
            let is_registered = self.is_registered(&membership);
            let leader = self.consensus.leadership().leader;
            // A leader without a quorum may have been replaced. While it transfers its leadership, it sends no heartbeats,
            // and no response tells it so.
            let has_leader = || {
                self.consensus.last_leader_message() > last_message || self.consensus.has_recent_quorum_ack()
            };
            if is_registered && has_leader() || self.lifecycle.is_closing() {
                return Ok(());
            }
            // A founder with an empty log is registered by the coordinator of the bootstrap.
            let can_wait = is_registered || membership.members.is_empty() && self.is_founder;
            let now = self.settings.clock.now();
            // If the clock goes back, the agent doesn't wait for the lost time as well.
            start = start.min(now);
            let is_silent = now.since(start) >= silence_max;
            let is_accepted = accepted_at.is_some_and(|at| at <= now && now.since(at) < ENTRY_TIMEOUT);
            let mut pause = if is_silent { CHECK_PAUSE } else { RETRY_PAUSE };
            if (!can_wait || is_silent) && !is_accepted {
                let mut pass = FailedPass::default();
                let has_answer =
                    self.request_registration(&mut registrars, &membership, is_silent, &mut pass).await?;
                if has_answer {
                    accepted_at = Some(now);
                } else if !pass.is_bootstrap_wait {
                    failed_passes += 1;
                    if failed_passes > QUICK_PASSES && registrars.is_large_fleet() {
                        pause = CHECK_PAUSE;
                    }
                }

                // The others say it if they have tried to call a new member. They never try for a founder.
                let uncalled_address = if has_answer { Some(wanted.addr) } else { None };
                pass.failures.extend(self.live.lan_failure());
                let behind = self.consensus.unapplied_commands();
                let wait = if pass.is_bootstrap_wait {
                    WaitFor::EndOfOlderLeases.into()
                } else if behind > 0 && self.consensus.has_quorum() {
                    WaitFor::MissingEntries(behind).into()
                } else if is_registered {
                    WaitFor::MessageOfLeader { uncalled_address }.at(pass.failures)
                } else if can_wait {
                    WaitFor::FirstLogEntry { uncalled_address }.at(pass.failures)
                } else {
                    WaitFor::Registration.at(pass.failures)
                };
                progress.report(self.settings.clock.as_ref(), &wait.advice());
            }

            // A leader and the entry usually come within milliseconds. Later pauses save the CPU time of a fleet that waits.
            let news = async {
                if accepted_at != Some(now) && now.since(start) >= RETRY_PAUSE.1 {
                    return std::future::pending().await;
                }
                while self.consensus.leadership().leader == leader
                    && !(has_leader() && self.is_registered(&self.consensus.membership()))
                {
                    runtime::sleep(NEWS_POLL).await;
                }
            };
            runtime::select2(sleep_between(pause), news).await;
        }
    }

    fn is_registered(&self, membership: &Membership) -> bool {
        membership.members.get(&self.node_id).is_some_and(|seat| seat.member == self.wanted(membership))
    }

    /// Waits until this agent has taken the place of its former self, whose data it doesn't have. That one never comes back.
    /// While it counts as a voter, the next restart or replacement of an agent could cost the majority. Cancel-safe.
    pub(crate) async fn take_place(&self, progress: &ProgressLog) {
        injected!(ReadyWithoutVote => return);
        let voters_max = self.settings.membership_policy.voters_max;
        while !self.is_founder && !self.wants_no_vote() && !self.lifecycle.is_closing() {
            let membership = self.consensus.membership();
            let voters = || membership.members.iter().filter(|(_, seat)| seat.is_voter);
            let votes = voters().any(|(node, _)| *node == self.node_id);
            // It may have got the vote of another member. Then the former self only loses its vote when there is one more learner.
            let former = voters()
                .find(|(node, seat)| **node != self.node_id && seat.member.agent == self.member.agent)
                .filter(|_| !votes);
            // An even number of voters can't afford more failures than one less.
            let is_needed =
                self.member.in_memory && !votes && voters().count() % 2 == 0 && voters().count() < voters_max;
            if former.is_none() && !is_needed && membership.is_committed && !membership.is_joint {
                return;
            }

            // A leader without a majority still sends a newcomer the entry that registers it.
            let former = former.map(|(node, seat)| (seat.member.addr.clone(), Hindrance::FormerSelf(*node)));
            let wait = if former.is_none() && !membership.is_committed {
                WaitFor::Registration
                    .at(voters().map(|(_, seat)| (seat.member.addr.clone(), Hindrance::Voter)).collect())
            } else {
                WaitFor::VoteOfFormerSelf.at(former.into_iter().collect())
            };
            progress.report(self.settings.clock.as_ref(), &wait.advice());
            sleep_between(RETRY_PAUSE).await;
        }
    }

    /// Sends this agent's entry to the leader, whatever this node's own copy of the membership says. Cancel-safe.
    #[cfg(all(feature = "tls", any(target_os = "linux", target_vendor = "apple")))]
    pub(crate) async fn announce(&self) {
        let mut registrars = Registrars::new(self.node_id);
        // Asking the agents in turn takes long if one is silent, so it is only for a node that knows no leader yet.
        while self.consensus.leadership().leader.is_none() {
            let membership = self.consensus.membership();
            let result = self
                .request_registration(&mut registrars, &membership, false, &mut FailedPass::default())
                .await;
            if !matches!(result, Ok(false)) {
                return;
            }
            sleep_between(RETRY_PAUSE).await;
        }
        self.join_call(&self.consensus.membership()).send(&*self.router, ANSWER_TIME_MAX).await;
    }

    /// Asks the agents of one pass to register this one, until one of them succeeds. Returns false if none does.
    ///
    /// With `seeks_members`, it also asks the members that these agents know.
    async fn request_registration(
        &self,
        registrars: &mut Registrars,
        membership: &Membership,
        seeks_members: bool,
        pass: &mut FailedPass,
    ) -> Result<bool, RegistrationError> {
        if self.consensus.has_recent_quorum_ack() {
            // Only the leader can register a member, and that is this agent itself.
            return match self.join_call(membership).send(&*self.router, REQUEST_TIMEOUT).await.result {
                Ok(JoinReply::Registered) => Ok(true),
                Ok(JoinReply::Superseded) => Err(RegistrationError::Superseded),
                Err(RequestError::Refused(detail)) => Err(RegistrationError::Refused(detail.text)),
                Err(_) => Ok(false),
            };
        }

        self.begin_pass(registrars, membership);
        let asks_all_at_once = self.may_hold_up_election(membership);
        let mut calls = FuturesUnordered::new();
        loop {
            while (asks_all_at_once || calls.is_empty())
                && let Some(address) = registrars.poll_address()
            {
                let call = self.join_call(membership);
                calls.push(async move {
                    let answer =
                        try_call_once(self.transport.as_ref(), &address, &call, REQUEST_TIMEOUT).await;
                    (address, answer)
                });
            }

            let Some((address, answer)) = calls.next().await else { break };
            if answer.as_ref().err().is_none_or(CallError::is_refusal) {
                registrars.handle_answer(&address);
            }

            pass.is_bootstrap_wait |=
                matches!(&answer, Ok(Err(error)) if error.cause() == Cause::OlderLeases);
            self.live.belonging.set_put_off(pass.is_bootstrap_wait);

            // Any other member would get the same answer from the leader, and would first call the whole fleet back.
            if pass.is_bootstrap_wait && registrars.is_large_fleet() {
                break;
            }

            let failure = match answer {
                Ok(Ok(JoinReply::Registered)) => return Ok(true),
                Ok(Ok(JoinReply::Superseded)) => return Err(RegistrationError::Superseded),
                Ok(Err(RequestError::Refused(detail))) => {
                    return Err(RegistrationError::Refused(detail.text));
                }
                Err(CallError::NotSent { reason, .. }) if reason.is_outdated_generation() => {
                    Hindrance::LaterGeneration
                }
                Ok(Err(error)) if seeks_members => {
                    for member in self.members_known_at(&address).await {
                        // Learners count, too, because that agent may have missed a promotion.
                        let prospect = if member.voter { Prospect::Votes } else { Prospect::Unknown };
                        self.add_registrar(registrars, member.address, prospect);
                    }
                    Hindrance::failed(error.to_string())
                }
                Ok(Err(error)) => Hindrance::failed(error.to_string()),
                Err(error) => {
                    // Only an agent without a log can afford to wait, because it holds no lease.
                    let is_late = self.transport.handshake_state(&address).is_open();
                    if is_late && membership.members.is_empty() && registrars.take_handshake_wait(&address) {
                        pass.failures.insert(address, Hindrance::of_call(&error));
                        break;
                    }

                    // A refusal comes from an agent that is still starting.
                    if !error.is_refusal() {
                        self.live.belonging.handle_silence(&address);
                    }
                    Hindrance::of_call(&error)
                }
            };
            pass.failures.insert(address, failure);
        }
        Ok(false)
    }

    /// Whether this agent is a voter at a new address, and hears no leader. The other voters need that address, and may have moved, too.
    /// Each of their old addresses costs a timeout, so it doesn't ask in turn. There are few voters, so their calls flood no fleet.
    fn may_hold_up_election(&self, membership: &Membership) -> bool {
        let Some(seat) = membership.members.get(&self.node_id) else { return false };
        seat.is_voter && seat.member.addr != self.live.address.get() && !self.consensus.has_quorum()
    }

    /// Begins a pass with all that this agent knows of the others.
    fn begin_pass(&self, registrars: &mut Registrars, membership: &Membership) {
        registrars.begin_pass();
        let listed = membership.members.values().map(|seat| seat.member.addr.clone());
        for address in listed.chain(self.live.known_addresses()) {
            self.add_registrar(registrars, address, Prospect::Unknown);
        }

        // A learner never forgets its last leader, however long that is gone.
        let leader = if self.consensus.has_quorum() { self.consensus.leadership().leader } else { None };
        let voters = self.consensus.other_voters();
        for voter in &voters {
            if let Some(address) = self.consensus.address_of(*voter) {
                let prospect = if leader == Some(*voter) { Prospect::Leads } else { Prospect::Votes };
                self.add_registrar(registrars, address, prospect);
            }
        }

        // Of the agents that form a cluster, only the voters are members at first.
        if membership.members.is_empty() {
            for address in &self.planned_voters {
                self.add_registrar(registrars, address.clone(), Prospect::Votes);
            }
        }

        // The voters may have moved, and a new agent knows none.
        let mut with_leader = 0;
        for (address, agent) in self.live.belonging.met_members(self.cluster) {
            if voters.contains(&agent.node) {
                self.add_registrar(registrars, address, Prospect::Votes);
            } else if agent.has_leader() && agent.node != self.node_id && with_leader < WITH_LEADER_PER_PASS {
                with_leader += 1;
                self.add_registrar(registrars, address, Prospect::HasLeader);
            }
        }
    }

    fn add_registrar(&self, registrars: &mut Registrars, address: String, prospect: Prospect) {
        if address != self.live.address.get() {
            let is_silent = self.live.belonging.is_silent(&address);
            registrars.add(address, prospect, is_silent);
        }
    }

    /// The other members, as another agent knows them. Empty if it doesn't answer.
    async fn members_known_at(&self, address: &str) -> Vec<MemberStatus> {
        let status = call_once(self.transport.as_ref(), address, &Call::status(), REQUEST_TIMEOUT).await;
        let mut members = status.map(|status| status.members).unwrap_or_default();
        members.retain(|member| member.node != self.node_id);
        members
    }

    fn join_call(&self, membership: &Membership) -> Call<JoinReply> {
        Call::join(self.settings.name.clone(), self.node_id, &self.wanted(membership), self.settings.timing)
    }

    /// The number of this start, which the membership may not list yet.
    pub(crate) fn start_number(&self) -> u64 {
        self.start_number.load(Ordering::Acquire)
    }

    /// Draws a new start number, if this node votes and there are other members. Then copies of the data directory from
    /// before are recognized. Returns `false` if the renewal is still due, because this start may not be the latest.
    async fn renew_start_number(&self) -> bool {
        let members = self.consensus.membership().members;
        let is_voter = members.get(&self.node_id).is_some_and(|seat| seat.is_voter);
        let Some(store) = self.identity_store.clone().filter(|_| is_voter && members.len() > 1) else {
            return true;
        };
        if !self.is_latest_start().await {
            return false;
        }

        match runtime::spawn_blocking(move || store.next_start_number()).await {
            Ok(Ok(number)) => self.start_number.store(number, Ordering::Release),
            Ok(Err(error)) => {
                tracing::warn!(%error, "the start number of the data directory was not renewed")
            }
            Err(_) => {}
        }
        true
    }

    /// Whether a linearizable read shows no later start of this member. Cancel-safe.
    ///
    /// While this process was suspended, a copy of its disk may have taken its place. A new start number could overtake that of the copy.
    async fn is_latest_start(&self) -> bool {
        // Without a leader, the read would only delay the registration.
        if !self.is_listed_and_led() {
            return false;
        }

        // The last message of the leader proves nothing, because it may have waited in the socket.
        self.router.leader().catch_up(ANSWER_TIME_MAX).await.is_ok()
            && !self.consensus.membership().has_start_after(self.node_id, self.start_number())
    }

    /// Checks the registration from time to time, and renews it if necessary. Returns only if another agent has started as
    /// this member.
    pub(crate) async fn renew_until_superseded(&self) {
        let mut last_renewal = self.settings.clock.now();
        let refusals = ProgressLog::new(self.settings.clock.as_ref());

        loop {
            self.consensus.pause_between_checks(CHECK_PAUSE.1).await;
            let now = self.settings.clock.now();
            if now.since(last_renewal) >= START_NUMBER_INTERVAL && self.renew_start_number().await {
                last_renewal = now;
            }

            // `register` would wake again, to see the next heartbeat.
            if self.is_listed_and_led() {
                continue;
            }
            match self.register(&ProgressLog::new(self.settings.clock.as_ref())).await {
                Ok(()) => {}
                Err(RegistrationError::Superseded) => return,
                Err(RegistrationError::Refused(detail)) => {
                    let wait = Wait::from(WaitFor::Readmission { refusal: detail });
                    refusals.report(self.settings.clock.as_ref(), &wait.advice());
                }
            }
        }
    }

    /// Whether the membership has the wanted entry of this agent, and a leader was heard a moment ago.
    fn is_listed_and_led(&self) -> bool {
        let membership = self.consensus.membership();
        let listed = membership.members.get(&self.node_id);
        listed.is_some_and(|seat| seat.member == self.wanted(&membership))
            && self.consensus.silence() < 2 * self.settings.timing.heartbeat
    }
}
