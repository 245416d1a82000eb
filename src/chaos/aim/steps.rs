//! [`Steps`]: stops a holder at a step of its loop, and then its successor at the same step.
//!
//! A fence rejects a late write as soon as the successor has sent its token. But both run the same code. So if the old holder stands
//! just before a write, a successor at the same step has read, and stands just before its first write.
//!
//! The polls of two holders differ, because a successor first spawns its tasks, and tasks wake each other. So a *step* is a moment at
//! which the holder's code runs, with all its polls. Steps are counted from the program's last check. A program under a guard makes no
//! checks, so its count begins at the grant, at each guard, and after each idle time.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::Location,
    path::Path,
    time::Duration,
};

use tokio::sync::oneshot;

use super::{AWAITS_MAX, LastCheck, LeaseKey, SITE_WAIT};
use crate::{chaos::executor::Rng, runtime::program_event::LeaseIdentity, types::Name};

/// A wait of this length is more likely the time between two jobs than a call of another system.
const IDLE_TIME: Duration = Duration::from_millis(100);
/// A step before a shorter wait is chosen this many times as often.
const CALL_WEIGHT: u64 = 5;
/// A pause may also end at the grant, or at any of the successor's steps below this number.
const FIRST_STEPS: u64 = 8;

/// A place in the loop of a holder.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Step {
    check: Option<&'static Location<'static>>,
    number: u64,
}

/// The last time that a holder has made a step.
struct Visit {
    wait: Duration,
    /// Whether one holder has made the step twice. A fault would wait in vain for a step before the loop.
    is_in_loop: bool,
}

struct Holder {
    agent: usize,
    lease: LeaseKey,
    ttl: Duration,
    step: Step,
    stepped_at: Duration,
    /// Kept for each holder, because the steps of several holders alternate, as with shards.
    made_steps: BTreeSet<Step>,
    /// Whether the wait after the step is still to be measured.
    is_waiting: bool,
    /// The last check that the library has made for the program.
    library_check: Option<&'static Location<'static>>,
    /// Whether the present poll is only the timer of `Lease::lost`.
    is_rechecking: bool,
}

struct GrantedLease {
    /// Keeps later leases from getting the same key.
    _identity: LeaseIdentity,
    /// The write leases of other providers have no name, and count as one.
    name: Option<Name>,
    /// The check at the grant. `Lease::lost` checks in the same file.
    first_check: &'static Location<'static>,
}

/// A process that a fault is to pause.
pub(super) struct Hit {
    pub(super) agent: usize,
    pub(super) ttl: Duration,
    step: Step,
    is_at_first_poll: bool,
}

enum Goal {
    /// Any holder at this step. Without a step, or if it doesn't come, at another one. With an agent, only its holders count.
    Holder { agent: Option<usize>, step: Option<Step>, since: Duration, misses: u64 },
    /// The next holder of one of these names.
    Successor { names: Vec<Option<Name>>, lease: Option<LeaseKey>, place: SuccessorPlace },
}

enum SuccessorPlace {
    At(Step),
    AfterSteps { left: u64, counted_at: Option<Duration> },
}

struct WaitingFault {
    goal: Goal,
    /// Otherwise the process finishes its step.
    is_at_first_poll: bool,
    hit: oneshot::Sender<Hit>,
}

/// The steps of all holders, and the fault that waits for one.
#[derive(Default)]
pub(in crate::chaos) struct Steps {
    leases: BTreeMap<LeaseKey, GrantedLease>,
    /// Not sorted by their keys, which differ between two runs.
    holders: Vec<Holder>,
    visits: BTreeMap<Step, Visit>,
    fault: Option<WaitingFault>,
}

impl Steps {
    pub(super) fn expect_holder(
        &mut self,
        agent: Option<usize>,
        rng: &mut Rng,
        now: Duration,
    ) -> oneshot::Receiver<Hit> {
        let chosen = self.choose_step(agent, rng);

        // If the awaits of a job take no time, the whole job is one step before an idle time.
        let is_at_first_poll = chosen.is_none_or(|(_, wait)| wait >= IDLE_TIME) && rng.below(2) == 0;
        let step = chosen.map(|(step, _)| step);
        self.wait_for(Goal::Holder { agent, step, since: now, misses: 0 }, is_at_first_poll)
    }

    /// A step of a loop, and the wait after it. With an agent, it is one that a holder there has made.
    fn choose_step(&self, agent: Option<usize>, rng: &mut Rng) -> Option<(Step, Duration)> {
        let mut steps: Vec<_> = self.visits.iter().filter(|(_, visit)| visit.is_in_loop).collect();
        if let Some(agent) = agent {
            let holders = || self.holders.iter().filter(|holder| holder.agent == agent);
            steps.retain(|(step, _)| holders().any(|holder| holder.made_steps.contains(step)));
        }

        // The other leases may be the library's own, such as the presence of a shard worker.
        if steps.iter().any(|(step, _)| step.check.is_some()) {
            steps.retain(|(step, _)| step.check.is_some());
        }

        // The late steps of a long loop are mostly those of unrelated tasks.
        let is_long = steps.iter().any(|(step, _)| step.number >= FIRST_STEPS);
        let mut lots = Vec::new();
        for (step, visit) in steps {
            let for_wait = if visit.wait < IDLE_TIME { CALL_WEIGHT } else { 1 };
            let for_number = if is_long { AWAITS_MAX / (step.number + 1) } else { 1 };
            lots.extend((0..for_wait * for_number).map(|_| (*step, visit.wait)));
        }
        lots.get(rng.below(lots.len().max(1) as u64) as usize).copied()
    }

    pub(super) fn expect_successor(&mut self, paused: &Hit, rng: &mut Rng) -> oneshot::Receiver<Hit> {
        // The holders are removed, so that their pause isn't taken for a wait of the program.
        let mut names = Vec::new();
        for holder in self.holders.extract_if(.., |holder| holder.agent == paused.agent) {
            if holder.step == paused.step {
                names.extend(self.leases.get(&holder.lease).map(|granted| granted.name.clone()));
            }
        }

        let mut step = paused.step;
        // A count from the grant may include a step before the loop, such as the first tick of an interval.
        if step.check.is_none() && rng.below(3) == 0 {
            step.number += 1;
        }
        let place = if rng.below(6) == 0 {
            // The smaller of two numbers, because a first write tends to come early.
            let left = rng.below(FIRST_STEPS).min(rng.below(FIRST_STEPS));
            SuccessorPlace::AfterSteps { left, counted_at: None }
        } else {
            SuccessorPlace::At(step)
        };
        self.wait_for(Goal::Successor { names, lease: None, place }, paused.is_at_first_poll)
    }

    fn wait_for(&mut self, goal: Goal, is_at_first_poll: bool) -> oneshot::Receiver<Hit> {
        let (hit, receiver) = oneshot::channel();
        self.fault = Some(WaitingFault { goal, is_at_first_poll, hit });
        receiver
    }

    /// The agent of a holder. One with a `contended` name is preferred, because it will have a successor.
    pub(super) fn choose_holder(&self, contended: &BTreeSet<Name>, rng: &mut Rng) -> Option<usize> {
        let is_contended = |holder: &&Holder| {
            let name = self.leases.get(&holder.lease).and_then(|granted| granted.name.as_ref());
            name.is_some_and(|name| contended.contains(name))
        };
        let mut holders: Vec<&Holder> = self.holders.iter().filter(is_contended).collect();
        if holders.is_empty() {
            holders.extend(&self.holders);
        }
        let holder = holders.get(rng.below(holders.len().max(1) as u64) as usize)?;
        Some(holder.agent)
    }

    pub(super) fn longest_ttl_of(&self, agent: usize) -> Duration {
        let of_agent = self.holders.iter().filter(|holder| holder.agent == agent);
        of_agent.map(|holder| holder.ttl).max().unwrap_or_default()
    }

    pub(super) fn knows(&self, lease: LeaseKey) -> bool {
        self.leases.contains_key(&lease)
    }

    /// Returns whether to pause the process now.
    pub(super) fn handle_grant(
        &mut self,
        agent: usize,
        identity: LeaseIdentity,
        name: Option<Name>,
        check: &LastCheck,
    ) -> bool {
        let mut is_hit = false;
        if let Some(WaitingFault { goal: Goal::Successor { names, lease, place }, .. }) = &mut self.fault
            && names.contains(&name)
        {
            // The other names may go to other agents, and only one successor is paused.
            *names = vec![name.clone()];
            *lease = Some(check.lease);
            is_hit = matches!(place, SuccessorPlace::AfterSteps { left: 0, .. });
        }
        self.leases.insert(check.lease, GrantedLease { _identity: identity, name, first_check: check.call });

        let hit = Hit { agent, ttl: check.ttl, step: Step::default(), is_at_first_poll: true };
        self.fault.take_if(|_| is_hit).is_some_and(|fault| fault.hit.send(hit).is_ok())
    }

    /// A client or a task of tokio has checked a lease.
    pub(in crate::chaos) fn handle_check(&mut self, agent: usize, check: &LastCheck) {
        let index = self.holders.iter().position(|holder| holder.lease == check.lease).unwrap_or_else(|| {
            self.holders.push(Holder::new(agent, check));
            self.holders.len() - 1
        });
        let holder = &mut self.holders[index];
        holder.end_wait(&mut self.visits, check.at);

        if !is_in_library(check.call) {
            holder.is_rechecking = false;
            return holder.begin(Step { check: Some(check.call), number: 0 }, check.at);
        }

        let granted = self.leases.get(&check.lease);
        let is_in_lost = granted.is_some_and(|granted| granted.first_check.file() == check.call.file());
        holder.is_rechecking = holder.library_check.replace(check.call) == Some(check.call) && is_in_lost;
        if !holder.is_rechecking && holder.step.check.is_none() {
            holder.begin(Step::default(), check.at);
        }
    }

    /// A poll has ended that counts for this lease, or for all leases of the agent. Returns whether to pause the process now.
    pub(in crate::chaos) fn handle_poll(
        &mut self,
        agent: usize,
        lease: Option<LeaseKey>,
        now: Duration,
    ) -> bool {
        let mut is_paused = false;
        for holder in &mut self.holders {
            if holder.agent != agent || lease.is_some_and(|lease| lease != holder.lease) {
                continue;
            }
            holder.end_wait(&mut self.visits, now);
            holder.count_poll(now);

            if let Some(fault) = self.fault.take_if(|fault| fault.goal.is_reached(holder, now)) {
                let is_at_first_poll = fault.is_at_first_poll;
                let hit = Hit { agent, ttl: holder.ttl, step: holder.step, is_at_first_poll };
                is_paused = fault.hit.send(hit).is_ok() && is_at_first_poll;
            }
        }
        is_paused
    }

    pub(in crate::chaos) fn handle_lease_end(&mut self, lease: LeaseKey) {
        self.holders.retain(|holder| holder.lease != lease);
    }

    pub(in crate::chaos) fn handle_process_end(&mut self, agent: usize) {
        self.holders.retain(|holder| holder.agent != agent);
    }
}

fn is_in_library(call: &Location<'_>) -> bool {
    let sources = Path::new(file!()).ancestors().find(|folder| folder.ends_with("src"));
    sources.is_some_and(|sources| Path::new(call.file()).starts_with(sources))
}

impl Holder {
    fn new(agent: usize, check: &LastCheck) -> Self {
        Self {
            agent,
            lease: check.lease,
            ttl: check.ttl,
            step: Step::default(),
            stepped_at: check.at,
            made_steps: BTreeSet::new(),
            is_waiting: false,
            library_check: None,
            is_rechecking: false,
        }
    }

    fn begin(&mut self, step: Step, now: Duration) {
        self.step = step;
        self.stepped_at = now;
        self.is_waiting = true;
    }

    fn end_wait(&mut self, visits: &mut BTreeMap<Step, Visit>, now: Duration) {
        if !self.is_waiting || now == self.stepped_at || self.step.number >= AWAITS_MAX {
            return;
        }
        self.is_waiting = false;

        let is_repeated = !self.made_steps.insert(self.step);
        let is_in_loop = is_repeated || visits.get(&self.step).is_some_and(|last| last.is_in_loop);
        visits.insert(self.step, Visit { wait: now - self.stepped_at, is_in_loop });
    }

    fn count_poll(&mut self, now: Duration) {
        if std::mem::take(&mut self.is_rechecking) || now == self.stepped_at {
            return;
        }

        let has_checks = self.step.check.is_some() && self.step.number < AWAITS_MAX;
        if has_checks || now < self.stepped_at + IDLE_TIME {
            self.begin(Step { number: self.step.number + 1, ..self.step }, now);
        } else {
            self.begin(Step::default(), now);
        }
    }
}

impl Goal {
    fn is_reached(&mut self, holder: &Holder, now: Duration) -> bool {
        let is_step = holder.stepped_at == now;
        match self {
            Self::Holder { agent: Some(agent), .. } if *agent != holder.agent => false,
            Self::Holder { step: None, since, .. } => is_step || now >= *since + SITE_WAIT,
            Self::Holder { step: Some(step), since, misses, .. } => {
                *misses += u64::from(now >= *since + SITE_WAIT);
                is_step && holder.step == *step || *misses > AWAITS_MAX
            }
            Self::Successor { lease, .. } if *lease != Some(holder.lease) || !is_step => false,
            Self::Successor { place: SuccessorPlace::At(step), .. } => holder.step == *step,
            Self::Successor { place: SuccessorPlace::AfterSteps { left, counted_at }, .. } => {
                if counted_at.replace(now) != Some(now) {
                    *left = left.saturating_sub(1);
                }
                *left == 0
            }
        }
    }
}
