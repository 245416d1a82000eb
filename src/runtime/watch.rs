//! A replacement for `tokio::sync::watch`. It has the functions that this library uses, and wakes the receivers in the order in
//! which they started to wait.
//!
//! tokio distributes the receivers at random over eight lists. So their tasks would run in a different order
//! in each process, and a simulation could not be replayed. It also wakes all eight lists at each change, and each commit
//! changes several channels.
//!
//! # Why no change is missed
//!
//! A change increments the version, and then wakes all receivers on the wait list. A receiver locks the list,
//! reads the version again, and only then adds itself to the list. So it either sees the new version, or is
//! on the list before the change wakes it.

use std::{
    fmt,
    future::poll_fn,
    mem,
    ops::Deref,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker},
};

struct Shared<T> {
    value: RwLock<T>,
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    wait_list: Mutex<WaitList>,
}

/// A hundred thousand leases may wait on one channel, so no call but a wake-up goes through the whole list each time.
#[derive(Default)]
struct WaitList {
    /// Each receiver that waits, by its number. One that has left leaves a hole.
    wakers: Vec<(u64, Option<Waker>)>,
    holes: usize,
    last_number: u64,
}

impl WaitList {
    /// Returns the number of the receiver.
    fn push(&mut self, waker: Waker) -> u64 {
        self.last_number += 1;
        self.wakers.push((self.last_number, Some(waker)));
        self.last_number
    }

    /// `None` if the receiver was woken since.
    fn find(&mut self, number: u64) -> Option<&mut Option<Waker>> {
        let at = self.wakers.binary_search_by_key(&number, |(own, _)| *own).ok()?;
        Some(&mut self.wakers[at].1)
    }

    fn remove(&mut self, number: u64) -> Option<Waker> {
        let waker = self.find(number)?.take();
        self.holes += 1;

        // Otherwise the list of a channel that never changes would grow for ever.
        if 2 * self.holes > self.wakers.len() {
            self.wakers.retain(|(_, waker)| waker.is_some());
            self.holes = 0;
        }
        waker
    }

    fn take_all(&mut self) -> impl Iterator<Item = Waker> + use<> {
        self.holes = 0;
        mem::take(&mut self.wakers).into_iter().filter_map(|(_, waker)| waker)
    }
}

impl<T> Shared<T> {
    fn read(&self) -> Ref<'_, T> {
        Ref(self.value.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn wait_list(&self) -> MutexGuard<'_, WaitList> {
        self.wait_list.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    fn wake_all(&self) {
        let wakers = self.wait_list().take_all();
        wakers.for_each(Waker::wake);
    }
}

/// All senders were dropped, and the receiver has seen the last value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the sender was dropped")]
pub(crate) struct RecvError;

/// There is no receiver. The error contains the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("there is no receiver")]
pub(crate) struct SendError<T>(pub(crate) T);

/// The present value, locked for reading. Don't hold it across an `await`.
pub(crate) struct Ref<'a, T>(RwLockReadGuard<'a, T>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;
    fn deref(&self) -> &T {
        &self.0
    }
}

pub(crate) fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

/// Changes the value.
pub(crate) struct Sender<T> {
    shared: Arc<Shared<T>>,
}

impl<T> Sender<T> {
    /// A sender without receivers.
    pub(crate) fn new(value: T) -> Self {
        Self {
            shared: Arc::new(Shared {
                value: RwLock::new(value),
                version: AtomicU64::new(0),
                senders: AtomicUsize::new(1),
                receivers: AtomicUsize::new(0),
                wait_list: Mutex::default(),
            }),
        }
    }

    /// Replaces the value, if there is a receiver.
    pub(crate) fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.receiver_count() == 0 {
            return Err(SendError(value));
        }
        self.send_replace(value);
        Ok(())
    }

    /// Replaces the value.
    pub(crate) fn send_replace(&self, value: T) -> T {
        let mut old = value;
        self.send_modify(|present| mem::swap(present, &mut old));
        old
    }

    /// Changes the value.
    pub(crate) fn send_modify(&self, change: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            change(value);
            true
        });
    }

    /// Changes the value. Wakes the receivers if the closure returns true.
    pub(crate) fn send_if_modified(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        {
            let mut value = self.shared.value.write().unwrap_or_else(PoisonError::into_inner);
            if !change(&mut value) {
                return false;
            }
            self.shared.version.fetch_add(1, Ordering::SeqCst);
        }
        self.shared.wake_all();
        true
    }

    /// The present value.
    pub(crate) fn borrow(&self) -> Ref<'_, T> {
        self.shared.read()
    }

    /// The number of receivers.
    pub(crate) fn receiver_count(&self) -> usize {
        self.shared.receivers.load(Ordering::SeqCst)
    }

    /// A receiver that has seen the present value.
    pub(crate) fn subscribe(&self) -> Receiver<T> {
        self.shared.receivers.fetch_add(1, Ordering::SeqCst);
        Receiver { shared: Arc::clone(&self.shared), seen: self.shared.version() }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.shared.senders.fetch_add(1, Ordering::SeqCst);
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.shared.senders.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.shared.wake_all();
        }
    }
}

impl<T: fmt::Debug> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sender").field(&*self.borrow()).finish()
    }
}

/// Reads the value, and waits for changes.
pub(crate) struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
}

impl<T> Receiver<T> {
    /// The present value.
    pub(crate) fn borrow(&self) -> Ref<'_, T> {
        self.shared.read()
    }

    /// The present value. It counts as seen.
    pub(crate) fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let value = self.shared.read();
        // The lock is still held, so this is the version of this value.
        self.seen = self.shared.version();
        value
    }

    /// Waits for a value that was not seen yet. It counts as seen then. Cancel-safe.
    pub(crate) async fn changed(&mut self) -> Result<(), RecvError> {
        let mut waiting = WaitListEntry { shared: &self.shared, number: None };
        poll_fn(|cx| waiting.poll(&mut self.seen, cx)).await
    }

    /// Waits until the value meets the condition. It counts as seen then. Cancel-safe.
    pub(crate) async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<Ref<'_, T>, RecvError> {
        let Self { shared, seen } = self;
        loop {
            // Checked before the value is read, because a value from before the drop still counts.
            let is_closed = shared.senders.load(Ordering::SeqCst) == 0;
            {
                let value = shared.read();
                *seen = shared.version();
                if condition(&value) {
                    return Ok(value);
                }
            }
            if is_closed {
                return Err(RecvError);
            }
            let mut waiting = WaitListEntry { shared, number: None };
            let _ = poll_fn(|cx| waiting.poll(seen, cx)).await;
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.receivers.fetch_add(1, Ordering::SeqCst);
        Self { shared: Arc::clone(&self.shared), seen: self.seen }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A receiver's entry in the wait list. Dropping it removes the entry.
struct WaitListEntry<'a, T> {
    shared: &'a Shared<T>,
    number: Option<u64>,
}

impl<T> WaitListEntry<'_, T> {
    fn poll(&mut self, seen: &mut u64, cx: &mut Context<'_>) -> Poll<Result<(), RecvError>> {
        let mut wait_list = self.shared.wait_list();
        let version = self.shared.version();
        if version != *seen {
            *seen = version;
            return Poll::Ready(Ok(()));
        }
        if self.shared.senders.load(Ordering::SeqCst) == 0 {
            return Poll::Ready(Err(RecvError));
        }

        match self.number.and_then(|number| wait_list.find(number)?.as_mut()) {
            Some(waker) if waker.will_wake(cx.waker()) => {}
            Some(waker) => {
                // As in `drop`.
                let _old = mem::replace(waker, cx.waker().clone());
                drop(wait_list);
            }
            None => self.number = Some(wait_list.push(cx.waker().clone())),
        }
        #[cfg(feature = "chaos")]
        super::simulation::count_own_wait();
        Poll::Pending
    }
}

impl<T> Drop for WaitListEntry<'_, T> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            // The waker is dropped after the lock, because that runs code of the program.
            let _waker = self.shared.wait_list().remove(number);
        }
    }
}

#[cfg(test)]
#[path = "tests/watch.rs"]
mod tests;
