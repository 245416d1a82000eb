//! The end of an agent: by a shutdown, or with its runtime. `node.rs` has the steps of a node's shutdown.
//!
//! A write to a hung disk can't be cancelled. So the shutdown goes on in its task, and keeps the data directory locked, and only its
//! callers stop waiting.

use std::{
    io,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{CurrentNode, Slot};
use crate::{
    agent::{lifecycle::ShutdownCause, node::Node},
    error::StartError,
    expiry::holder::LossReason,
    runtime::{self, Either},
    storage::StorageError,
};

/// How long a stop waits for a disk that hangs.
pub(in crate::agent) const DISK_TIMEOUT: Duration = Duration::from_secs(12);
/// The part of it that is left for closing the storage, also after slow steps with the cluster.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a slow shutdown looks what it waits for.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// How far the end of an agent has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Open,
    DiskHangs,
    /// No task is left that would close the storage.
    RuntimeDropped,
    Down,
}

impl CurrentNode {
    /// Stops the agent in the background.
    pub(in crate::agent) fn shut_down_detached(self: &Arc<Self>) {
        if !self.has_begun_shutdown.swap(true, Ordering::AcqRel) {
            self.tasks.spawn_detached(self.clone().run_shutdown());
        }
    }

    /// Stops the agent, and waits until its port and its data directory are free, or until its disk counts as hung.
    pub(in crate::agent) async fn shut_down(self: &Arc<Self>) -> Result<(), StorageError> {
        self.shut_down_detached();
        let mut changes = self.progress.subscribe();
        let progress =
            changes.wait_for(|progress| *progress != Progress::Open).await.map(|progress| *progress);
        let progress = match progress {
            Ok(Progress::RuntimeDropped) => self.close_without_runtime().await,
            Ok(progress) => progress,
            // Can't happen, because `self` has the sender.
            Err(_) => Progress::Down,
        };
        if progress == Progress::Down { Ok(()) } else { Err(self.disk_error()) }
    }

    /// Waits until the shutdown has ended, for however long the disk hangs.
    pub(in crate::agent) async fn wait_until_down(&self) {
        let _ = self.progress.subscribe().wait_for(|progress| *progress == Progress::Down).await;
    }

    async fn run_shutdown(self: Arc<Self>) {
        self.live.renewer.recall_all(&LossReason::AgentStopped).await;
        self.tasks.stop();
        let mut steps = pin!(async {
            self.tasks.wait().await;
            if let Some(node) = self.get() {
                node.shut_down(ShutdownCause::Requested).await;
            }
        });
        if let Either::Second(()) = runtime::select2(steps.as_mut(), self.wait_until_disk_hangs()).await {
            self.refuse_requests("it was shut down");
            self.live.renewer.end_all(&LossReason::AgentStopped);
            self.report_hung_disk();
            steps.await;
        }
        self.progress.send_replace(Progress::Down);
    }

    async fn wait_until_disk_hangs(&self) {
        if !self.settings.backends.is_durable() {
            return std::future::pending().await;
        }
        runtime::sleep(DISK_TIMEOUT - CLOSE_TIMEOUT).await;
        // These steps have their own timeouts, which grow while the majority is slow.
        let waits_for_cluster = |node: Arc<Node>| {
            node.lifecycle().stop_reason().is_none() && !node.consensus().disk_delay().hangs()
        };
        while self.get().is_some_and(waits_for_cluster) {
            runtime::sleep(LOOK_INTERVAL).await;
        }
        runtime::sleep(CLOSE_TIMEOUT).await;
    }

    fn report_hung_disk(&self) {
        tracing::error!(agent = %self.settings.name, "the agent has stopped, but {}", self.disk_error());
        self.progress.send_replace(Progress::DiskHangs);
    }

    fn disk_error(&self) -> StorageError {
        let cause = format!(
            "the disk hangs, and has not finished its writes within {DISK_TIMEOUT:?}; the directory stays locked until it does, or until \
             this process ends"
        );
        let path = self.settings.backends.storage_name();
        StorageError::io("close", path.as_ref())(io::Error::new(io::ErrorKind::TimedOut, cause))
    }

    fn refuse_requests(&self, reason: &str) {
        self.get().inspect(|node| node.lifecycle().refuse_requests(reason));
    }

    /// Makes all calls fail when the runtime is dropped. The leases stay valid until their deadlines.
    pub(in crate::agent) fn stop_with_runtime(self: &Arc<Self>) {
        let (waiting, dropped) = (self.clone(), self.clone());
        self.tasks.stop_with_runtime(async move { waiting.wait_until_down().await }, move |reason| {
            dropped.refuse_requests(reason);
            dropped.fail_first_start(StartError::StoppedItself { reason: reason.to_owned() });
            dropped.progress.send_if_modified(|progress| {
                let is_open = *progress == Progress::Open;
                *progress = if is_open { Progress::RuntimeDropped } else { *progress };
                is_open
            });
        });
    }

    /// The rest of a shutdown, in the caller's future.
    async fn close_without_runtime(&self) -> Progress {
        self.live.renewer.end_all(&LossReason::AgentStopped);
        if let Some(node) = self.get()
            && runtime::timeout(DISK_TIMEOUT, node.close_storage()).await.is_err()
        {
            self.report_hung_disk();
            return Progress::DiskHangs;
        }
        self.progress.send_replace(Progress::Down);
        Progress::Down
    }

    /// Reports a start with a time limit as failed, if its clean-up waits for a hung disk.
    pub(in crate::agent) async fn limit_first_start(self: Arc<Self>, within: Duration) {
        if runtime::timeout(within.saturating_add(DISK_TIMEOUT), self.ready()).await.is_err() {
            self.fail_first_start(hung_start(within));
        }
    }

    /// Does nothing after the first start has ended.
    fn fail_first_start(&self, error: StartError) {
        let is_starting = matches!(*self.slot.borrow(), Slot::Empty(None));
        if is_starting && !self.is_stopping() {
            self.stop_without_node(error);
        }
    }
}

/// The error of a start that has not ended [`DISK_TIMEOUT`] after its time limit.
pub(in crate::agent) fn hung_start(within: Duration) -> StartError {
    StartError::NotReady { within, waiting_for: "the disk of its data directory hangs".to_owned() }
}
