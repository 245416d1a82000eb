//! The faults for the requests of a program: late requests, lost answers, and cuts between its peers.
//!
//! | a late request arrives | finds |
//! | --- | --- |
//! | after the successor's first request of the same kind | a write without a fence; a fence of two requests |
//! | just before that request, or before another of its first ones | a holder that reads before it sends its token |

use std::time::Duration;

use super::{
    LONG_PAUSE_HEAD_START, SITE_WAIT, SUCCESSOR_TIME, WRITE_TIME, end_early, receive_within,
    requests::{Arrival, HeldRequest, RequestKind, SuccessorRequest},
    time_until_grant,
};
use crate::{
    chaos::{
        environment::NemesisOp,
        executor::{Rng, RngStream},
        faults::{Fault, ScheduledFault, Target},
        history::FaultRecord,
        sim::Sim,
    },
    runtime::{self, Either},
};

/// Late requests begin this long before a group of pauses, so that they get their turn first.
pub(super) const HEAD_START: Duration = Duration::from_millis(5);
/// A holder that sends no request for this long may send one only after a grant.
const QUIET_TIME: Duration = SITE_WAIT.saturating_mul(2);
/// Some late requests wait this much longer, because the successor's first request may be for another of its leases.
const EXTRA_DELAY: Duration = Duration::from_millis(1_500);

/// The faults that [`FaultPlan::aimed_at_holders`](crate::chaos::FaultPlan::aimed_at_holders) adds to its `others` for a program
/// with requests.
pub(in crate::chaos) fn random_request_faults(
    seed: u64,
    agents: usize,
    span: Duration,
    others: &[ScheduledFault],
) -> Vec<ScheduledFault> {
    let mut rng = Rng::of(seed, RngStream::RequestFaults);
    let mut faults = Vec::new();
    let mut add = |start: Duration, duration_ms, fault| {
        if start < span {
            faults.push(ScheduledFault::new(
                start,
                Duration::from_millis(duration_ms).min(span - start),
                fault,
            ));
        }
    };

    // Each group of aimed faults has one plain pause, crash or long pause.
    let group_starts = others.iter().filter_map(|other| match other.fault {
        Fault::PauseAfterCheck | Fault::CrashAfterCheck => Some(other.start),
        Fault::LongPause => Some(other.start + LONG_PAUSE_HEAD_START),
        _ => None,
    });
    for start in group_starts {
        for _ in 0..rng.below(4).max(rng.below(4)) {
            add(start.saturating_sub(HEAD_START), rng.between(3_000, 6_000), Fault::LateRequest);
        }
        if rng.below(3) == 0 {
            add(start, rng.between(3_000, 6_000), Fault::LostAnswer);
        }

        // Another third of the seeds has a swarm. Cuts in all seeds would often leave no majority that passes a lease on.
        if seed % 3 == 1 && rng.below(2) == 0 {
            add(start, rng.between(500, 8_000), random_cut(&mut rng, agents));
        }
    }

    // With successive numbers, the late requests skip no turn of `Requests::choose_late_request`.
    faults.sort_by_key(|scheduled| scheduled.fault != Fault::LateRequest);
    faults
}

fn random_cut(rng: &mut Rng, agents: usize) -> Fault {
    let one = Target::Agent(rng.below(agents as u64) as usize);
    let other = rng.below(agents as u64) as usize;
    match rng.below(4) {
        0 => Fault::Isolate(one),
        1 => Fault::CutOneWay(one, other),
        2 => Fault::CutLink(one, other),
        _ => Fault::CutLink(Target::Holder, other),
    }
}

/// One [`Fault::LateRequest`] or [`Fault::LostAnswer`].
pub(super) struct RequestFault<'a> {
    pub(super) sim: &'a Sim,
    pub(super) number: usize,
    pub(super) scheduled: ScheduledFault,
    /// The end of the fault time.
    pub(super) end: Duration,
}

impl RequestFault<'_> {
    pub(super) async fn lose_answer(&self, rng: &mut Rng) {
        let hit = self.sim.aim().requests.borrow_mut().expect_answer(rng, self.sim.now());
        if let Some((agent, request)) = receive_within(self.scheduled.duration.min(self.left()), hit).await {
            self.record(agent, &request, Duration::ZERO);
        }
    }

    pub(super) async fn delay_request(&self, rng: &mut Rng, inject: &impl AsyncFn(ScheduledFault)) {
        let sim = self.sim;

        // The turn follows from the fault's number, so it stays the same when shrinking leaves out other faults.
        let first_turn = Rng::of(sim.seed(), RngStream::LateRequests).next_u64();
        let turn = first_turn.wrapping_add(self.number as u64);
        let (kind, arrival) = sim.aim().requests.borrow().choose_late_request(turn);
        let Some(late) = self.catch_request(kind, inject).await else { return };

        // An isolated holder goes on, and still reaches its database. But only a pause ends the lease of another provider.
        let holder = Target::Agent(late.agent);
        let (fault, undo) = match rng.below(3) {
            0 => (Fault::Pause(holder), NemesisOp::Resume(late.agent)),
            _ => (Fault::Isolate(holder), NemesisOp::Rejoin(late.agent)),
        };
        let fault = self.beyond_ttl(fault, late.ttl);
        self.record(late.agent, &late.description, fault.duration);

        // If no successor comes, the request arrives at the end of that fault.
        if let Either::Second(()) =
            runtime::select2(inject(fault), self.deliver_at_successor(late, arrival, rng)).await
        {
            end_early(sim, self.number, undo);
        }
        sim.sleep(SUCCESSOR_TIME).await;
    }

    async fn catch_request(
        &self,
        kind: Option<RequestKind>,
        inject: &impl AsyncFn(ScheduledFault),
    ) -> Option<HeldRequest> {
        let requests = &self.sim.aim().requests;
        let mut hit = requests.borrow_mut().expect_holder(kind, self.sim.now());
        if let Ok(request) = runtime::timeout(QUIET_TIME.min(self.left()), &mut hit).await {
            return request.ok();
        }
        if self.left().is_zero() {
            return None;
        }

        // The next holder will send a request.
        let (quiet, ttl) = requests.borrow().holder()?;
        let isolation = inject(self.beyond_ttl(Fault::Isolate(Target::Agent(quiet)), ttl));
        let Either::Second(request) = runtime::select2(isolation, hit).await else { return None };
        end_early(self.sim, self.number, NemesisOp::Rejoin(quiet));
        request.ok()
    }

    async fn deliver_at_successor(&self, late: HeldRequest, arrival: Arrival, rng: &mut Rng) {
        let comes_first = arrival == Arrival::BeforeSuccessor;
        let request = if comes_first && rng.below(4) == 0 {
            SuccessorRequest::AfterOthers(rng.below(4))
        } else {
            SuccessorRequest::FirstOf(late.kind.clone())
        };
        let hit = self.sim.aim().requests.borrow_mut().expect_successor(&late, request, self.sim.now());
        let Ok(of_successor) = hit.await else { return };

        if comes_first {
            late.deliver().await;
            return of_successor.deliver().await;
        }
        of_successor.deliver().await;
        if rng.below(2) == 0 {
            self.sim.sleep(EXTRA_DELAY).await;
        }
        late.deliver().await;
    }

    fn left(&self) -> Duration {
        self.end.saturating_sub(self.sim.now() + WRITE_TIME)
    }

    /// The fault, for long enough that a lease with this ttl passes on.
    fn beyond_ttl(&self, fault: Fault, ttl: Duration) -> ScheduledFault {
        let duration = time_until_grant(self.sim, ttl).saturating_add(self.scheduled.duration);
        ScheduledFault::new(self.scheduled.start, duration.min(self.left()), fault)
    }

    fn record(&self, agent: usize, request: &str, duration: Duration) {
        let record = FaultRecord {
            number: self.number,
            text: format!("{}, {request}", self.scheduled.fault),
            label: self.scheduled.fault.label(),
            agents: vec![agent],
            from: self.sim.now(),
            until: self.sim.now() + duration,
        };
        self.sim.trace_note(format!("fault starts: {record}"));
        self.sim.recorder().write(|history| history.faults.push(record));
    }
}
