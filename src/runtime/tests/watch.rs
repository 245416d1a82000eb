//! Tests that `watch` behaves like tokio's, and wakes in a fixed order.

use std::{sync::atomic::AtomicBool, task::Wake, time::Duration};

use futures_util::{FutureExt as _, future::BoxFuture};

use super::*;

/// A waker that records its name.
struct NamedWaker(usize, Arc<Mutex<Vec<usize>>>);

impl Wake for NamedWaker {
    fn wake(self: Arc<Self>) {
        self.1.lock().unwrap().push(self.0);
    }
}

#[test]
fn receivers_are_woken_in_the_order_in_which_they_started_to_wait() {
    let (sender, receiver) = channel(0);
    let woken = Arc::new(Mutex::new(Vec::new()));
    let wait = || {
        let mut receiver = receiver.clone();
        async move { receiver.changed().await }.boxed()
    };
    let mut waiting: Vec<_> = (0..100).map(|_| wait()).collect();
    let poll = |future: &mut BoxFuture<'_, _>, name: usize| {
        let waker = Waker::from(Arc::new(NamedWaker(name, woken.clone())));
        future.poll_unpin(&mut Context::from_waker(&waker)).is_ready()
    };
    let order = (0..100).map(|at| at * 37 % 100);
    for at in order.clone() {
        assert!(!poll(&mut waiting[at], at));
    }
    // A receiver that is polled again keeps its position, with its new waker. A dropped receiver leaves the
    // list.
    assert!(!poll(&mut waiting[74], 1_074));
    waiting[37] = wait();
    sender.send(1).unwrap();
    let expected: Vec<usize> =
        order.filter(|at| *at != 37).map(|at| if at == 74 { 1_074 } else { at }).collect();
    assert_eq!(*woken.lock().unwrap(), expected);
    assert!(waiting.iter_mut().all(|future| poll(future, 0)));
}

#[test]
fn receiver_waits_only_for_values_that_it_has_not_seen() {
    let (sender, mut receiver) = channel(1);
    assert!(receiver.changed().now_or_never().is_none());
    sender.send_replace(2);
    assert_eq!((*receiver.borrow(), *sender.borrow()), (2, 2));
    assert_eq!(receiver.changed().now_or_never(), Some(Ok(())));
    assert!(receiver.changed().now_or_never().is_none());
    assert!(!sender.send_if_modified(|_| false));
    assert!(receiver.changed().now_or_never().is_none());
    sender.send_modify(|value| *value += 1);
    assert_eq!(*receiver.borrow_and_update(), 3);
    assert!(receiver.changed().now_or_never().is_none());
    // A clone has seen the same values as the original. A new receiver has seen the present value.
    sender.send_replace(4);
    assert!(receiver.clone().changed().now_or_never().is_some());
    assert!(sender.subscribe().changed().now_or_never().is_none());
    // `wait_for` starts with the present value.
    assert_eq!(receiver.wait_for(|value| *value == 4).now_or_never().map(|found| *found.unwrap()), Some(4));
    assert!(receiver.changed().now_or_never().is_none());
}

#[test]
fn last_value_can_be_received_after_the_sender_was_dropped() {
    let (sender, mut receiver) = channel(1);
    let other = sender.clone();
    sender.send_replace(2);
    drop(sender);
    assert!(receiver.wait_for(|value| *value == 3).now_or_never().is_none());
    other.send_replace(3);
    drop(other);
    assert_eq!(receiver.changed().now_or_never(), Some(Ok(())), "the value has not been seen");
    assert_eq!(receiver.changed().now_or_never(), Some(Err(RecvError)));
    assert_eq!(*receiver.wait_for(|value| *value == 3).now_or_never().unwrap().unwrap(), 3);
    assert!(receiver.wait_for(|value| *value == 4).now_or_never().unwrap().is_err());
    let (sender, receiver) = channel(1);
    drop(receiver);
    assert_eq!(sender.send(2), Err(SendError(2)));
    assert_eq!((sender.send_replace(3), *sender.borrow()), (1, 3));
}

/// Some threads change the value, others wait for the last one.
#[test]
fn receiver_on_another_thread_misses_no_change() {
    for _ in 0..50 {
        let (sender, receiver) = channel(0);
        let missed = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..3 {
                let mut receiver = receiver.clone();
                let missed = &missed;
                scope.spawn(move || {
                    let runtime =
                        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
                    let last = receiver.wait_for(|value| *value == 200);
                    let found = runtime.block_on(crate::runtime::timeout(Duration::from_secs(20), async {
                        last.await.is_ok()
                    }));
                    if found != Ok(true) {
                        missed.store(true, Ordering::SeqCst);
                    }
                });
            }
            for _ in 0..2 {
                let sender = sender.clone();
                scope.spawn(move || (0..100).for_each(|_| sender.send_modify(|value| *value += 1)));
            }
        });
        assert!(!missed.load(Ordering::SeqCst));
    }
}

#[test]
fn receivers_that_give_up_leave_nothing_in_the_list() {
    let (sender, mut receiver) = channel(0);
    let mut patient = sender.subscribe();
    let mut patient = patient.changed().boxed();
    assert!((&mut patient).now_or_never().is_none());

    for _ in 0..1_000 {
        assert!(receiver.changed().now_or_never().is_none());
    }
    assert!(sender.shared.wait_list().wakers.len() <= 2);
}

#[test]
fn one_change_wakes_a_hundred_thousand_receivers_on_several_threads() {
    const RECEIVERS: usize = 100_000;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(4).build().unwrap();
    let (sender, receiver) = channel(false);
    let wait =
        |mut receiver: Receiver<bool>| async move { receiver.wait_for(|is_set| *is_set).await.is_ok() };
    let tasks = Vec::from_iter((0..RECEIVERS).map(|_| runtime.spawn(wait(receiver.clone()))));
    while sender.shared.wait_list().wakers.len() < RECEIVERS {
        std::thread::yield_now();
    }

    // A third of them leave while the change comes.
    tasks.iter().step_by(3).for_each(|task| task.abort());
    sender.send_replace(true);
    for (number, task) in tasks.into_iter().enumerate() {
        assert!(runtime.block_on(task).unwrap_or(number % 3 == 0));
    }
}
