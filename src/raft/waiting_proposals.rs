//! [`WaitingProposals`]: the order in which requests get into batches.

use std::{collections::BTreeMap, sync::Mutex};

use crate::runtime::lock;

/// Requests that wait for a slot, in the order of arrival, but those with acquires after all others. Its length needs no limit,
/// because a pending future belongs to each request.
pub(super) struct WaitingProposals<T> {
    /// The key is whether a request has acquires, and its number.
    entries: BTreeMap<(bool, u64), T>,
    last_number: u64,
}

/// Removes a request from the queue when it is dropped, unless it was proposed before.
pub(super) struct QueueGuard<'a, T> {
    queue: &'a Mutex<WaitingProposals<T>>,
    key: (bool, u64),
}

impl<T> Default for WaitingProposals<T> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), last_number: 0 }
    }
}

impl<T> WaitingProposals<T> {
    pub(super) fn push(queue: &Mutex<Self>, has_acquire: bool, request: T) -> QueueGuard<'_, T> {
        let mut locked = lock(queue);
        locked.last_number += 1;
        let key = (has_acquire, locked.last_number);
        locked.entries.insert(key, request);
        QueueGuard { queue, key }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Removes the first requests, up to a size of `max` together. Also returns that size.
    pub(super) fn take(&mut self, max: usize, size_of: impl Fn(&T) -> usize) -> (Vec<T>, usize) {
        let (mut requests, mut taken) = (Vec::new(), 0);
        while let Some(first) = self.entries.first_entry() {
            let size = size_of(first.get());
            if taken + size > max {
                break;
            }
            taken += size;
            requests.push(first.remove());
        }
        (requests, taken)
    }
}

impl<T> Drop for QueueGuard<'_, T> {
    fn drop(&mut self) {
        let entry = lock(self.queue).entries.remove(&self.key);
        // Drop the entry after the lock is released, because this may wake a task.
        drop(entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request has a command for each letter.
    fn take(queue: &Mutex<WaitingProposals<&'static str>>, max: usize) -> (Vec<&'static str>, usize) {
        lock(queue).take(max, |request| request.len())
    }

    #[test]
    fn queue_returns_acquires_last_and_keeps_the_order_of_arrival() {
        let queue = Mutex::default();
        let [c, a, d, b, e] = [(true, "c"), (false, "a"), (true, "d"), (false, "b"), (true, "e")]
            .map(|(is_acquire, entry)| WaitingProposals::push(&queue, is_acquire, entry));
        // The client of this entry gives up.
        drop(d);
        assert_eq!(take(&queue, 3), (vec!["a", "b", "c"], 3));
        assert_eq!(take(&queue, 3), (vec!["e"], 1));
        drop((a, b, c, e));
        assert!(lock(&queue).entries.is_empty());
    }

    #[test]
    fn commands_of_one_request_stay_together_within_the_limit() {
        let queue = Mutex::default();
        let _queued = ["ab", "cd", "e"].map(|request| WaitingProposals::push(&queue, true, request));
        assert_eq!(take(&queue, 3), (vec!["ab"], 2));
        assert_eq!(take(&queue, 3), (vec!["cd", "e"], 3));
    }
}
