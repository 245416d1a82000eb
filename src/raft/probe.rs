//! Probes: messages between members that wait neither for a disk nor for each other.
//!
//! openraft sends a member one heartbeat at a time, and a member that saves a vote answers none. So over a slow link or with a
//! slow disk, heartbeats are rare. The leader then probes the member at every heartbeat. A probe keeps the follower from starting
//! an election, and its reply shows the leader that the follower is there, and how slow its link and its disk are.
//!
//! **A reply confirms the leadership** as an acknowledged heartbeat does. It has the term of the vote on the member's disk, and a
//! member gives no vote before it is on its disk. So if a quorum has no later term, nobody was elected in one before the probes
//! were sent.
//!
//! **The first probe of a new leader is also a heartbeat for openraft.** Otherwise an old leader that hears only this probe would go
//! on leading in openraft, and could never start an election.

use bytes::Bytes;

use super::{
    Consensus,
    messages::{AppendRequest, PROBE, Probe, ProbeReply},
    types::Vote,
};
use crate::{
    codec,
    config::timers::MEASURED_DELAY_MAX,
    runtime::injected_bug::injected,
    transport::{ConnectionClass, Peer},
    types::NodeId,
};

impl Consensus {
    /// Probes a member in the background. The timeout limits the number of probes on their way.
    pub(super) fn probe(&self, member: NodeId, probe: Probe) {
        let Some(address) = self.address_of(member) else { return };
        let (transport, addresses, elections) =
            (self.transport.clone(), self.addresses.clone(), self.elections.clone());
        self.tasks.spawn(async move {
            let (to, payload) = (Peer { address, node: Some(member) }, Bytes::from(codec::encode(&probe)));
            let within = MEASURED_DELAY_MAX + elections.lock().peers.round_trip(member);
            let sent = elections.with(|it, now| it.peers.begin_message(now, probe.map(|state| state.term)));
            let call =
                addresses.call(&*transport, &to, ConnectionClass::Control, PROBE, payload.into(), within);
            let reply = match call.await {
                Ok(reply) => codec::decode(&reply).ok(),
                Err(_) => return elections.lock().peers.note_lost_probe(member, sent),
            };
            elections.note_answer(|elections, now| elections.peers.note_probe(now, member, sent, reply));
        });
    }

    /// `None` if the node has stopped.
    pub(super) fn answer_probe(&self, probe: Probe) -> Option<ProbeReply> {
        if self.stop_reason().is_some() {
            return None;
        }
        let term = self.log.term();
        let leader = probe.filter(|state| state.term >= term);
        if let Some(state) = leader {
            let applied = self.replica.read().index();
            self.elections.with(|elections, now| elections.contact.note_probe(now, state, applied));
            if state.has_quorum {
                self.follow(state.term, state.leader);
            }
            if state.is_slow && self.elections.with(|elections, now| elections.contact.begin_survey(now)) {
                self.other_voters().into_iter().for_each(|voter| self.probe(voter, None));
            }
        }
        let commit_time = leader.filter(|state| state.is_slow).and_then(|_| self.commit_time());
        Some(ProbeReply { term, disk: self.log.disk_delay(), commit_time })
    }

    /// Tells openraft of this leader, unless it knows it, and doesn't wait for the disk.
    fn follow(&self, term: u64, leader: NodeId) {
        if !self.leadership().lacks_leader_of(term) {
            return;
        }
        self.announced_leader.send_modify(|announced| *announced = (*announced).max(Some((term, leader))));
        injected!(ProbeHiddenFromRaft => return);
        let (raft, heartbeat) =
            (self.raft.clone(), AppendRequest::heartbeat(Vote::new_committed(term, leader)));
        // It fails only if the node has stopped.
        self.tasks.spawn(async move { drop(raft.append_entries(heartbeat.into()).await) });
    }
}
