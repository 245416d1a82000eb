//! How to test your own application in the simulation. The application is a ledger. Only the holder of a lease may
//! write to it.
//!
//! The writers check their lease before each line, which is correct but not enough: a writer can be paused after the
//! check, and a line can be delayed. Ordinary tests don't find this. With aimed faults, the ledger soon has two lines
//! with the same number, unless a fence protects it.
//!
//! `cargo run --example chaos_ledger --features chaos`, or as a test: `cargo test --example chaos_ledger --features
//! chaos`. A failure prints its moment, the faults that it needs, the writers' notes, and the command that replays it.

#![expect(clippy::print_stdout, reason = "an example prints what it does")]

use std::{cell::RefCell, rc::Rc, time::Duration};

use leasehold::{
    Agent, Fence, Token,
    chaos::{Failure, FaultPlan, Report, Sim, Summary, run_seeds},
};

/// The protected resource. It is outside of the agents, so no fault affects it.
struct Ledger {
    fence: Option<Fence>,
    lines: RefCell<Vec<u32>>,
}

impl Ledger {
    fn last(&self) -> u32 {
        self.lines.borrow().last().copied().unwrap_or(0)
    }

    fn admits(&self, token: Token) -> bool {
        self.fence.as_ref().is_none_or(|fence| fence.admit(token).is_ok())
    }

    fn append(&self, token: Token, number: u32) {
        if self.admits(token) {
            self.lines.borrow_mut().push(number);
        }
    }
}

/// The application: acquires the lease, and appends lines as long as it is held.
async fn writer(sim: Sim, ledger: Rc<Ledger>, agent: Agent) {
    let Ok(lease) = agent.lease("ledger").ttl(Duration::from_secs(2)).acquire().await else { return };
    // Before the first read: otherwise a line of the last writer could still arrive after it.
    if !ledger.admits(lease.token()) {
        return;
    }
    while lease.check().is_ok() {
        let number = ledger.last() + 1;
        sim.note(format!("has the lease, and sends line {number}"));
        // The line takes some time to arrive.
        sim.sleep(sim.random_duration(Duration::from_millis(1), Duration::from_millis(50))).await;
        ledger.append(lease.token(), number);
        sim.note(format!("line {number} arrives with token {}", lease.token()));
    }
}

/// Runs a writer on each agent, with faults for 30 s. Returns the lines of the ledger.
fn run(seed: u64, fenced: bool) -> Result<Report<Vec<u32>>, Box<Failure>> {
    Sim::builder()
        .seed(seed)
        .agents(5)
        .faults(FaultPlan::aimed_at_holders())
        .fault_time(Duration::from_secs(30))
        .workload(|sim| async move {
            let ledger = Rc::new(Ledger { fence: fenced.then(Fence::in_memory), lines: RefCell::default() });
            for agent in 0..sim.agents() {
                let (client_sim, ledger) = (sim.clone(), ledger.clone());
                sim.respawn_on(agent, move |agent| writer(client_sim.clone(), ledger.clone(), agent));
            }
            sim.healed().await;
            ledger.lines.borrow().clone()
        })
        .check(|report| match report.value.windows(2).find(|pair| pair[1] <= pair[0]) {
            Some(pair) => Err(format!("line {} comes after line {}", pair[1], pair[0])),
            None => Ok(()),
        })
        .run()
}

/// Runs the first seeds.
fn run_all(seeds: u64, fenced: bool) -> Result<Summary, Box<Failure>> {
    run_seeds(0..seeds, |seed| run(seed, fenced))
}

fn main() {
    match run_all(40, false) {
        Ok(_) => println!("without a fence: no error found"),
        Err(failure) => println!("without a fence: {failure}\n"),
    }
    match run_all(40, true) {
        Ok(summary) => println!("with a fence: {} seeds without errors", summary.seeds),
        Err(failure) => println!("with a fence: {failure}"),
    }
}

#[test]
fn a_ledger_with_a_fence_stays_in_order() {
    run_all(4, true).unwrap();
}

#[test]
fn a_ledger_without_a_fence_does_not() {
    let failure = run_all(10, false).unwrap_err().to_string();
    assert!(failure.contains("comes after line"), "{failure}");
}
