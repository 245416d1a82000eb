//! [`HostNames`]: finds the addresses of a system's servers, also while the name service is slow or down.
//!
//! With a silent first name server, a lookup takes longer than a request has. So it outlives the request, as the lookups of
//! agents do, and the next request uses its answer.
//!
//! An old answer may lead to another server, which has got that address since. Such a server knows no lease of this process, so
//! it can't renew or release one. But it could grant a lease that is held on the right server. So a caller that can't verify
//! the server asks for a [recent](Age::Recent) answer before it acquires.

use std::{io, net::SocketAddr, time::Duration};

use tokio::net::lookup_host;

use crate::{
    runtime::{self, BoxFuture, Stopwatch},
    transport::lookups::Lookups,
};

/// An answer is recent for this time.
const RECENT: Duration = Duration::from_secs(60);
/// A request waits this long for a lookup before it uses the last answer, and at most this fraction of the ttl.
const WAIT_MAX: Duration = Duration::from_millis(200);
const WAITS_PER_TTL: u32 = 20;

/// How old an answer is, or may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Age {
    Recent,
    Any,
}

/// The answer for a name. It has at least one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) age: Age,
    /// Whether the name service has answered just now, without delay.
    pub(super) is_prompt: bool,
}

type LookUp = fn(String, u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct HostNames {
    lookups: Lookups<SocketAddr>,
    look_up: LookUp,
}

impl Default for HostNames {
    fn default() -> Self {
        Self::with(|host, port| Box::pin(async move { Ok(lookup_host((host, port)).await?.collect()) }))
    }
}

impl HostNames {
    pub(super) fn with(look_up: LookUp) -> Self {
        Self { lookups: Lookups::default(), look_up }
    }

    /// The answer of a quick lookup, or else the last one if it has at most this age. Otherwise waits for the lookup.
    /// Cancel-safe.
    pub(super) async fn resolve(&self, host: &str, port: u16, age: Age, ttl: Duration) -> io::Result<Answer> {
        let name = format!("{host}:{port}");
        let (wait, began) = (WAIT_MAX.min(ttl / WAITS_PER_TTL), Stopwatch::start());
        let mut fresh = Box::pin(self.lookups.fresh(&name, || self.start_lookup(host, port)));
        let early = runtime::timeout(wait, fresh.as_mut()).await;
        let is_usable = |last: &Answer| age == Age::Any || last.age == Age::Recent;
        let result = match (early, self.last_answer(&name).filter(is_usable)) {
            (Ok(Err(_)) | Err(runtime::TimedOut), Some(last)) => return Ok(last),
            (Ok(result), _) => result,
            (Err(runtime::TimedOut), None) => fresh.await,
        };
        let addresses =
            result.map_err(|error| io::Error::other(format!("can't look up {host:?}: {error}")))?;
        Ok(Answer { addresses, age: Age::Recent, is_prompt: began.elapsed() < wait })
    }

    fn start_lookup(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let lookup = (self.look_up)(host.to_owned(), port);
        Box::pin(async move {
            let addresses = lookup.await?;
            if addresses.is_empty() {
                return Err(io::Error::other("the name has no address"));
            }
            Ok(addresses)
        })
    }

    fn last_answer(&self, name: &str) -> Option<Answer> {
        let (addresses, answered) = self.lookups.last_answer(name)?;
        let age = if answered.elapsed() < RECENT { Age::Recent } else { Age::Any };
        Some(Answer { addresses, age, is_prompt: false })
    }
}

#[cfg(test)]
#[path = "tests/host_names.rs"]
mod tests;
