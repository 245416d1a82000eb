//! Drives the pipeline step by step: which requests are outstanding, and when each response is passed on.

use std::{
    cell::RefCell,
    collections::VecDeque,
    pin::Pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
};

use futures_util::{FutureExt as _, Stream, StreamExt as _};
use openraft::{
    EntryPayload,
    errors::{RPCError, Unreachable},
    raft::AppendError,
};
use tokio::sync::oneshot;

use crate::{
    raft::{
        messages::AppendResponse,
        replication::pipeline::{AppendResult, Pipeline, Request, Response},
        types::{Entry, LogId, Vote, leader_of},
    },
    types::{NodeId, limits::APPENDS_IN_FLIGHT_MAX},
};

fn at(index: u64) -> Option<LogId> {
    Some(LogId::new(leader_of(1), index))
}

fn vote(term: u64) -> Vote {
    let leader_id = openraft::impls::leader_id_std::LeaderId { term, voted_for: NodeId::from_bits(1) };
    Vote { leader_id, committed: true }
}

/// The entries after `prev` up to `last`; without entries it is a commit notification.
fn request(prev: u64, last: u64) -> Request {
    let entries = (prev + 1..=last)
        .map(|index| Entry { log_id: LogId::new(leader_of(1), index), payload: EntryPayload::Blank })
        .collect();
    Request { vote: vote(1), prev_log_id: at(prev), entries, leader_commit: at(prev) }
}

fn lost() -> Response {
    Err(RPCError::Unreachable(Unreachable::from_string("lost")))
}

/// Requests to send, and requests that were sent with the channel for each response.
#[derive(Default)]
struct Script {
    to_send: VecDeque<Request>,
    over: bool,
    /// Pauses after commit notifications last while this is set.
    is_paused: Arc<AtomicBool>,
    sent: Vec<(Option<LogId>, Option<oneshot::Sender<Response>>)>,
}

struct PipelineHarness {
    script: Rc<RefCell<Script>>,
    results: Pin<Box<dyn Stream<Item = AppendResult>>>,
}

impl PipelineHarness {
    fn new() -> Self {
        let script = Rc::new(RefCell::new(Script::default()));
        let (source, sink) = (script.clone(), script.clone());
        let input = futures_util::stream::poll_fn(move |_| {
            let mut script = source.borrow_mut();
            match script.to_send.pop_front() {
                Some(request) => Poll::Ready(Some(request)),
                None if script.over => Poll::Ready(None),
                None => Poll::Pending,
            }
        });
        let call = move |request: Request| {
            let (respond, response) = oneshot::channel();
            let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
            sink.borrow_mut().sent.push((last, Some(respond)));
            response.map(|response| response.unwrap_or_else(|_| lost()))
        };
        let is_paused = script.borrow().is_paused.clone();
        let start_pause = move || {
            let is_paused = is_paused.clone();
            std::future::poll_fn(move |_| {
                if is_paused.load(Ordering::Relaxed) { Poll::Pending } else { Poll::Ready(()) }
            })
            .boxed()
        };
        Self { script, results: Box::pin(Pipeline::new(input, call, start_pause)) }
    }

    fn set_paused(&self, is_paused: bool) {
        self.script.borrow().is_paused.store(is_paused, Ordering::Relaxed);
    }

    /// One commit notification was answered, and the second one waits for the end of the pause.
    fn with_delayed_notification() -> Self {
        let mut pipeline = Self::new();
        pipeline.set_paused(true);
        pipeline.send(5, 5);
        assert!(pipeline.next().is_none());
        pipeline.accept(0);
        assert_eq!(pipeline.accepted(), at(5));
        pipeline.send(5, 5);
        assert!(pipeline.next().is_none());
        assert_eq!(pipeline.sent(), 1);
        pipeline
    }

    fn send(&self, prev: u64, last: u64) {
        self.script.borrow_mut().to_send.push_back(request(prev, last));
    }

    /// `None`: nothing yet. `Some(None)`: the stream has ended.
    fn next(&mut self) -> Option<Option<AppendResult>> {
        match self.results.poll_next_unpin(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(answer) => Some(answer),
            Poll::Pending => None,
        }
    }

    fn accepted(&mut self) -> Option<LogId> {
        match self.next() {
            Some(Some(Ok(Ok(upto)))) => upto,
            other => panic!("{other:?}"),
        }
    }

    fn sent(&self) -> usize {
        self.script.borrow().sent.len()
    }

    fn respond(&self, nth: usize, response: Response) {
        let respond = self.script.borrow_mut().sent[nth].1.take();
        let _ = respond.expect("it was answered already").send(response);
    }

    fn accept(&self, nth: usize) {
        self.respond(nth, Ok(AppendResponse::Success));
    }
}

#[test]
fn entries_do_not_wait_for_the_answer_to_a_commit_notification() {
    let mut pipeline = PipelineHarness::new();
    pipeline.send(5, 5);
    assert!(pipeline.next().is_none());
    pipeline.send(5, 6);
    assert!(pipeline.next().is_none());
    assert_eq!(pipeline.sent(), 2);
    pipeline.accept(0);
    assert_eq!(pipeline.accepted(), at(5));
    pipeline.accept(1);
    assert_eq!(pipeline.accepted(), at(6));
}

#[test]
fn only_one_request_with_entries_is_outstanding() {
    let mut pipeline = PipelineHarness::new();
    pipeline.send(5, 6);
    pipeline.send(6, 7);
    assert!(pipeline.next().is_none());
    assert_eq!(pipeline.sent(), 1);
    pipeline.accept(0);
    assert_eq!(pipeline.accepted(), at(6));
    assert!(pipeline.next().is_none());
    assert_eq!(pipeline.sent(), 2);
}

#[test]
fn outstanding_commit_notifications_are_bounded() {
    let mut pipeline = PipelineHarness::new();
    pipeline.send(5, 5);
    assert!(pipeline.next().is_none());
    (0..2 * APPENDS_IN_FLIGHT_MAX).for_each(|_| pipeline.send(5, 5));
    assert!(pipeline.next().is_none());
    assert_eq!(pipeline.sent(), APPENDS_IN_FLIGHT_MAX);
}

#[test]
fn results_keep_the_order_of_the_requests_and_end_with_an_error() {
    for failure in [lost(), Ok(AppendResponse::HigherVote(vote(2)))] {
        let higher = failure.is_ok();
        let mut pipeline = PipelineHarness::new();
        pipeline.send(5, 5);
        assert!(pipeline.next().is_none());
        pipeline.send(5, 5);
        assert!(pipeline.next().is_none());
        pipeline.respond(1, failure);
        assert!(pipeline.next().is_none(), "the first is not answered");
        pipeline.accept(0);
        assert_eq!(pipeline.accepted(), at(5));
        match pipeline.next() {
            Some(Some(Ok(Err(AppendError::HigherVote(_))))) => assert!(higher),
            Some(Some(Err(RPCError::Unreachable(_)))) => assert!(!higher),
            other => panic!("{other:?}"),
        }
        assert!(matches!(pipeline.next(), Some(None)), "it has ended");
    }
}

#[test]
fn the_first_conflict_ends_the_stream_and_cancels_later_requests() {
    let mut pipeline = PipelineHarness::new();
    pipeline.send(5, 5);
    assert!(pipeline.next().is_none());
    pipeline.send(5, 6);
    assert!(pipeline.next().is_none());
    pipeline.respond(0, Ok(AppendResponse::Conflict));
    assert!(
        matches!(pipeline.next(), Some(Some(Ok(Err(AppendError::Conflict { log_id: id, .. }))) ) if Some(id) == at(5))
    );
    let script = pipeline.script.borrow();
    assert!(script.sent[1].1.as_ref().is_some_and(oneshot::Sender::is_closed));
    drop(script);
    pipeline.send(6, 7);
    assert!(matches!(pipeline.next(), Some(None)));
    assert_eq!(pipeline.sent(), 2);
}

#[test]
fn the_stream_ends_after_a_part_of_a_request() {
    let mut pipeline = PipelineHarness::new();
    pipeline.send(5, 5);
    assert!(pipeline.next().is_none());
    pipeline.send(5, 9);
    assert!(pipeline.next().is_none());
    pipeline.respond(1, Ok(AppendResponse::PartialSuccess(at(7))));
    assert!(pipeline.next().is_none(), "the first is not answered");
    pipeline.accept(0);
    assert_eq!((pipeline.accepted(), pipeline.accepted()), (at(5), at(7)));
    assert!(matches!(pipeline.next(), Some(None)));
}

#[test]
fn a_conflict_before_the_first_entry_is_a_network_error() {
    let mut pipeline = PipelineHarness::new();
    let first = Request { prev_log_id: None, ..request(0, 1) };
    pipeline.script.borrow_mut().to_send.push_back(first);
    assert!(pipeline.next().is_none());
    pipeline.respond(0, Ok(AppendResponse::Conflict));
    assert!(matches!(pipeline.next(), Some(Some(Err(RPCError::Network(_))))));
}

#[test]
fn the_stream_ends_after_the_last_response() {
    let mut pipeline = PipelineHarness::new();
    pipeline.send(5, 6);
    pipeline.script.borrow_mut().over = true;
    assert!(pipeline.next().is_none());
    pipeline.accept(0);
    assert_eq!(pipeline.accepted(), at(6));
    assert!(matches!(pipeline.next(), Some(None)));
}

#[test]
fn entries_replace_a_delayed_commit_notification() {
    let mut pipeline = PipelineHarness::with_delayed_notification();
    pipeline.send(5, 6);
    assert!(pipeline.next().is_none());
    pipeline.accept(1);
    assert_eq!(pipeline.accepted(), at(6));
    pipeline.set_paused(false);
    assert!(pipeline.next().is_none());
    assert_eq!(pipeline.sent(), 2);
}

#[test]
fn a_delayed_commit_notification_is_sent_when_the_pause_or_the_stream_ends() {
    for stream_ends in [false, true] {
        let mut pipeline = PipelineHarness::with_delayed_notification();
        pipeline.set_paused(stream_ends);
        pipeline.script.borrow_mut().over = stream_ends;
        assert!(pipeline.next().is_none());
        assert_eq!(pipeline.sent(), 2);
    }
}
