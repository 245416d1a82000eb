//! [`TimeLimit`]: `--wait`, which counts from the start of `run`, for all steps before the command.
//!
//! It means the same as in the library: the wait ends at the limit, and the first attempt and the clean-up may take 1 s more.

use std::time::Duration;

use leasehold::time::{Clock as _, Moment, SystemClock};

use crate::{args::RunArgs, runtime};

/// See the module's documentation.
const FURTHER_TIME: Duration = Duration::from_secs(1);

/// See the module's documentation.
#[derive(Clone, Copy)]
pub(super) struct TimeLimit {
    started: Moment,
    /// Positive. `None` without a limit, and with `--no-wait`.
    pub(super) wait: Option<Duration>,
}

impl TimeLimit {
    /// Begins now.
    pub(super) fn start(args: &RunArgs) -> Self {
        Self { started: SystemClock.now(), wait: args.wait.filter(|_| !args.no_wait) }
    }

    fn elapsed(self) -> Duration {
        SystemClock.now().since(self.started)
    }

    /// The rest of the wait.
    pub(super) fn left(self) -> Option<Duration> {
        self.wait.map(|wait| wait.saturating_sub(self.elapsed()))
    }

    /// The time for the next attempt to connect. Even with a short limit, the first one gets the further second.
    pub(super) fn left_to_connect(self) -> Duration {
        self.wait.map_or(Duration::MAX, |wait| wait.max(FURTHER_TIME).saturating_sub(self.elapsed()))
    }

    /// Runs a step until the further second is over. `None` if it takes longer.
    pub(super) async fn run<F: Future>(self, step: F) -> Option<F::Output> {
        match self.wait {
            Some(wait) => {
                runtime::timeout(wait.saturating_add(FURTHER_TIME).saturating_sub(self.elapsed()), step).await
            }
            None => Some(step.await),
        }
    }
}
