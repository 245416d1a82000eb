//! [`Inbox`]: the shards that a worker holds and its program has not taken yet, and why no more will come.

use std::{collections::BTreeMap, time::Duration};

use tokio::sync::Notify;

use super::{Shard, ShardError};
use crate::runtime::{self, watch};

/// The longest time that a shard waits for a program that doesn't ask for it, as for an acquire that isn't polled.
pub(super) const UNTAKEN_MAX: Duration = Duration::from_secs(15);

/// See the module's documentation.
pub(super) struct Inbox {
    contents: watch::Sender<Contents>,
    /// Notified whenever the program looks for a shard.
    looked: Notify,
}

#[derive(Default)]
struct Contents {
    shards: BTreeMap<u32, Shard>,
    /// `Ok` if the program has left the group.
    end: Option<Result<(), ShardError>>,
}

impl Inbox {
    pub(super) fn new() -> Self {
        Self { contents: watch::Sender::new(Contents::default()), looked: Notify::new() }
    }

    pub(super) fn put(&self, shard: Shard) {
        self.contents.send_modify(|contents| drop(contents.shards.insert(shard.index(), shard)));
    }

    /// Releases the shard if the program has not taken it.
    pub(super) fn withdraw(&self, index: u32) {
        self.contents.send_if_modified(|contents| contents.shards.remove(&index).is_some());
    }

    /// The program gets no more shards. The first reason counts.
    pub(super) fn close(&self, reason: Result<(), ShardError>) {
        self.contents.send_modify(|contents| {
            contents.end.get_or_insert(reason);
        });
    }

    /// Resolves when the inbox is closed, with the reason. Cancel-safe.
    pub(super) async fn closed(&self) -> Result<(), ShardError> {
        let mut contents = self.contents.subscribe();
        let closed = contents.wait_for(|contents| contents.end.is_some()).await;
        // The sender lives as long as `self`.
        closed.ok().and_then(|contents| contents.end.clone()).unwrap_or(Ok(()))
    }

    /// See [`ShardWorker::next`](super::ShardWorker::next).
    pub(super) async fn take(&self) -> Result<Option<Shard>, ShardError> {
        while self.ready().await? {
            if let Some(shard) = self.try_take() {
                return Ok(Some(shard));
            }
        }
        Ok(None)
    }

    /// Waits until a shard is there. False if the program has left the group. Cancel-safe.
    pub(super) async fn ready(&self) -> Result<bool, ShardError> {
        let mut contents = self.contents.subscribe();
        loop {
            self.looked.notify_one();
            {
                let contents = contents.borrow_and_update();
                if let Some(end) = contents.end.clone() {
                    return end.map(|()| false);
                }
                if !contents.shards.is_empty() {
                    return Ok(true);
                }
            }

            // The sender lives as long as `self`.
            let _ = contents.changed().await;
        }
    }

    /// `None` also if the first shard is recalled already.
    pub(super) fn try_take(&self) -> Option<Shard> {
        let mut first = None;
        self.contents.send_if_modified(|contents| {
            if contents.end.is_none() {
                first = contents.shards.pop_first();
            }
            first.is_some()
        });
        first.map(|(_, shard)| shard).filter(|shard| !shard.is_recalled())
    }

    /// Resolves when shards have waited for this long, and the program has not looked for one. Cancel-safe.
    pub(super) async fn neglected(&self, patience: Duration) {
        let mut contents = self.contents.subscribe();
        loop {
            drop(contents.wait_for(|contents| !contents.shards.is_empty()).await);
            let has_looked = runtime::timeout(patience, self.looked.notified()).await.is_ok();
            if !has_looked && !contents.borrow().shards.is_empty() {
                return;
            }
        }
    }

    /// Resolves when the program has looked for a shard since [`neglected`](Self::neglected) resolved. Cancel-safe.
    pub(super) async fn wanted(&self) {
        self.looked.notified().await;
    }
}
