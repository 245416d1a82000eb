//! [`Resolver`]: lists the hosts behind the names in the settings, and in the program's complete lists. An answer may be late or
//! incomplete, and changes at any time, so `answers.rs` combines many. Hints are no part of a listing (`forming/belonging/contacts.rs`).

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use tokio::sync::Notify;

use super::{answers::Answers, loopback};
use crate::{
    agent::forming::belonging::{
        reasons::Failures,
        round::{ListKind, Listing},
    },
    config::{AddressKind, Peers, split_address},
    runtime::{self, clock::Clock, injected_bug::injected, lock},
    transport::{Transport, dual_stack},
    types::limits::MEMBERS_MAX,
};

/// What messages call the program's complete lists.
const PEER_LIST: &str = "the list of peers";
/// The most entries in [`Resolver::answered_at`].
const ALIASES_MAX: usize = 2 * MEMBERS_MAX;
/// The shortest time between two listings for new agents.
const LISTING_PAUSE: Duration = Duration::from_millis(200);
/// The time between two checks of a member whether the name service answers both kinds of queries.
const QUERY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Where an agent looks for others, according to its settings.
pub(crate) struct Sources {
    pub(crate) names: Vec<String>,
    pub(crate) peers: Vec<Peers>,
    /// Further hints.
    pub(crate) join: Vec<String>,
    pub(crate) kind: AddressKind,
}

/// The settings of discovery.
pub(crate) struct Discovery {
    /// DNS names or addresses, sorted.
    pub(crate) names: Vec<String>,
    complete_lists: Vec<Peers>,
    hint_lists: Vec<Peers>,
    /// The members to join, beside hints.
    fixed_hints: Vec<String>,
    kind: AddressKind,
    /// With this many agents, a cluster forms by itself.
    pub(crate) expect: Option<usize>,
}

/// Resolves the complete lists, and remembers their answers. It outlives the nodes of an agent.
pub(crate) struct Resolver {
    pub(crate) discovery: Arc<Discovery>,
    /// The address of this agent, if its settings name it.
    advertised: Option<String>,
    clock: Arc<dyn Clock>,
    answers: Mutex<Answers>,
    /// The same for the [secondary](Listing::secondary) hosts.
    secondary_answers: Mutex<Answers>,
    has_warned_of_capped_answers: AtomicBool,
    /// The hosts of the last listing.
    last_hosts: Mutex<BTreeSet<String>>,
    /// The names that had only one kind of addresses in the last listing, and whether that was IPv6.
    single_kinds: Mutex<Vec<(String, bool)>>,
    /// The result of the last check of those names.
    failed_queries: Mutex<Failures>,
    /// The addresses of agents that have answered at another listed host, each with that host. The latest comes first. Such an
    /// address is usually a name, which has no host any more when its agent is gone.
    answered_at: Mutex<VecDeque<(String, String)>>,
    /// Notified when an agent calls that the last listing lacks.
    unlisted_caller: Notify,
}

/// How much a decision needs to know that a host is not listed any more.
#[derive(Clone, Copy)]
pub(crate) enum Certainty {
    /// One answer is enough, unless it is capped. For decisions that cost nothing if they are wrong.
    LastAnswer,
    ManyAnswers,
}

impl Discovery {
    pub(crate) fn new(sources: Sources, expect: Option<usize>) -> Self {
        let Sources { names, peers, join, kind } = sources;
        let complete_lists: Vec<Peers> = peers.iter().filter(|list| list.is_complete()).cloned().collect();
        injected!(HintsCountAsComplete => let complete_lists = peers.clone());
        Self {
            names,
            complete_lists,
            hint_lists: peers.into_iter().filter(|list| !list.is_complete()).collect(),
            fixed_hints: join,
            kind,
            expect,
        }
    }

    pub(crate) fn has_hints(&self) -> bool {
        !self.hint_lists.is_empty()
    }

    pub(crate) fn hints(&self) -> BTreeSet<String> {
        let mut hints = Peers::union(&self.hint_lists, false, self.kind);
        hints.extend(self.fixed_hints.iter().cloned());
        hints
    }

    /// Why a part of the hints is left out.
    pub(crate) fn fault_of_hints(&self) -> Option<String> {
        self.hint_lists.iter().find_map(|list| list.read(self.kind).1)
    }

    pub(crate) fn has_complete_peers(&self) -> bool {
        !self.complete_lists.is_empty()
    }

    pub(crate) fn list_kind(&self) -> ListKind {
        if self.names.is_empty() && !self.has_complete_peers() { ListKind::Hints } else { ListKind::Complete }
    }

    /// The names and complete lists, for a message.
    pub(crate) fn describe(&self) -> String {
        let list = self.has_complete_peers().then_some(PEER_LIST);
        self.names.iter().map(String::as_str).chain(list).collect::<Vec<_>>().join(",")
    }
}

impl Resolver {
    pub(crate) fn new(discovery: Arc<Discovery>, advertised: Option<String>, clock: Arc<dyn Clock>) -> Self {
        Self {
            discovery,
            advertised,
            clock,
            answers: Mutex::default(),
            secondary_answers: Mutex::default(),
            has_warned_of_capped_answers: AtomicBool::new(false),
            last_hosts: Mutex::default(),
            single_kinds: Mutex::default(),
            failed_queries: Mutex::default(),
            answered_at: Mutex::default(),
            unlisted_caller: Notify::new(),
        }
    }

    /// Resolves all names. Cancel-safe.
    pub(crate) async fn list(&self, transport: &dyn Transport) -> Listing {
        let kind = self.discovery.kind;
        let (mut answer, mut failures) = (BTreeSet::new(), Failures::new());
        let mut secondary = BTreeSet::new();
        let mut names: BTreeSet<String> = self.discovery.names.iter().cloned().collect();
        for (addresses, fault) in self.discovery.complete_lists.iter().map(|list| list.read(kind)) {
            let fault = fault.or_else(|| addresses.is_empty().then(|| "it is empty".to_owned()));
            failures.extend(fault.map(|fault| (PEER_LIST.to_owned(), fault)));
            names.extend(addresses);
        }
        let answers = join_all(names.iter().map(|name| self.resolve_entry(transport, name))).await;
        let mut single_kinds = Vec::new();
        for (name, hosts) in names.iter().zip(answers) {
            let failure = match hosts.map(dual_stack::split) {
                Ok((hosts, _)) if hosts.is_empty() => "the name has no address".to_owned(),
                Ok((hosts, _)) if answer.len() + hosts.len() > MEMBERS_MAX => {
                    format!("it lists more than {MEMBERS_MAX} agents, which is the maximum")
                }
                Ok((hosts, ipv6)) => {
                    if ipv6.is_empty() && !hosts.contains(name) {
                        single_kinds.push((name.clone(), hosts.iter().all(|host| dual_stack::is_ipv6(host))));
                    }
                    answer.extend(hosts);
                    secondary.extend(ipv6.into_iter().take(MEMBERS_MAX - secondary.len()));
                    continue;
                }
                Err(error) => format!("the name can't be resolved ({error})"),
            };
            failures.insert(name.clone(), failure);
        }
        *lock(&self.single_kinds) = single_kinds;

        let add = |answers: &Mutex<Answers>, answer| {
            let mut answers = lock(answers);
            if failures.is_empty() {
                answers.add(self.clock.now(), answer);
            } else {
                answers.add_part(answer);
            }
            (answers.listed().cloned().collect::<Vec<_>>(), answers.is_capped())
        };
        let (hosts, is_capped) = add(&self.answers, &answer);
        let (secondary, _) = add(&self.secondary_answers, &secondary);
        self.warn_of_capped_answers(answer.len());
        let hosts: BTreeSet<String> = as_seen_by(kind, &hosts, hosts.clone()).into_iter().collect();
        lock(&self.last_hosts).clone_from(&hosts);
        let answers = lock(&self.answers);
        let remembered = hosts.iter().filter(|host| answers.is_missing(host)).cloned().collect();
        let secondary = secondary.into_iter().collect();
        let is_plain = !self.discovery.has_complete_peers() && !names.is_empty() && answer == names;
        let list = self.discovery.list_kind();
        Listing { hosts, secondary, remembered, failures, is_capped, is_plain, list, kind }
    }

    /// The hosts of one entry of a list. The agent's own address needs no name service: only others may be able to resolve it.
    async fn resolve_entry(&self, transport: &dyn Transport, entry: &String) -> io::Result<Vec<String>> {
        if self.advertised.as_ref() != Some(entry) {
            return transport.resolve(entry).await;
        }

        // Beside other agents its hosts are useful, because those list them.
        let is_alone = self.discovery.names.len() == 1 && !self.discovery.has_complete_peers();
        let hosts = if is_alone { None } else { transport.resolve(entry).await.ok() };
        Ok(hosts.unwrap_or_else(|| vec![entry.clone()]))
    }

    /// The names in the last listing for which the query for one kind of addresses may have failed, and why.
    pub(crate) async fn find_failed_queries(&self) -> Failures {
        let names = lock(&self.single_kinds).clone();
        let checks = names.into_iter().map(|(name, has_ipv6)| async move {
            let host = split_address(&name)?.0.to_owned();
            let checked =
                runtime::spawn_blocking(move || dual_stack::confirm_single_kind(&host, has_ipv6)).await;
            let error = checked.unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into())).err()?;
            Some((name, error.to_string()))
        });
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Repeats [`find_failed_queries`](Self::find_failed_queries). A failure does a working cluster no harm, so nobody would notice
    /// it before it blocks the next bootstrap. Runs until it is dropped.
    pub(crate) async fn watch_queries(&self) {
        if self.discovery.list_kind() == ListKind::Hints {
            return;
        }

        loop {
            let failures = self.find_failed_queries().await;
            let was_healthy = std::mem::replace(&mut *lock(&self.failed_queries), failures).is_empty();
            if was_healthy && let Some(warning) = self.query_warnings().first() {
                runtime::log_limited!(warn, "{warning}");
            }
            runtime::sleep(QUERY_CHECK_INTERVAL).await;
        }
    }

    /// What [`watch_queries`](Self::watch_queries) has found, for an operator.
    pub(crate) fn query_warnings(&self) -> Vec<String> {
        let describe = |(name, failure)| {
            format!(
                "no new cluster could form, because the name service fails for {name}: {failure}; repair the name server, which \
                 must also answer when a name has no such record"
            )
        };
        lock(&self.failed_queries).iter().map(describe).collect()
    }

    fn warn_of_capped_answers(&self, addresses: usize) {
        let is_hazard = self.discovery.expect.is_some() && lock(&self.answers).has_lasting_capped_answers();
        if is_hazard && !self.has_warned_of_capped_answers.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                names = ?self.discovery.names,
                addresses,
                "each answer of the name service has only some of the agents; so it is only probable that new agents notice a \
                 cluster which they can't reach, and form no second one; to be certain, leave out `expect` (--expect), and form the cluster \
                 with `leasehold init`"
            );
        }
    }

    pub(crate) fn last_hosts(&self) -> Vec<String> {
        lock(&self.last_hosts).iter().cloned().collect()
    }

    /// Notes that the agent with this address has answered at a listed host.
    pub(crate) fn note_answer(&self, address: &str, host: &str) {
        let mut answered_at = lock(&self.answered_at);
        answered_at.retain(|(known, _)| known != address);
        if address != host {
            answered_at.truncate(ALIASES_MAX - 1);
            answered_at.push_front((address.to_owned(), host.to_owned()));
        }
    }

    /// Whether the agent with this address has answered at another host, which is still listed.
    pub(crate) fn has_answered(&self, address: &str) -> bool {
        let host =
            lock(&self.answered_at).iter().find(|(known, _)| known == address).map(|(_, host)| host.clone());
        host.is_some_and(|host| lock(&self.last_hosts).contains(&host))
    }

    pub(crate) fn note_caller(&self, address: &str) {
        if self.discovery.list_kind() == ListKind::Complete && !lock(&self.last_hosts).contains(address) {
            self.unlisted_caller.notify_one();
        }
    }

    /// Resolves the names soon after a new agent has called. It may get a vote and end before the next round, and its end would never
    /// count if no answer has had it. Runs until it is dropped.
    pub(crate) async fn list_new_agents(&self, transport: &dyn Transport) {
        loop {
            self.unlisted_caller.notified().await;
            self.list(transport).await;
            runtime::sleep(LISTING_PAUSE).await;
        }
    }

    /// Those of these addresses that were listed, and are not any more. None of them, unless all names resolve and list the `own`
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
        if !listing.failures.is_empty() {
            return unlisted;
        }

        // A member keeps its address when the names change to the other version of IP.
        let has_other_version = listing.secondary.contains(own) || self.has_answered(own);
        if !has_other_version && listing.hosts_of(transport, own).await.is_empty() {
            return unlisted;
        }

        for address in addresses {
            let mut hosts = listing.resolve(transport, address).await;
            hosts.extend(
                lock(&self.answered_at).iter().filter(|(of, _)| of == address).map(|(_, host)| host.clone()),
            );
            if hosts.iter().any(|host| listing.secondary.contains(host)) {
                continue;
            }
            let answers = lock(&self.answers);
            let secondary_answers = lock(&self.secondary_answers);
            let answers_with =
                |host: &str| if answers.has_had(host) { &*answers } else { &*secondary_answers };
            hosts.retain(|host| answers_with(host).has_had(host) || listing.hosts.contains(host));
            // No answer has the address that a listing has in the place of a loopback address.
            let is_replacement = |host: &String| {
                listing.hosts.contains(host) && !answers.listed().any(|listed| listed == host)
            };
            let is_unlisted = |host: &String| match certainty {
                _ if is_replacement(host) => false,
                Certainty::LastAnswer => answers_with(host).is_missing(host),
                Certainty::ManyAnswers => answers_with(host).is_gone(host),
            };
            if !hosts.is_empty() && hosts.iter().all(is_unlisted) {
                unlisted.insert(address);
            }
        }
        unlisted
    }
}

/// See [`loopback::as_seen_by`]. Other networks have no loopback.
fn as_seen_by<'a>(
    kind: AddressKind,
    others: impl IntoIterator<Item = &'a String>,
    hosts: Vec<String>,
) -> Vec<String> {
    if kind == AddressKind::HostAndPort { loopback::as_seen_by(others, hosts) } else { hosts }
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
        if self.hosts.is_empty() {
            return Vec::new();
        }
        let hosts = as_seen_by(self.kind, &self.hosts, self.resolve(transport, address).await);
        hosts.into_iter().filter(|host| self.hosts.contains(host)).collect()
    }
}
