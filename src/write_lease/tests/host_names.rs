//! Lookups that are slow or fail, in paused time.

use std::cell::Cell;

use super::*;

const TTL: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);

thread_local! {
    /// How long a lookup takes, and the last byte of its address. It fails without one.
    static NAME_SERVICE: Cell<(Duration, Option<u8>)> = const { Cell::new((Duration::ZERO, None)) };
}

fn address(host: u8) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, host], 1))
}

fn names() -> HostNames {
    HostNames::with(|_, _| {
        let (delay, host) = NAME_SERVICE.get();
        Box::pin(async move {
            runtime::sleep(delay).await;
            Ok(vec![address(host.ok_or_else(|| io::Error::other("no name server answers"))?)])
        })
    })
}

/// What a request gets in its quarter of the ttl.
async fn request(names: &HostNames, age: Age) -> Option<io::Result<Answer>> {
    runtime::timeout(TTL / 4, names.resolve("store", 1, age, TTL)).await.ok()
}

#[tokio::test(start_paused = true)]
async fn slow_lookup_serves_a_later_request_and_follows_a_new_address() {
    let names = names();
    NAME_SERVICE.set((5 * SECOND, Some(1)));
    assert!(request(&names, Age::Recent).await.is_none());
    runtime::sleep(10 * SECOND).await;
    NAME_SERVICE.set((5 * SECOND, Some(2)));
    for host in [1, 2] {
        let expected = Answer { addresses: vec![address(host)], age: Age::Recent, is_prompt: false };
        assert_eq!(request(&names, Age::Recent).await.unwrap().unwrap(), expected);
        runtime::sleep(5 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn old_answer_serves_only_requests_that_accept_any_age() {
    let names = names();
    NAME_SERVICE.set((Duration::ZERO, Some(1)));
    assert!(request(&names, Age::Recent).await.unwrap().unwrap().is_prompt);
    NAME_SERVICE.set((Duration::ZERO, None));
    assert_eq!(request(&names, Age::Recent).await.unwrap().unwrap().addresses, [address(1)]);
    runtime::sleep(RECENT).await;
    let error = request(&names, Age::Recent).await.unwrap().unwrap_err();
    assert_eq!(error.to_string(), "can't look up \"store\": no name server answers");
    let old = Answer { addresses: vec![address(1)], age: Age::Any, is_prompt: false };
    assert_eq!(request(&names, Age::Any).await.unwrap().unwrap(), old);
}
