//! [`FormerLimit`]: the setting `memory_ttl_max` of the members that have release 0.1.8.
//!
//! That release has the setting in its [`Timing`], and refuses an agent with another value. This release has no such
//! setting, so an agent takes the value over from them. Nothing here is needed once all members have format 6.

use std::{sync::Mutex, time::Duration};

use futures_util::future::join_all;

use crate::{
    agent::forming::bootstrap::REQUEST_TIMEOUT, config::Timing, lease::call_once, rpc::Call, runtime::lock,
    transport::Transport,
};

/// See the module's documentation. It outlives the nodes of an agent.
#[derive(Default)]
pub(crate) struct FormerLimit(Mutex<Option<Duration>>);

impl FormerLimit {
    pub(crate) fn is_known(&self) -> bool {
        lock(&self.0).is_some()
    }

    /// This timing as those members expect it.
    pub(crate) fn apply_to(&self, timing: Timing) -> Timing {
        Timing { ttl_max_default: lock(&self.0).unwrap_or(timing.ttl_max_default), ..timing }
    }

    /// Asks the agents at these addresses, and takes the value of the first one that has release 0.1.8. Cancel-safe.
    pub(crate) async fn learn(&self, transport: &dyn Transport, addresses: &[String]) {
        let question = Call::status();
        let ask = |address| call_once(transport, address, &question, REQUEST_TIMEOUT);
        let statuses = join_all(addresses.iter().map(String::as_str).map(ask)).await;

        let mut statuses = statuses.into_iter().flatten();
        if let Some(status) = statuses.find(|status| status.version.starts_with("0.1.")) {
            *lock(&self.0) = Some(status.timing.ttl_max_default);
        }
    }
}
