//! [`WaitingProposals`]: the order in which requests get into batches.

use std::{cell::OnceCell, collections::BTreeMap, sync::Mutex};

use crate::runtime::lock;

/// How much of a batch some commands take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Weight {
    pub(super) commands: usize,
    /// Their searches among waiting sets take as long as this many further commands.
    pub(super) searches: usize,
}

/// Requests that wait for a slot, in the order of arrival, but those with acquires after all others. Its length needs no limit,
/// because a pending future belongs to each request.
pub(super) struct WaitingProposals<T> {
    /// Each request, and its weight once a batch has looked at it. The key is whether it has acquires, and its number.
    entries: BTreeMap<(bool, u64), (OnceCell<Weight>, T)>,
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
        locked.entries.insert(key, (OnceCell::new(), request));
        QueueGuard { queue, key }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Removes the first requests, with up to `max` commands and as many searches. Also returns their weight. A request without
    /// searches passes those whose searches don't fit.
    pub(super) fn take(&mut self, max: usize, weigh: impl Fn(&T) -> Weight) -> (Vec<T>, Weight) {
        let (mut requests, mut taken) = (Vec::new(), Weight::default());
        let (mut from, mut may_search) = ((false, 0), true);
        loop {
            let rest = self.entries.range(from..);
            let mut rest =
                rest.map(|(key, (weight, request))| (*key, *weight.get_or_init(|| weigh(request))));
            let Some((key, weight)) = rest.find(|(_, weight)| may_search || weight.searches == 0) else {
                break;
            };
            if taken.commands + weight.commands > max {
                break;
            }

            // The requests that search keep their order, so that small ones can't starve a large one.
            from = key;
            if taken.searches + weight.searches > max {
                may_search = false;
                continue;
            }

            requests.extend(self.entries.remove(&key).map(|(_, request)| request));
            taken.commands += weight.commands;
            taken.searches += weight.searches;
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

    /// A request has a command for each letter, and searches for each `?`. Also returns the commands and searches of the batch.
    fn take(queue: &Mutex<WaitingProposals<&'static str>>, max: usize) -> (Vec<&'static str>, usize, usize) {
        let weigh = |request: &&str| {
            let searches = request.matches('?').count();
            Weight { commands: request.len() - searches, searches }
        };
        let (requests, weight) = lock(queue).take(max, weigh);
        (requests, weight.commands, weight.searches)
    }

    #[test]
    fn queue_returns_acquires_last_and_keeps_the_order_of_arrival() {
        let queue = Mutex::default();
        let [c, a, d, b, e] = [(true, "c"), (false, "a"), (true, "d"), (false, "b"), (true, "e")]
            .map(|(is_acquire, entry)| WaitingProposals::push(&queue, is_acquire, entry));
        // The client of this entry gives up.
        drop(d);
        assert_eq!(take(&queue, 3), (vec!["a", "b", "c"], 3, 0));
        assert_eq!(take(&queue, 3), (vec!["e"], 1, 0));
        drop((a, b, c, e));
        assert!(lock(&queue).entries.is_empty());
    }

    #[test]
    fn commands_of_one_request_stay_together_within_the_limit() {
        let queue = Mutex::default();
        let _queued = ["ab", "cd", "e"].map(|request| WaitingProposals::push(&queue, true, request));
        assert_eq!(take(&queue, 3), (vec!["ab"], 2, 0));
        assert_eq!(take(&queue, 3), (vec!["cd", "e"], 3, 0));
    }

    #[test]
    fn acquire_of_another_name_passes_the_searches_that_wait_for_later_batches() {
        let queue = Mutex::default();
        let _queued = [(false, "a???"), (false, "b???"), (false, "c?"), (true, "d")]
            .map(|(has_acquire, request)| WaitingProposals::push(&queue, has_acquire, request));
        assert_eq!(take(&queue, 5), (vec!["a???", "d"], 2, 3));
        assert_eq!(take(&queue, 5), (vec!["b???", "c?"], 2, 4));
    }
}
