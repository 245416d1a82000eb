//! [`WaiterTests`]: asks Python whether a lease yields to a waiter.
//!
//! No thread of the runtime may wait for the GIL. So the library's test only passes the waiter on, and a thread of Python's fetches it
//! and answers (`leasehold/_yielding.py`). The library runs one test of a lease at a time.

use std::sync::Mutex;

use leasehold::leases::{WaiterInfo, Waiters};
use tokio::sync::{mpsc, oneshot};

use crate::process::lock;

type Question = (WaiterInfo, oneshot::Sender<bool>);

/// The open questions of one lease.
pub(crate) struct WaiterTests {
    sender: mpsc::Sender<Question>,
    questions: tokio::sync::Mutex<mpsc::Receiver<Question>>,
    /// For the question that Python has fetched.
    answer: Mutex<Option<oneshot::Sender<bool>>>,
}

impl WaiterTests {
    pub(crate) fn new() -> Self {
        let (sender, questions) = mpsc::channel(1);
        Self { sender, questions: questions.into(), answer: Mutex::default() }
    }

    /// The waiters for which Python says yes. After this value is dropped, none fits.
    pub(crate) fn waiters(&self) -> Waiters {
        let sender = self.sender.clone();
        Waiters::matching(move |waiter| {
            let (answer, answered) = oneshot::channel();
            sender.blocking_send((waiter.clone(), answer)).is_ok() && answered.blocking_recv() == Ok(true)
        })
    }

    /// Waits for the next waiter to test. Cancel-safe.
    pub(crate) async fn next(&self) -> Option<WaiterInfo> {
        let (waiter, answer) = self.questions.lock().await.recv().await?;
        *lock(&self.answer) = Some(answer);
        Some(waiter)
    }

    /// Answers all questions with no, so that no thread waits for Python any more.
    pub(crate) async fn close(&self) {
        let mut questions = self.questions.lock().await;
        questions.close();
        while questions.recv().await.is_some() {}
    }

    pub(crate) fn answer(&self, fits: bool) {
        if let Some(answer) = lock(&self.answer).take() {
            let _lease_has_ended = answer.send(fits);
        }
    }
}
