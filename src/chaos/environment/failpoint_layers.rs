//! Failpoints around everything that an agent saves, sends and answers: layers over the simulated disk and network.

use std::{io, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;

use crate::{
    codec,
    raft::messages::{APPEND, PRE_VOTE, SNAPSHOT, TRANSFER, VOTE},
    rpc::{BOOTSTRAP, LEADER_REQUEST, Request},
    runtime::BoxFuture,
    runtime::failpoint::{Failpoint, ends_at, reach},
    storage::{
        IdentityStore, Journal, LastStart, StorageError, StoredIdentity, WriteCallback, WriteSnapshot,
    },
    transport::{
        CallError, Caller, ConnectionClass, Handler, HandshakeState, Method, NotSentReason, Payload, Peer,
        RequestRefusal, Transport,
    },
};

/// A journal with failpoints before and after each call.
pub(super) struct FailpointJournal<J>(pub(super) J);

#[async_trait]
impl<J: Journal> Journal for FailpointJournal<J> {
    async fn append(&self, entries: Vec<(u64, Bytes)>, done: WriteCallback) -> io::Result<()> {
        reach(Failpoint::BeforeAppend).await;
        let done = move |outcome| {
            if !ends_at(Failpoint::AfterAppend) {
                done(outcome);
            }
        };
        self.0.append(entries, Box::new(done)).await
    }

    async fn save_vote(&self, vote: Bytes) -> io::Result<()> {
        reach(Failpoint::BeforeVote).await;
        self.0.save_vote(vote).await?;
        reach(Failpoint::AfterVote).await;
        Ok(())
    }

    async fn save_committed(&self, committed: Bytes) -> io::Result<()> {
        reach(Failpoint::BeforeCommitMark).await;
        self.0.save_committed(committed).await?;
        reach(Failpoint::AfterCommitMark).await;
        Ok(())
    }

    async fn truncate_after(&self, last: Option<u64>) -> io::Result<()> {
        reach(Failpoint::BeforeTruncation).await;
        self.0.truncate_after(last).await?;
        reach(Failpoint::AfterTruncation).await;
        Ok(())
    }

    async fn purge(&self, last_index: u64, log_id: Bytes) -> io::Result<()> {
        reach(Failpoint::BeforePurge).await;
        self.0.purge(last_index, log_id).await?;
        reach(Failpoint::AfterPurge).await;
        Ok(())
    }

    async fn save_snapshot(&self, meta: Bytes, write: WriteSnapshot) -> io::Result<()> {
        reach(Failpoint::BeforeSnapshot).await;
        self.0.save_snapshot(meta, write).await?;
        reach(Failpoint::AfterSnapshot).await;
        Ok(())
    }

    async fn save_version(&self, version: u8) -> io::Result<bool> {
        self.0.save_version(version).await
    }

    async fn close(&self) -> io::Result<()> {
        self.0.close().await
    }

    fn failure(&self) -> Option<String> {
        self.0.failure()
    }
}

/// An identity with failpoints before and after each write.
pub(super) struct FailpointIdentity<I>(pub(super) I);

impl<I: IdentityStore> IdentityStore for FailpointIdentity<I> {
    fn save_identity(&self, identity: &StoredIdentity) -> Result<(), StorageError> {
        if !ends_at(Failpoint::BeforeIdentity) {
            self.0.save_identity(identity)?;
            ends_at(Failpoint::AfterIdentity);
        }
        Ok(())
    }

    fn last_start(&self) -> LastStart {
        self.0.last_start()
    }

    fn next_start_number(&self) -> Result<u64, StorageError> {
        let number = self.0.next_start_number()?;
        ends_at(Failpoint::AfterIdentity);
        Ok(number)
    }
}

/// A transport with failpoints before and after each call, and before each answer.
pub(super) struct FailpointTransport<T>(pub(super) T);

#[async_trait]
impl<T: Transport> Transport for FailpointTransport<T> {
    fn address(&self) -> Option<&str> {
        self.0.address()
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        self.0.serve(Arc::new(FailpointHandler(handler)));
    }

    async fn call_versioned(
        &self,
        to: &Peer,
        class: ConnectionClass,
        method: Method,
        payload: Payload<'_>,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        let [before, after, _] = failpoints_of(method, &payload.newest);
        reach(before).await;
        let answer = self.0.call_versioned(to, class, method, payload, within).await;
        reach(after).await;
        answer
    }

    async fn reconnect(&self, address: &str, within: Duration) -> Result<bool, NotSentReason> {
        self.0.reconnect(address, within).await
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        self.0.resolve(address).await
    }

    fn last_hosts(&self, address: &str) -> Option<Vec<String>> {
        self.0.last_hosts(address)
    }

    fn slowest_lookup(&self) -> Option<(String, Duration)> {
        self.0.slowest_lookup()
    }

    fn round_trip(&self) -> Duration {
        self.0.round_trip()
    }

    fn handshake_state(&self, address: &str) -> HandshakeState {
        self.0.handshake_state(address)
    }

    async fn shutdown(&self) {
        self.0.shutdown().await;
    }
}

struct FailpointHandler(Arc<dyn Handler>);

impl Handler for FailpointHandler {
    fn handle<'a>(
        &'a self,
        caller: &'a Caller,
        method: Method,
        payload: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, RequestRefusal>> {
        Box::pin(async move {
            let [_, _, before_answer] = failpoints_of(method, &payload);
            let answer = self.0.handle(caller, method, payload).await;
            reach(before_answer).await;
            answer
        })
    }

    fn admit(&self, caller: &Caller) -> Result<(), RequestRefusal> {
        self.0.admit(caller)
    }

    fn disconnected(&self, caller: &Caller) {
        self.0.disconnected(caller);
    }
}

/// The failpoints before a request, after it was answered, and before it is answered.
fn failpoints_of(method: Method, payload: &[u8]) -> [Failpoint; 3] {
    use Failpoint::*;
    match method {
        APPEND => [BeforeAppendRequest, AfterAppendRequest, BeforeAppendAnswer],
        VOTE => [BeforeVoteRequest, AfterVoteRequest, BeforeVoteAnswer],
        PRE_VOTE => [BeforePreVoteRequest, AfterPreVoteRequest, BeforePreVoteAnswer],
        TRANSFER => [BeforeTransferRequest, AfterTransferRequest, BeforeTransferAnswer],
        SNAPSHOT => [BeforeSnapshotRequest, AfterSnapshotRequest, BeforeSnapshotAnswer],
        BOOTSTRAP => [BeforeFoundingRequest, AfterFoundingRequest, BeforeFoundingAnswer],
        LEADER_REQUEST if matches!(codec::decode(payload), Ok(Request::RenewInTerm { .. })) => {
            [BeforeRenewal, AfterRenewal, BeforeRenewalAnswer]
        }
        _ => [BeforeRequest, AfterRequest, BeforeRequestAnswer],
    }
}
