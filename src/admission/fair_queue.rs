//! [`FairQueue`]: limits the work in progress, and lets the callers that wait take turns. Pure: no clock, no I/O.
//!
//! It is self-clocked fair queueing. Each caller has a count of the units that it has got, and the one whose count would be the
//! lowest after its next request comes first. A caller that begins to wait gets the count of the last turn. So it has no credit from
//! its idle time, and one small request passes the backlog of all others. The requests of one caller keep their order.

use std::collections::BTreeMap;

/// The most units of work in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) of_all: u32,
    /// Not more than `of_all`, and not less than the cost of any request.
    pub(super) of_each: u32,
}

/// A caller's count after its first request, and the number of that request.
type Turn = (u64, u64);

/// Callers have the type `C`. Each request that waits has a `W`.
pub(super) struct FairQueue<C, W> {
    limits: Limits,
    in_progress: u32,
    /// Only callers that have a request.
    shares: BTreeMap<C, Share<W>>,
    /// The callers whose first request waits only for the limit of all.
    turns: BTreeMap<Turn, C>,
    /// The count of the last turn.
    count: u64,
    last_number: u64,
}

struct Share<W> {
    in_progress: u32,
    count: u64,
    /// By number, with their costs.
    waiting: BTreeMap<u64, (u32, W)>,
    turn: Option<Turn>,
}

impl<W> Default for Share<W> {
    fn default() -> Self {
        Self { in_progress: 0, count: 0, waiting: BTreeMap::new(), turn: None }
    }
}

impl<C: Ord + Clone, W> FairQueue<C, W> {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            in_progress: 0,
            shares: BTreeMap::new(),
            turns: BTreeMap::new(),
            count: 0,
            last_number: 0,
        }
    }

    pub(super) fn cost_max(&self) -> u32 {
        self.limits.of_each
    }

    /// Whether a caller's requests, in progress or waiting, would all fit if the limit of all were divided equally among the callers.
    /// With more callers than units, none is within its share.
    pub(super) fn is_within_share(&self, caller: &C) -> bool {
        let Some(share) = self.shares.get(caller) else { return true };
        let equal_part = self.limits.of_all as usize / self.shares.len();

        // Each request costs at least one, so a long backlog needn't be read to its end.
        let waiting = share.waiting.values().take(equal_part + 1).map(|(cost, _)| *cost as usize);
        share.in_progress as usize + waiting.sum::<usize>() <= equal_part
    }

    /// Starts a request, if it fits and would pass no other.
    pub(super) fn try_start(&mut self, caller: &C, cost: u32) -> bool {
        if !self.turns.is_empty() || cost > self.limits.of_all - self.in_progress {
            return false;
        }
        let share = self.shares.entry(caller.clone()).or_default();
        let fits = share.waiting.is_empty() && cost <= self.limits.of_each - share.in_progress;
        if fits {
            share.in_progress += cost;
            self.in_progress += cost;
        }
        fits
    }

    /// Lets a request wait, and returns its number.
    pub(super) fn push(&mut self, caller: &C, cost: u32, waiter: W) -> u64 {
        self.last_number += 1;
        self.shares.entry(caller.clone()).or_default().waiting.insert(self.last_number, (cost, waiter));
        self.update_turn(caller);
        self.last_number
    }

    /// Starts the next request that waits, if it fits. Call this after each other change, until it returns `None`.
    pub(super) fn start_next(&mut self) -> Option<W> {
        let (&(count, _), caller) = self.turns.first_key_value()?;
        let share = self.shares.get_mut(caller)?;
        let first = share.waiting.first_entry()?;
        if first.get().0 > self.limits.of_all - self.in_progress {
            return None;
        }
        let ((cost, waiter), caller) = (first.remove(), caller.clone());
        share.in_progress += cost;
        self.in_progress += cost;
        (share.count, self.count) = (count, self.count.max(count));
        self.update_turn(&caller);
        Some(waiter)
    }

    /// Ends a request that has started, or that still waits under this number.
    pub(super) fn end(&mut self, caller: &C, cost: u32, number: Option<u64>) {
        let Some(share) = self.shares.get_mut(caller) else { return };
        if number.and_then(|number| share.waiting.remove(&number)).is_none() {
            share.in_progress -= cost;
            self.in_progress -= cost;
        }
        self.update_turn(caller);
    }

    fn update_turn(&mut self, caller: &C) {
        let Some(share) = self.shares.get_mut(caller) else { return };
        match share.turn.take() {
            // It keeps its count. Otherwise a caller whose requests time out would go to the end again and again.
            Some(turn) => drop(self.turns.remove(&turn)),
            None => share.count = share.count.max(self.count),
        }
        match share.waiting.first_key_value() {
            Some((number, (cost, _))) if *cost <= self.limits.of_each - share.in_progress => {
                let turn = (share.count + u64::from(*cost), *number);
                share.turn = Some(turn);
                self.turns.insert(turn, caller.clone());
            }
            None if share.in_progress == 0 => drop(self.shares.remove(caller)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Each waiter is its caller and its cost.
    type Queue = FairQueue<char, (char, u32)>;

    /// Runs one request after the other, and returns their callers.
    fn serve(queue: &mut Queue, requests: usize) -> String {
        let next = || {
            let (caller, cost) = queue.start_next()?;
            queue.end(&caller, cost, None);
            Some(caller)
        };
        std::iter::from_fn(next).take(requests).collect()
    }

    fn push(queue: &mut Queue, caller: char, cost: u32, requests: usize) -> Vec<u64> {
        (0..requests).map(|_| queue.push(&caller, cost, (caller, cost))).collect()
    }

    #[test]
    fn callers_get_equal_units_and_a_newcomer_passes_their_backlog() {
        let mut queue = Queue::new(Limits { of_all: 4, of_each: 4 });
        push(&mut queue, 'a', 1, 100);
        push(&mut queue, 'B', 4, 100);
        assert_eq!(serve(&mut queue, 10), "aaaaBaaaaB");
        push(&mut queue, 'n', 1, 2);
        assert_eq!(serve(&mut queue, 7), "ananaaB");
    }

    #[test]
    fn caller_whose_requests_time_out_still_gets_its_turn() {
        let mut queue = Queue::new(Limits { of_all: 4, of_each: 4 });
        push(&mut queue, 'a', 1, 100);
        let numbers = push(&mut queue, 'B', 4, 3);
        assert_eq!(serve(&mut queue, 3), "aaa");
        queue.end(&'B', 4, Some(numbers[0]));
        assert_eq!(serve(&mut queue, 2), "aB");
    }

    #[test]
    fn caller_at_its_own_limit_delays_no_other() {
        let mut queue = Queue::new(Limits { of_all: 4, of_each: 2 });
        assert!(queue.try_start(&'a', 2) && !queue.try_start(&'a', 1));
        push(&mut queue, 'a', 1, 1);
        assert_eq!(queue.start_next(), None);
        assert!(queue.try_start(&'b', 2) && !queue.try_start(&'c', 1));
    }

    #[test]
    fn share_counts_work_in_progress_and_waiting_and_shrinks_with_more_callers() {
        let mut queue = Queue::new(Limits { of_all: 8, of_each: 8 });
        assert!(queue.try_start(&'a', 2));
        push(&mut queue, 'a', 2, 1);
        push(&mut queue, 'B', 1, 100);
        assert!(queue.is_within_share(&'a') && !queue.is_within_share(&'B'));

        push(&mut queue, 'c', 1, 2);
        assert!(!queue.is_within_share(&'a') && queue.is_within_share(&'c'));
    }

    proptest! {
        #[test]
        fn limits_hold_and_nothing_is_left(steps in prop::collection::vec((0..4_u8, 1..=3_u32, any::<usize>(), any::<bool>()), 0..200)) {
            let mut queue = FairQueue::new(Limits { of_all: 5, of_each: 3 });
            // The caller, the cost, the number, and whether it has started.
            let mut open = BTreeMap::new();
            let ends = std::iter::repeat_n((0, 1, 0, false), steps.len());
            for (id, (caller, cost, choice, is_new)) in steps.into_iter().chain(ends).enumerate() {
                if is_new {
                    let number = (!queue.try_start(&caller, cost)).then(|| queue.push(&caller, cost, id));
                    open.insert(id, (caller, cost, number, number.is_none()));
                } else if let Some(id) = open.keys().nth(choice % open.len().max(1)).copied() {
                    let (caller, cost, number, _) = open.remove(&id).unwrap();
                    queue.end(&caller, cost, number);
                }
                while let Some(id) = queue.start_next() {
                    open.get_mut(&id).unwrap().3 = true;
                }
                let units = |of: Option<u8>| -> u32 {
                    open.values().filter(|it| it.3 && of.is_none_or(|caller| caller == it.0)).map(|it| it.1).sum()
                };
                prop_assert!(units(None) <= 5 && (0..4).all(|caller| units(Some(caller)) <= 3));
                prop_assert!(open.is_empty() || units(None) > 0, "requests wait although nothing is in progress");
            }
            prop_assert!(queue.shares.is_empty() && queue.turns.is_empty() && queue.in_progress == 0);
        }
    }
}
