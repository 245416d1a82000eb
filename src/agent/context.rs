//! [`NodeContext`]: the layers below the parts of a node.

use std::sync::Arc;

use super::{
    forming::meetings::Meetings, lifecycle::Lifecycle, live_state::LiveState, settings::AgentSettings,
};
use crate::{
    raft::{Consensus, Replica},
    runtime::Tasks,
    storage::Journal,
    transport::Transport,
    types::{ClusterId, NodeId},
};

/// The values that a node's parts are built from. The constructor of a part clones those that it uses. Only the node keeps
/// all of them, to shut them down.
#[derive(Clone)]
pub(crate) struct NodeContext {
    pub(super) settings: Arc<AgentSettings>,
    pub(super) live: Arc<LiveState>,
    pub(super) node_id: NodeId,
    pub(super) cluster: ClusterId,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) consensus: Consensus,
    pub(super) replica: Arc<Replica>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) meetings: Arc<Meetings>,
    pub(super) journal: Arc<dyn Journal>,
    pub(super) tasks: Tasks,
    /// Releases, cancellations and other requests of leases in the background. A shutdown lets them finish for a while.
    pub(super) lease_tasks: Tasks,
}
