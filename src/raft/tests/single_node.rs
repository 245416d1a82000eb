//! A Raft node without peers, for the tests that send it messages themselves.

use std::{sync::Arc, time::Duration};

use crate::{
    codec::FORMAT_VERSION,
    config::{Quotas, Timing},
    raft::{Compaction, Consensus, Replica},
    runtime::{self, Tasks, watch},
    storage::{Journal, RecoveredState},
    transport::{InProcessNetwork, LocalIdentity, Role, Transport},
    types::{AgentName, NodeId},
};

pub(super) async fn start_node(
    journal: Arc<dyn Journal>,
    recovered: RecoveredState,
) -> (Consensus, Arc<Replica>) {
    start_node_with(journal, recovered, Compaction::default(), Timing::fast_lan()).await
}

pub(super) async fn start_node_with(
    journal: Arc<dyn Journal>,
    recovered: RecoveredState,
    compaction: Compaction,
    timing: Timing,
) -> (Consensus, Arc<Replica>) {
    let identity = LocalIdentity {
        cluster_name: None,
        cluster: None,
        node: Some(NodeId::from_bits(1)),
        role: Role::Member,
        agent: AgentName::new("a").unwrap(),
        version: FORMAT_VERSION,
    };
    let network = InProcessNetwork::new(1);
    let transport: Arc<dyn Transport> = Arc::new(network.bind("a:1", watch::channel(identity).1).unwrap());
    let replica = Replica::new();
    let limits = (compaction, Quotas::default());
    let built = Consensus::build(
        NodeId::from_bits(1),
        &timing,
        limits,
        transport,
        (journal, recovered),
        replica.clone(),
        Tasks::new(),
    )
    .await;
    let (consensus, _) = built.unwrap();
    consensus.run();
    (consensus, replica)
}

pub(super) async fn within_10_s<T>(future: impl Future<Output = T>) -> T {
    runtime::timeout(Duration::from_secs(10), future).await.expect("this took longer than 10 s")
}
