//! The state machine shares its thread with the heartbeats, so it must not copy the table there.

use std::sync::Arc;

use futures_util::stream;
use openraft::{EntryPayload, RaftSnapshotBuilder as _, storage::RaftStateMachine as _};

use crate::{
    raft::{Replica, proposal::Proposal, state_machine_adapter::StateMachineAdapter, types},
    state_machine::{Acquire, Command, Entry},
    storage::NoJournal,
    types::Token,
};

const LEASES: u64 = 4_096;

/// Applies the commands as one batch of committed entries.
async fn apply(machine: &mut StateMachineAdapter, commands: Vec<Command>) {
    let (applied, _) = machine.applied_state().await.unwrap();
    let mut entries = Vec::new();
    for (index, command) in (applied.map_or(1, |id| id.index + 1)..).zip(commands) {
        let log_id = types::LogId::new(types::leader_of(1), index);
        let payload = EntryPayload::Normal(Proposal::from(Entry { wall_unix_ms: 0, command }));
        entries.push(Ok((types::Entry { log_id, payload }, None)));
    }
    machine.apply(stream::iter(entries)).await.unwrap();
}

async fn machine_with_leases() -> StateMachineAdapter {
    let machine =
        StateMachineAdapter::restore(Arc::new(NoJournal), Replica::new(), None, Arc::new(true.into()));
    let mut machine = machine.await.unwrap();
    let acquire = |n: u64| Command::Acquire(Acquire::sample(&format!("lease/{n}"), n.into(), "a"));
    apply(&mut machine, vec![Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false }])
        .await;
    apply(&mut machine, (1..=LEASES).map(acquire).collect()).await;
    machine
}

#[test]
fn snapshot_is_copied_and_dropped_on_another_thread() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let mut machine = runtime.block_on(machine_with_leases());

    let own_thread = allocation_counter::measure(|| {
        runtime.block_on(async {
            machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
            assert!(machine.get_current_snapshot().await.unwrap().is_some());
        });
    });

    // A copy has an allocation for at most 11 names.
    let freed = own_thread.count_total.cast_signed() - own_thread.count_current;
    assert!(own_thread.count_total < LEASES / 20, "{own_thread:?}");
    assert!(freed.cast_unsigned() < LEASES / 20, "{own_thread:?}");
}
