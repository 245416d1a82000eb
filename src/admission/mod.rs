//! [`Admission`]: decides when an agent works on a request. It is the same for clients, HTTP and the agent's own program, on every
//! transport and in the simulation.
//!
//! Too much demand must wait where waiting is free, and not in front of renewals (rule L11):
//!
//! 1. Each request has a [`Class`]. The work in progress of each class is limited, and its callers take turns (`fair_queue.rs`).
//! 2. An acquire that gets no turn within [`ACQUIRE_QUEUE_TIME_MAX`] is refused as busy, unless it comes from the agent's own program
//!    or from a client within its share ([`Admission::admit_client`]). Any request beyond the quotas `requests` and
//!    `requests_per_peer` is refused at once, which bounds the memory. Renewals, releases and watches each have their own count.
//! 3. A refused client stays with its agent, and sends fewer acquires at a time (`concurrency_limit.rs`). The others wait in its own process, before
//!    their ttl begins (`src/lease/command_queue.rs`).
//!
//! A request is admitted once, by the agent at which it enters the cluster, so nothing waits twice. The leader takes what members
//! forward. On the way, `reserved_capacity.rs` keeps the last places of a connection for the urgent classes.
//!
//! The amount of admitted work is fixed. Rejected: a limit that follows the latency, which can't tell a slow disk from a busy
//! processor; longer leases under load, which would break rule L6.

mod class;
mod concurrency_limit;
mod fair_queue;
mod reserved_capacity;

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use tokio::sync::oneshot;

use self::fair_queue::{FairQueue, Limits};
pub(crate) use self::{
    class::Class, concurrency_limit::ConcurrencyLimit, reserved_capacity::ReservedCapacity,
};
use crate::{
    config::Quotas,
    rpc::{Cause, Request, RequestError},
    runtime::{self, injected_bug::injected, lock},
    transport::NotSentReason,
    types::{
        AgentName, Role,
        limits::{BATCHED_REQUESTS_MAX, CALLER_WORK_UNITS},
    },
};

/// Less than a client waits before it asks another agent as well, so that a flood is not sent twice.
const ACQUIRE_QUEUE_TIME_MAX: Duration = Duration::from_millis(1_500);
/// This part of the quota `requests` may be acquires in progress: 512 by default. More would not raise the throughput.
const REQUESTS_PER_ACQUIRE: usize = 128;
/// The lists that all callers together may have in progress.
const LISTS_MAX: u32 = 64;

/// The tenant, for fair queueing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tenant {
    /// The program that embeds the agent.
    Own,
    /// All clients with this role and name.
    Client(Role, AgentName),
    /// All callers over HTTP whose request has no name.
    #[cfg(feature = "http")]
    Http,
}

/// A request was not admitted, and had no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Overloaded;

impl From<Overloaded> for RequestError {
    fn from(Overloaded: Overloaded) -> Self {
        Self::Unavailable(Cause::Overloaded.with(NotSentReason::Busy))
    }
}

/// See the module's documentation.
pub(crate) struct Admission {
    quotas: Quotas,
    state: Mutex<State>,
}

struct State {
    /// In the order of [`Class::ALL`].
    queues: [FairQueue<Tenant, oneshot::Sender<()>>; Class::ALL.len()],
    /// By [`Class::quota`].
    requests: [RequestCount; 4],
}

/// The requests that wait or are in progress.
#[derive(Default)]
struct RequestCount {
    of_all: usize,
    of_each: BTreeMap<Tenant, usize>,
}

/// A request counts until this is dropped.
pub(crate) struct Ticket<'a> {
    admission: &'a Admission,
    tenant: Tenant,
    class: Class,
    cost: u32,
    /// Its number in the queue, if it had to wait.
    number: Option<u64>,
}

impl Admission {
    pub(crate) fn new(quotas: Quotas) -> Self {
        let acquires = (quotas.requests / REQUESTS_PER_ACQUIRE).max(BATCHED_REQUESTS_MAX) as u32;
        let limits = |class| match class {
            // Thousands of clients may wait for one slow round trip.
            Class::Renewal | Class::Wait | Class::Watch => {
                Limits { of_all: u32::MAX, of_each: CALLER_WORK_UNITS }
            }
            Class::Ending => Limits { of_all: 2 * acquires, of_each: acquires },
            Class::Acquire => Limits { of_all: acquires, of_each: acquires },
            Class::Query => Limits { of_all: LISTS_MAX * class::LIST_COST, of_each: CALLER_WORK_UNITS },
        };
        let queues = Class::ALL.map(|class| FairQueue::new(limits(class)));
        Self { quotas, state: Mutex::new(State { queues, requests: Default::default() }) }
    }

    /// Waits for the turn of a request, at most for this time. Cancel-safe.
    pub(crate) async fn admit(
        &self,
        tenant: Tenant,
        request: &Request,
        within: Duration,
    ) -> Result<Ticket<'_>, Overloaded> {
        self.admit_work(tenant, Class::of(request), class::cost(request), within).await
    }

    /// The same for work that is not one request.
    pub(crate) async fn admit_work(
        &self,
        tenant: Tenant,
        class: Class,
        cost: u32,
        within: Duration,
    ) -> Result<Ticket<'_>, Overloaded> {
        self.enter_and_wait(tenant, class, cost, within, |_| false).await
    }

    /// Like [`admit`](Self::admit), but an acquire is not refused early while its client asks for no more than its share.
    ///
    /// Even the first acquire in the queue waits until admitted work ends, which can take longer than [`ACQUIRE_QUEUE_TIME_MAX`]. A
    /// refusal would cost such a client a pause and a second wait, for an overload that others cause (rule L11). But without a quorum
    /// no work ends, and the client should try another agent.
    ///
    /// Not for HTTP: there, an acquire that waits keeps one of the connections that renewals need.
    pub(crate) async fn admit_client(
        &self,
        tenant: Tenant,
        request: &Request,
        within: Duration,
        has_quorum: impl Fn() -> bool,
    ) -> Result<Ticket<'_>, Overloaded> {
        let may_wait_longer = |ticket: &Ticket<'_>| ticket.is_within_share() && has_quorum();
        self.enter_and_wait(tenant, Class::of(request), class::cost(request), within, may_wait_longer).await
    }

    async fn enter_and_wait(
        &self,
        tenant: Tenant,
        class: Class,
        cost: u32,
        within: Duration,
        may_wait_longer: impl Fn(&Ticket<'_>) -> bool,
    ) -> Result<Ticket<'_>, Overloaded> {
        injected!(EverythingAdmitted => let cost = 0);
        let admitted = match self.enter(tenant, class, cost) {
            Ok((ticket, None)) => Ok(ticket),
            // Boxed, because it would make the futures of all requests larger.
            Ok((ticket, Some(turn))) => Box::pin(ticket.wait_for_turn(turn, within, may_wait_longer)).await,
            Err(overloaded) => Err(overloaded),
        };
        admitted.inspect_err(|_| crate::metrics::count_overload())
    }

    /// Counts a request. If it has to wait, the receiver resolves at its turn.
    fn enter(
        &self,
        tenant: Tenant,
        class: Class,
        cost: u32,
    ) -> Result<(Ticket<'_>, Option<oneshot::Receiver<()>>), Overloaded> {
        let mut state = lock(&self.state);
        let count = &mut state.requests[class.quota()];
        let is_client_full = matches!(tenant, Tenant::Client(..))
            && count.of_each.get(&tenant).is_some_and(|count| *count >= self.quotas.requests_per_peer);
        if is_client_full || (tenant != Tenant::Own && count.of_all >= self.quotas.requests) {
            return Err(Overloaded);
        }
        count.of_all += 1;
        *count.of_each.entry(tenant.clone()).or_default() += 1;
        let queue = &mut state.queues[class as usize];
        let (cost, mut number, mut turn) = (cost.min(queue.cost_max()), None, None);
        if cost > 0 && !queue.try_start(&tenant, cost) {
            let (sender, receiver) = oneshot::channel();
            (number, turn) = (Some(queue.push(&tenant, cost, sender)), Some(receiver));
            start_waiting(queue);
        }
        Ok((Ticket { admission: self, tenant, class, cost, number }, turn))
    }
}

fn start_waiting(queue: &mut FairQueue<Tenant, oneshot::Sender<()>>) {
    while let Some(turn) = queue.start_next() {
        // If its caller has just given up, the ticket is dropped next.
        let _ = turn.send(());
    }
}

impl Ticket<'_> {
    /// An acquire from outside needs the consent of `may_wait_longer` after each [`ACQUIRE_QUEUE_TIME_MAX`].
    async fn wait_for_turn(
        self,
        mut turn: oneshot::Receiver<()>,
        mut time_left: Duration,
        may_wait_longer: impl Fn(&Ticket<'_>) -> bool,
    ) -> Result<Self, Overloaded> {
        let may_be_refused_early = self.class == Class::Acquire && self.tenant != Tenant::Own;
        loop {
            let wait = if may_be_refused_early { time_left.min(ACQUIRE_QUEUE_TIME_MAX) } else { time_left };
            if runtime::timeout(wait, &mut turn).await.is_ok() {
                return Ok(self);
            }

            time_left -= wait;
            if time_left.is_zero() || !may_wait_longer(&self) {
                return Err(Overloaded);
            }
        }
    }

    fn is_within_share(&self) -> bool {
        lock(&self.admission.state).queues[self.class as usize].is_within_share(&self.tenant)
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.admission.state);
        let count = &mut state.requests[self.class.quota()];
        count.of_all -= 1;
        match count.of_each.get_mut(&self.tenant) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(count.of_each.remove(&self.tenant)),
        }
        if self.cost > 0 {
            let queue = &mut state.queues[self.class as usize];
            queue.end(&self.tenant, self.cost, self.number);
            start_waiting(queue);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::{FutureExt as _, future::join};

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn client(name: &str) -> Tenant {
        Tenant::Client(Role::Client, AgentName::new(name).unwrap())
    }

    /// `None` if it has to wait.
    fn at_once(
        admission: &Admission,
        tenant: Tenant,
        class: Class,
        cost: u32,
    ) -> Option<Result<Ticket<'_>, Overloaded>> {
        admission.admit_work(tenant, class, cost, LONG).now_or_never()
    }

    #[tokio::test]
    async fn acquires_delay_no_other_class() {
        let admission = Admission::new(Quotas::default());
        let enter = |class| at_once(&admission, client("flooder"), class, 1).map(Result::unwrap);
        let acquires: Vec<_> = std::iter::from_fn(|| enter(Class::Acquire)).collect();
        assert_eq!(acquires.len(), 512);
        assert!(Class::ALL.into_iter().all(|class| enter(class).is_some() == (class != Class::Acquire)));
    }

    #[tokio::test]
    async fn lists_of_one_client_delay_only_that_client() {
        let admission = Admission::new(Quotas::default());
        let list = |tenant| at_once(&admission, tenant, Class::Query, u32::MAX);
        let _first = list(client("one")).unwrap();
        assert!(list(client("one")).is_none());
        assert!(list(client("other")).is_some());
        assert!(list(Tenant::Client(Role::Reader, AgentName::new("one").unwrap())).is_some());
    }

    #[tokio::test]
    async fn waits_fill_the_quotas_and_leave_room_for_renewals_and_releases() {
        let admission = Admission::new(Quotas { requests: 3, requests_per_peer: 2, ..Quotas::default() });
        let enter = |tenant, class| at_once(&admission, tenant, class, 0).unwrap();
        let mut waits: Vec<_> = std::iter::from_fn(|| enter(client("one"), Class::Wait).ok()).collect();
        assert_eq!(waits.len(), 2);
        waits.extend(std::iter::from_fn(|| enter(client("other"), Class::Wait).ok()));
        assert_eq!(waits.len(), 3);
        // Releases wait for the disk.
        waits.extend(std::iter::from_fn(|| enter(client("one"), Class::Ending).ok()));
        assert_eq!(waits.len(), 5);
        assert!(enter(client("one"), Class::Renewal).is_ok() && enter(client("one"), Class::Watch).is_ok());
        assert!(
            enter(client("third"), Class::Acquire).is_err() && enter(Tenant::Own, Class::Acquire).is_ok()
        );
        waits.clear();
        assert!(
            lock(&admission.state).requests.iter().all(|count| count.of_all == 0 && count.of_each.is_empty())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn acquire_of_a_client_is_refused_after_its_time_in_the_queue_and_an_own_one_waits() {
        let admission = Admission::new(Quotas::default());
        let all = at_once(&admission, client("flooder"), Class::Acquire, u32::MAX).unwrap();
        let mut own = pin!(admission.admit_work(Tenant::Own, Class::Acquire, 1, LONG));
        assert!(own.as_mut().now_or_never().is_none());
        let refused = admission.admit_work(client("late"), Class::Acquire, 1, LONG);
        assert_eq!(
            runtime::timeout(2 * ACQUIRE_QUEUE_TIME_MAX, refused).await.unwrap().err(),
            Some(Overloaded)
        );
        assert!(own.as_mut().now_or_never().is_none());
        drop(all);
        assert!(own.await.is_ok());
    }

    fn acquire() -> Request {
        Request::Acquire(crate::state_machine::Acquire::sample("free", 1, "modest"))
    }

    #[tokio::test(start_paused = true)]
    async fn client_within_its_share_gets_its_turn_after_slow_work() {
        let admission = Admission::new(Quotas::default());
        let all = at_once(&admission, client("flooder"), Class::Acquire, u32::MAX).unwrap();
        let slow_work = async {
            runtime::sleep(3 * ACQUIRE_QUEUE_TIME_MAX).await;
            drop(all);
        };

        let request = acquire();
        let (admitted, ()) =
            join(admission.admit_client(client("modest"), &request, LONG, || true), slow_work).await;
        assert!(admitted.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn client_waits_longer_only_within_its_share_and_its_time_and_with_a_quorum() {
        let admission = Admission::new(Quotas::default());
        let _all = at_once(&admission, client("flooder"), Class::Acquire, u32::MAX).unwrap();
        let period = ACQUIRE_QUEUE_TIME_MAX;

        for (name, within, quorum_lasts, refused_after) in [
            ("flooder", LONG, LONG, period),
            ("modest", period / 2, LONG, period / 2),
            ("modest", period * 5 / 2, LONG, period * 5 / 2),
            ("modest", LONG, period / 2, period),
            ("modest", LONG, period * 3 / 2, period * 2),
        ] {
            let began = runtime::Stopwatch::start();
            let has_quorum = || began.elapsed() < quorum_lasts;
            let admitted = admission.admit_client(client(name), &acquire(), within, has_quorum).await;
            assert_eq!(admitted.err(), Some(Overloaded));
            assert_eq!(began.elapsed(), refused_after, "{name}, {within:?}, {quorum_lasts:?}");
        }
    }
}
