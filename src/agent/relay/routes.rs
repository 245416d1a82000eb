//! [`Routes`]: which peers an agent reaches through a relay, and which agents it may ask to be one.
//!
//! It also limits the rate of searches. Rule L11 needs the way to a voter at once, and the voters are few. A learner hears of a
//! new leader only from that leader, so the leader's first search for it can't wait either. All other searches begin in the order of
//! arrival, so each has its turn, however many peers are silent.

use std::{
    collections::{BTreeMap, VecDeque},
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, futures::Notified};

use crate::{
    config::{AddressKind, is_loopback, split_address},
    runtime::{self, Either, Stopwatch, lock},
    transport::Peer,
    types::{limits::PEER_ADDRESSES_MAX, sort_by_key},
};

/// A search asks this many agents.
const RELAYS_PER_SEARCH: usize = 4;
/// The queued searches that begin in one second.
const FIRST_SEARCHES_PER_SECOND: usize = 8;
/// The same for peers that the last search has not found. They have their own queue, so that the dead don't delay the living.
const REPEATED_SEARCHES_PER_SECOND: usize = 4;
/// After this time, a search says nothing about its peer.
const SEARCH_MEMORY: Duration = Duration::from_secs(10);
/// The number of agents that are remembered because they have answered.
const ANSWERED_MAX: usize = 8;
/// A relay is given up after this many searches without a call.
const UNUSED_SEARCHES_MAX: u32 = 30;

/// The way to a peer through a relay.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) relay: Peer,
    /// The newest format version that the relay and the peer know.
    pub(super) version: u8,
}

/// See the module's documentation. The transports of an agent share it.
#[derive(Default)]
pub(crate) struct Routes {
    state: Mutex<State>,
    /// The number of relayed peers. Usually it is zero, and calls need no lock.
    relayed: AtomicUsize,
    route_found: Notify,
    voters_changed: Notify,
    permits: SearchPermits,
}

/// A search keeps its permit for one second.
struct SearchPermits {
    first: Arc<Semaphore>,
    repeated: Arc<Semaphore>,
}

impl Default for SearchPermits {
    fn default() -> Self {
        Self {
            first: Arc::new(Semaphore::new(FIRST_SEARCHES_PER_SECOND)),
            repeated: Arc::new(Semaphore::new(REPEATED_SEARCHES_PER_SECOND)),
        }
    }
}

#[derive(Default)]
struct State {
    addresses: AddressKind,
    /// Whether this agent is a voter.
    has_vote: bool,
    is_patient: bool,
    voters: Vec<Peer>,
    /// The latest first.
    answered: VecDeque<String>,
    /// The peers that were suspected, by address.
    peers: BTreeMap<String, Suspect>,
}

#[derive(Default)]
struct Suspect {
    is_searched: bool,
    /// Whether the present search must not wait.
    is_urgent: bool,
    route: Option<Route>,
    unused_searches: u32,
    /// The searches in a row that have found no way.
    failures: u32,
    /// Since the last search that has found no relay.
    last_search: Option<Stopwatch>,
}

/// The right to look for the way to one address. Its route ends with it.
pub(super) struct SearchTurn {
    routes: Arc<Routes>,
    address: String,
}

impl State {
    fn is_voter(&self, address: &str) -> bool {
        self.voters.iter().any(|voter| voter.address == address)
    }

    /// The agents that may pass calls on to this peer.
    fn relays(&self, to: &Peer) -> Vec<Peer> {
        let answered = self.answered.iter().filter(|address| !self.is_voter(address));
        let answered = answered.map(|address| Peer { address: address.clone(), node: None });
        let is_on_loopback = |address: &str| {
            self.addresses == AddressKind::HostAndPort
                && split_address(address).is_some_and(|(host, _)| is_loopback(host))
        };
        // On another machine, a loopback address leads to another agent.
        let fits = |relay: &Peer| {
            relay.address != to.address
                && (relay.node.is_none() || relay.node != to.node)
                && (!is_on_loopback(&to.address) || is_on_loopback(&relay.address))
        };
        self.voters.iter().cloned().chain(answered).filter(fits).collect()
    }
}

impl Routes {
    pub(crate) fn new(addresses: AddressKind) -> Self {
        Self { state: Mutex::new(State { addresses, ..State::default() }), ..Self::default() }
    }

    /// Sets the other voters. They relay from now on.
    pub(crate) fn set_voters(&self, voters: Vec<Peer>) {
        let mut state = lock(&self.state);
        if state.voters != voters {
            state.answered.clear();
            state.voters = voters;
            self.voters_changed.notify_waiters();
        }
    }

    /// Sets whether this agent is a voter.
    pub(crate) fn set_has_vote(&self, has_vote: bool) {
        lock(&self.state).has_vote = has_vote;
    }

    /// Sets whether the searches that are not urgent give a peer more time, because it is probably only busy.
    pub(crate) fn set_patient(&self, is_patient: bool) {
        lock(&self.state).is_patient = is_patient;
    }

    pub(super) fn is_voter(&self, address: &str) -> bool {
        lock(&self.state).is_voter(address)
    }

    pub(super) fn note_answer(&self, address: &str) {
        let answered = &mut lock(&self.state).answered;
        answered.retain(|known| known != address);
        answered.truncate(ANSWERED_MAX - 1);
        answered.push_front(address.to_owned());
    }

    pub(super) fn has_relays(&self) -> bool {
        self.relayed.load(Ordering::Acquire) > 0
    }

    /// The route for a call to this address. `None` if it goes directly.
    pub(super) fn to(&self, address: &str) -> Option<Route> {
        if !self.has_relays() {
            return None;
        }
        let mut state = lock(&self.state);
        let suspect = state.peers.get_mut(address)?;
        suspect.unused_searches = 0;
        suspect.route.clone()
    }

    /// Resolves when a peer that had no relay gets one after this call.
    pub(super) fn next_route(&self) -> Notified<'_> {
        self.route_found.notified()
    }

    /// The addresses that are reached through a relay, each with the address of that relay.
    pub(crate) fn relayed(&self) -> Vec<(String, String)> {
        let state = lock(&self.state);
        let peers = state.peers.iter();
        peers
            .filter_map(|(to, suspect)| Some((to.clone(), suspect.route.as_ref()?.relay.address.clone())))
            .collect()
    }

    /// `None` if there is nobody to ask, or if a search for this peer is running. That one becomes urgent if this one is.
    pub(super) fn begin_search(self: &Arc<Self>, peer: &Peer, is_urgent: bool) -> Option<SearchTurn> {
        let mut state = lock(&self.state);
        if let Some(suspect) = state.peers.get_mut(&peer.address).filter(|suspect| suspect.is_searched) {
            suspect.is_urgent |= is_urgent;
            return None;
        }
        if state.relays(peer).is_empty() {
            return None;
        }

        if state.peers.len() >= PEER_ADDRESSES_MAX {
            state.peers.retain(|_, suspect| suspect.is_searched);
        }
        let suspect = state.peers.entry(peer.address.clone()).or_default();
        (suspect.is_searched, suspect.unused_searches) = (true, 0);
        suspect.is_urgent = is_urgent;
        if suspect.last_search.is_some_and(|search| search.elapsed() >= SEARCH_MEMORY) {
            suspect.last_search = None;
            suspect.failures = 0;
        }
        Some(SearchTurn { routes: self.clone(), address: peer.address.clone() })
    }
}

impl SearchTurn {
    fn change<T>(&mut self, change: impl FnOnce(&mut Suspect) -> T) -> T {
        change(lock(&self.routes.state).peers.entry(self.address.clone()).or_default())
    }

    /// Waits until the search may begin. `None` if it needs no permit. `is_for_raft`: its transport sends Raft messages.
    pub(super) async fn wait_for_permit(&mut self, is_for_raft: bool) -> Option<OwnedSemaphorePermit> {
        // One search for each member in `SEARCH_MEMORY` costs a leader much less than its heartbeats.
        if is_for_raft && self.change(|suspect| suspect.last_search.is_none()) {
            return None;
        }

        let has_failed = self.change(|suspect| suspect.failures > 0);
        let permits = if has_failed { &self.routes.permits.repeated } else { &self.routes.permits.first };
        let mut permit = pin!(Arc::clone(permits).acquire_owned());

        // The peer may get a vote while its search waits.
        loop {
            let voters_changed = self.routes.voters_changed.notified();
            if self.routes.is_voter(&self.address) {
                return None;
            }
            if let Either::First(permit) = runtime::select2(permit.as_mut(), voters_changed).await {
                return permit.ok();
            }
        }
    }

    /// Whether the agent that searches is a voter.
    pub(super) fn is_of_voter(&self) -> bool {
        lock(&self.routes.state).has_vote
    }

    /// Whether the peer may get more time before relays are asked. Rule L11 needs the way to a voter at once.
    pub(super) fn can_wait(&self) -> bool {
        let state = lock(&self.routes.state);
        let is_urgent = state.peers.get(&self.address).is_some_and(|suspect| suspect.is_urgent);
        state.is_patient && !is_urgent && !state.is_voter(&self.address)
    }

    /// The agents to ask: the present relay, and a few others.
    pub(super) fn relays(&mut self, to: &Peer) -> Vec<Peer> {
        let present = self.change(|suspect| suspect.route.as_ref().map(|route| route.relay.clone()));
        let mut relays = lock(&self.routes.state).relays(to);
        let first = runtime::random_u64() % relays.len().max(1) as u64;
        relays.rotate_left(usize::try_from(first).unwrap_or(0));
        sort_by_key(&mut relays, |relay| Some(relay) != present.as_ref());
        relays.truncate(RELAYS_PER_SEARCH);
        relays
    }

    pub(super) fn set(&mut self, route: Option<Route>) {
        let is_relayed = route.is_some();
        match (self.change(|suspect| std::mem::replace(&mut suspect.route, route)), is_relayed) {
            (None, true) => {
                self.routes.relayed.fetch_add(1, Ordering::AcqRel);
                self.routes.route_found.notify_waiters();
            }
            (Some(_), false) => drop(self.routes.relayed.fetch_sub(1, Ordering::AcqRel)),
            _ => {}
        }
    }

    /// Counts a search that has found a relay. Returns whether calls have taken it lately.
    pub(super) fn is_used(&mut self) -> bool {
        self.change(|suspect| {
            suspect.unused_searches += 1;
            suspect.unused_searches <= UNUSED_SEARCHES_MAX
        })
    }

    /// Counts another search. Returns the number of failures in a row.
    pub(super) fn count_failures(&mut self, has_failed: bool) -> u32 {
        self.change(|suspect| {
            suspect.last_search = Some(Stopwatch::start());
            suspect.failures = if has_failed { suspect.failures.saturating_add(1) } else { 0 };
            suspect.failures
        })
    }
}

impl Drop for SearchTurn {
    fn drop(&mut self) {
        self.set(None);
        self.change(|suspect| suspect.is_searched = false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(address: &str) -> Peer {
        Peer { address: address.to_owned(), node: None }
    }

    #[test]
    fn loopback_address_is_relayed_only_on_this_machine() {
        let routes = Arc::new(Routes::default());
        routes.set_voters(vec![peer("10.0.0.2:1"), peer("127.0.0.1:2")]);
        assert!(routes.begin_search(&peer("127.0.0.1:2"), true).is_none());
        let to = peer("127.0.0.1:3");
        assert_eq!(routes.begin_search(&to, true).unwrap().relays(&to), [peer("127.0.0.1:2")]);
    }

    #[test]
    fn each_address_has_one_search_whose_route_ends_with_it() {
        let (routes, to) = (Arc::new(Routes::default()), peer("10.0.0.3:1"));
        routes.note_answer("10.0.0.2:1");
        let mut turn = routes.begin_search(&to, true).unwrap();
        assert!(routes.begin_search(&to, true).is_none());
        turn.set(Some(Route { relay: peer("10.0.0.2:1"), version: 4 }));
        assert_eq!(routes.relayed(), [(to.address.clone(), "10.0.0.2:1".to_owned())]);
        drop(turn);
        assert!(routes.to(&to.address).is_none() && routes.begin_search(&to, true).is_some());
    }
}
