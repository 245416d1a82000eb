//! More demand than an agent takes at a time.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use futures_util::future::{join_all, try_join_all};
use leasehold::{
    ClusterHandle,
    elections::Observer,
    errors::AcquireError,
    events::Watch,
    http::HttpApi,
    limits::{REQUESTS_IN_FLIGHT_MAX, events::CLIENT_WATCHES_MAX},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::{JoinSet, unconstrained},
};

use super::{
    fixture::{start_test_cluster, wait_until, with_timeout},
    http::{LEASE_IDS, TOKEN, acquire_body, post_request},
};

#[tokio::test(flavor = "multi_thread")]
async fn full_agent_refuses_limited_acquires_lets_others_wait_and_renews() {
    let cluster = start_test_cluster(1).await;
    let listener = HttpApi::new(&cluster.agent(0).unwrap()).token(TOKEN).listen("127.0.0.1:0").await.unwrap();
    let (http, mut tasks) = (listener.address(), JoinSet::new());
    let server = tokio::spawn(async { match listener.run().await {} });
    let (flooder, other) = (cluster.client("flooder").await.unwrap(), cluster.client("other").await.unwrap());
    let held = flooder.acquire("held").await.unwrap();
    // No acquire ends, so they take all turns.
    cluster.stall_disk(0).unwrap();
    for number in 0..600 {
        let flooder = flooder.clone();
        tasks.spawn(async move {
            flooder
                .acquire(&format!("flood/{number}"))
                .await?
                .release()
                .await
                .map(drop)
                .map_err(leasehold::Error::from)
        });
    }
    let limited =
        async || other.lease("limited").wait_at_most(Duration::from_millis(500)).acquire().await.unwrap_err();
    let refusal = with_timeout("a refusal", async {
        loop {
            // The first ones may have got a turn, and on a busy machine an answer may come too late.
            let refusal = limited().await;
            if refusal.to_string().contains("is overloaded") {
                return refusal;
            }
        }
    })
    .await;
    assert!(matches!(refusal, AcquireError::Unavailable { .. }) && refusal.is_retryable(), "{refusal}");
    let unlimited = tokio::spawn(async move { other.acquire("unlimited").await.map(drop) });

    let (mut stream, mut answer) = (TcpStream::connect(http).await.unwrap(), String::new());
    stream
        .write_all(post_request(http, "/v1/acquire", &acquire_body(LEASE_IDS[0])).as_bytes())
        .await
        .unwrap();
    with_timeout("an answer", stream.read_to_string(&mut answer)).await.unwrap();
    for part in ["HTTP/1.1 503", "retry-after: 1", "is overloaded", r#""effect":"none""#] {
        assert!(answer.contains(part), "{answer}");
    }

    held.renew().await.unwrap();
    assert_eq!(flooder.holder("held").await.unwrap().unwrap().token, held.token());
    assert!(!unlimited.is_finished());
    cluster.heal();
    with_timeout("the acquire without a limit", unlimited).await.unwrap().unwrap();
    with_timeout("the flood", tasks.join_all()).await.into_iter().for_each(Result::unwrap);
    server.abort();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_with_more_waiters_than_places_learns_of_the_last_ones_grant() {
    const WAITERS: usize = REQUESTS_IN_FLIGHT_MAX + 100;
    let cluster = start_test_cluster(1).await;
    let (agent, client) = (cluster.agent(0).unwrap(), cluster.client("crowd").await.unwrap());
    let ttl = Duration::from_secs(60);
    let (_popular, rare) = (
        agent.lease("popular").ttl(ttl).acquire().await.unwrap(),
        agent.lease("rare").ttl(ttl).acquire().await.unwrap(),
    );
    let mut crowd = JoinSet::new();
    for _ in 0..WAITERS {
        let client = client.clone();
        crowd.spawn(async move { client.lease("popular").ttl(ttl).acquire().await.map(drop) });
    }
    let waiters = |name| agent.holder_local(name).unwrap().unwrap().waiters as usize;
    wait_until("the crowd waits", || waiters("popular") == WAITERS).await;
    let last = tokio::spawn(async move { client.lease("rare").ttl(ttl).acquire().await.map(drop) });
    wait_until("the last one waits", || waiters("rare") == 1).await;
    rare.release().await.unwrap();
    with_timeout("its grant", last).await.unwrap().unwrap();
    assert_eq!(waiters("popular"), WAITERS);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn more_observers_than_places_report_each_leader_and_end_with_their_client() {
    let cluster = start_test_cluster(1).await;
    let (agent, client) = (cluster.agent(0).unwrap(), cluster.client("gateway").await.unwrap());
    let name = |number| format!("tenant/{number}");
    let observe = |number| client.election(&name(number)).unwrap().observe();
    let mut observers: Vec<_> = (0..REQUESTS_IN_FLIGHT_MAX + 100).map(observe).collect();
    let first = with_timeout("no leaders", join_all(observers.iter_mut().map(Observer::next))).await;
    assert!(first.iter().all(|leader| *leader == Some(None)));

    // If each had a request open, they would keep all places while they are not polled.
    let (mut last, last_name) = (observers.pop().unwrap(), name(observers.len()));
    let mut idle = pin!(unconstrained(join_all(observers.iter_mut().map(Observer::next))));
    assert!(poll_fn(|cx| Poll::Ready(idle.as_mut().poll(cx))).await.is_pending());
    let mut watch = client.watch(&last_name).await.unwrap();

    for request in [agent.lease(&last_name), agent.lease_subtree(&last_name)] {
        let lease = request.acquire().await.unwrap();
        let token = lease.token();
        lease.release().await.unwrap();
        assert_eq!(with_timeout("the leader", last.next()).await.unwrap().unwrap().token, token);
        assert_eq!(with_timeout("its end", last.next()).await, Some(None));
    }
    assert!(with_timeout("the watch", watch.next()).await.is_some());

    client.close().await;
    assert!(with_timeout("their ends", idle).await.iter().all(Option::is_none));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_refuses_the_watch_that_is_too_many_and_serves_all_others() {
    let cluster = start_test_cluster(1).await;
    let (agent, client) = (cluster.agent(0).unwrap(), cluster.client("gateway").await.unwrap());
    let watch = async |handle: &ClusterHandle, number| handle.watch(&format!("doc/{number}")).await;
    let mut watches =
        try_join_all((0..CLIENT_WATCHES_MAX).map(|number| watch(&client, number))).await.unwrap();

    let refusal = client.watch_prefix("other/").await.unwrap_err();
    assert!(!refusal.is_retryable() && refusal.to_string().contains("watch a prefix"), "{refusal}");
    assert!(with_timeout("an observer", client.election("leader").unwrap().observe().next()).await.is_some());
    try_join_all((0..=CLIENT_WATCHES_MAX).map(|number| watch(&agent, number))).await.unwrap();

    let changes = join_all(watches.iter_mut().map(Watch::next));
    let (changes, lease) = tokio::join!(with_timeout("all changes", changes), async {
        client.lease_all((0..CLIENT_WATCHES_MAX).map(|number| format!("doc/{number}"))).acquire().await
    });
    assert!(lease.is_ok() && changes.iter().all(Option::is_some));

    watches.pop();
    assert!(client.watch_prefix("other/").await.is_ok());
    cluster.shutdown().await;
}
