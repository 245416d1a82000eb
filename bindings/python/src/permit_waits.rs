//! [`PermitWaits`]: warns if a permit waits because of another total. Without a time limit, no error would name that cause.

#![expect(clippy::disallowed_methods, reason = "decides only when a warning is logged")]

use std::{collections::BTreeMap, convert::identity, sync::Mutex, time::Duration};

use leasehold::{
    ClusterHandle,
    diagnostics::{Diagnostic, find_other_total},
    leases::Mode,
    select::race,
};
use tokio::time::{Instant, sleep};

use crate::process::lock;

/// A shorter wait costs no request.
const FIRST_LOOKUP_DELAY: Duration = Duration::from_secs(1);
/// The holders and the queue change during a wait.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two warnings for one name.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The waits of one agent or client. However many tasks wait for a name, they share their lookups and warnings.
#[derive(Default)]
pub(crate) struct PermitWaits {
    /// The earliest time of the next lookup, for the names that had one recently.
    next_lookups: Mutex<BTreeMap<String, Instant>>,
}

impl PermitWaits {
    /// Runs the acquire, and warns at most once meanwhile.
    pub(crate) async fn watch<T>(
        &self,
        cluster: &ClusterHandle,
        name: &str,
        mode: Mode,
        acquire: impl Future<Output = T>,
    ) -> T {
        let warn = async {
            if matches!(mode, Mode::Permits { .. }) {
                // The box keeps the tasks of all other acquires small.
                Box::pin(self.warn_of_other_total(cluster, name, mode)).await;
            }
            std::future::pending().await
        };
        race(warn, identity).or(acquire, identity).await
    }

    async fn warn_of_other_total(&self, cluster: &ClusterHandle, name: &str, mode: Mode) {
        sleep(FIRST_LOOKUP_DELAY).await;
        let cause = loop {
            if self.begin_lookup(name)
                && let Ok(Some(holder)) = cluster.holder(name).await
                && let Some(cause) = find_other_total(mode, &holder, cluster.inspect(name)).await
            {
                break cause;
            }
            sleep(LOOKUP_INTERVAL).await;
        };

        lock(&self.next_lookups).insert(name.to_owned(), Instant::now() + WARNING_INTERVAL);
        let warning = Diagnostic::of(format!("a request for {name:?} waits until all holders have ended"))
            .because(cause);
        tracing::warn!(target: "leasehold", "{warning}");
    }

    /// Returns false if it is too early.
    fn begin_lookup(&self, name: &str) -> bool {
        let now = Instant::now();
        let mut next_lookups = lock(&self.next_lookups);
        if next_lookups.get(name).is_some_and(|next| *next > now) {
            return false;
        }

        next_lookups.retain(|_, next| *next > now);
        next_lookups.insert(name.to_owned(), now + LOOKUP_INTERVAL);
        true
    }
}
