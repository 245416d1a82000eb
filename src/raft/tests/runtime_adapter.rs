//! openraft's own suite for runtimes, on ours: outside of a simulation and inside.

use openraft_rt::testing::Suite;

use crate::{
    chaos::executor::{Executor, Scheduling},
    raft::runtime_adapter::Runtime,
};

#[test]
fn openrafts_runtime_suite_on_tokio() {
    Suite::<Runtime>::test_all();
}

#[test]
fn openrafts_runtime_suite_in_a_simulation() {
    for seed in 0..20 {
        let executor = Executor::new(seed, Scheduling::default());
        let _entered = executor.enter();
        Suite::<Runtime>::test_all();
        assert!(executor.panics().is_empty(), "{:?}", executor.panics());
        executor.end();
    }
}
