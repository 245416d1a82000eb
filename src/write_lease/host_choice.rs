//! Connects to the first host of a system that works.
//!
//! An address may list several hosts, and a name may have several addresses. A frozen host accepts connections and never
//! answers. So the next host is tried as well when the last one has failed or has been silent for a moment, as in RFC 8305.

use std::{
    collections::VecDeque,
    future::{Future, pending},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};

use super::{
    host_names::{Age, HostNames},
    store::{BoxError, Refusal},
};
use crate::runtime::{self, BoxFuture, Either};

/// How long a host may be silent until the next one is tried as well, and at most this fraction of the ttl.
const DELAY_MAX: Duration = Duration::from_millis(250);
const DELAYS_PER_TTL: u32 = 40;

/// A host as the settings name it.
pub(super) trait Endpoint: Sync {
    /// Its host and port. `None` if it has none, as a Unix socket.
    fn host_and_port(&self) -> Option<(&str, u16)>;
}

/// One host to connect to.
pub(super) struct Candidate<'a, E> {
    pub(super) endpoint: &'a E,
    /// One address of its name. `None` if the endpoint needs no lookup.
    pub(super) address: Option<SocketAddr>,
    /// Whether there are other hosts. Then a connection counts only after the host has shown that it works.
    pub(super) has_alternatives: bool,
}

/// A connection that [`connect_to_any`] has made.
pub(super) struct Chosen<C> {
    pub(super) connection: C,
    /// Whether later requests may use it. They may not if it comes from an old answer of the name service, because one of
    /// them could be an acquire.
    pub(super) is_reusable: bool,
}

enum Step<'a, E, C> {
    Resolved(Vec<(Candidate<'a, E>, Age)>),
    Connected(Chosen<C>),
}

/// The first connection that succeeds. Earlier endpoints have a head start. If all fail, a [`Refusal`] counts before other errors.
pub(super) async fn connect_to_any<'a, E: Endpoint, C: Send + 'a, F>(
    names: &'a HostNames,
    endpoints: &'a [E],
    age: Age,
    ttl: Duration,
    connect: impl Fn(Candidate<'a, E>) -> F,
) -> Result<Chosen<C>, BoxError>
where
    F: Future<Output = Result<C, BoxError>> + Send + 'a,
{
    let delay = DELAY_MAX.min(ttl / DELAYS_PER_TTL);
    let has_alternatives = endpoints.len() > 1;
    let (mut unresolved, mut untried) = (endpoints.iter(), VecDeque::<(Candidate<'a, E>, Age)>::new());
    let mut running = FuturesUnordered::<BoxFuture<'a, Result<Step<'a, E, C>, BoxError>>>::new();
    let mut failure: Option<BoxError> = None;
    loop {
        if let Some((candidate, age)) = untried.pop_front() {
            let chosen =
                move |connection| Step::Connected(Chosen { connection, is_reusable: age == Age::Recent });
            running.push(Box::pin(connect(candidate).map(move |result| result.map(chosen))));
        } else if let Some(endpoint) = unresolved.next() {
            running.push(Box::pin(resolve(names, endpoint, has_alternatives, age, ttl)));
        }
        let has_more = !untried.is_empty() || unresolved.len() > 0;
        let silence = async { if has_more { runtime::sleep(delay).await } else { pending().await } };
        match runtime::select2(running.next(), silence).await {
            Either::First(Some(Ok(Step::Connected(chosen)))) => return Ok(chosen),
            Either::First(Some(Ok(Step::Resolved(candidates)))) => untried.extend(candidates),
            Either::First(Some(Err(error))) => {
                failure = Some(failure.filter(|earlier| earlier.is::<Refusal>()).unwrap_or(error));
            }
            Either::First(None) => return Err(failure.unwrap_or_else(|| "there is no host".into())),
            Either::Second(()) => {}
        }
    }
}

async fn resolve<'a, E: Endpoint, C>(
    names: &HostNames,
    endpoint: &'a E,
    has_alternatives: bool,
    age: Age,
    ttl: Duration,
) -> Result<Step<'a, E, C>, BoxError> {
    let Some((host, port)) = endpoint.host_and_port().filter(|(host, _)| host.parse::<IpAddr>().is_err())
    else {
        return Ok(Step::Resolved(vec![(
            Candidate { endpoint, address: None, has_alternatives },
            Age::Recent,
        )]));
    };
    let answer = names.resolve(host, port, age, ttl).await?;
    let has_alternatives = has_alternatives || answer.addresses.len() > 1;
    let candidate = |address| (Candidate { endpoint, address: Some(address), has_alternatives }, answer.age);
    Ok(Step::Resolved(answer.addresses.iter().copied().map(candidate).collect()))
}

#[cfg(test)]
#[path = "tests/host_choice.rs"]
mod tests;
