//! Watches and observers are streams.

use futures_util::{FutureExt as _, StreamExt};
use leasehold::{
    elections::Observer,
    events::{Change, ChangeKind, Watch},
};

use crate::cluster::fixture::{Cluster, simulate_time, with_timeout};

const _: fn() = || {
    fn is_shareable<T: Send + Sync + Unpin>() {}
    is_shareable::<(Watch, Observer)>();
};

#[tokio::test]
async fn stream_and_next_report_each_change_once_and_end_with_the_agent() {
    simulate_time();
    let cluster = Cluster::start_in_process(1).await;
    let agent = &cluster.agents[0];
    let granted = |change: Option<Change>| match change.unwrap().kind {
        ChangeKind::Granted { token, .. } => token,
        other => panic!("{other:?}"),
    };
    let mut watch = agent.watch_prefix("").await.unwrap();
    // Leaves a request of the stream open.
    assert!(StreamExt::next(&mut watch).now_or_never().is_none());
    let first = agent.acquire("a").await.unwrap();
    assert_eq!(granted(watch.next().await), first.token());
    let (second, third) = (agent.acquire("b").await.unwrap(), agent.acquire("c").await.unwrap());
    assert_eq!(granted(StreamExt::next(&mut watch).await), second.token());
    assert_eq!(granted(watch.next().await), third.token());
    agent.shutdown().await;
    let rest: Vec<Change> = with_timeout("the end", watch.collect()).await;
    assert!(rest.iter().all(|change| matches!(change.kind, ChangeKind::Ended { .. })), "{rest:?}");
}

#[tokio::test]
async fn observer_is_a_stream_of_leaders() {
    simulate_time();
    let cluster = Cluster::start_in_process(1).await;
    let election = cluster.agents[0].election("scheduler").unwrap();
    let mut proposals = election.observe().map(|leader| leader.map(|leader| leader.proposal));
    assert_eq!(proposals.next().await, Some(None));
    election.campaign("me").await.unwrap().resign().await.unwrap();
    assert_eq!(proposals.take(2).collect::<Vec<_>>().await, [Some("me".into()), None]);
}
