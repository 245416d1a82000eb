//! Runs the leader's sweeps, and proposes what they find. `src/state_machine/sets/sweep/` has the rule.
//!
//! A sweep runs on another thread, whenever the table says that one is due, and once in each new term. Its grants are proposed one
//! entry after another, so that renewals get in between. Then the sweeper pauses, so it usually takes a fifth of a core at most.
//!
//! Nothing here carries safety: `apply` checks each grant. And no result needs to survive this leader, because the next one sweeps
//! again.
//!
//! A request that doesn't wait may pass waiters, too. If only waiters are in its way, its first entry has no effect. The next sweep
//! judges it, and a second entry grants or refuses it.

use std::{sync::Mutex, time::Duration};

use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::Lessor;
use crate::{
    rpc::RequestError,
    runtime::{self, Stopwatch, clock, lock},
    state_machine::{Acquire, Chains, Command, Demand, Entry, Outcome, Sweep, Verdict},
};

/// The pause after a sweep is this many times as long as the sweep.
const PAUSE_FACTOR: u32 = 4;
/// A sweep also takes long if its process is stopped meanwhile.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The requests that wait for the next sweep. Their number needs no limit, because a pending future belongs to each.
#[derive(Default)]
pub(super) struct Undecided(Mutex<Vec<(Demand, oneshot::Sender<Judgement>)>>);

struct Judgement {
    swept_at: u64,
    verdict: Verdict,
    /// For a request that stays behind the waiters: its answer. `None` if the table has changed, so that it may get its names.
    refusal: Option<Outcome>,
}

impl Lessor {
    /// Replaces each [`Outcome::BehindWaiters`] by the answer for the caller. `wall_unix_ms` is the time of the first entries.
    pub(crate) async fn decide_all(&self, results: &mut [Result<Outcome, RequestError>], wall_unix_ms: u64) {
        let decisions = results.iter_mut().filter_map(|result| {
            let Ok(Outcome::BehindWaiters(acquire)) = result else { return None };
            let acquire = acquire.clone();
            Some(Box::pin(async move { *result = self.decide(&acquire, wall_unix_ms).await }))
        });
        join_all(decisions).await;
    }

    async fn decide(&self, acquire: &Acquire, wall_unix_ms: u64) -> Result<Outcome, RequestError> {
        // Another round only follows if the table has changed in the way of the request.
        loop {
            let (sender, receiver) = oneshot::channel();
            lock(&self.undecided.0).push((Demand::of_new(acquire), sender));
            self.replica.wake_sweeper();
            let Judgement { swept_at, verdict, refusal } =
                receiver.await.map_err(|_| RequestError::NotLeader { leader: None })?;

            let command = match (verdict, &refusal) {
                (Verdict::Stays, None) => Command::Acquire(acquire.clone()),
                _ => Command::JudgedAcquire { swept_at, verdict, acquire: acquire.clone() },
            };
            let entry = Ok::<_, RequestError>(Entry { wall_unix_ms, command });
            match (self.consensus.propose_all(vec![entry]).await.remove(0)?, refusal) {
                (Outcome::BehindWaiters(_), Some(refusal)) => return Ok(refusal),
                (Outcome::BehindWaiters(_), None) => {}
                (outcome, _) => return Ok(outcome),
            }
        }
    }
}

/// Runs until it is dropped.
pub(super) async fn run(lessor: &Lessor) {
    // The term of the last sweep, and the change that it was due for.
    let mut last_sweep = (0, 0);
    loop {
        lessor.replica.sweeper_woken().await;
        let mut undecided = std::mem::take(&mut *lock(&lessor.undecided.0));
        undecided.retain(|(_, caller)| !caller.is_closed());
        let Some(term) = lessor.deadlines.ready_term() else { continue };

        let due_at = lessor.replica.read().sweep_due_at();
        if undecided.is_empty() && (due_at == 0 || last_sweep == (term, due_at)) {
            continue;
        }

        match sweep(lessor, term, undecided).await {
            Some(work) => {
                last_sweep = (term, due_at);
                runtime::sleep(PAUSE_MAX.min(PAUSE_FACTOR * work)).await;
            }
            // Usually this node was deposed. If not, no later change may come to wake the sweeper.
            None => {
                runtime::sleep(lessor.heartbeat).await;
                lessor.replica.wake_sweeper();
            }
        }
    }
}

/// Sweeps, proposes the grants, and answers these requests. Returns how long another thread has worked, or `None` after a failure.
async fn sweep(
    lessor: &Lessor,
    term: u64,
    undecided: Vec<(Demand, oneshot::Sender<Judgement>)>,
) -> Option<Duration> {
    let (demands, callers): (Vec<_>, Vec<_>) = undecided.into_iter().unzip();

    let (replica, began) = (lessor.replica.clone(), Stopwatch::start());
    let search = runtime::spawn_blocking(move || (Sweep::run(|| replica.read(), &demands), demands));
    let (sweep, demands) = search.await.ok()?;
    let work = began.elapsed();

    for command in sweep.commands() {
        let entry = Entry { wall_unix_ms: clock::wall_unix_ms(), command };
        // An incomplete entry has made the next sweep due.
        if lessor.consensus.propose_in(term, entry).await.ok()? != (Outcome::Swept { is_complete: true }) {
            break;
        }
    }
    if callers.is_empty() {
        return Some(work);
    }

    // Only after the grants does each waiter have a lease to wait for, which a refusal can name.
    let (replica, began) = (lessor.replica.clone(), Stopwatch::start());
    let answers = runtime::spawn_blocking(move || {
        let mut chains = Chains::default();
        for ((demand, caller), verdict) in demands.iter().zip(callers).zip(sweep.verdicts) {
            let refusal = match verdict {
                Verdict::Stays => chains.obstacle(|| replica.read(), demand),
                Verdict::Passes { .. } => None,
            };
            // This fails if the caller has given up.
            let _ = caller.send(Judgement { swept_at: sweep.index, verdict, refusal });
        }
    });
    answers.await.ok()?;
    Some(work + began.elapsed())
}
