//! Aims pauses and crashes at the await points that follow a successful check of a lease.
//!
//! A fault at a random time hits a window of 5 ms in a job of one second once in 200 tries. So an aimed fault counts awaits instead
//! of time. It chooses a *site*, which is a check in the code of a client, and one of the awaits between that check and the next.
//! Consecutive seeds choose consecutive awaits, so a few seeds cover a short loop.
//!
//! A pause that ends while the successor begins must find the same place in two processes: see `steps.rs`. A pause doesn't
//! delay a request that has been sent: see `request_faults.rs`.
//!
//! A successor may need a ttl or more until it writes, and most sites may be those of leases that no other agent wants. So a *long
//! pause* first chooses the holder of a contended lease.

mod request_faults;
mod requests;
mod steps;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    panic::Location,
    time::Duration,
};

use tokio::sync::{Mutex, Notify, oneshot};

pub(super) use self::{request_faults::random_request_faults, requests::Interception};
use self::{
    request_faults::{HEAD_START, RequestFault},
    requests::Requests,
    steps::Steps,
};
use super::{
    environment::NemesisOp,
    executor::{Rng, RngStream},
    faults::{Fault, ScheduledFault, Target},
    sim::Sim,
    swarm,
};
use crate::{
    rpc::ChangeKind,
    runtime::{self, Either, program_event::LeaseIdentity},
    types::Name,
};

/// After this many awaits without a check, the count begins again.
const AWAITS_MAX: u64 = 16;
/// A fault waits this long for its site, which may never run again. Then it takes any site.
const SITE_WAIT: Duration = Duration::from_secs(2);
/// After this many checks without the chosen await, which may be in a rare branch, a fault chooses an earlier one.
const MISSES_MAX: u64 = 3;
/// A fault ends this long before the fault time, so that the holder can still make its late write.
const WRITE_TIME: Duration = Duration::from_secs(1);
/// Time passes only when no task is ready, so a process has finished its step after this time.
const STEP_TIME: Duration = Duration::from_nanos(1);
/// The successor is paused for this long, so that the old holder has time for several awaits.
const SUCCESSOR_PAUSE: Duration = Duration::from_millis(100);
/// The next fault then waits this long, so that the successor makes its first write.
const SUCCESSOR_TIME: Duration = Duration::from_millis(500);
/// What a change of the holder takes beyond the ttl, if the leader changes too.
const HANDOVER_TIME: Duration = Duration::from_millis(1_500);
/// A long pause outlasts the lease by this time at least.
const LONG_PAUSE_EXCESS_MIN: Duration = Duration::from_secs(3);
/// A long pause begins this long before its group, so that it also goes before that group's late requests.
const LONG_PAUSE_HEAD_START: Duration = HEAD_START.saturating_mul(2);
/// How often a long pause looks for a holder.
const HOLDER_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn is_aimed(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::PauseAfterCheck
            | Fault::PauseUntilSuccessor
            | Fault::CrashAfterCheck
            | Fault::LateRequest
            | Fault::LostAnswer
            | Fault::LongPause
    )
}

/// The faults of [`FaultPlan::aimed_at_holders`](super::FaultPlan::aimed_at_holders). They are dense, because their lengths depend on
/// the program's ttl: a fault is left out if another aimed one is active.
pub(super) fn random_faults(seed: u64, agents: usize, span: Duration) -> Vec<ScheduledFault> {
    let mut rng = Rng::of(seed, RngStream::AimedFaults);
    let has_swarm = seed % 3 == 2;
    let mut faults = if has_swarm { swarm::random_faults(seed, agents, span, false) } else { Vec::new() };
    // Some programs write only once after a grant. But a swarm may allow no other grant, and a correct program must get to write.
    let hits_first_write = rng.below(4) == 0 && !has_swarm;
    let mut at = Duration::from_millis(if hits_first_write { 0 } else { rng.between(1_000, 3_000) });
    // The faults of a swarm might keep the successor of a long pause away.
    let mut may_pause_long = !hits_first_write && !has_swarm;
    while at + WRITE_TIME < span {
        let (fault, duration_ms) = match rng.below(6) {
            0 => (Fault::CrashAfterCheck, rng.between(20, 500)),
            1 => (Fault::CrashAfterCheck, rng.between(500, 5_000)),
            _ => (Fault::PauseAfterCheck, rng.between(3_000, 6_000)),
        };
        let mut sequence = match fault {
            Fault::PauseAfterCheck => vec![Fault::PauseUntilSuccessor, Fault::PauseUntilSuccessor, fault],
            _ => vec![fault],
        };

        // A long pause may need most of the fault time, so only the first group has one, and it goes first. It replaces that group's
        // plain pause, so that the short pauses keep their share of the time.
        if std::mem::take(&mut may_pause_long)
            && sequence.pop_if(|last| *last == Fault::PauseAfterCheck).is_some()
        {
            let start = at - LONG_PAUSE_HEAD_START;
            faults.push(ScheduledFault::new(
                start,
                LONG_PAUSE_EXCESS_MIN.min(span - start),
                Fault::LongPause,
            ));
        }

        for (place, fault) in (0..).zip(sequence) {
            let start = at + Duration::from_millis(place);
            faults.push(ScheduledFault::new(
                start,
                Duration::from_millis(duration_ms).min(span - start),
                fault,
            ));
        }
        at += Duration::from_millis(rng.between(1_000, 3_000));
    }
    faults
}

/// Waits until a holder is at the await for the fault with this number, and passes plain faults to `inject`. `end` is the end of
/// the fault time.
pub(super) async fn run(
    sim: &Sim,
    number: usize,
    scheduled: ScheduledFault,
    end: Duration,
    inject: impl AsyncFn(ScheduledFault),
) {
    let mut rng = Rng::of_each(sim.seed(), RngStream::AimedFault, number, 0);
    // It stops no agent, so it needs no turn.
    if scheduled.fault == Fault::LostAnswer {
        return RequestFault { sim, number, scheduled, end }.lose_answer(&mut rng).await;
    }

    let aim = sim.aim();
    let left = || end.saturating_sub(sim.now() + WRITE_TIME);
    let turn = aim.turn.lock().await;
    if aim.busy_until.get() >= Some(sim.now()) || left().is_zero() {
        return;
    }
    aim.busy_until.set(Some(end));

    if scheduled.fault == Fault::LateRequest {
        RequestFault { sim, number, scheduled, end }.delay_request(&mut rng, &inject).await;
        return aim.busy_until.set(None);
    }

    let for_at_most = |duration: Duration, fault| {
        let duration = duration.min(left());
        aim.busy_until.set(Some(sim.now() + duration));
        ScheduledFault::new(scheduled.start, duration, fault)
    };
    let pause_beyond_ttl = |agent, ttl| {
        let duration = time_until_grant(sim, ttl).saturating_add(scheduled.duration);
        for_at_most(duration, Fault::Pause(Target::Agent(agent)))
    };

    if scheduled.fault == Fault::LongPause {
        let Ok(agent) = runtime::timeout(left(), choose_holder(sim, &mut rng)).await else { return };
        let ttl = aim.steps.borrow().longest_ttl_of(agent);

        // A holder that doesn't make the step in that time is paused where it is.
        let hit = aim.steps.borrow_mut().expect_holder(Some(agent), &mut rng, sim.now());
        receive_within(SITE_WAIT.min(left()), hit).await;
        sim.sleep(STEP_TIME).await;

        let duration = time_until_grant(sim, ttl).saturating_add(scheduled.duration.max(ttl * 3 / 2));
        inject(for_at_most(duration, Fault::Pause(Target::Agent(agent)))).await;
        sim.sleep(SUCCESSOR_TIME).await;
        return aim.busy_until.set(None);
    }

    if scheduled.fault != Fault::PauseUntilSuccessor {
        drop(turn);
        let hit = aim.arm(sim.seed().wrapping_add(number as u64), &mut rng, sim.now());
        let Some((agent, ttl)) = receive_within(left(), hit).await else { return };
        let plain = match scheduled.fault {
            Fault::CrashAfterCheck => for_at_most(scheduled.duration, Fault::Crash(Target::Agent(agent))),
            _ => pause_beyond_ttl(agent, ttl),
        };
        return inject(plain).await;
    }

    let hit = aim.steps.borrow_mut().expect_holder(None, &mut rng, sim.now());
    let Some(holder) = receive_within(left(), hit).await else { return };
    sim.sleep(STEP_TIME).await;
    let pause = inject(pause_beyond_ttl(holder.agent, holder.ttl));

    // Some bugs show only after the successor has written, so short runs need long pauses, too.
    let is_last = left() < 2 * (time_until_grant(sim, holder.ttl) + HANDOVER_TIME);
    if is_last && rng.below(2) == 0 {
        return pause.await;
    }
    let hit = aim.steps.borrow_mut().expect_successor(&holder, &mut rng);
    let Either::First(Ok(successor)) = runtime::select2(hit, pause).await else { return };
    sim.sleep(STEP_TIME).await;

    end_early(sim, number, NemesisOp::Resume(holder.agent));
    let duration = SUCCESSOR_PAUSE.min(holder.ttl / 10);
    inject(ScheduledFault::new(scheduled.start, duration, Fault::Pause(Target::Agent(successor.agent))))
        .await;
    sim.sleep(SUCCESSOR_TIME).await;
    aim.busy_until.set(None);
}

/// Waits until a lease is held. Returns the agent of one holder.
async fn choose_holder(sim: &Sim, rng: &mut Rng) -> usize {
    loop {
        let mut contended = BTreeSet::new();
        sim.recorder().write(|history| {
            for (_, _, changed) in history.changes() {
                if let ChangeKind::Queued { name, .. } = &changed.change.kind {
                    contended.insert(name.clone());
                }
            }
        });

        let chosen = sim.aim().steps.borrow().choose_holder(&contended, rng);
        match chosen {
            Some(agent) => return agent,
            None => sim.sleep(HOLDER_INTERVAL).await,
        }
    }
}

/// A hit in the last moment counts, because its process may be paused already.
async fn receive_within<T>(time: Duration, mut hit: oneshot::Receiver<T>) -> Option<T> {
    let in_time = runtime::timeout(time, &mut hit).await;
    in_time.ok().and_then(Result::ok).or_else(|| hit.try_recv().ok())
}

/// How long the name of a paused holder stays taken.
fn time_until_grant(sim: &Sim, ttl: Duration) -> Duration {
    let lock_delay =
        sim.recorder().write(|history| history.changes().map(|(_, _, changed)| changed.lock_delay).max());
    ttl + ttl / 50 + lock_delay.unwrap_or_default()
}

/// Ends the fault with this number before its time.
fn end_early(sim: &Sim, number: usize, undo: NemesisOp) {
    sim.recorder().write(|history| {
        for record in history.faults.iter_mut().filter(|record| record.number == number) {
            record.until = record.until.min(sim.now());
        }
    });
    sim.nemesis(undo);
    sim.trace_note(format!("fault ends: #{number}"));
}

/// Tells the leases of a run apart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LeaseKey(usize);

impl LeaseKey {
    pub(super) fn of(lease: &LeaseIdentity) -> Self {
        Self(lease.as_ptr().addr())
    }
}

/// The last successful check of a client, or of a lease in a process with tasks of tokio.
#[derive(Clone, Copy)]
pub(super) struct LastCheck {
    pub(super) lease: LeaseKey,
    /// The call that has started the client. `None` for tasks of tokio.
    client: Option<&'static Location<'static>>,
    call: &'static Location<'static>,
    ttl: Duration,
    at: Duration,
    /// The number of awaits since then.
    awaits: u64,
}

impl LastCheck {
    pub(super) fn new(
        lease: LeaseKey,
        call: &'static Location<'static>,
        ttl: Duration,
        at: Duration,
    ) -> Self {
        Self { lease, client: None, call, ttl, at, awaits: 0 }
    }

    pub(super) fn of_client(self, start: &'static Location<'static>) -> Self {
        Self { client: Some(start), ..self }
    }
}

struct Site {
    client: Option<&'static Location<'static>>,
    call: &'static Location<'static>,
    /// The most awaits that have followed its check.
    awaits: u64,
    /// How often it has run since the fault began to wait.
    runs: u64,
}

/// A fault that waits for its await.
struct ArmedFault {
    choice: u64,
    /// In tasks of tokio, it chooses among this many first awaits. The later ones are mostly those of unrelated tasks.
    task_awaits: u64,
    since: Duration,
    /// Gets the agent of the holder, and the ttl.
    hit: oneshot::Sender<(usize, Duration)>,
}

/// The sites of a run, and the fault that waits for one.
#[derive(Default)]
pub(super) struct Aim {
    sites: RefCell<Vec<Site>>,
    armed: RefCell<Option<ArmedFault>>,
    pub(super) steps: RefCell<Steps>,
    pub(super) requests: RefCell<Requests>,
    new_remote: Notify,
    has_peers: Cell<bool>,
    /// Two faults at once could leave no majority that passes the lease on.
    busy_until: Cell<Option<Duration>>,
    /// Locked by a [`Fault::PauseUntilSuccessor`], a long pause or a late request, so that it delays other faults, and doesn't replace them.
    turn: Mutex<()>,
}

impl Aim {
    /// The workload has made a `Remote`, on this agent or outside of the cluster.
    pub(super) fn handle_remote(&self, agent: Option<usize>) {
        self.has_peers.set(self.has_peers.get() || agent.is_some());
        self.new_remote.notify_one();
    }

    /// Waits until the workload has a `Remote`. For one caller.
    pub(super) async fn first_remote(&self) {
        self.new_remote.notified().await;
    }

    /// Whether the workload has a `Remote` on an agent.
    pub(super) fn has_peers(&self) -> bool {
        self.has_peers.get()
    }

    /// Any task of this agent has checked a lease. The first check is the grant. Returns whether to pause the process now.
    pub(super) fn handle_any_check(
        &self,
        agent: usize,
        identity: LeaseIdentity,
        name: Option<Name>,
        check: &LastCheck,
    ) -> bool {
        let mut steps = self.steps.borrow_mut();
        if steps.knows(check.lease) {
            return false;
        }
        self.requests.borrow_mut().handle_grant(agent, name.clone(), check);
        steps.handle_grant(agent, identity, name, check)
    }

    fn arm(&self, choice: u64, rng: &mut Rng, since: Duration) -> oneshot::Receiver<(usize, Duration)> {
        let (hit, receiver) = oneshot::channel();
        self.sites.borrow_mut().iter_mut().for_each(|site| site.runs = 0);
        let task_awaits = [2, 4, AWAITS_MAX][rng.below(3) as usize];
        self.armed.replace(Some(ArmedFault { choice, task_awaits, since, hit }));
        receiver
    }

    /// A client or task of this agent has reached an await. Returns whether a fault hits it there.
    pub(super) fn handle_await(&self, agent: usize, check: &mut LastCheck, now: Duration) -> bool {
        check.awaits += 1;

        // Unrelated tasks would soon let the count begin again, and the fault would hit at a random time.
        let is_task = check.client.is_none();
        if is_task && check.awaits > AWAITS_MAX && now < check.at + SITE_WAIT {
            return false;
        }

        let position = (check.awaits - 1) % AWAITS_MAX;
        let mut sites = self.sites.borrow_mut();
        let known = sites.iter().position(|site| site.client == check.client && site.call == check.call);
        let index = known.unwrap_or_else(|| {
            sites.push(Site { client: check.client, call: check.call, awaits: 0, runs: 0 });
            sites.len() - 1
        });
        let count = sites.len() as u64;
        let site = &mut sites[index];
        site.awaits = site.awaits.max(position + 1);

        let is_hit = |fault: &mut ArmedFault| {
            if fault.choice % count != index as u64 && now < fault.since + SITE_WAIT {
                return false;
            }
            site.runs += u64::from(position == 0);
            let awaits = if is_task { site.awaits.min(fault.task_awaits) } else { site.awaits };
            position == (fault.choice / count % awaits).saturating_sub(site.runs / MISSES_MAX)
        };
        self.armed
            .borrow_mut()
            .take_if(is_hit)
            .is_some_and(|fault| fault.hit.send((agent, check.ttl)).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_write_is_hit_only_in_seeds_without_a_swarm() {
        let is_aimed = |scheduled: &ScheduledFault| is_aimed(&scheduled.fault);
        let mut hits = 0;
        for seed in 0..100 {
            let faults = random_faults(seed, 3, Duration::from_secs(20));
            if faults.iter().any(|it| is_aimed(it) && it.start.is_zero()) {
                assert!(faults.iter().all(is_aimed), "seed {seed}");
                hits += 1;
            }
        }
        assert!(hits > 0);
    }
}
