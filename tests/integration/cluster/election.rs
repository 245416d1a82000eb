//! Leader elections among agents and clients, with `Election`.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use leasehold::{
    Client,
    elections::{Leader, Observer},
};

use super::fixture::{Cluster, ask_until, simulate_time, wait_until, with_timeout};

async fn next(observer: &mut Observer) -> Option<Leader> {
    with_timeout("a change of leader", observer.next()).await.unwrap()
}

#[tokio::test]
async fn candidates_are_elected_in_turn_and_all_observers_see_them() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let network = cluster.network.clone().unwrap();
    let client = Client::builder("client").agents(cluster.addresses.clone()).network(&network);
    let client = client.connect().await.unwrap();
    let elections: Vec<_> = cluster.agents.iter().map(|agent| agent.election("office").unwrap()).collect();
    let mut observers: Vec<_> = elections.iter().map(|election| election.observe()).collect();
    observers.push(client.election("office").unwrap().observe());
    for observer in &mut observers {
        assert_eq!(next(observer).await, None);
    }
    let first = elections[0].campaign("at a").await.unwrap();
    assert!(first.is_leader());
    let waiting = tokio::spawn({
        let election = client.election("office").unwrap();
        async move { election.campaign("at the client's").await.unwrap() }
    });
    let leader = elections[1].leader().await.unwrap().unwrap();
    assert_eq!((leader.token, &leader.metadata[..]), (first.token(), &b"at a"[..]));
    for observer in &mut observers {
        let leader = next(observer).await.unwrap();
        assert_eq!((leader.token, &leader.proposal[..]), (first.token(), &b"at a"[..]));
    }
    let mut late = elections[2].observe();
    assert_eq!(next(&mut late).await.map(|leader| leader.token), Some(first.token()));
    ask_until("the client in the queue", async || elections[0].leader().await.unwrap().unwrap().waiters == 1)
        .await;
    first.resign().await.unwrap();
    let second = with_timeout("the next election", waiting).await.unwrap();
    observers.push(late);
    for observer in &mut observers {
        assert_eq!(next(observer).await, None);
        let leader = next(observer).await.unwrap();
        assert_eq!((leader.token, &leader.proposal[..]), (second.token(), &b"at the client's"[..]));
    }
    second.resign().await.unwrap();
    client.close().await;
    assert_eq!(
        with_timeout("the end of the lease", observers[3].next()).await,
        None,
        "the observer of a closed client must end"
    );
    cluster.stop_all().await;
}

#[tokio::test]
async fn isolated_leader_stops_leading_before_the_next_is_elected() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let old = cluster.agents[0].election("office").unwrap().campaign("").await.unwrap();
    let next = tokio::spawn({
        let election = cluster.agents[1].election("office").unwrap();
        async move { election.campaign("").await.unwrap() }
    });
    cluster.network.as_ref().unwrap().isolate(&cluster.addresses[0]);
    let new = with_timeout("the next election", next).await.unwrap();
    assert!(!old.is_leader() && new.is_leader() && new.token() > old.token());
    let lost = with_timeout("the loss", old.lost()).await;
    assert_eq!(lost.token, old.token());
    cluster.network.as_ref().unwrap().rejoin(&cluster.addresses[0]);
    drop((old, new));
    cluster.stop_all().await;
}

/// `lead_while` drops the work when the leadership is lost, and starts it again after the next election. When the
/// work is done, it resigns.
#[tokio::test]
async fn lead_while_restarts_the_work_after_a_lost_leadership() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let starts = Arc::new(AtomicU32::new(0));
    let (election, counter) = (cluster.agents[0].election("office").unwrap(), starts.clone());
    let working = tokio::spawn(async move {
        election
            .lead_while("", |_| {
                let before = counter.fetch_add(1, Ordering::SeqCst);
                async move {
                    if before == 0 {
                        std::future::pending::<()>().await;
                    }
                    before
                }
            })
            .await
    });
    wait_until("the work to start", || starts.load(Ordering::SeqCst) == 1).await;
    let network = cluster.network.as_ref().unwrap();
    network.isolate(&cluster.addresses[0]);
    let other = with_timeout("another leader", cluster.agents[1].election("office").unwrap().campaign(""))
        .await
        .unwrap();
    network.rejoin(&cluster.addresses[0]);
    other.resign().await.unwrap();
    assert_eq!(with_timeout("the work", working).await.unwrap().unwrap(), 1);
    assert_eq!(cluster.agents[2].election("office").unwrap().leader().await.unwrap(), None);
    cluster.stop_all().await;
}
