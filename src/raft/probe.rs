//! Probes: messages between members that wait neither for a disk nor for each other.
//!
//! openraft sends a member one heartbeat at a time, and the answer waits for that member's disk. So over a slow link or with a
//! slow disk, heartbeats are rare. The leader then probes the member at every heartbeat. A probe keeps the follower from starting
//! an election, and its reply shows the leader that the follower is there, and how slow its link and its disk are.
//!
//! **A reply confirms the leadership** as an acknowledged heartbeat does. It has the term of the vote on the member's disk, and a
//! member gives no vote before it is on its disk. So if a quorum has no later term, nobody was elected in one before the probes
//! were sent.
//!
//! Members of release 0.1.1 and older refuse probes. That still shows that they are there.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Consensus, disk_monitor::DiskDelay, network::PROBE};
use crate::{
    codec,
    config::timers::MEASURED_DELAY_MAX,
    transport::{CallError, ConnectionClass, Peer, RequestRefusal},
    types::NodeId,
};

/// A probe. Only a leader says anything in it.
pub(super) type Probe = Option<LeaderState>;

/// What a leader tells a member that it probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LeaderState {
    pub(super) leader: NodeId,
    pub(super) term: u64,
    /// If not, the member should elect another leader.
    pub(super) has_quorum: bool,
    /// The index of the last committed entry.
    pub(super) committed: u64,
    /// The round trip between the two.
    pub(super) round_trip: Duration,
    /// The leader commits slowly. The member should measure whether it would be faster.
    pub(super) is_slow: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProbeReply {
    /// The term of the vote on the member's disk.
    pub(super) term: u64,
    pub(super) disk: DiskDelay,
    /// How long a commit would take if the member led. `None` if it has not measured that.
    pub(super) commit_time: Option<Duration>,
}

impl Consensus {
    /// Probes a member in the background. The timeout limits the number of probes on their way.
    pub(super) fn probe(&self, member: NodeId, probe: Probe) {
        let Some(address) = self.address_of(member) else { return };
        let (transport, addresses, peers) =
            (self.transport.clone(), self.addresses.clone(), self.peers.clone());
        self.tasks.spawn(async move {
            let (to, payload) = (Peer { address, node: Some(member) }, Bytes::from(codec::encode(&probe)));
            let within = MEASURED_DELAY_MAX + peers.round_trip(member);
            let sent = peers.begin_message(probe.map(|state| state.term));
            match addresses
                .call(&*transport, &to, ConnectionClass::Control, PROBE, payload.into(), within)
                .await
            {
                Ok(reply) => peers.note_probe(member, sent, codec::decode(&reply).ok()),
                Err(CallError::Refused { refusal, .. }) if refusal.code == RequestRefusal::NO_SUCH_METHOD => {
                    peers.note_probe(member, sent, None);
                }
                Err(_) => {}
            }
        });
    }

    pub(super) fn answer_probe(&self, probe: Probe) -> ProbeReply {
        let term = self.log.term();
        let leader = probe.filter(|state| state.term >= term);
        if let Some(state) = leader {
            let applied = self.replica.read().index();
            self.contact.note_probe(state, applied);
            if state.is_slow && self.contact.begin_survey() {
                self.other_voters().into_iter().for_each(|voter| self.probe(voter, None));
            }
        }
        let commit_time = leader.filter(|state| state.is_slow).and_then(|_| self.commit_time());
        ProbeReply { term, disk: self.log.disk_delay(), commit_time }
    }
}
