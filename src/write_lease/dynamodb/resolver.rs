//! [`Resolver`]: finds the addresses of DynamoDB for the HTTP client.

use std::{
    collections::BTreeMap,
    mem::DropGuard,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use aws_smithy_runtime_api::client::{
    dns::{DnsFuture, ResolveDns, ResolveDnsError},
    http::{HttpConnector, HttpConnectorFuture},
    orchestrator::HttpRequest,
};

use crate::{
    runtime::lock,
    write_lease::host_names::{Age, HostNames},
};

/// The client serves leases with any ttl. With this one, a lookup is awaited for 50 ms, which the shortest ttl allows.
const TTL: Duration = Duration::from_secs(1);

/// Begins the connections to a name at the same address, and at the next one after a request got no answer. The client takes
/// the first address that accepts a connection, which a frozen host does too.
#[derive(Debug, Clone, Default)]
pub(super) struct Resolver {
    names: Arc<HostNames>,
    /// How many requests got no answer.
    failures: Arc<AtomicU64>,
    /// The first address of the last connection to each name, and the number of failures at that time.
    last_first: Arc<Mutex<BTreeMap<String, (IpAddr, u64)>>>,
}

/// Tells the resolver of each request that fails or is dropped.
#[derive(Debug)]
pub(super) struct ReportingConnector<C> {
    pub(super) connector: C,
    pub(super) resolver: Resolver,
}

impl<C: HttpConnector> HttpConnector for ReportingConnector<C> {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let response = self.connector.call(request);

        // A request that is dropped counts as a failure, too.
        let failure = DropGuard::new(self.resolver.failures.clone(), |failures| {
            failures.fetch_add(1, Ordering::Relaxed);
        });
        HttpConnectorFuture::new(async move { response.await.inspect(|_| drop(DropGuard::dismiss(failure))) })
    }
}

impl ResolveDns for Resolver {
    fn resolve_dns<'a>(&'a self, name: &'a str) -> DnsFuture<'a> {
        DnsFuture::new(async move {
            // TLS shows whether an old address still belongs to DynamoDB.
            let answer = self.names.resolve(name, 0, Age::Any, TTL).await.map_err(ResolveDnsError::new)?;
            let mut addresses: Vec<IpAddr> = answer.addresses.iter().map(SocketAddr::ip).collect();
            let (mut last_first, failures) = (lock(&self.last_first), self.failures.load(Ordering::Relaxed));
            if let Some(&(last, earlier_failures)) = last_first.get(name) {
                // The name service may change the order, so the turns go by the addresses themselves.
                let is_passed = |address| address < last || (address == last && failures > earlier_failures);
                addresses.sort_by_key(|&address| (is_passed(address), address));
            }
            last_first.extend(addresses.first().map(|&first| (name.to_owned(), (first, failures))));
            Ok(addresses)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connections_begin_at_the_next_address_after_a_failure() {
        let names = HostNames::with(|_, port| {
            Box::pin(async move { Ok([2, 1, 3].map(|host| ([127, 0, 0, host], port).into()).to_vec()) })
        });
        let resolver = Resolver { names: Arc::new(names), ..Resolver::default() };
        for (failures, expected) in
            [(0, [2, 1, 3]), (0, [2, 3, 1]), (1, [3, 1, 2]), (0, [3, 1, 2]), (2, [1, 2, 3])]
        {
            resolver.failures.fetch_add(failures, Ordering::Relaxed);
            let addresses = resolver.resolve_dns("store").await.unwrap();
            assert_eq!(addresses, expected.map(|host| IpAddr::from([127, 0, 0, host])));
        }
    }
}
