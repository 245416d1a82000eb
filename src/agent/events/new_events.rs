//! [`NewEvents`]: the events that the history has not collected yet.
//!
//! They are encoded when their entry is applied, while the processor still has them in its cache. They have a lock of their own,
//! so that applying an entry never waits for a reader of the history.

use std::sync::Mutex;

use tokio::sync::Notify;

use super::encoded_events::EncodedEvents;
use crate::{rpc::PastEvent, runtime::lock, state_machine::Event, types::limits::HISTORY_BYTES_MAX};

/// More events than this are collected without a pause. So they take little memory, and are hardly ever thinned out here.
const MANY_BYTES: usize = HISTORY_BYTES_MAX / 16;

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct NewEvents {
    events: Mutex<EncodedEvents>,
    are_many: Notify,
}

impl NewEvents {
    /// Adds the events of an entry.
    pub(super) fn push(&self, index: u64, wall_unix_ms: u64, events: &[Event]) {
        let mut encoded = lock(&self.events);
        let size_before = encoded.size();
        for event in events {
            PastEvent::of_event(index, wall_unix_ms, event).for_each(|event| encoded.push(&event));
            encoded.thin_out();
        }
        if size_before < MANY_BYTES && encoded.size() >= MANY_BYTES {
            self.are_many.notify_one();
        }
    }

    pub(super) fn take(&self) -> EncodedEvents {
        std::mem::take(&mut lock(&self.events))
    }

    /// Waits until the events should be taken at once. Cancel-safe.
    pub(super) async fn wait_until_many(&self) {
        self.are_many.notified().await;
    }
}
