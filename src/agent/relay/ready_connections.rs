//! Keeps the connections open that an election and the next request need. The transport closes unused ones after a few seconds.
//!
//! A ping opens a connection, keeps it from being idle, and finds out if it is dead. A voter pings the other voters, and a learner
//! only the leader. So the connections of a cluster grow in proportion to its members.

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{join, join_all};

use super::PING;
use crate::{
    raft::Consensus,
    runtime::{self, Either},
    transport::{ConnectionClass, Peer, Transport},
    types::NodeId,
};

/// Half of the transport's idle timeout.
const PING_INTERVAL: Duration = Duration::from_secs(3);
/// After a change of the voters, the messages of that change go before the handshakes.
const VOTER_DELAY: Duration = Duration::from_millis(100);

/// The connections that a node keeps ready.
#[derive(PartialEq)]
pub(super) enum ReadyConnections {
    /// For votes and log entries, and for requests to whichever voter leads next.
    OfVoter { other_voters: Vec<Peer> },
    /// For requests.
    OfLearner { leader: Option<Peer> },
}

/// Follows the changes of the leader and the voters, until the node stops.
pub(crate) async fn keep_connections_ready(consensus: Consensus, transport: Arc<dyn Transport>) {
    let mut changes = consensus.watch_leadership();
    loop {
        let connections = ReadyConnections::of(&consensus);
        let outdated = changes.wait_for(|_| ReadyConnections::of(&consensus) != connections);
        let pings = connections.keep_open(&*transport, || consensus.silence());
        let Either::First(is_running) = runtime::select2(outdated, pings).await;
        if !is_running {
            return;
        }
    }
}

impl ReadyConnections {
    fn of(consensus: &Consensus) -> Self {
        let peer = |node: NodeId| Some(Peer { address: consensus.address_of(node)?, node: Some(node) });
        if consensus.has_vote() {
            Self::OfVoter { other_voters: consensus.other_voters().into_iter().filter_map(peer).collect() }
        } else {
            Self::OfLearner { leader: consensus.leadership().leader.and_then(peer) }
        }
    }

    /// `leader_silence` returns the time since this node last heard a leader, or its quorum.
    pub(super) async fn keep_open(
        &self,
        transport: &dyn Transport,
        leader_silence: impl Fn() -> Duration,
    ) -> Infallible {
        let first_pause = match self {
            Self::OfVoter { other_voters } if other_voters.is_empty() => pending().await,
            Self::OfVoter { .. } => VOTER_DELAY,
            // Hundreds of learners hear of a new leader at the same moment.
            Self::OfLearner { .. } => runtime::random_between(Duration::ZERO, PING_INTERVAL),
        };
        runtime::sleep(first_pause).await;

        loop {
            // A node that is cut off doesn't dial. When its network returns, its calls would wait for that dial to time out.
            if leader_silence() < PING_INTERVAL {
                join(self.ping(transport), runtime::sleep(PING_INTERVAL)).await;
            } else {
                runtime::sleep(PING_INTERVAL / 4).await;
            }
        }
    }

    async fn ping(&self, transport: &dyn Transport) {
        let mut pings = Vec::new();
        let mut ping = |peer, class| {
            pings.push(transport.call_versioned(peer, class, PING, Bytes::new().into(), PING_INTERVAL));
        };
        match self {
            Self::OfVoter { other_voters } => {
                for voter in other_voters {
                    ping(voter, ConnectionClass::Control);
                    ping(voter, ConnectionClass::Request);
                }
            }
            Self::OfLearner { leader: Some(leader) } => ping(leader, ConnectionClass::Request),
            Self::OfLearner { leader: None } => {}
        }
        join_all(pings).await;
    }
}
