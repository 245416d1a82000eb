//! After a pause, a guard polls its work once more, but only if a real process could do that.

#![expect(clippy::disallowed_methods, reason = "these workloads are ordinary tokio code")]

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use leasehold::{
    Agent,
    chaos::{NemesisOp, Sim},
    write_leases::{Access, RaftLease, WriteLease},
};
use tokio::time::sleep;

use crate::{MS, S, seeds::variants, tokio_code::everywhere};

const TTL: Duration = Duration::from_secs(2);
const IN_TIME: Duration = Duration::from_secs(1);
const TOO_LATE: Duration = Duration::from_millis(2_600);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Wait {
    TokioTimer,
    TokioTimerInTask,
    SimTimer,
    Channel,
}

#[derive(Debug, Clone, Copy)]
enum Guard {
    Lease,
    Nested,
    Access,
    Watchdog,
}

async fn work(agent: Agent, guard: Guard, wait: impl Future, steps: Arc<AtomicU32>) {
    let work = async {
        wait.await;
        loop {
            steps.fetch_add(1, Relaxed);
            sleep(MS).await;
        }
    };

    let request = agent.lease("job").ttl(TTL);
    match guard {
        Guard::Lease => drop(request.acquire().await.unwrap().guard(work).await),
        Guard::Watchdog => drop(request.watchdog().acquire().await.unwrap().guard(work).await),
        Guard::Nested => {
            let lease = request.acquire().await.unwrap();
            drop(lease.guard(lease.guard(work)).await);
        }
        Guard::Access => {
            let access =
                Access::read_write(WriteLease::Raft(RaftLease::new(&agent, "job").unwrap().ttl(TTL)))
                    .danger_unfenced();
            drop(access.write().await.unwrap().guard(work).await);
        }
    }
}

/// The steps of work that becomes due in a pause beyond the ttl.
fn late_steps(guard: Guard, wait: Wait, due: Duration) -> u32 {
    let script = |sim: Sim| async move {
        let agent = sim.ready(0).await;
        let steps = Arc::new(AtomicU32::new(0));
        let counted = steps.clone();
        let clock = sim.clone();
        let message = tokio::spawn(sleep(due));
        let client = sim.spawn_on(0, async move {
            match wait {
                Wait::TokioTimer => work(agent, guard, sleep(due), counted).await,
                Wait::TokioTimerInTask => {
                    tokio::spawn(work(agent, guard, sleep(due), counted)).await.unwrap()
                }
                Wait::SimTimer => {
                    // The timer gets another waker than that of the work.
                    let timers = FuturesUnordered::from_iter([clock.sleep(due)]);
                    work(agent, guard, timers.count(), counted).await;
                }
                Wait::Channel => work(agent, guard, message, counted).await,
            }
        });

        sim.sleep(300 * MS).await;
        sim.nemesis(NemesisOp::Pause(0));
        sim.sleep(3 * S).await;
        sim.nemesis(NemesisOp::Resume(0));
        let _ = client.await;
        steps.load(Relaxed)
    };
    Sim::builder().agents(1).shuffle(0.0).run(script).unwrap().value
}

#[test]
fn only_work_that_was_due_under_the_lease_makes_one_more_step() {
    for guard in variants([Guard::Lease, Guard::Nested, Guard::Access]) {
        for wait in [Wait::TokioTimer, Wait::TokioTimerInTask, Wait::SimTimer, Wait::Channel] {
            assert_eq!(
                [IN_TIME, TOO_LATE].map(|due| late_steps(guard, wait, due)),
                [1, 0],
                "{guard:?}, {wait:?}"
            );
        }
    }
}

#[test]
#[ignore = "slow without optimisation; `.ci/full` runs it"]
fn that_step_is_the_same_inside_of_a_runtime() {
    for wait in [Wait::TokioTimer, Wait::TokioTimerInTask] {
        assert_eq!(everywhere(|| [IN_TIME, TOO_LATE].map(|due| late_steps(Guard::Lease, wait, due))), [1, 0]);
    }
}

#[test]
fn watchdog_leaves_no_such_step() {
    assert_eq!(late_steps(Guard::Watchdog, Wait::TokioTimer, IN_TIME), 0);
}
