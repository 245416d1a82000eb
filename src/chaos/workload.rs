//! Workloads that use every operation on leases, and record the calls in the [history](super::history): [`leases`] with one
//! name at a time, and [`sets`] with sets, subtrees and any one of several names. [`lasting()`] expects progress while faults last,
//! and [`overload()`] while others ask for too much.

mod bursts;
mod lasting;
mod overlapping;
mod overload;
mod watchers;

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use self::watchers::{watch_agents_in_turn, watch_while_running};
pub use self::{lasting::lasting, overlapping::sets, overload::overload};
use super::{
    builder::SimBuilder,
    convergence::converge,
    fault_plan::FaultPlan,
    history::{Call, CallRequest, CallResponse, FencedWrite, RecordedSet, WatchedNames},
    recorder::record_leaders,
    sim::Sim,
};
use crate::{
    Agent, Fence, Lease, Token,
    error::{AcquireError, ReadError, ReleaseError, RenewError},
    lease::{LeaseRequest, Released, TransferError},
    runtime::{Either, select2},
    state_machine::Slot,
    state_machine::TransferTo,
    types::{Mode, Name, limits::METADATA_BYTES_MAX},
};

const MS: Duration = Duration::from_millis(1);
const S: Duration = Duration::from_secs(1);
/// The number of clients on each agent, without its watcher.
const CLIENTS: usize = 3;
/// Names with exclusive leases only.
const EXCLUSIVE: [&str; 3] = ["orders.db", "users.db", "mail.db"];
/// A name with shared and exclusive leases.
const SHARED: &str = "cache";
/// A name with permits.
const PERMITS: &str = "workers";
const PERMITS_COUNT: u32 = 2;
/// The maximum ttl and lock delay.
const TTL_MAX: Duration = Duration::from_secs(6);
const LOCK_DELAY_MAX: Duration = Duration::from_millis(1_500);
/// A scheduled job.
const JOB: &str = "nightly";
const JOB_SLOT_MS: u64 = 5_000;

/// Shared by all clients.
struct Workload {
    sim: Sim,
    /// The fences of the protected resources, by name.
    fences: RefCell<BTreeMap<String, Rc<Fence>>>,
    /// How long a client usually holds a lease, at most.
    hold_time: Duration,
}

/// Settings that vary from seed to seed. Snapshots are frequent.
pub fn cluster(seed: u64, agents: usize, faults: FaultPlan) -> SimBuilder {
    const SHUFFLES: [f64; 4] = [0.0, 0.1, 0.5, 1.0];
    let shuffle = SHUFFLES.get(seed as usize % SHUFFLES.len()).copied().unwrap_or(0.0);
    // More voters than founders, as many, or fewer.
    const VOTERS: [usize; 4] = [5, 7, 5, 3];
    let voters = VOTERS.get((seed / 4) as usize % VOTERS.len()).copied().unwrap_or(5);
    Sim::builder()
        .seed(seed)
        .agents(agents)
        .voters_max(voters)
        .snapshot_after(40, 10)
        .shuffle(shuffle)
        .faults(faults)
}

/// Runs clients on every agent until all faults are undone. Then kills as many agents as the cluster tolerates, and
/// acquires every name. For [`SimBuilder::workload`](super::SimBuilder::workload).
pub async fn leases(sim: Sim) {
    let sim = sim.for_own_clients();
    sim.recorder().write(|history| history.ttl_max = TTL_MAX);
    let workload = Rc::new(Workload { sim: sim.clone(), fences: RefCell::default(), hold_time: 3 * S });
    for agent in 0..sim.agents() {
        for _ in 0..CLIENTS {
            let workload = workload.clone();
            sim.respawn_on(agent, move |handle| client(workload.clone(), agent, handle));
        }
        // Only in a third of the seeds, so that the others stay the same.
        if sim.seed() % 3 == 1 {
            let workload = workload.clone();
            sim.respawn_on(agent, move |handle| run_job(workload.clone(), agent, handle));
        }
        if matches!(sim.seed() % 11, 5 | 9) {
            let workload = workload.clone();
            sim.respawn_on(agent, move |handle| bursts::client(workload.clone(), agent, handle));
        }
        let workload = workload.clone();
        sim.respawn_on(agent, move |handle| {
            watch_while_running(workload.clone(), agent, handle, WatchedNames::default(), false)
        });
    }
    sim.spawn(watch_agents_in_turn(workload.clone(), WatchedNames::default()));
    sim.healed().await;
    let names = EXCLUSIVE.into_iter().chain([SHARED, PERMITS]).map(|name| set_of(&[name], &[])).collect();
    converge(&sim, names, (TTL_MAX, LOCK_DELAY_MAX)).await;
}

/// All of these names and subtrees.
fn set_of(names: &[&'static str], subtrees: &[&'static str]) -> RecordedSet {
    let to_names = |texts: &[&'static str]| texts.iter().copied().map(Name::literal).collect();
    RecordedSet { names: to_names(names), subtrees: to_names(subtrees), is_any: false }
}

/// The request for a set, or for its only name.
pub(super) fn request_for(handle: &Agent, set: &RecordedSet) -> LeaseRequest {
    let names = set.names.iter().map(Name::as_str);
    match (set.names.as_slice(), set.subtrees.as_slice()) {
        ([name], []) => handle.lease(name.as_str()),
        ([], [root]) => handle.lease_subtree(root.as_str()),
        _ if set.is_any => handle.lease_any(names),
        (_, roots) => roots.iter().map(Name::as_str).fold(handle.lease_all(names), LeaseRequest::subtree),
    }
}

impl Workload {
    /// Records a call. Returns its number.
    fn start_call(&self, agent: usize, name: &Name, request: CallRequest) -> usize {
        record_leaders(&self.sim);
        let called = self.sim.now();
        let call = Call {
            agent,
            name: name.clone(),
            set: None,
            request,
            called,
            returned: None,
            response: CallResponse::Pending,
        };
        self.sim.recorder().write(|history| {
            history.calls.push(call);
            history.calls.len() - 1
        })
    }

    fn end_call(&self, call: usize, response: CallResponse) {
        record_leaders(&self.sim);
        let returned = Some(self.sim.now());
        self.sim.recorder().write(|history| {
            if let Some(call) = history.calls.get_mut(call) {
                (call.returned, call.response) = (returned, response);
            }
        });
    }

    /// Sends a write to the protected resource. It can arrive late, even after the client ended.
    fn send_write(&self, agent: usize, name: &Name, token: Token) {
        let fence = self
            .fences
            .borrow_mut()
            .entry(name.to_string())
            .or_insert_with(|| Rc::new(Fence::in_memory()))
            .clone();
        let (sim, name) = (self.sim.clone(), name.clone());
        let slow = self.sim.random_below(8) == 0;
        let delay = self.sim.random_duration(MS / 10, if slow { 3 * S } else { 5 * MS });
        self.sim.spawn(async move {
            sim.sleep(delay).await;
            let admitted = fence.admit(token).is_ok();
            let at = sim.now();
            sim.recorder()
                .write(|history| history.writes.push(FencedWrite { at, agent, name, token, admitted }));
        });
    }
}

async fn client(workload: Rc<Workload>, agent: usize, handle: Agent) {
    let sim = workload.sim.clone();
    loop {
        sim.sleep(sim.random_duration(Duration::ZERO, 800 * MS)).await;
        if handle.status().stopped.is_some() {
            return;
        }
        let (text, mode) = match sim.random_below(10) {
            8 if sim.random_below(3) > 0 => (SHARED, Mode::Shared),
            8 => (SHARED, Mode::Exclusive),
            9 => (PERMITS, Mode::Permits { of: PERMITS_COUNT }),
            other => (EXCLUSIVE[other as usize % EXCLUSIVE.len()], Mode::Exclusive),
        };
        let Ok(name) = Name::new(text) else { return };
        match sim.random_below(24) {
            0..4 => read(&workload, agent, &handle, &name, mode).await,
            4 => revoke(&workload, agent, &handle, &name).await,
            _ => {
                let acquired = acquire(&workload, agent, &handle, &name, mode, METADATA_BYTES_MAX).await;
                if let Some((lease, renewed)) = acquired {
                    hold(&workload, agent, lease, mode, renewed).await;
                }
            }
        }
    }
}

/// Drops the future if it takes longer than this.
pub(super) async fn give_up_after<T>(
    sim: &Sim,
    limit: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    match select2(future, sim.sleep(limit)).await {
        Either::First(output) => Some(output),
        Either::Second(()) => None,
    }
}

async fn read(workload: &Workload, agent: usize, handle: &Agent, name: &Name, mode: Mode) {
    // A read returns only one of several holders.
    if mode != Mode::Exclusive || name.as_str() == SHARED {
        return;
    }
    let call = workload.start_call(agent, name, CallRequest::Holder);
    let response = match handle.holder(name.as_str()).await {
        Ok(holder) => CallResponse::Holder(holder.map(|holder| holder.token)),
        Err(ReadError::Stopped { detail } | ReadError::Unavailable { detail }) => {
            CallResponse::Failed(detail.text)
        }
        Err(error) => CallResponse::Failed(error.to_string()),
    };
    workload.end_call(call, response);
}

async fn revoke(workload: &Workload, agent: usize, handle: &Agent, name: &Name) {
    let call = workload.start_call(agent, name, CallRequest::Revoke);
    let revoked = if workload.sim.random_below(3) == 0 {
        let successor = (agent + 1) % workload.sim.agents();
        let Ok(successor) = crate::types::AgentName::new(format!("agent-{successor}")) else { return };
        handle.transfer(name.as_str(), &successor, "for a change").await
    } else {
        handle.revoke(name.as_str(), "for a change").await
    };
    let response = match revoked {
        Ok(holders) => CallResponse::Revoked(holders.into_iter().map(|holder| holder.token).collect()),
        Err(error) if error.has_unknown_effect() => CallResponse::Unknown(error.to_string()),
        Err(error) => CallResponse::Failed(error.to_string()),
    };
    workload.end_call(call, response);
}

async fn acquire(
    workload: &Workload,
    agent: usize,
    handle: &Agent,
    name: &Name,
    mode: Mode,
    metadata_bytes_max: usize,
) -> Option<(Lease, bool)> {
    let sim = &workload.sim;
    let ttl = sim.random_duration(1_200 * MS, TTL_MAX);
    let mut request =
        handle.lease(name.as_str()).ttl(ttl).mode(mode).wait_at_most(sim.random_duration(MS, 20 * S));
    let renewed = sim.random_below(5) > 0;
    if !renewed {
        request = request.without_renewal();
    }
    if mode == Mode::Exclusive && sim.random_below(6) == 0 {
        request = request.lock_delay(sim.random_duration(MS, LOCK_DELAY_MAX));
    }
    // Large entries for slow links. The size takes no random number of its own, so that older seeds stay the same.
    request = request.metadata(vec![0; ttl.subsec_nanos() as usize % metadata_bytes_max]);
    // Only in a fifth of the seeds, and without a random number, too. Most holders end before the limit, and some are lost by it.
    if sim.seed() % 5 == 2 {
        request = request.hold_at_most(ttl / 2).grace_period(ttl / 4);
    }
    let waits = sim.random_below(3) > 0;
    let patience = match sim.random_below(4) {
        0 => sim.random_duration(MS / 10, 500 * MS),
        _ => sim.random_duration(500 * MS, 40 * S),
    };
    let call = workload.start_call(agent, name, CallRequest::Acquire { mode, waits });
    let acquired = async { if waits { request.acquire().await } else { request.try_acquire().await } };
    let lease = end_acquire(workload, call, give_up_after(sim, patience, acquired).await);
    lease.map(|lease| (lease, renewed))
}

/// Records the result of an acquire. `None` is that of a client that gave up.
fn end_acquire(
    workload: &Workload,
    call: usize,
    result: Option<Result<Lease, AcquireError>>,
) -> Option<Lease> {
    let (response, lease) = match result {
        None => (CallResponse::Unknown("the client gave up".to_owned()), None),
        Some(Ok(lease)) => (CallResponse::Granted(lease.id(), lease.token()), Some(lease)),
        Some(Err(AcquireError::Held { holder, .. })) => (CallResponse::HeldBy(holder.token), None),
        Some(Err(AcquireError::InLockDelay { .. })) => (CallResponse::Closed, None),
        Some(Err(error)) => {
            let text = error.to_string();
            let is_unknown = error.has_unknown_effect();
            (if is_unknown { CallResponse::Unknown(text) } else { CallResponse::Failed(text) }, None)
        }
    };
    workload.end_call(call, response);
    lease
}

/// Tries to run a job again and again.
async fn run_job(workload: Rc<Workload>, agent: usize, handle: Agent) {
    let sim = workload.sim.clone();
    let Ok(name) = Name::new(JOB) else { return };
    while handle.status().stopped.is_none() {
        sim.sleep(sim.random_duration(Duration::ZERO, S)).await;

        // The slots of `*/5 * * * * *`, which need no time zones.
        let start_unix_ms = sim.wall_unix_ms() / JOB_SLOT_MS * JOB_SLOT_MS;
        let slot = Slot { start_unix_ms, end_unix_ms: start_unix_ms + JOB_SLOT_MS, schedule: 0 };
        let mut request = handle.lease(JOB).for_slot(slot).ttl(2 * S).wait_at_most(10 * S);
        if sim.random_below(2) == 0 {
            request = request.retry_failed();
        }
        let request_kind = CallRequest::Acquire { mode: Mode::Exclusive, waits: true };
        let call = workload.start_call(agent, &name, request_kind);
        let (response, lease) = match request.acquire().await {
            Ok(lease) => (CallResponse::Granted(lease.id(), lease.token()), Some(lease)),
            Err(AcquireError::AlreadyRan { .. }) => (CallResponse::AlreadyRan, None),
            Err(error) if error.has_unknown_effect() => (CallResponse::Unknown(error.to_string()), None),
            Err(error) => (CallResponse::Failed(error.to_string()), None),
        };
        workload.end_call(call, response);
        let Some(lease) = lease.map(Arc::new) else { continue };
        let tenure = sim.record_full_tenure(agent, &lease, Mode::Exclusive);
        let run = lease.guard(sim.sleep(sim.random_duration(Duration::ZERO, 500 * MS))).await;
        match sim.random_below(4) {
            _ if run.is_err() => record_loss(&workload, tenure, &lease).await,
            // The run fails.
            0 => {
                sim.record_release(tenure);
                drop(lease);
            }
            _ => release(&workload, agent, tenure, lease).await,
        }
    }
}

/// Holds a lease for a while, and ends it in a random way.
async fn hold(workload: &Workload, agent: usize, lease: Lease, mode: Mode, renewed: bool) {
    let sim = &workload.sim;
    let mut lease = Arc::new(lease);
    let mut tenure = sim.record_full_tenure(agent, &lease, mode);
    let most = if sim.random_below(5) == 0 { 4 * workload.hold_time } else { workload.hold_time };
    let until = sim.now() + sim.random_duration(Duration::ZERO, most);
    while sim.now() < until {
        let step = lease.guard(sim.sleep(sim.random_duration(MS, 400 * MS))).await;
        if step.is_err() {
            return record_loss(workload, tenure, &lease).await;
        }
        if mode == Mode::Exclusive && sim.random_below(2) == 0 && lease.check().is_ok() {
            workload.send_write(agent, lease.name(), lease.token());
        }
        if !renewed && sim.random_below(10) == 0 {
            renew(workload, agent, &lease).await;
        }
        if mode == Mode::Exclusive && sim.random_below(24) == 0 {
            match transfer(workload, agent, tenure, lease, mode).await {
                Some(back) => (lease, tenure) = back,
                None => return,
            }
        }
    }
    if lease.check().is_err() {
        return record_loss(workload, tenure, &lease).await;
    }
    if mode == Mode::Exclusive && sim.random_below(4) == 0 {
        // The lease may end before this write arrives.
        workload.send_write(agent, lease.name(), lease.token());
    }
    match sim.random_below(4) {
        0 => {
            sim.record_release(tenure);
            drop(lease);
        }
        // Without renewal, the lease expires.
        1 if !renewed => {
            lease.lost().await;
            record_loss(workload, tenure, &lease).await;
        }
        _ => release(workload, agent, tenure, lease).await,
    }
}

/// Records why the lease was lost, twice.
async fn record_loss(workload: &Workload, tenure: usize, lease: &Arc<Lease>) {
    let lost = lease.lost().await;
    workload.sim.record_loss(tenure, lost.reason);
    workload.sim.sleep(workload.sim.random_duration(MS, 50 * MS)).await;
    if let Err(lost) = lease.check() {
        workload.sim.record_loss(tenure, lost.reason);
    }
}

async fn renew(workload: &Workload, agent: usize, lease: &Lease) {
    let call = workload.start_call(agent, lease.name(), CallRequest::Renew(lease.id()));
    let response = match lease.renew().await {
        Ok(()) => CallResponse::Done,
        Err(RenewError::Lost(_)) => CallResponse::WasLost,
        Err(error) => CallResponse::Unknown(error.to_string()),
    };
    workload.end_call(call, response);
}

async fn release(workload: &Workload, agent: usize, tenure: usize, lease: Arc<Lease>) {
    let Ok(lease) = Arc::try_unwrap(lease) else { return };
    let call = workload.start_call(agent, lease.name(), CallRequest::Release(lease.id()));
    workload.sim.record_release(tenure);
    let response = match lease.release().await {
        Ok(Released::Released) => CallResponse::Done,
        Ok(Released::WasLost(_)) => CallResponse::WasLost,
        Err(error @ ReleaseError::Refused { .. }) => CallResponse::Failed(error.to_string()),
        Err(error) => CallResponse::Unknown(error.to_string()),
    };
    workload.end_call(call, response);
}

/// Transfers the lease. If there is no waiter, or it is a set, the client keeps it, and that is a new tenure.
async fn transfer(
    workload: &Workload,
    agent: usize,
    tenure: usize,
    lease: Arc<Lease>,
    mode: Mode,
) -> Option<(Arc<Lease>, usize)> {
    let lease = Arc::try_unwrap(lease).ok()?;
    let to = match workload.sim.random_below(2) {
        0 => TransferTo::First,
        _ => {
            let successor = workload.sim.random_below(workload.sim.agents() as u64);
            TransferTo::Agent(crate::types::AgentName::new(format!("agent-{successor}")).ok()?)
        }
    };
    let call =
        workload.start_call(agent, lease.name(), CallRequest::Transfer { id: lease.id(), to: to.clone() });
    workload.sim.record_release(tenure);
    let (response, back) = match lease.transfer(to).await {
        Ok(done) => (CallResponse::Transferred(done.to.map(|successor| successor.token)), None),
        Err(TransferError::NoSuchWaiter { lease, .. }) => {
            (CallResponse::Failed("there is no such waiter".to_owned()), Some(*lease))
        }
        Err(TransferError::Set { lease, .. }) => {
            (CallResponse::Failed("it is a set".to_owned()), lease.map(|lease| *lease))
        }
        Err(TransferError::Lost(_)) => (CallResponse::WasLost, None),
        Err(error) => (CallResponse::Unknown(error.to_string()), None),
    };
    workload.end_call(call, response);
    let lease = Arc::new(back?);
    let tenure = workload.sim.record_full_tenure(agent, &lease, mode);
    Some((lease, tenure))
}
