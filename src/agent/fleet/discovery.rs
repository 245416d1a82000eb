//! [`Discovery`]: lists the hosts behind the names in the settings. An answer may be late or incomplete, and changes at any time, so
//! `answers.rs` combines many.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use futures_util::future::join_all;

use super::{answers::Answers, loopback, voters::Voters};
use crate::{
    agent::progress_log::Failures,
    runtime::{clock::Clock, lock},
    transport::Transport,
    types::limits::MEMBERS_MAX,
};

/// The agent warns once, after this many samples in a row. Caches that disagree for a moment look like a few.
const SAMPLES_BEFORE_WARNING: u32 = 10;

/// See the module's documentation. It outlives the nodes of an agent.
pub(crate) struct Discovery {
    /// DNS names or addresses, sorted.
    pub(crate) names: Vec<String>,
    /// With this many agents, a cluster forms by itself.
    pub(crate) expect: Option<usize>,
    clock: Arc<dyn Clock>,
    answers: Mutex<Answers>,
    /// The samples in a row, up to [`SAMPLES_BEFORE_WARNING`].
    samples: AtomicU32,
    /// The hosts of the last listing.
    last_hosts: Mutex<BTreeSet<String>>,
    /// The voters of the cluster in memory that the agent has survived, until it has another one.
    pub(crate) survived: Mutex<Option<Voters>>,
}

/// The hosts of all names, after one more answer.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// Those of this answer, and of earlier ones that still count.
    pub(crate) hosts: BTreeSet<String>,
    /// The names whose hosts are missing, and why. Then the listing proves nothing about agents that it lacks.
    pub(crate) failures: Failures,
    /// Whether each answer has only some of the hosts.
    pub(crate) is_sample: bool,
}

/// How much a decision needs to know that a host is not listed any more.
#[derive(Clone, Copy)]
pub(crate) enum Certainty {
    /// One answer is enough, unless it is a sample. For decisions that cost nothing if they are wrong.
    LastAnswer,
    ManyAnswers,
}

impl Discovery {
    pub(crate) fn new(names: Vec<String>, expect: Option<usize>, clock: Arc<dyn Clock>) -> Self {
        let (answers, samples, last_hosts, survived) = Default::default();
        Self { names, expect, clock, answers, samples, last_hosts, survived }
    }

    /// Resolves all names. Cancel-safe.
    pub(crate) async fn list(&self, transport: &dyn Transport) -> Listing {
        let answers = join_all(self.names.iter().map(|name| transport.resolve(name))).await;
        let (mut answer, mut failures) = (BTreeSet::new(), Failures::new());
        for (name, hosts) in self.names.iter().zip(answers) {
            let failure = match hosts {
                Ok(hosts) if hosts.is_empty() => "the name has no address".to_owned(),
                Ok(hosts) if answer.len() + hosts.len() > MEMBERS_MAX => {
                    format!("it lists more than {MEMBERS_MAX} agents, which is the maximum")
                }
                Ok(hosts) => {
                    answer.extend(hosts);
                    continue;
                }
                Err(error) => format!("the name can't be resolved ({error})"),
            };
            failures.insert(name.clone(), failure);
        }
        let (hosts, is_sample) = {
            let mut answers = lock(&self.answers);
            if failures.is_empty() {
                answers.add(self.clock.now(), &answer);
            } else {
                answers.add_part(&answer);
            }
            (answers.listed().cloned().collect::<Vec<_>>(), answers.is_sample())
        };
        self.warn_of_samples(is_sample, answer.len());
        let hosts: BTreeSet<String> = loopback::as_seen_by(&hosts, hosts.clone()).into_iter().collect();
        lock(&self.last_hosts).clone_from(&hosts);
        Listing { hosts, failures, is_sample }
    }

    fn warn_of_samples(&self, is_sample: bool, addresses: usize) {
        let count =
            |before| (before < SAMPLES_BEFORE_WARNING).then_some(if is_sample { before + 1 } else { 0 });
        let before = self.samples.fetch_update(Ordering::Relaxed, Ordering::Relaxed, count);
        if is_sample && before == Ok(SAMPLES_BEFORE_WARNING - 1) && self.expect.is_some() {
            tracing::warn!(
                names = ?self.names,
                addresses,
                "each answer of the name service has only some of the agents; so it is only probable that new agents notice a \
                 cluster which they can't reach, and form no second one; to be certain, leave out --expect, and form the cluster \
                 with `leasehold init`"
            );
        }
    }

    pub(crate) fn last_hosts(&self) -> Vec<String> {
        lock(&self.last_hosts).iter().cloned().collect()
    }

    /// Those of these addresses that are not listed any more. None of them, unless all names resolve and list the `own`
    /// address: a machine that is cut off gets no useful answer. Cancel-safe.
    pub(crate) async fn unlisted<'a>(
        &self,
        transport: &dyn Transport,
        own: &str,
        addresses: impl IntoIterator<Item = &'a String>,
        certainty: Certainty,
    ) -> BTreeSet<&'a String> {
        let addresses: Vec<&String> = addresses.into_iter().collect();
        let listing = self.list(transport).await;
        let mut unlisted = BTreeSet::new();
        if !listing.failures.is_empty() || listing.hosts_of(transport, own).await.is_empty() {
            return unlisted;
        }
        for address in addresses {
            let hosts = listing.resolve(transport, address).await;
            let mut answers = lock(&self.answers);
            hosts.iter().for_each(|host| answers.watch(host));
            // No answer has the address that a listing has in the place of a loopback address.
            let is_replacement = |host: &String| {
                listing.hosts.contains(host) && !answers.listed().any(|listed| listed == host)
            };
            let is_unlisted = |host: &String| match certainty {
                _ if is_replacement(host) => false,
                Certainty::LastAnswer => answers.is_missing(host),
                Certainty::ManyAnswers => answers.is_gone(host),
            };
            if hosts.iter().all(is_unlisted) {
                unlisted.insert(address);
            }
        }
        unlisted
    }
}

impl Listing {
    /// The hosts of an agent's address, which may be a name. A name without any stands for itself.
    async fn resolve(&self, transport: &dyn Transport, address: &str) -> Vec<String> {
        let hosts = match self.hosts.contains(address) {
            true => Vec::new(),
            false => transport.resolve(address).await.unwrap_or_default(),
        };
        if hosts.is_empty() { vec![address.to_owned()] } else { hosts }
    }

    /// The listed hosts that an agent's address leads to.
    pub(crate) async fn hosts_of(&self, transport: &dyn Transport, address: &str) -> Vec<String> {
        let hosts = loopback::as_seen_by(&self.hosts, self.resolve(transport, address).await);
        hosts.into_iter().filter(|host| self.hosts.contains(host)).collect()
    }
}
