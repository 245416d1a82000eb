//! Repeats a release or a cancellation until the cluster has answered it, however long an outage lasts.
//!
//! A new leader counts every ttl anew (rule L4). So a lease or a waiter that was given up during an outage would block its name for
//! one more ttl after it. A repetition is harmless, because it names a lease id that the program no longer uses (rule L7).
//!
//! Only lease ids that the cluster has had in its table come here. No new ones arrive during an outage, which bounds the tasks.

use std::time::Duration;

use super::{
    RELEASE_TIMEOUT, acquire::LeaseContext, command_queue::Command, pending_releases::PendingRelease,
};
use crate::{rpc::Call, runtime, state_machine::Outcome};

/// Some failures are reported at once, and would otherwise cause a busy loop.
const PAUSE: Duration = Duration::from_millis(200);

impl PendingRelease {
    /// Sends a release again whose time is over.
    pub(super) fn repeat(self, exit_code: Option<i32>) {
        let context = self.context().clone();
        if !context.renewer.is_recalling() {
            return context.repeat_in_background(Call::release(self.lease_id(), exit_code));
        }

        // A stop ends the tasks in the background. It waits for a release that stays pending, or warns of it.
        let queue = context.queue.clone();
        context.requester.spawn(Box::pin(async move {
            runtime::sleep(PAUSE).await;
            queue.push(Command::Release(self, exit_code), RELEASE_TIMEOUT);
        }));
    }
}

impl LeaseContext {
    /// Sends the call until it is answered, the cluster is replaced, or the agent or client stops. Nothing waits for it.
    pub(super) fn repeat_in_background(&self, call: Call<Outcome>) {
        self.repeat_after(Duration::ZERO, call);
    }

    /// The same, but not before this time has passed.
    pub(super) fn repeat_after(&self, delay: Duration, call: Call<Outcome>) {
        let queue = self.queue.clone();
        let requester = self.requester.clone();
        let node = requester.node_id();
        let due = requester.clock().now() + delay;

        self.requester.spawn_abortable(Box::pin(async move {
            // Timers only say when to read the clock again.
            while !delay.is_zero() && requester.clock().now() < due {
                runtime::sleep(due.since(requester.clock().now())).await;
            }

            while requester.node_id() == node {
                let answer = queue.ask(call.request(), RELEASE_TIMEOUT).await;
                match answer.result.and_then(|response| call.reply(response)) {
                    Err(failure) if failure.is_transient() => runtime::sleep(PAUSE).await,
                    Ok(_) | Err(_) => return,
                }
            }
        }));
    }
}
