//! Messages to a peer that is far behind.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use openraft::{
    EntryPayload,
    network::{RPCOption, RaftNetworkFactory as _, v2::RaftNetworkV2 as _},
    raft::SnapshotResponse,
};

use crate::{
    codec,
    raft::{
        log::Log,
        membership::AddressBook,
        messages::{AppendRequest, AppendResponse, SnapshotChunk, SnapshotProgress},
        network::{Network, PeerClient},
        proposal::Proposal,
        replication::{PacerFactory, UrgentCommits},
        shared_elections::SharedElections,
        types::{Entry, LogId, Member, Snapshot, SnapshotMeta, Vote, leader_of},
    },
    runtime::watch,
    state_machine::{Command, Entry as TableEntry},
    storage::{MemoryJournal, RecoveredState},
    transport::{
        CallError, ConnectionClass, Handler, Method, Payload, Peer, Transport, error::NoResponseReason,
    },
    types::{AgentName, Name, NodeId, Token, limits::MESSAGE_BYTES_MAX},
};

const HEARTBEAT: Duration = Duration::from_millis(100);

/// Answers requests with a function, and records their sizes.
struct FakePeer<F> {
    respond: F,
    sizes: Mutex<Vec<usize>>,
}

#[async_trait]
impl<F> Transport for FakePeer<F>
where
    F: Fn(usize, Bytes) -> Option<Vec<u8>> + Send + Sync + 'static,
{
    fn address(&self) -> Option<&str> {
        None
    }

    fn serve(&self, _: Arc<dyn Handler>) {}

    async fn call_versioned(
        &self,
        to: &Peer,
        _: ConnectionClass,
        _: Method,
        payload: Payload<'_>,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        let number = {
            let mut sizes = self.sizes.lock().unwrap();
            sizes.push(payload.newest.len());
            sizes.len()
        };
        let reason = NoResponseReason::TimedOut { within };
        let lost = CallError::Unknown { address: to.address.clone(), reason };
        (self.respond)(number, payload.newest).map(Bytes::from).ok_or(lost)
    }

    async fn shutdown(&self) {}
}

/// The function gets the number of each request, from 1, and its payload. Without a response, the request is lost.
async fn peer<F>(respond: F) -> (PeerClient, Arc<FakePeer<F>>)
where
    F: Fn(usize, Bytes) -> Option<Vec<u8>> + Send + Sync + 'static,
{
    let transport = Arc::new(FakePeer { respond, sizes: Mutex::default() });
    let addresses = AddressBook::default();
    let pacers = PacerFactory {
        elections: SharedElections::new(NodeId::from_bits(1), crate::config::Timing::default()),
        addresses: addresses.clone(),
        log: Log::new(Arc::new(MemoryJournal::new()), RecoveredState::default(), Default::default()).unwrap(),
        urgent: watch::channel(UrgentCommits::default()).1,
        heartbeat: HEARTBEAT,
        lag_max: 1_000,
    };
    let mut network = Network { transport: transport.clone(), addresses, pacers };
    (network.new_client(NodeId::from_bits(2), &Member::default()).await, transport)
}

fn vote() -> Vote {
    let leader_id = openraft::impls::leader_id_std::LeaderId { term: 1, voted_for: NodeId::from_bits(1) };
    Vote { leader_id, committed: true }
}

fn log_id(index: u64) -> LogId {
    LogId::new(leader_of(1), index)
}

/// 512 entries of 600 bytes after this index.
fn append_after(index: u64, committed: u64) -> AppendRequest {
    let command = Command::Revoke {
        name: Name::new("x").unwrap(),
        token: Token::new(1),
        by: AgentName::new("a").unwrap(),
        reason: "r".repeat(500),
        successor: None,
    };
    let payload = EntryPayload::Normal(Proposal::from(TableEntry { wall_unix_ms: 0, command }));
    let entry = |index| Entry { log_id: log_id(index), payload: payload.clone() };
    AppendRequest {
        vote: vote(),
        prev_log_id: Some(log_id(index)),
        entries: (index + 1..=index + 512).map(entry).collect(),
        leader_commit: Some(log_id(committed)),
    }
}

#[tokio::test]
async fn entries_that_do_not_fit_into_a_message_are_sent_later() {
    let (client, peer) = peer(|_, _| Some(codec::encode(&AppendResponse::Success))).await;
    let mut sent = 0;
    for _ in 0..10 {
        match client.append(append_after(sent, 600)).await.unwrap() {
            AppendResponse::PartialSuccess(Some(last)) => sent = last.index,
            AppendResponse::Success => break,
            other => panic!("{other:?}"),
        }
    }
    let sizes = peer.sizes.lock().unwrap().clone();
    assert!((3..6).contains(&sizes.len()), "{sizes:?}");
    // The link is fast, so the messages grow.
    assert!(sizes[0] < 64 * 1024 && sizes[1] > sizes[0] && sizes[2] > sizes[1], "{sizes:?}");
}

#[tokio::test]
async fn a_peer_that_is_very_far_behind_gets_every_other_request() {
    let (client, peer) = peer(|_, _| Some(codec::encode(&AppendResponse::Success))).await;
    let append = async |committed| client.append(append_after(100, committed)).await.is_ok();
    assert!(append(1_100).await);
    assert!(!append(1_101).await);
    assert!(append(1_101).await);
    assert_eq!(peer.sizes.lock().unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_lost_part_of_a_snapshot_is_sent_again() {
    const TOTAL: usize = 5_000_000;
    let received = Mutex::new(0);
    let (mut client, peer) = peer(move |number, payload| {
        let chunk: SnapshotChunk = codec::decode(&payload).unwrap();
        let mut received = received.lock().unwrap();
        // Some requests are lost, and some responses.
        if number % 5 == 2 {
            return None;
        }
        if chunk.offset == *received {
            *received += chunk.data.len() as u64;
        }
        let installed = SnapshotProgress::Installed(vote());
        let is_complete = *received == TOTAL as u64;
        let progress = if is_complete { installed } else { SnapshotProgress::Received(*received) };
        (number % 5 != 4).then(|| codec::encode(&progress))
    })
    .await;
    let snapshot = Snapshot { meta: SnapshotMeta::default(), snapshot: vec![7; TOTAL].into() };
    let option = RPCOption::new(Duration::from_secs(10));
    let response = client.full_snapshot(vote(), snapshot, std::future::pending(), option).await.unwrap();
    assert_eq!(response, SnapshotResponse::new(vote()));
    let sizes = peer.sizes.lock().unwrap().clone();
    assert!(sizes.iter().all(|size| *size < MESSAGE_BYTES_MAX + 1_000), "{sizes:?}");
    assert!(sizes.iter().sum::<usize>() < 2 * TOTAL, "{sizes:?}");
}
