//! The steps of one request of a client: choose an agent, send a copy, wait, and pause after a failure.

use std::{
    future::pending,
    sync::{Arc, Weak},
    time::Duration,
};

use super::{
    FailoverClient,
    reaction::{EndedCopy, Reaction},
    reconnections::AgentChanges,
};
use crate::{
    admission::Class,
    client::connection::ClusterConnection,
    config::timers::ANSWER_TIME_MAX,
    lease::{Answer, Attempts, Requester as _, Waited},
    rpc::{Request, RequestError, Response},
    runtime::{self, Stopwatch},
    transport::CallError,
    types::ClusterId,
};

const CLUSTER_REPLACED: &str = "another cluster has replaced the one that the request was for; ask again";
/// The longest wait for one agent, if there are others and answers are usually quick. That agent has to find the leader itself.
/// If an election takes longer, the next agent wouldn't find a leader either.
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(2);
/// The same if there is only one address.
const ONLY_HEDGE_DELAY_MAX: Duration = Duration::from_secs(5);
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(50);

/// The agent that a copy goes to.
struct Target {
    address: String,
    /// The client's current agent when this one was chosen.
    current: String,
    /// If the address may be a load balancer, this tells the agents behind it apart.
    behind_balancer: Option<AgentChanges>,
}

impl Target {
    fn is_current(&self) -> bool {
        self.address == self.current
    }
}

/// Where and when the copies of a request were sent. Each copy owns its target until it ends.
#[derive(Default)]
struct OpenCopies(Vec<(Weak<Target>, Stopwatch)>);

impl OpenCopies {
    /// Notes another copy, unless it would be of no use.
    fn try_add(&mut self, request: &Request, target: &Arc<Target>) -> bool {
        // The answer to an old copy may be lost.
        self.0.retain(|(open, sent)| open.strong_count() > 0 && sent.elapsed() < ANSWER_TIME_MAX / 2);

        // A change may wait for disks, and two copies of it at one agent would only wait together.
        let mut open = self.0.iter().filter_map(|(open, _)| open.upgrade());
        if request.changes_log()
            && open
                .any(|open| open.address == target.address && open.behind_balancer == target.behind_balancer)
        {
            return false;
        }

        self.0.push((Arc::downgrade(target), Stopwatch::start()));
        true
    }
}

impl FailoverClient {
    /// Sends copies of the request until one is answered or the timeout passes. `patience` is the caller's choice for the time after
    /// which another agent is asked as well.
    pub(super) async fn ask_with_failover(
        &self,
        request: &Request,
        timeout: Duration,
        patience: Option<Duration>,
    ) -> Answer {
        let awaits_event = request.wait_time().is_some();
        let mut attempts = Attempts::new(self.clock.now(), timeout);
        let mut open_copies = OpenCopies::default();
        let mut continue_after: Option<String> = None;
        let mut failures = 0;
        let mut connection = self.connection();

        loop {
            if let Err(failure) = self.update_connection(&mut connection, request, &mut attempts) {
                return Answer::for_old_cluster(failure, attempts.may_have_effect());
            }
            if connection.cluster == ClusterId::NONE
                && let Some(refusal) = self.first_refusal.borrow().clone()
            {
                return Answer::new(Err(RequestError::Refused(refusal.into())), false);
            }
            let Some(left) = attempts.remaining(self.clock.now()) else {
                let addresses = self.connector.described_addresses();
                return Box::pin(attempts.time_out("no agent", &addresses)).await;
            };

            // Such a copy has no effect, and would keep a place at the agent that this client has left.
            if awaits_event {
                attempts.drop_open();
            }

            let target = self.choose_target(continue_after.take());
            let patience = patience.unwrap_or((left / 2).max(timeout / 4));
            let hedge_delay = self.hedge_delay(request, patience, left);
            if open_copies.try_add(request, &target) {
                let connection = connection.clone();
                let target = target.clone();
                attempts.start(async move {
                    self.send_copy(&connection, request, &target, left, hedge_delay).await
                });
            }

            // A request with a short timeout must find another agent behind a load balancer before its end.
            let other_agent = self.wait_for_other_agent(request, &target, patience.min(left / 4));
            let missed = self.wait_until_missed(request, &target, hedge_delay);
            let mut waited = attempts.wait(runtime::select2(missed, other_agent)).await;

            // Silence doesn't change the current agent, so the request goes through the addresses by itself. But if another
            // request has found a faster agent, this one follows.
            let is_overtaken = target.is_current() && self.hosts.borrow().is_overtaken(&target.address);
            if !awaits_event && attempts.has_open() && !is_overtaken {
                continue_after = Some(target.address.clone());
            }

            if let Waited::Failed(failure) = waited {
                waited = self.pause_after(failure, request, &mut attempts, &mut failures).await;
            }
            if let Waited::Answered(answer) = waited {
                return answer;
            }
        }
    }

    /// Moves a request to the client's present cluster. Fails if the request only makes sense in an earlier one.
    fn update_connection(
        &self,
        connection: &mut Arc<ClusterConnection>,
        request: &Request,
        attempts: &mut Attempts<'_>,
    ) -> Result<(), RequestError> {
        let is_replaced = self.connection.borrow().node != connection.node;
        if (is_replaced && belongs_to_cluster(request)) || request.has_acquire_of_other_than(connection.node)
        {
            return Err(RequestError::Unavailable(CLUSTER_REPLACED.into()));
        }

        if is_replaced {
            *connection = self.connection();
            attempts.drop_open();
        }
        Ok(())
    }

    /// The agent after this address, or else the current one.
    fn choose_target(&self, after: Option<String>) -> Arc<Target> {
        let hosts = self.hosts.borrow();
        let address = after.and_then(|after| hosts.after(&after)).unwrap_or(hosts.current());
        Arc::new(Target {
            address: address.to_owned(),
            current: hosts.current().to_owned(),
            behind_balancer: hosts.may_be_balancer(address).then(|| self.reconnections.changes(address)),
        })
    }

    /// The time after which the answer to the next attempt is missed. `patience` is the caller's choice for it.
    fn hedge_delay(&self, request: &Request, patience: Duration, remaining: Duration) -> Duration {
        let least = match self.hosts.borrow().count() {
            1 => ONLY_HEDGE_DELAY_MAX,
            _ => patience.clamp(HEDGE_DELAY_MIN, HEDGE_DELAY_MAX),
        };
        // Whatever answers have taken, another agent must get its chance.
        self.answer_times.hedge_delay(request, least, 0).min(least.max(remaining / 2)).min(remaining)
    }

    /// Counts a failed copy, and pauses if necessary. An earlier copy may be answered meanwhile.
    async fn pause_after(
        &self,
        failure: RequestError,
        request: &Request,
        attempts: &mut Attempts<'_>,
        failures: &mut usize,
    ) -> Waited {
        // The acquire goes back to the queue of this client, unless only another copy can find out whether it was granted.
        if failure.is_overload() && Class::of(request) == Class::Acquire {
            let pause = self.limit.pause().min(attempts.remaining(self.clock.now()).unwrap_or_default());
            return match attempts.wait(runtime::sleep(pause)).await {
                Waited::Due if !attempts.may_have_effect() => {
                    Waited::Answered(Answer::new(Err(failure), false))
                }
                waited => waited,
            };
        }

        // The next agent may work, so a pause comes only after each address was tried once.
        *failures += 1;
        let agents = self.hosts.borrow().count();
        if !failures.is_multiple_of(agents) {
            return Waited::Due;
        }
        let pause = attempts.pause(*failures / agents);
        attempts.wait(runtime::sleep(pause)).await
    }

    /// Sends the request to one agent, and lets the client learn from the result.
    async fn send_copy(
        &self,
        connection: &ClusterConnection,
        request: &Request,
        target: &Target,
        left: Duration,
        hedge_delay: Duration,
    ) -> Result<Response, RequestError> {
        let (place, left) = self.capacity.enter(request, left).await?;
        let timeout = match request.wait_time() {
            Some(wait_time) => left.min(wait_time + HEDGE_DELAY_MAX.max(2 * self.usual_answers().other)),
            None => left.min(ANSWER_TIME_MAX),
        };

        let mut is_unreachable = false;
        let response = async {
            let response =
                self.ask_over(connection, &target.address, place.connection, request, timeout).await;
            is_unreachable =
                matches!(&response, Err(CallError::NotSent { reason, .. }) if reason.is_unreachable());
            response.map_err(|error| RequestError::from(&error))?.into_result()
        };
        let began = Stopwatch::start();
        let result = self.answer_times.measure(request, response).await;

        let is_acquire = Class::of(request) == Class::Acquire;
        match &result {
            Ok(_) => self.note_answer(target, is_acquire),
            Err(failure) => {
                let copy = EndedCopy {
                    is_acquire,
                    is_overdue: request.wait_time().is_none() && began.elapsed() > hedge_delay,
                    is_unreachable,
                };
                self.react(copy.reaction_to(failure), connection, target, failure);
            }
        }
        result
    }

    fn note_answer(&self, target: &Target, is_acquire: bool) {
        if is_acquire {
            self.limit.note_answer();
        }

        // An agent that has answered before the current one takes its place.
        if !target.is_current() {
            self.hosts.send_if_modified(|hosts| hosts.replace(&target.current, &target.address));
        }
    }

    fn react(
        &self,
        reaction: Reaction,
        connection: &ClusterConnection,
        target: &Target,
        failure: &RequestError,
    ) {
        match reaction {
            Reaction::Stay => {}
            Reaction::SendFewerAcquires => {
                let should_leave = self.limit.note_refusal();
                if should_leave {
                    self.move_on(&target.address, failure);
                }
            }
            Reaction::MoveOn => self.move_on(&target.address, failure),
            Reaction::ReconnectAndMoveOn => {
                if let Some(seen) = target.behind_balancer {
                    self.reconnections.start(&self.tasks, &connection.transport, &target.address, seen);
                }
                self.move_on(&target.address, failure);
            }
        }
    }

    /// Waits until the request should go to another agent than this one.
    async fn wait_until_missed(&self, request: &Request, target: &Target, hedge_delay: Duration) {
        // A request that waits for an event can't notice a silent agent by itself, so it follows the other requests.
        if request.wait_time().is_some() {
            let mut hosts = self.hosts.subscribe();
            if hosts.wait_for(|hosts| hosts.current() != target.address).await.is_err() {
                pending::<()>().await;
            }
            return;
        }

        // Most requests end in this time, and needn't watch the hosts.
        runtime::sleep(hedge_delay / 4).await;

        let mut hosts = self.hosts.subscribe();
        let is_overtaken = hosts.wait_for(|hosts| target.is_current() && hosts.is_overtaken(&target.address));
        let _ = runtime::timeout(hedge_delay - hedge_delay / 4, is_overtaken).await;
        self.agent_failed.notify_one();
    }

    /// Waits until a load balancer leads to another agent. It makes new connections while the answer is overdue.
    async fn wait_for_other_agent(&self, request: &Request, target: &Target, patience: Duration) {
        let Some(seen) = target.behind_balancer else { return pending().await };
        let reconnect = async {
            // A wait for an event is never overdue.
            if request.wait_time().is_some() {
                return pending::<()>().await;
            }
            loop {
                let least = patience.clamp(HEDGE_DELAY_MIN, HEDGE_DELAY_MAX);
                runtime::sleep(self.answer_times.hedge_delay(request, least, 0)).await;
                self.reconnections.start(&self.tasks, &self.connection().transport, &target.address, seen);
            }
        };

        // Boxed, because it is rare, and would make the futures of all requests larger.
        Box::pin(runtime::select2(self.reconnections.changed(&target.address, seen), reconnect)).await;
    }
}

/// Whether the request refers to a lease, a member or a log index of one cluster.
fn belongs_to_cluster(request: &Request) -> bool {
    !matches!(
        request,
        Request::Status
            | Request::AppliedIndex
            | Request::Members
            | Request::Holder { .. }
            | Request::NameReport { .. }
            | Request::Leases { .. }
    )
}
