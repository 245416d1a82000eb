//! Where the tokens of a new cluster start if wall clocks are wrong, and what the agents say about such clocks.

use std::{
    io,
    sync::{Arc, Mutex},
};

use leasehold::{
    Token,
    chaos::{NemesisOp, TraceEvent},
};
use tracing::{Dispatch, Level, subscriber::DefaultGuard};

use super::{
    harness::{Fleet, Storage, TTL_MAX, tell},
    observer::cluster_of,
};
use crate::S;

const TWO_HOURS_MS: i64 = 7_200_000;
/// The other simulated clocks are wrong by less than this.
const ERROR_MS: u64 = 200;

#[derive(Clone, Copy, PartialEq)]
enum Forming {
    Founders,
    Discovery,
    Init,
}

fn set_clock(fleet: &Fleet, agent: usize, wrong_ms: i64) {
    fleet.apply(NemesisOp::WallClock { agent, wrong_ms });
}

/// Starts the first agents. They use no leases.
async fn boot(fleet: &Fleet, forming: Forming, count: usize) {
    for agent in 0..count {
        match forming {
            Forming::Founders => fleet.set_founders(agent, 0..count),
            Forming::Discovery => fleet.set_discovery(agent, Some(count)),
            Forming::Init => fleet.set_discovery(agent, None),
        }
        fleet.apply(NemesisOp::Restart(agent));
    }
    if forming == Forming::Init {
        init(fleet).await;
    }
}

async fn init(fleet: &Fleet) {
    fleet.sleep(2 * S).await;
    let handle = fleet.handle(0).unwrap();
    fleet.spawn_on(0, async move { handle.init().await }).await.unwrap().unwrap();
}

async fn next_token(fleet: &Fleet, agent: usize) -> Token {
    let lease = fleet.ready(agent).await.acquire("orders.db").await.unwrap();
    let token = lease.token();
    lease.release().await.unwrap();
    token
}

/// Fails unless the cluster has begun a moment ago, by a clock with this error.
async fn assert_tokens_start_now(fleet: &Fleet, wrong_ms: i64) {
    let start = cluster_of(next_token(fleet, 0).await);
    let now = fleet.wall_unix_ms().saturating_add_signed(wrong_ms);
    assert!((now - 3_000..now + ERROR_MS).contains(&start), "the tokens start at {start}, and it is {now}");
}

/// Waits until a new cluster has its first log entry. It grants nothing yet.
async fn until_formed(fleet: &Fleet) {
    let began = fleet.now();
    let is_formed = || {
        let mut events = fleet.trace().events.into_iter();
        events.any(|(at, event)| at > began && matches!(event, TraceEvent::Reconfigured { index: 0, .. }))
    };
    fleet.until(30 * S, "a cluster is formed", is_formed).await;
}

#[test]
fn one_wrong_clock_of_three_does_not_move_the_tokens() {
    for forming in [Forming::Founders, Forming::Discovery, Forming::Init] {
        for wrong_ms in [TWO_HOURS_MS, -TWO_HOURS_MS] {
            tell(Storage::Memory, async |fleet| {
                // Agent 0 forms the cluster, and is its first leader.
                set_clock(fleet, fleet.seed() as usize % 3, wrong_ms);
                boot(fleet, forming, 3).await;
                assert_tokens_start_now(fleet, 0).await;
            });
        }
    }
}

#[test]
fn tokens_of_two_founders_start_at_the_later_clock() {
    for (agent, wrong_ms) in [(0, -TWO_HOURS_MS), (1, TWO_HOURS_MS)] {
        tell(Storage::Disks, async |fleet| {
            set_clock(fleet, agent, wrong_ms);
            boot(fleet, Forming::Founders, 2).await;
            assert_tokens_start_now(fleet, wrong_ms.max(0)).await;
        });
    }
}

#[test]
fn founder_that_crashes_before_the_first_grant_gives_a_wrong_clock_no_say() {
    tell(Storage::Memory, async |fleet| {
        set_clock(fleet, 0, TWO_HOURS_MS);
        boot(fleet, Forming::Discovery, 3).await;
        until_formed(fleet).await;
        fleet.apply(NemesisOp::Crash(2));
        assert_tokens_start_now(fleet, 0).await;
    });
}

#[test]
fn tokens_start_above_those_that_a_survivor_has_seen() {
    for forming in [Forming::Founders, Forming::Discovery, Forming::Init] {
        tell(Storage::Memory, async |fleet| {
            (0..3).for_each(|agent| set_clock(fleet, agent, TWO_HOURS_MS));
            boot(fleet, forming, 3).await;
            let old = next_token(fleet, 2).await;
            (0..3).for_each(|agent| set_clock(fleet, agent, 0));
            (0..2).for_each(|agent| fleet.apply(NemesisOp::Restart(agent)));
            if forming == Forming::Init {
                fleet.sleep(5 * S).await;
                init(fleet).await;
            } else {
                // The first leader can't ask it any more.
                until_formed(fleet).await;
                fleet.apply(NemesisOp::Crash(2));
            }
            assert!(next_token(fleet, 0).await > old);
        });
    }
}

#[test]
fn tokens_start_above_those_of_a_cluster_that_ended_while_the_founders_waited_for_it() {
    tell(Storage::Memory, async |fleet| {
        (0..3).for_each(|agent| set_clock(fleet, agent, TWO_HOURS_MS));
        boot(fleet, Forming::Discovery, 3).await;
        let old = next_token(fleet, 2).await;
        (0..2).for_each(|agent| fleet.apply(NemesisOp::Crash(agent)));
        fleet.sleep(S).await;
        (3..6).for_each(|agent| fleet.apply(NemesisOp::Restart(agent)));
        fleet.sleep(S).await;
        fleet.apply(NemesisOp::Crash(2));
        assert!(next_token(fleet, 3).await > old);
    });
}

/// The warnings about clocks on this thread.
#[derive(Clone, Default)]
struct Warnings(Arc<Mutex<Vec<String>>>);

impl io::Write for Warnings {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let warning = text.split_once("the wall clock of ").and_then(|(_, rest)| rest.split(';').next());
        self.0.lock().unwrap().extend(warning.map(str::to_owned));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Warnings {
    fn record(&self) -> (DefaultGuard, Dispatch) {
        // With a single dispatcher, tracing lets the first thread that reaches an event decide whether any thread wants it.
        let second = Dispatch::new(tracing_subscriber::registry());
        let writer = self.clone();
        let lines = tracing_subscriber::fmt().with_max_level(Level::WARN).with_writer(move || writer.clone());
        (tracing::subscriber::set_default(lines.finish()), second)
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

#[test]
fn agents_warn_of_a_wrong_clock_at_the_bootstrap_and_later() {
    tell(Storage::Memory, async |fleet| {
        let warnings = Warnings::default();
        let _recording = warnings.record();
        set_clock(fleet, 2, TWO_HOURS_MS);
        boot(fleet, Forming::Discovery, 3).await;
        next_token(fleet, 0).await;
        assert_eq!(warnings.take().first().unwrap(), "agent-2 is 7200 s ahead of that of agent-0");

        set_clock(fleet, 2, 0);
        set_clock(fleet, 3, 60_000);
        fleet.apply(NemesisOp::Restart(3));
        let _ = fleet.ready(3).await;
        fleet.sleep(60 * S + TTL_MAX).await;
        let found = warnings.take();
        assert!(matches!(&found[..], [one] if one.ends_with("is 60 s behind that of agent-3")), "{found:?}");
    });
}
