//! Tests of the queue, with a requester whose answers the test gives.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::{
    FutureExt as _,
    future::{join, join_all},
};
use tokio::sync::mpsc;

use super::*;
use crate::{
    ClusterHandle, Lease,
    config::Timing,
    error::AcquireError,
    lease::{Renewer, UsualAnswers},
    rpc::{Cause, QueueStatus, RenewRejection, Response},
    runtime::{Host, Stopwatch, Tasks, clock::Clock},
    state_machine::{Acquire, Outcome},
    types::{AgentName, NodeId, Token, limits::ACQUIRES_IN_FLIGHT_MAX},
};

const SECOND: Duration = Duration::from_secs(1);
const GRANTED: Outcome = Outcome::Granted { token: Token::new(1), is_first: false };

/// A request that waits for its answer.
struct Asked {
    request: Request,
    timeout: Duration,
    answer: oneshot::Sender<Answer>,
}

impl Asked {
    fn acquires(&self) -> Vec<&Acquire> {
        match &self.request {
            Request::Acquire(acquire) => vec![acquire],
            Request::Batch(requests) => Vec::from_iter(requests.iter().filter_map(|request| match request {
                BatchedRequest::Acquire(acquire) => Some(acquire),
                BatchedRequest::Release { .. } => None,
            })),
            _ => Vec::new(),
        }
    }

    fn names(&self) -> String {
        self.acquires().iter().map(|acquire| acquire.name.as_str()).collect()
    }

    fn respond(self, response: Response) {
        self.answer.send(Answer::new(response.into_result(), false)).unwrap();
    }

    fn grant(self) {
        let response = match &self.request {
            Request::Batch(requests) => Response::Batch(vec![Ok(GRANTED); requests.len()]),
            _ => Response::Outcome(GRANTED),
        };
        self.respond(response);
    }
}

/// The paused time of the test.
struct PausedClock(Stopwatch);

impl Clock for PausedClock {
    fn now(&self) -> Moment {
        Moment::ZERO + SECOND + self.0.elapsed()
    }
}

struct Scripted {
    clock: Arc<dyn Clock>,
    name: AgentName,
    acquires_max: AtomicUsize,
    /// This many reads of the index find the agent overloaded for all of their time.
    busy_reads: AtomicUsize,
    asked: mpsc::Sender<Asked>,
    tasks: Tasks,
}

impl Requester for Scripted {
    fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    fn timing(&self) -> Timing {
        Timing::default()
    }

    fn agent_name(&self) -> &AgentName {
        &self.name
    }

    fn node_id(&self) -> NodeId {
        NodeId::from_bits(1)
    }

    fn cluster_id(&self) -> crate::types::ClusterId {
        crate::types::ClusterId::from_bits(1)
    }

    fn acquires_max(&self) -> usize {
        self.acquires_max.load(Ordering::Relaxed)
    }

    fn usual_answers(&self) -> UsualAnswers {
        UsualAnswers::default()
    }

    fn applied_index(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, RequestError>> {
        Box::pin(async move {
            if self.busy_reads.load(Ordering::Relaxed) == 0 {
                return Ok(7);
            }
            self.busy_reads.fetch_sub(1, Ordering::Relaxed);
            runtime::sleep(timeout).await;
            Err(RequestError::Unavailable(Cause::Overloaded.with("busy")))
        })
    }

    fn ask<'a>(
        &'a self,
        request: &'a Request,
        timeout: Duration,
        _: Option<Duration>,
    ) -> BoxFuture<'a, Answer> {
        let (answer, response) = oneshot::channel();
        drop(self.asked.try_send(Asked { request: request.clone(), timeout, answer }));
        Box::pin(async { response.await.unwrap_or_else(|_| Answer::new(Ok(Response::Done), false)) })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.tasks.spawn(task);
    }

    fn spawn_abortable(&self, task: BoxFuture<'static, ()>) {
        self.tasks.spawn(task);
    }
}

type Acquiring = BoxFuture<'static, Result<Lease, AcquireError>>;

struct Harness {
    requester: Arc<Scripted>,
    handle: ClusterHandle,
    asked: mpsc::Receiver<Asked>,
}

impl Harness {
    fn new(acquires_max: usize) -> Self {
        let (clock, (sender, asked)): (Arc<dyn Clock>, _) =
            (Arc::new(PausedClock(Stopwatch::start())), mpsc::channel(64));
        let (renewer, name) = (Renewer::new(clock.clone(), Host::default()), AgentName::literal("a"));
        let (acquires_max, busy_reads) = (acquires_max.into(), 0.into());
        let requester =
            Arc::new(Scripted { clock, name, acquires_max, busy_reads, asked: sender, tasks: Tasks::new() });
        Self { handle: ClusterHandle::new(requester.clone(), renewer), requester, asked }
    }

    /// Begins an acquire, and doesn't poll it again.
    fn begin(&self, name: char, limit: Option<Duration>) -> Acquiring {
        let request = self.handle.lease(&name.to_string()).ttl(3_600 * SECOND);
        let mut acquire =
            limit.into_iter().fold(request, |request, it| request.wait_at_most(it)).acquire().boxed();
        assert!(acquire.as_mut().now_or_never().is_none());
        acquire
    }

    fn begin_all(&self, names: &str) -> Vec<Acquiring> {
        names.chars().map(|name| self.begin(name, None)).collect()
    }

    /// The requests that are sent until no task is ready any more.
    async fn sent(&mut self) -> Vec<Asked> {
        runtime::sleep(3 * WAVE_TIME_MAX).await;
        std::iter::from_fn(|| self.asked.try_recv().ok()).collect()
    }

    async fn only(&mut self, names: &str) -> Asked {
        let mut sent = self.sent().await;
        assert_eq!(Vec::from_iter(sent.iter().map(Asked::names)), [names]);
        sent.remove(0)
    }
}

#[tokio::test(start_paused = true)]
async fn acquires_beyond_the_limit_wait_in_their_order_although_no_caller_is_polled() {
    let mut harness = Harness::new(3);
    let acquires = harness.begin_all("abcdefg");
    harness.only("abc").await.grant();
    let second = harness.only("def").await;
    harness.requester.acquires_max.store(1, Ordering::Relaxed);
    let last = harness.begin('h', None);
    second.grant();
    harness.only("g").await.grant();
    harness.only("h").await.grant();
    assert!(join_all(acquires).await.iter().all(Result::is_ok) && last.await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn acquire_that_ends_before_its_turn_is_neither_sent_nor_cancelled_nor_kept() {
    let mut harness = Harness::new(1);
    let _first = harness.begin('a', None);
    let first = harness.only("a").await;
    (0..1_000).for_each(|_| drop(harness.begin('b', None)));
    assert!(lock(&harness.handle.context.queue.lanes[Lane::Acquires as usize]).waiting.len() < 10);
    let error = harness.begin('c', Some(60 * SECOND)).await.unwrap_err();
    assert!(!error.has_unknown_effect(), "{error}");
    first.grant();
    assert!(harness.sent().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn acquire_that_is_dropped_in_a_batch_is_cancelled_and_left_out_of_the_next_one() {
    let mut harness = Harness::new(ACQUIRES_IN_FLIGHT_MAX);
    let mut acquires = harness.begin_all("abc");
    let batch = harness.only("abc").await;
    let lease_id = batch.acquires()[1].lease_id;
    drop(acquires.remove(1));
    assert_eq!(harness.only("").await.request, Request::Cancel { lease_id });
    let first = batch.acquires()[0].clone();
    runtime::sleep(batch.timeout).await;
    batch.respond(Response::Failed(RequestError::Unknown("no answer".into())));
    assert_eq!(harness.only("ac").await.acquires()[0], &first, "a copy is the same request");
}

#[tokio::test(start_paused = true)]
async fn only_commands_with_the_same_time_share_a_batch() {
    let mut harness = Harness::new(ACQUIRES_IN_FLIGHT_MAX);
    let limits = [('a', None), ('b', Some(5 * SECOND)), ('c', Some(90 * SECOND))];
    let _acquires = limits.map(|(name, limit)| harness.begin(name, limit));
    let sent = harness.sent().await;
    assert_eq!(Vec::from_iter(sent.iter().map(Asked::names)), ["ac", "b"]);
    assert!(sent[0].timeout == BATCH_TIME_MAX / 2 && sent[1].timeout <= 6 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn acquire_keeps_its_limit_beside_one_without_a_limit_and_if_its_request_never_ends() {
    let mut harness = Harness::new(ACQUIRES_IN_FLIGHT_MAX);
    let (limited, _unlimited) = (harness.begin('a', Some(24 * SECOND)), harness.begin('b', None));
    for _ in 0..2 {
        let batch = harness.only("ab").await;
        runtime::sleep(batch.timeout).await;
        batch.respond(Response::Failed(RequestError::Unavailable("no leader".into())));
    }
    let last = harness.only("ab").await;
    assert!(last.timeout <= 5 * SECOND, "{:?}", last.timeout);
    assert!(runtime::timeout(6 * SECOND, limited).await.unwrap().unwrap_err().has_unknown_effect());
}

#[tokio::test(start_paused = true)]
async fn each_command_of_a_batch_has_its_own_result_and_its_own_unknown_effect() {
    let mut harness = Harness::new(ACQUIRES_IN_FLIGHT_MAX);
    let acquires = harness.begin_all("abcd");
    let refused = || Err(RequestError::Refused("no".into()));
    let (unknown, unavailable) =
        (RequestError::Unknown("?".into()), RequestError::Unavailable("later".into()));
    harness.only("abcd").await.respond(Response::Batch(vec![
        Ok(GRANTED),
        refused(),
        Err(unknown),
        Err(unavailable),
    ]));
    harness.only("cd").await.respond(Response::Batch(vec![refused(), refused()]));
    let results = join_all(acquires).await;
    assert!(
        matches!(
            results[..],
            [
                Ok(_),
                Err(AcquireError::Refused { .. }),
                Err(AcquireError::Unknown { .. }),
                Err(AcquireError::Refused { .. })
            ]
        ),
        "{results:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn commands_are_sent_alone_if_an_older_agent_refuses_their_batch() {
    let mut harness = Harness::new(ACQUIRES_IN_FLIGHT_MAX);
    let acquires = harness.begin_all("ab");
    harness.only("ab").await.respond(Response::Failed(RequestError::Refused("not for clients".into())));
    let sent = harness.sent().await;
    assert_eq!(Vec::from_iter(sent.iter().map(Asked::names)), ["a", "b"]);
    sent.into_iter().for_each(Asked::grant);
    assert!(join_all(acquires).await.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn next_attempt_has_another_id_and_it_is_that_of_a_retry_only_after_too_old() {
    let mut harness = Harness::new(ACQUIRES_IN_FLIGHT_MAX);
    let mut acquire = harness.begin('a', None);
    let overloaded = Response::Failed(RequestError::Unavailable(Cause::Overloaded.with("busy")));
    let mut ids = Vec::new();
    for response in
        [overloaded, Response::Outcome(Outcome::TooOld { horizon: 9 }), Response::Outcome(GRANTED)]
    {
        assert!(runtime::timeout(SECOND, acquire.as_mut()).await.is_err());
        let asked = harness.only("a").await;
        ids.push(asked.acquires()[0].lease_id);
        asked.respond(response);
    }
    assert_eq!(acquire.await.unwrap().id(), ids[2]);
    assert_eq!(Vec::from_iter(ids.iter().map(|id| id.is_retry())), [false, false, true]);
    assert_ne!(ids[0], ids[1]);
}

#[tokio::test(start_paused = true)]
async fn callers_of_one_answer_share_their_next_request_and_the_last_one_waits_for_nothing() {
    let mut harness = Harness::new(ACQUIRES_IN_FLIGHT_MAX);
    let acquires = harness.begin_all("abc");
    harness.only("abc").await.grant();
    let began = Stopwatch::start();
    for acquire in acquires {
        drop(acquire.await.unwrap());
        // As if the task of the queue had a thread of its own.
        for _ in 0..5 {
            tokio::task::yield_now().await;
        }
    }
    let releases = harness.asked.recv().await.unwrap().request;
    assert!(matches!(&releases, Request::Batch(all) if all.len() == 3), "{releases:?}");
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn releases_wait_for_no_acquire() {
    let mut harness = Harness::new(2);
    let acquires = harness.begin_all("ab");
    harness.only("ab").await.grant();
    let leases = join_all(acquires).await;
    let _more = harness.begin_all("cde");
    let _unanswered = harness.only("cd").await;
    drop(leases);
    assert!(matches!(&harness.only("").await.request, Request::Batch(releases) if releases.len() == 2));
}

#[tokio::test(start_paused = true)]
async fn all_acquires_fail_when_the_process_stops_and_only_the_sent_ones_may_have_had_an_effect() {
    let mut harness = Harness::new(2);
    let acquires = harness.begin_all("abcd");
    let _unanswered = harness.only("ab").await;
    harness.requester.tasks.stop();
    let errors = Vec::from_iter(join_all(acquires).await.into_iter().map(Result::unwrap_err));
    assert!(errors.iter().all(|error| matches!(error, AcquireError::Stopped { .. })), "{errors:?}");
    assert_eq!(
        Vec::from_iter(errors.iter().map(AcquireError::has_unknown_effect)),
        [true, true, false, false]
    );
}

#[tokio::test(start_paused = true)]
async fn renewals_share_a_message_that_is_sent_after_their_calls_and_wait_for_no_other_one() {
    let mut harness = Harness::new(1);
    let _unanswered = (harness.begin('a', None), harness.only("a").await);
    let queue = harness.handle.context.queue.clone();
    let ids = Vec::from_iter((0..100).map(LeaseId::from_bits));
    let mut renewals = Box::pin(join_all(ids.iter().map(|id| queue.renew(*id, SECOND))));
    assert!(runtime::timeout(WAVE_TIME_MAX, renewals.as_mut()).await.is_err());
    let first = harness.only("").await;
    assert_eq!(first.request, Request::Renew { leases: ids.clone() });

    let mut later = Box::pin(queue.renew(ids[0], SECOND));
    assert!(later.as_mut().now_or_never().is_none());
    harness.only("").await.respond(Response::Renewed(Vec::new()));
    assert!(!later.await.unwrap_err().is_transient(), "the response lacks its result");

    let mut results = vec![RenewResult::Extended; 100];
    results[7] = RenewResult::Rejected(RenewRejection::Expiring);
    first.respond(Response::Renewed(results.clone()));
    assert_eq!(renewals.await, Vec::from_iter(results.into_iter().map(Ok)));
}

#[tokio::test(start_paused = true)]
async fn acquires_without_a_limit_outlast_an_agent_that_is_too_busy_for_their_index() {
    let mut harness = Harness::new(ACQUIRES_IN_FLIGHT_MAX);
    harness.requester.busy_reads.store(2, Ordering::Relaxed);
    let acquires = harness.begin_all("ab");
    runtime::sleep(BATCH_TIME_MAX).await;
    harness.only("ab").await.grant();
    assert!(join_all(acquires).await.iter().all(Result::is_ok));
}

/// Waits that time out together. The cluster answers the requests that `is_answered` chooses. Returns the errors, and the number of
/// renewed lease ids.
async fn time_out_together(mut is_answered: impl FnMut(&Request) -> bool) -> (Vec<AcquireError>, usize) {
    const WAITS: usize = 20;
    let mut harness = Harness::new(ACQUIRES_IN_FLIGHT_MAX);
    let waits = Vec::from_iter((0..WAITS).map(|_| harness.begin('a', Some(SECOND))));
    let queued = Response::Batch(vec![Ok(Outcome::Queued { position: 1 }); WAITS]);
    harness.only(&"a".repeat(WAITS)).await.respond(queued);

    let cluster = async {
        let polls = harness.sent().await;
        runtime::sleep(SECOND).await;
        let waiting = Response::QueueStatus(QueueStatus::Waiting { position: 1 });
        polls.into_iter().for_each(|poll| poll.respond(waiting.clone()));

        let mut renewed = 0;
        for asked in harness.sent().await {
            let response = match &asked.request {
                Request::Renew { leases } => {
                    renewed += leases.len();
                    Response::Renewed(vec![RenewResult::Extended; leases.len()])
                }
                _ => Response::Outcome(Outcome::CancelledInAdvance),
            };
            let failure = Response::Failed(RequestError::Unknown("no answer".into()));
            let is_answered = is_answered(&asked.request);
            asked.respond(if is_answered { response } else { failure });
        }
        renewed
    };
    let (results, renewed) = join(join_all(waits), cluster).await;
    (results.into_iter().map(Result::unwrap_err).collect(), renewed)
}

#[tokio::test(start_paused = true)]
async fn one_answer_since_their_deadline_lets_all_waits_time_out() {
    let is_timeout = |error: &AcquireError| matches!(error, AcquireError::TimedOut { .. });

    let (errors, renewed) = time_out_together(|request| matches!(request, Request::Renew { .. })).await;
    assert!(errors.iter().all(is_timeout), "{errors:?}");
    assert_eq!(renewed, 1);

    let mut cancels = 0;
    let first_cancel = |request: &Request| {
        let is_cancel = matches!(request, Request::Cancel { .. });
        cancels += usize::from(is_cancel);
        is_cancel && cancels == 1
    };
    let (errors, _) = time_out_together(first_cancel).await;
    assert!(errors.iter().all(is_timeout), "{errors:?}");

    let (errors, _) = time_out_together(|_| false).await;
    assert!(errors.iter().all(AcquireError::has_unknown_effect), "{errors:?}");
}
