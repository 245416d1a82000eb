//! [`RenewalPolicy`]: the options of a lease that the renewer acts on.

use std::time::Duration;

use crate::{lease::release_rule::ReleasePolicy, types::ceil_ms};

/// How the renewer treats a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::lease) struct RenewalPolicy {
    /// Whether to renew it.
    pub(in crate::lease) auto_renew: bool,
    pub(in crate::lease) release: ReleasePolicy,
    /// Whether a stop recalls it, and waits for `grace_ms`. An `Option` would make each entry larger.
    pub(super) has_grace_period: bool,
    grace_ms: u32,
}

impl RenewalPolicy {
    /// That of a request without options.
    pub(in crate::lease) const DEFAULT: Self =
        Self { auto_renew: true, release: ReleasePolicy::DEFAULT, has_grace_period: false, grace_ms: 0 };

    /// How long a stop waits for the work under the lease.
    pub(in crate::lease) fn grace_period(&self) -> Option<Duration> {
        if self.has_grace_period { Some(Duration::from_millis(self.grace_ms.into())) } else { None }
    }

    pub(in crate::lease) fn set_grace_period(&mut self, span: Duration) {
        self.has_grace_period = true;
        self.grace_ms = u32::try_from(ceil_ms(span)).unwrap_or(u32::MAX);
    }
}
