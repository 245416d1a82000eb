//! Acquires, renews and releases leases for programs that speak HTTP.
//!
//! The holder is another process, which this agent can't notify. So the agent doesn't renew the lease, and keeps nothing in
//! memory: the lease id identifies the lease at every agent. The caller renews it, and otherwise it expires.
//!
//! So any agent can continue after another one has failed, and a lost connection costs nothing. Rejected: sessions that end
//! with a connection, because proxies and phones lose connections all the time.
//!
//! # Why a name never has two holders (rule L1)
//!
//! The holder's deadline must come before the leader's. The caller reads its clock *before* it sends a request. If it gets a
//! lease, it counts `valid_for_ms` from that reading.
//!
//! - The leader counts `ttl × (1 + drift)` from the arrival of a message that the agent has sent for this request.
//!   `valid_for_ms` is `ttl × (1 − drift)`. The caller began to count earlier.
//! - That message is the acquire, if the leader marks its grant as the first one. Any other grant proves nothing: it may have
//!   gone to an earlier copy of the request. Then the message is a renewal, which counts also if the grant comes later. The
//!   agent also renews after a slow answer, and for a job.
//! - After a long wait, `valid_for_ms` may be over when the answer arrives. So the answer also has `waited_ms`: for how long
//!   the agent had the request before it sent that message, `× (1 − drift)`. The caller may add it. While the agent's clock
//!   advances by `w`, the caller's advances by at least `w / (1 + drift)`, which is more than `w × (1 − drift)`.
//!
//! # Copies of a request (rule L7)
//!
//! The caller chooses the lease id, and sends the same one in every copy of a request. An acquire needs a log index from
//! before the id was chosen (`src/state_machine/tombstones.rs`). The caller can send it as `seen`. Without it, the agent uses
//! its present index. Then a copy that arrives after [`ENDED_IDS_MAX`] other leases have ended could be granted again. No
//! process would use that lease, so it would only block the name for its ttl.
//!
//! [`ENDED_IDS_MAX`]: crate::types::limits::ENDED_IDS_MAX
//!
//! # Dead waiters (rule L6)
//!
//! The agent renews a waiter while its request is open, and again at its grant. A machine that dies closes no connection, so each
//! of its waiters would get the name with a whole new ttl. So TCP probes the caller during a wait, and a failed connection drops
//! the request. No dead waiter is renewed later than that, and their ttls run side by side. Behind a proxy, or in the application's
//! own server, only that server can notice the dead machine.
//!
//! # Sets
//!
//! A set has one lease id and one deadline, so both arguments hold for all of its names. A request for any one of several
//! names is granted once. So each answer has the same name, which it takes from the lease table and not from the request.
//!
//! # Why these leases have another owner
//!
//! The process that holds a lease over HTTP outlives the agent that it has asked. So its owner is not the agent's node id.
//!
//! The queue lets a request pass the waiters that wait for its program, and takes the owner's node id for the program unless the
//! request names one. Here that id would join unrelated callers, and split a caller that uses two agents. So each request names
//! its program.

mod bodies;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::{
    Extension, Json,
    body::Body,
    extract::State,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use chrono::{DateTime, Utc};
use serde_json::json;

pub(super) use self::bodies::{AcquireBody, ReleaseBody, RenewBody};
use super::{
    Problem, Shared,
    access::HttpCaller,
    connections::Connection,
    json,
    listener::SpareConnection,
    queries::lacks_open_files,
    request_body::{invalid_field, read_json},
};
use crate::{
    admission::{Class, Tenant},
    error::{AcquireError, diagnostics::other_total},
    expiry::holder::RENEWALS_PER_TTL,
    lease::{CommandQueue, EarlyRequest, Requester},
    rpc::{Call, QueueStatus, RenewRejection, RenewResult, RequestError},
    runtime,
    state_machine::{
        Acquire, AcquireParams, CommandError, FinalState, HolderInfo, LockDelayInfo, MissReason, Outcome,
        Owner, Slot, SlotRequest,
    },
    transport::{HttpSocket, open_files},
    types::{
        AgentName, LeaseId, Mode, Moment, Name, Role, SetInfo, Token, limits::REQUEST_TIMEOUT_MAX,
        look_alike, text,
    },
};

/// How long a request to the leader is sent again until it is answered.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The cluster refuses an id for good, so that a late copy of a request can't be granted.
const TRY_AGAIN: &str = "to try again, use a new lease id; to wait, set `wait_ms`";
/// Random ids have at least this number of different digits, except for one in 10^12.
const LEASE_ID_DIGITS_MIN: usize = 6;

/// The cluster checks the ranges of these fields, and doesn't know their names.
fn refusal(error: &CommandError) -> Problem {
    let field = match error {
        CommandError::Metadata { .. } => "metadata",
        CommandError::Permits { .. } => "permits",
        CommandError::LockDelay { .. } => "lock_delay_ms",
        _ => return Problem::refused(error),
    };
    Problem::refused(format!("`{field}` is not valid: {error}"))
}

/// The cluster's answer to an acquire that has not failed.
enum Requested {
    /// This very request has got the lease. The cluster has `chosen` the name if any name of a set would do.
    FirstGrant {
        token: Token,
        chosen: Option<Name>,
    },
    /// The lease id waits, or may have held since an earlier request.
    InTable,
    TooEarly(EarlyRequest),
}

/// The state of a lease id after its renewal.
enum RenewedLease {
    Held {
        lease: HeldLease,
        /// The leader's wall clock at the grant.
        since: DateTime<Utc>,
    },
    Waiting {
        /// The position in the queue; 1 is next.
        position: u64,
    },
}

/// What a holder is told.
struct HeldLease {
    name: Name,
    set: Option<SetInfo>,
    agent: AgentName,
    token: Token,
    slot: Option<Slot>,
    ttl: Duration,
    /// The agent's clock before it sent the message from which the leader counts.
    sent: Moment,
}

/// Acquires a lease, and waits for it if the caller wants that.
///
/// If the connection is lost, the lease id keeps its lease, or its place in the queue, for its ttl. So the caller can send
/// the same request again, also to another agent.
pub(super) async fn acquire(
    State(shared): State<Arc<Shared>>,
    Extension(caller): Extension<HttpCaller>,
    spare: Option<Extension<SpareConnection>>,
    socket: Option<Extension<HttpSocket>>,
    connection: Option<Extension<Arc<Connection>>>,
    body: Body,
) -> Result<Response, Problem> {
    let arrived = shared.agent.clock().now();
    let mut body: AcquireBody = read_json(body).await?;
    let queue = shared.agent.present_node(LEADER_TIMEOUT).await?;
    let node = queue.requester();
    let timing = node.timing();
    let ttl = body.ttl_ms.map_or(timing.ttl, |ttl| Duration::from_millis(ttl.0));
    timing.check_ttl(ttl).map_err(invalid_field("ttl_ms"))?;
    let wait = Duration::from_millis(body.wait_ms.0).min(REQUEST_TIMEOUT_MAX);
    let id = parse_lease_id(&body.lease_id)?;
    let (name, set) = body.requested_names()?;
    let mode = body.mode()?;
    let slot = body.slot(mode)?;
    match &set {
        Some(set) => {
            set.check_options(mode, body.lock_delay_ms.0 > 0, slot.is_some()).map_err(Problem::invalid)?;
            set.members().iter().for_each(|member| look_alike::log_warning(member.name.as_str()));
        }
        None => look_alike::log_warning(name.as_str()),
    }
    let agent = AgentName::new(&body.agent).map_err(invalid_field("agent"))?;
    let program = body.program.as_deref().map(AgentName::new).transpose();
    let program = program.map_err(invalid_field("program"))?;
    let seen = match body.seen {
        Some(seen) => seen.0,
        None => node.applied_index(LEADER_TIMEOUT).await?,
    };
    let set_info = set.as_ref().filter(|set| !set.is_any()).and_then(|set| set.info_at(&name));
    let call = Call::acquire(Acquire {
        name: name.clone(),
        lease_id: id,
        params: AcquireParams {
            set,
            program: Some(program.unwrap_or_else(|| agent.clone())),
            owner: Owner { agent: agent.clone(), node: shared.node },
            ttl_ms: json::milliseconds(ttl),
            wait: !wait.is_zero(),
            metadata: Bytes::from(std::mem::take(&mut body.metadata)),
            seen,
            mode,
            lock_delay_ms: body.lock_delay_ms.0,
            period_ms: slot.map_or(0, |slot| slot.period_ms()),
            retry_failed: body.retry_failed,
            late_ms: 0,
            needs_durable_voters: false,
            slot: slot.map(|slot| Box::new(SlotRequest { slot, needs_earlier_run: false })),
            unused_lease_id: body.unused_lease_id.as_deref().map(parse_unused_lease_id).transpose()?,
            watchdog: Some(false),
        }
        .into(),
    });
    caller.check(call.request())?;

    let sent = node.clock().now();
    loop {
        match shared.request_lease(&queue, &name, mode, slot, &call).await? {
            // A slow answer leaves too little of the lease. A job needs the time of its grant, to check its slot.
            Requested::FirstGrant { token, chosen }
                if slot.is_none() && node.clock().now().since(sent) < ttl / RENEWALS_PER_TTL =>
            {
                let name = chosen.unwrap_or(name);
                let held = HeldLease { name, set: set_info, agent, token, slot, ttl, sent };
                return Ok(held.into_response(node, arrived));
            }
            Requested::FirstGrant { .. } | Requested::InTable => break,
            Requested::TooEarly(early) => {
                if node.clock().now().since(arrived) + early.pause() > wait.max(LEADER_TIMEOUT) {
                    // A copy of the request may still be granted.
                    return Err(Problem::unknown(early.describe()));
                }
                runtime::sleep(early.pause()).await;
            }
        }
    }
    // Thousands of requests can wait, and each may have many names.
    drop((body, call));

    let lacks_files = !wait.is_zero() && lacks_open_files(spare.is_some());
    let mut keepalive = None;
    loop {
        let renewed = shared.renew_lease(node, id).await.map_err(Problem::after_an_effect)?;
        if let Err(missed) = renewed.check_slot() {
            // The caller has never got this grant. Without an answer, it expires.
            Call::cancel(id).send(node, LEADER_TIMEOUT).await;
            return Err(missed);
        }

        let remaining = wait.saturating_sub(node.clock().now().since(arrived));
        if remaining.is_zero() || matches!(renewed, RenewedLease::Held { .. }) {
            return Ok(renewed.into_response(node, arrived));
        }
        if lacks_files && let RenewedLease::Waiting { position } = renewed {
            return Err(Problem::cannot_wait(position, &open_files::describe_shortage()));
        }

        // The limited connections remain for renewals and other short requests.
        if let Some(connection) = &connection {
            connection.give_up_slot();
        }
        keepalive = keepalive.or_else(|| socket.as_deref().map(HttpSocket::start_keepalive));
        let timeout = remaining.min(ttl / RENEWALS_PER_TTL);
        let call = Call::await_grant(id, json::milliseconds(timeout).max(1));
        call.send(node, timeout + LEADER_TIMEOUT).await;
    }
}

/// Renews a lease, or a place in a queue.
pub(super) async fn renew(State(shared): State<Arc<Shared>>, body: Body) -> Result<Response, Problem> {
    let arrived = shared.agent.clock().now();
    let body: RenewBody = read_json(body).await?;
    let id = parse_lease_id(&body.lease_id)?;
    let queue = shared.agent.present_node(LEADER_TIMEOUT).await?;
    let node = queue.requester();
    let renewed = shared.renew_lease(node, id).await?;
    renewed.check_slot()?;
    Ok(renewed.into_response(node, arrived))
}

/// Releases a lease, or leaves a queue. Succeeds also if the lease id has ended before.
pub(super) async fn release(State(shared): State<Arc<Shared>>, body: Body) -> Result<StatusCode, Problem> {
    let body: ReleaseBody = read_json(body).await?;
    let lease_id = parse_lease_id(&body.lease_id)?;
    let queue = shared.agent.present_node(LEADER_TIMEOUT).await?;
    let _work = shared.admit_work(Class::Ending, 1).await?;
    let call = Call::release(lease_id, body.exit_code.map(|code| code.0));
    call.reply(queue.ask(call.request(), LEADER_TIMEOUT).await.result?)?;
    Ok(StatusCode::NO_CONTENT)
}

impl Shared {
    /// Sends an acquire.
    async fn request_lease(
        &self,
        queue: &Arc<CommandQueue>,
        name: &Name,
        mode: Mode,
        slot: Option<Slot>,
        call: &Call<Outcome>,
    ) -> Result<Requested, Problem> {
        let tenant = call
            .request()
            .claimed_name()
            .map_or(Tenant::Http, |name| Tenant::Client(Role::Client, name.clone()));
        let admitted = self.agent.admission().admit(tenant, call.request(), LEADER_TIMEOUT).await;
        let _work = admitted.map_err(RequestError::from)?;
        let answer = queue.ask(call.request(), LEADER_TIMEOUT).await;
        let problem = match answer.result.and_then(|response| call.reply(response)) {
            Ok(Outcome::Granted { token, is_first: true }) => {
                return Ok(Requested::FirstGrant { token, chosen: None });
            }
            Ok(Outcome::GrantedAny { name, token, is_first: true }) => {
                return Ok(Requested::FirstGrant { token, chosen: Some(name) });
            }
            Ok(Outcome::Granted { .. } | Outcome::GrantedAny { .. } | Outcome::Queued { .. }) => {
                return Ok(Requested::InTable);
            }
            Ok(Outcome::SlotNotBegun { leader_unix_ms }) if let Some(slot) = slot => {
                return Ok(Requested::TooEarly(EarlyRequest { slot, leader_unix_ms }));
            }
            Ok(Outcome::SlotMissed(reason)) if let Some(slot) = slot => {
                Problem::missed(AcquireError::SlotMissed { name: name.clone(), slot, reason })
            }
            Ok(Outcome::Held(holder)) => held_by(name, mode, &holder),
            Ok(Outcome::SetHeld { name, holder }) => held_by(&name, mode, &holder),
            Ok(Outcome::InLockDelay(lock_delay)) => in_lock_delay(name, &lock_delay),
            Ok(Outcome::SetInLockDelay { name, lock_delay }) => in_lock_delay(&name, &lock_delay),
            Ok(Outcome::AlreadyRan(run)) if let Some(slot) = slot => {
                match AcquireError::behind_run(name.clone(), slot, run) {
                    AcquireError::AlreadyRan { run, .. } => {
                        Problem::already_ran(format!("{name:?} {run}"), json::run(&run))
                    }
                    missed => Problem::missed(missed),
                }
            }
            Ok(Outcome::AlreadyEnded { state }) => Problem::ended(describe_end(state)),
            Ok(Outcome::TooOld { .. }) => {
                Problem::ended("the request is too old; draw a new lease id, and read `seen` before")
            }
            Ok(Outcome::Refused(error)) => refusal(&error),
            Ok(other) => Problem::unknown(format!("unexpected outcome: {other:?}")),
            Err(failure) if slot.is_some() => failure.of_job().into(),
            Err(failure) => failure.into(),
        };
        // An earlier copy may have been granted.
        Err(if answer.repeated { problem.after_an_effect() } else { problem })
    }

    /// Renews the lease id, and then looks up what it has.
    async fn renew_lease(&self, node: &dyn Requester, id: LeaseId) -> Result<RenewedLease, Problem> {
        let _work = self.admit_work(Class::Renewal, 1).await?;
        let sent = node.clock().now();
        if let RenewResult::Rejected(rejection) =
            Call::renew_one(id).send(node, LEADER_TIMEOUT).await.result?
        {
            return Err(Problem::ended(describe_rejection(&rejection)));
        }
        // The leader may have renewed a waiter that holds by now. A grant keeps the deadline, so that counts from a later time
        // than `sent` in both cases.
        let held = match self.agent.find_local(id) {
            Some(held) => Some(held),
            None => self.agent.find(id).await?,
        };
        if let Some((name, HolderInfo { set, agent, token, slot, ttl, since, .. })) = held {
            return Ok(RenewedLease::Held {
                lease: HeldLease { name, set, agent, token, slot, ttl, sent },
                since,
            });
        }
        match Call::await_grant(id, 0).send(node, LEADER_TIMEOUT).await.result? {
            QueueStatus::Waiting { position } => Ok(RenewedLease::Waiting { position }),
            // It was granted a moment ago. The next renewal finds it.
            QueueStatus::Holding(_) | QueueStatus::HoldingAny { .. } => {
                Ok(RenewedLease::Waiting { position: 1 })
            }
            QueueStatus::Ended(state) => Err(Problem::ended(describe_end(state))),
            QueueStatus::Unknown => Err(Problem::unknown("unexpected response: QueueStatus(Unknown)")),
        }
    }
}

impl RenewedLease {
    /// Refuses the run of a slot that had ended before its grant. Otherwise the waiters behind a long run would all run.
    fn check_slot(&self) -> Result<(), Problem> {
        match self {
            Self::Held { lease, since }
                if let Some(slot) = lease.slot
                    && *since >= slot.end() =>
            {
                Err(Problem::missed(AcquireError::SlotMissed {
                    name: lease.name.clone(),
                    slot,
                    reason: MissReason::Ended,
                }))
            }
            _ => Ok(()),
        }
    }

    fn into_response(self, node: &dyn Requester, arrived: Moment) -> Response {
        match self {
            Self::Held { lease, .. } => lease.into_response(node, arrived),
            Self::Waiting { position } => Problem::waiting(position).into_response(),
        }
    }
}

impl HeldLease {
    /// `arrived` is the agent's clock when the request arrived.
    fn into_response(self, node: &dyn Requester, arrived: Moment) -> Response {
        let shorten = |span| json::milliseconds(node.timing().clock_drift_max.shorten(span));
        Json(json!({
            "state": "held",
            "name": self.name.as_str(),
            "set": json::set(self.set.as_ref()),
            "agent": self.agent.as_str(),
            "token": self.token.to_string(),
            "slot": json::slot(self.slot),
            "ttl_ms": json::milliseconds(self.ttl),
            "valid_for_ms": shorten(self.ttl),
            "waited_ms": shorten(self.sent.since(arrived)),
        }))
        .into_response()
    }
}

fn held_by(name: &Name, mode: Mode, holder: &HolderInfo) -> Problem {
    let mut held = text!["{name:?} is {holder}"];
    if let Some(cause) = other_total(mode, holder) {
        held = held.detail(cause);
    }
    Problem::held(held.or_help(TRY_AGAIN).to_string(), Some(json::lease(name, holder)))
}

fn in_lock_delay(name: &Name, lock_delay: &LockDelayInfo) -> Problem {
    let LockDelayInfo { agent, delay, .. } = lock_delay;
    let detail = format!(
        "the lease of {agent} on {name:?} expired, and its lock delay of {delay:?} keeps others out; {TRY_AGAIN}"
    );
    Problem::held(detail, None)
}

fn describe_end(state: FinalState) -> String {
    let how = match state {
        FinalState::Released => "was released",
        FinalState::Cancelled | FinalState::CancelledInAdvance => "was cancelled",
        FinalState::Expired => "was not renewed in time, and expired",
        FinalState::Transferred => "was transferred to another agent",
        FinalState::Revoked => "was revoked",
        FinalState::Refused => "was refused before, because the name was not free or a limit was reached",
        FinalState::OutOfTokens => "ended when the cluster ran out of tokens",
    };
    format!("the lease with this id {how}; use a new lease id for each acquisition")
}

fn describe_rejection(rejection: &RenewRejection) -> String {
    match rejection {
        RenewRejection::Ended(state) => describe_end(*state),
        RenewRejection::Revoked(revocation) => {
            format!(
                "{} revoked the lease ({}); stop using it, then release it",
                revocation.by, revocation.reason
            )
        }
        RenewRejection::Expiring => "the lease was not renewed in time, and expires".to_owned(),
        RenewRejection::Unknown => "there is no lease with this id; it may have ended long ago".to_owned(),
    }
}

/// Reads a lease id: 32 hexadecimal digits, or a UUID. If two processes had the same id, both could hold the lease. So an id
/// that is obviously not random is refused.
pub(super) fn parse_lease_id(text: &str) -> Result<LeaseId, Problem> {
    let digits = text.replace('-', "").to_lowercase();
    if digits.bytes().collect::<BTreeSet<u8>>().len() < LEASE_ID_DIGITS_MIN {
        return Err(Problem::invalid("`lease_id` must be random: a new UUID, or 32 hexadecimal digits"));
    }
    digits.parse().map_err(|error| Problem::invalid(format!("`lease_id` is {error}; a UUID is valid, too")))
}

fn parse_unused_lease_id(text: &str) -> Result<LeaseId, Problem> {
    parse_lease_id(text)
        .map_err(|_| Problem::invalid("`unused_lease_id` must be the `lease_id` of an earlier request"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_id_must_look_random() {
        let id = "0123456789abcdef0123456789abcdef";
        assert_eq!(parse_lease_id(id).unwrap().reveal(), id);
        assert_eq!(parse_lease_id("01234567-89AB-cdef-0123-456789abcdef").unwrap().reveal(), id);
        for wrong in
            ["", "1", "00000000000000000000000000000001", &id[1..], "0123456789abcdef0123456789abcdeg"]
        {
            assert!(parse_lease_id(wrong).is_err(), "{wrong}");
        }
    }
}
