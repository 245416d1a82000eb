//! The simulated storage and network of one agent, and a recorder of what it applies.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    disk::SimDisk,
    failpoint_layers::{FailpointIdentity, FailpointJournal, FailpointTransport},
    journal::SimJournal,
    network::SimNetwork,
};
use crate::{
    agent::simulated::{Backend, Storage},
    chaos::{
        recorder::{Recorder, texts},
        trace::{TraceEvent, Tracer},
    },
    raft::{ApplyListener, Compaction},
    runtime::{
        failpoint::{Failpoint, ends_at},
        watch,
    },
    state_machine::{Event, LeaseTable},
    storage::{IdentityStore, LastStart, StorageError, StoredIdentity},
    transport::{BindError, LocalIdentity, Transport},
    types::{AgentName, NodeId},
};

pub(super) struct SimBackend {
    pub(super) agent: usize,
    pub(super) network: SimNetwork,
    pub(super) disk: SimDisk,
    pub(super) compaction: Compaction,
    pub(super) recorder: Recorder,
    /// Whether every start begins with an empty disk.
    pub(super) in_memory: bool,
}

impl Backend for SimBackend {
    fn bind(
        &self,
        listen: &str,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Result<Arc<dyn Transport>, BindError> {
        Ok(Arc::new(FailpointTransport(self.network.bind(self.agent, listen, identity)?)))
    }

    fn caller(&self, name: &str, identity: watch::Receiver<LocalIdentity>) -> Arc<dyn Transport> {
        Arc::new(self.network.caller(self.agent, name, identity))
    }

    fn routed_address(&self) -> Option<String> {
        self.network.address_of(self.agent)
    }

    fn open(&self, name: &AgentName, new_node_id: NodeId) -> Result<Storage, StorageError> {
        if self.in_memory || self.disk.cluster().is_none() {
            self.disk.wipe();
        }
        let (journal, recovered) = SimJournal::open(&self.disk)?;
        let is_empty = self.disk.node().is_none();
        let identity = self.disk.identity(name, new_node_id);
        self.recorder.record_disk_opened(self.agent, identity.node_id, is_empty);
        Ok(Storage {
            identity,
            identity_store: Arc::new(FailpointIdentity(RecordingIdentity {
                agent: self.agent,
                disk: self.disk.clone(),
                recorder: self.recorder.clone(),
            })),
            journal: Arc::new(FailpointJournal(journal)),
            recovered,
        })
    }

    fn begin_new_member(&self) {
        self.disk.wipe();
    }

    fn is_durable(&self) -> bool {
        !self.in_memory
    }

    fn compaction(&self) -> Compaction {
        self.compaction
    }
}

/// Records when a member starts with a copy of a disk.
struct RecordingIdentity {
    agent: usize,
    disk: SimDisk,
    recorder: Recorder,
}

impl IdentityStore for RecordingIdentity {
    fn save_identity(&self, identity: &StoredIdentity) -> Result<(), StorageError> {
        self.disk.save_identity(identity)
    }

    fn last_start(&self) -> LastStart {
        self.disk.last_start()
    }

    fn next_start_number(&self) -> Result<u64, StorageError> {
        if let Some(node) = self.disk.node().filter(|_| self.disk.is_unchecked_copy()) {
            self.recorder.record_copy_used(self.agent, node);
        }
        self.disk.next_start_number()
    }
}

/// Writes what the agent applies into trace and history.
pub(super) struct ApplyRecorder {
    pub(super) agent: usize,
    /// How often the agent was started, this time included.
    pub(super) incarnation: u32,
    pub(super) disk: SimDisk,
    pub(super) tracer: Tracer,
    pub(super) recorder: Recorder,
}

impl ApplyListener for ApplyRecorder {
    fn on_apply(&self, index: u64, term: u64, wall_unix_ms: u64, events: &[Event], table: &LeaseTable) {
        let agent = self.agent;
        let (changes, digest) = texts(events);
        self.tracer.note(TraceEvent::Applied { agent, index, term, digest });
        self.recorder.record_entry(
            (agent, self.incarnation),
            (index, term, digest),
            wall_unix_ms,
            events,
            table,
        );
        if let Some(cluster) = self.disk.cluster() {
            self.recorder.record_in_cluster(agent, cluster, index, events);
        }
        for change in changes {
            self.tracer.note(TraceEvent::Lease { agent, index, change });
        }
        ends_at(Failpoint::AfterApply);
    }

    fn on_membership_change(
        &self,
        index: u64,
        term: u64,
        voters: &[BTreeSet<NodeId>],
        members: &BTreeMap<NodeId, String>,
    ) {
        self.tracer.note(TraceEvent::Reconfigured {
            agent: self.agent,
            index,
            voters: voters.iter().map(BTreeSet::len).collect(),
            members: members.len(),
        });
        self.recorder.record_membership(index, term, voters, members);
    }

    fn on_snapshot(&self, index: u64, table: &LeaseTable) {
        self.tracer.note(TraceEvent::Installed { agent: self.agent, index });
        self.recorder.record_snapshot((self.agent, self.incarnation), index, table);
        ends_at(Failpoint::AfterInstall);
    }
}
