use super::*;
use crate::{lease::Error, runtime::clock::ManualClock, write_lease::WriteLease};

const NS: Duration = Duration::from_nanos(1);

fn at(ms: u64) -> Moment {
    Moment::ZERO + Duration::from_millis(ms)
}

/// A separate registry with a manual clock, and two names in it.
fn new_registry() -> (Arc<ManualClock>, Arc<Registry>, [LocalLease; 2]) {
    let clock = Arc::new(ManualClock::at(at(1_000)));
    let registry = Arc::new(Registry::new(Arc::clone(&clock) as _));
    let leases = ["graph.db", "orders.db"]
        .map(|name| LocalLease::of(Some(registry.clone()), Name::new(name).unwrap()));
    (clock, registry, leases)
}

#[tokio::test]
async fn lease_expires_exactly_at_its_deadline() {
    let (clock, _, [graph, _]) = new_registry();
    let first = graph.acquire().await.unwrap();
    clock.set(at(11_000) - NS);
    graph.acquire().await.unwrap_err();
    assert!(graph.token(&first).is_some());
    clock.advance(NS);
    assert_eq!(graph.token(&first), None);
    graph.heartbeat(&first).await.unwrap_err();
    let _ = graph.acquire().await.unwrap();
}

#[tokio::test]
async fn heartbeat_renews_the_lease_for_the_whole_ttl() {
    let (clock, _, [graph, _]) = new_registry();
    let guard = graph.acquire().await.unwrap();
    clock.set(at(4_000));
    // The ttl of the grant counts, not that of the value that sends the heartbeat.
    graph.clone().ttl(Duration::from_secs(1)).heartbeat(&guard).await.unwrap();
    clock.set(at(14_000) - NS);
    graph.heartbeat(&guard).await.unwrap();
    // If the clock goes back, the deadline stays.
    clock.set(at(5_000));
    graph.heartbeat(&guard).await.unwrap();
    clock.set(at(24_000) - NS - NS);
    graph.acquire().await.unwrap_err();
    clock.advance(NS);
    let _ = graph.acquire().await.unwrap();
}

#[tokio::test]
async fn tokens_increase_over_all_names_and_are_found_by_lease_id() {
    let (clock, registry, [graph, orders]) = new_registry();
    let mut last = Token::new(0);
    for _ in 0..3 {
        for lease in [&graph, &orders] {
            let guard = lease.acquire().await.unwrap();
            let token = lease.token(&guard).unwrap();
            assert!(token > last);
            last = token;
            lease.release(guard).await.unwrap();
        }
    }
    let guard = graph.acquire().await.unwrap();
    assert_eq!(orders.token(&guard), None, "the guard is for another name");
    orders.release(guard.clone()).await.unwrap();
    assert!(graph.token(&guard).is_some(), "another name can't release it");
    clock.advance(TTL);
    drop(orders.acquire().await.unwrap());
    assert_eq!(registry.lock().leases.len(), 1, "the expired lease was removed");
}

/// So a process that starts later grants larger tokens.
#[test]
fn first_token_depends_on_the_wall_clock() {
    let floor = Token::floor_at(clock::wall_unix_ms());
    let (_, registry, _) = new_registry();
    assert!(registry.lock().last_token >= floor);
}

#[tokio::test]
async fn error_names_the_holder_when_the_name_is_held() {
    let (_, _, [graph, _]) = new_registry();
    let guard = graph.acquire().await.unwrap();
    let Err(Error::Acquire(AcquireError::Held { name, holder })) = graph.acquire().await else {
        panic!("the name was granted twice")
    };
    assert_eq!((&name, Some(holder.token)), (graph.name(), graph.token(&guard)));
    assert_eq!((holder.agent.as_str(), holder.ttl), ("this process", TTL));
}

#[tokio::test]
async fn acquire_fails_with_an_invalid_ttl_or_without_a_larger_token() {
    let (_, registry, [graph, _]) = new_registry();
    for ttl in [Duration::ZERO, TTL_MIN - NS, TTL_MAX + NS] {
        let error = graph.clone().ttl(ttl).acquire().await.unwrap_err();
        assert!(error.to_string().contains("must be from 1ms to 86400s"), "{error}");
    }
    assert!(LocalLease::new("a\nb").is_err());
    registry.lock().last_token = Token::new(u64::MAX);
    let error = graph.acquire().await.unwrap_err();
    assert!(error.to_string().contains("no larger fencing token"), "{error}");
}

/// `WriteLease::Local` and a `LocalLease` with the default name compete for one lease.
#[tokio::test]
async fn write_lease_local_is_the_lease_on_the_default_name() {
    let named = LocalLease::new(LocalLease::DEFAULT_NAME).unwrap();
    let local = WriteLease::default();
    let guard = local.acquire().await.unwrap();
    named.acquire().await.unwrap_err();
    LocalLease::default().acquire().await.unwrap_err();
    assert!(local.token(&guard).is_some() && local.token(&guard) == named.token(&guard));
    named.release(guard).await.unwrap();
    let other = LocalLease::new("another").unwrap();
    let guard = other.acquire().await.unwrap();
    assert_eq!(local.token(&guard), None, "the guard is for another name");
    let custom = WriteLease::Custom(Box::new(other.clone()));
    assert!(custom.token(&guard).is_some() && custom.token(&guard) == other.token(&guard));
    other.release(guard).await.unwrap();
}
