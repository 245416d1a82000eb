//! A wait for the first of three or more things, each with a named outcome. For two, there is
//! [`select2`](super::select2).

use std::{
    future::{Pending, pending},
    pin::Pin,
    task::{Context, Poll},
};

/// Starts a wait for the first of several futures. `outcome` names the output of this one, usually as a variant of
/// the caller's enum. The method `or` of its result adds the others.
///
/// If several are ready, the one that was added first wins, so that a simulation can replay the choice. All are
/// dropped together with the race, the last one first.
pub fn race<F, O, T>(future: F, outcome: O) -> Race<Pending<T>, F, O>
where
    F: Future,
    O: Fn(F::Output) -> T,
{
    Race { future, outcome, earlier: pending() }
}

pin_project_lite::pin_project! {
    /// The future of [`race()`].
    #[must_use]
    pub struct Race<Earlier, F, O> {
        #[pin]
        future: F,
        outcome: O,
        #[pin]
        earlier: Earlier,
    }
}

impl<Earlier: Future, F, O> Race<Earlier, F, O> {
    /// Adds a future, which is polled only while all earlier ones are pending.
    pub fn or<Next, NextOutcome>(self, future: Next, outcome: NextOutcome) -> Race<Self, Next, NextOutcome>
    where
        Next: Future,
        NextOutcome: Fn(Next::Output) -> Earlier::Output,
    {
        Race { future, outcome, earlier: self }
    }
}

impl<Earlier, F, O> Future for Race<Earlier, F, O>
where
    Earlier: Future,
    F: Future,
    O: Fn(F::Output) -> Earlier::Output,
{
    type Output = Earlier::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if let Poll::Ready(outcome) = this.earlier.poll(cx) {
            return Poll::Ready(outcome);
        }
        this.future.poll(cx).map(this.outcome)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::FutureExt as _;

    use super::*;

    /// A future that records when it is polled and dropped.
    struct Recorded<'a> {
        name: char,
        is_ready: bool,
        steps: &'a RefCell<Vec<String>>,
    }

    impl Future for Recorded<'_> {
        type Output = ();

        fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
            self.steps.borrow_mut().push(format!("poll {}", self.name));
            if self.is_ready { Poll::Ready(()) } else { Poll::Pending }
        }
    }

    impl Drop for Recorded<'_> {
        fn drop(&mut self) {
            self.steps.borrow_mut().push(format!("drop {}", self.name));
        }
    }

    #[test]
    fn earliest_ready_future_wins_and_the_last_is_dropped_first() {
        for (ready, winner, polls) in [
            ("abc", Some('a'), "poll a"),
            ("bc", Some('b'), "poll a, poll b"),
            ("c", Some('c'), "poll a, poll b, poll c"),
            ("", None, "poll a, poll b, poll c"),
        ] {
            let steps = RefCell::new(Vec::new());
            let future = |name: char| Recorded { name, is_ready: ready.contains(name), steps: &steps };

            let first = race(future('a'), |()| 'a').or(future('b'), |()| 'b').or(future('c'), |()| 'c');

            assert_eq!(first.now_or_never(), winner);
            assert_eq!(steps.borrow().join(", "), format!("{polls}, drop c, drop b, drop a"));
        }
    }
}
