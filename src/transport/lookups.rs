//! [`Lookups`]: name lookups that outlive their callers.
//!
//! A lookup can take longer than any call waits: with a dead first name server, glibc asks the second one after 5 s. So it runs in
//! a task of its own, which all callers share.
//!
//! The last answer for each name is kept, but only to connect to an agent of the caller's own cluster, which the handshake
//! shows. So no cluster is formed, joined or forgotten by it.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    runtime::{self, BoxFuture, Spawner, Stopwatch, lock},
    types::limits::PEER_ADDRESSES_MAX,
};

/// A lookup is given up after this time. glibc's own limit is 10 s for each name server.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(30);
/// A lookup that takes twice as long as the last one, and at least this long, may hang. Another one starts beside it.
const HEDGE_DELAY_MIN: Duration = Duration::from_secs(1);
/// The most lookups of one name at a time. Each has a thread.
const RUNNING_MAX: usize = 4;
/// A connection waits this long for a lookup, before it uses the last answer.
const FRESH_ANSWER_WAIT: Duration = Duration::from_millis(200);
/// The duration of a lookup says nothing any more after this time.
const MEMORY: Duration = Duration::from_secs(60);

/// The lookups of names whose hosts have the type `H`. Dropping it ends them.
#[derive(Debug)]
pub(crate) struct Lookups<H> {
    names: Arc<Mutex<BTreeMap<String, Name<H>>>>,
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
}

#[derive(Debug)]
struct Name<H> {
    /// The starts of the running lookups, by their numbers.
    running: BTreeMap<u64, Stopwatch>,
    last_number: u64,
    /// The latest lookup that has ended. The result of an earlier one is ignored.
    last_ended: u64,
    callers: Vec<oneshot::Sender<io::Result<Vec<H>>>>,
    last_hosts: Option<Vec<H>>,
    /// The duration and the end of the last lookup that had an answer.
    last_time: Option<(Duration, Stopwatch)>,
}

impl<H> Default for Name<H> {
    fn default() -> Self {
        let (running, callers) = (BTreeMap::new(), Vec::new());
        Self { running, last_number: 0, last_ended: 0, callers, last_hosts: None, last_time: None }
    }
}

impl<H> Name<H> {
    fn needs_lookup(&self) -> bool {
        let usual = self.last_time.map(|(took, _)| took).unwrap_or_default();
        let newest = self.running.range(self.last_ended + 1..).next_back();
        newest.is_none_or(|(_, began)| {
            self.running.len() < RUNNING_MAX && began.elapsed() >= HEDGE_DELAY_MIN.max(2 * usual)
        })
    }

    fn delay(&self) -> Duration {
        let last = self.last_time.filter(|(_, ended)| ended.elapsed() < MEMORY).map(|(took, _)| took);
        let oldest = self.running.range(self.last_ended + 1..).next().map(|(_, began)| began.elapsed());
        last.max(oldest).unwrap_or_default()
    }
}

/// A lookup that has begun. If its task is dropped, its callers get an error.
struct Running<H: Clone> {
    names: Arc<Mutex<BTreeMap<String, Name<H>>>>,
    address: String,
    number: u64,
    result: io::Result<Vec<H>>,
}

impl<H: Clone> Drop for Running<H> {
    fn drop(&mut self) {
        let mut names = lock(&self.names);
        let Some(name) = names.get_mut(&self.address) else { return };
        let Some(began) = name.running.remove(&self.number).filter(|_| self.number > name.last_ended) else {
            return;
        };
        name.last_ended = self.number;
        if let Ok(hosts) = &self.result {
            (name.last_hosts, name.last_time) =
                (Some(hosts.clone()), Some((began.elapsed(), Stopwatch::start())));
        }
        for caller in name.callers.drain(..) {
            let copy = |error: &io::Error| io::Error::new(error.kind(), error.to_string());
            let _ = caller.send(self.result.as_ref().map(Vec::clone).map_err(copy));
        }
    }
}

impl<H> Default for Lookups<H> {
    fn default() -> Self {
        let stop = CancellationToken::new();
        Self { names: Arc::default(), _stop_on_drop: stop.clone().drop_guard(), stop }
    }
}

fn interrupted() -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, "the lookup was ended")
}

impl<H: Clone + Send + 'static> Lookups<H> {
    /// The result of the next lookup of this address that ends. If none is running, `look_up` starts one. Cancel-safe.
    pub(crate) async fn fresh(
        &self,
        address: &str,
        look_up: impl FnOnce() -> BoxFuture<'static, io::Result<Vec<H>>>,
    ) -> io::Result<Vec<H>> {
        let (caller, result) = oneshot::channel();
        if let Some(number) = self.add_caller(address, caller) {
            let (names, address) = (self.names.clone(), address.to_owned());
            let mut running = Running { names, address, number, result: Err(interrupted()) };
            let (stop, lookup) = (self.stop.clone(), runtime::timeout(LOOKUP_TIME_MAX, look_up()));
            let task = async move {
                running.result = lookup.await.unwrap_or_else(|runtime::TimedOut| {
                    Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        format!("no answer within {LOOKUP_TIME_MAX:?}"),
                    ))
                });
                drop(running);
            };
            Spawner::current().spawn(async move {
                runtime::select2(stop.cancelled(), task).await;
            });
        }
        result.await.unwrap_or_else(|_| Err(interrupted()))
    }

    /// Returns the number of a lookup that the caller must start.
    fn add_caller(&self, address: &str, caller: oneshot::Sender<io::Result<Vec<H>>>) -> Option<u64> {
        let mut names = lock(&self.names);
        if names.len() >= PEER_ADDRESSES_MAX && !names.contains_key(address) {
            names.retain(|_, name| !name.running.is_empty());
        }
        let name = names.entry(address.to_owned()).or_default();
        name.callers.retain(|caller| !caller.is_closed());
        name.callers.push(caller);
        name.needs_lookup().then(|| {
            name.last_number += 1;
            name.running.insert(name.last_number, Stopwatch::start());
            name.last_number
        })
    }

    /// The hosts to connect to: those of a quick lookup, or else the last ones. Also returns whether they are the last ones.
    pub(crate) async fn for_connection(
        &self,
        address: &str,
        look_up: impl FnOnce() -> BoxFuture<'static, io::Result<Vec<H>>>,
    ) -> io::Result<(Vec<H>, bool)> {
        let Some(last) = self.last_hosts(address) else {
            return Ok((self.fresh(address, look_up).await?, false));
        };
        match runtime::timeout(FRESH_ANSWER_WAIT, self.fresh(address, look_up)).await {
            Ok(Ok(hosts)) => Ok((hosts, false)),
            Ok(Err(_)) | Err(runtime::TimedOut) => Ok((last, true)),
        }
    }

    /// The last answer for this address, however old it is.
    pub(crate) fn last_hosts(&self, address: &str) -> Option<Vec<H>> {
        self.last_answer(address).map(|(hosts, _)| hosts)
    }

    /// The same, and when it arrived.
    pub(crate) fn last_answer(&self, address: &str) -> Option<(Vec<H>, Stopwatch)> {
        let names = lock(&self.names);
        let name = names.get(address)?;
        name.last_hosts.clone().zip(name.last_time.map(|(_, ended)| ended))
    }

    /// The address whose lookups have taken longest lately, and that time. A running one counts with its time so far.
    pub(crate) fn slowest(&self) -> Option<(String, Duration)> {
        let names = lock(&self.names);
        let delays = names.iter().map(|(address, name)| (address, name.delay()));
        delays.max_by_key(|(_, delay)| *delay).map(|(address, delay)| (address.clone(), delay))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    type Answer = oneshot::Sender<io::Result<Vec<u8>>>;

    /// A lookup that ends when the test says so.
    fn scripted() -> (Answer, impl FnOnce() -> BoxFuture<'static, io::Result<Vec<u8>>>) {
        let (answer, result) = oneshot::channel();
        (answer, move || result.map(|result| result.unwrap_or_else(|_| Err(interrupted()))).boxed())
    }

    #[tokio::test]
    async fn lookup_outlives_its_caller_and_serves_the_next_one() {
        let lookups = Lookups::default();
        let (answer, look_up) = scripted();
        assert!(lookups.fresh("a:1", look_up).now_or_never().is_none());
        let mut second = Box::pin(lookups.fresh("a:1", || unreachable!("a lookup is running")));
        assert!((&mut second).now_or_never().is_none());
        answer.send(Ok(vec![1])).unwrap();
        assert_eq!(second.await.unwrap(), [1]);
    }

    #[tokio::test]
    async fn last_answer_serves_connections_and_nothing_else() {
        let lookups = Lookups::default();
        let fails = || async { Err(io::Error::other("down")) }.boxed();
        assert!(lookups.for_connection("a:1", fails).await.is_err());
        assert_eq!(lookups.fresh("a:1", || async { Ok(vec![1]) }.boxed()).await.unwrap(), [1]);
        assert!(lookups.fresh("a:1", fails).await.is_err());
        assert_eq!(lookups.for_connection("a:1", fails).await.unwrap(), (vec![1], true));
        let (_never, look_up) = scripted();
        assert_eq!(lookups.for_connection("a:1", look_up).await.unwrap(), (vec![1], true));
        assert!(lookups.slowest().is_some_and(|(address, delay)| address == "a:1" && !delay.is_zero()));
    }
}
