//! Which members the answers for a name with IPv4 and IPv6 addresses show to be gone.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;

use crate::{
    agent::fleet::{
        answers::MISSING_FROM_LISTS,
        discovery::{Certainty, Discovery, Resolver, Sources},
    },
    config::AddressKind,
    runtime::{clock::ManualClock, lock},
    transport::{CallError, ConnectionClass, Handler, Method, Payload, Peer, Transport},
    types::Moment,
};

const NAME: &str = "app:1";

/// Resolves [`NAME`] to these hosts.
struct NameService(Mutex<Vec<String>>);

#[async_trait]
impl Transport for NameService {
    fn address(&self) -> Option<&str> {
        None
    }

    fn serve(&self, _: Arc<dyn Handler>) {}

    async fn call_versioned(
        &self,
        to: &Peer,
        _: ConnectionClass,
        _: Method,
        _: Payload<'_>,
        _: Duration,
    ) -> Result<Bytes, CallError> {
        panic!("the resolver calls {}", to.address)
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        Ok(if address == NAME { lock(&self.0).clone() } else { vec![address.to_owned()] })
    }

    async fn shutdown(&self) {}
}

#[tokio::test]
async fn member_with_only_ipv6_is_gone_when_many_answers_have_lacked_it() {
    let [own, stays, leaves, never_listed] =
        ["192.0.2.1:1", "[2001:db8::2]:1", "[2001:db8::3]:1", "[2001:db8::4]:1"].map(String::from);
    let sources = Sources {
        names: vec![NAME.to_owned()],
        peers: Vec::new(),
        join: Vec::new(),
        kind: AddressKind::HostAndPort,
    };
    let clock = Arc::new(ManualClock::at(Moment::ZERO));
    let resolver = Resolver::new(Arc::new(Discovery::new(sources, None)), None, clock.clone());
    let dns = NameService(Mutex::new(vec![own.clone(), stays.clone(), leaves.clone()]));
    let members = [&stays, &leaves, &never_listed];
    let gone = async || Vec::from_iter(resolver.unlisted(&dns, &own, members, Certainty::ManyAnswers).await);
    assert!(gone().await.is_empty());

    lock(&dns.0).retain(|host| *host != leaves);
    for _ in 0..2 {
        assert!(gone().await.is_empty());
        clock.advance(MISSING_FROM_LISTS);
    }
    assert_eq!(gone().await, [&leaves]);
}
