//! One lease on several names and subtrees, any one of several names, and whether a token is current.

use leasehold::{
    Agent, Client, Token,
    errors::{AcquireError, LossReason, SetError, TransferError},
    events::{ChangeKind, PastEventKind},
    leases::{Mode, TransferTo},
    limits::leases::{SET_BYTES_MAX, SET_NAMES_MAX},
    settings::Quotas,
};

use super::fixture::{Cluster, ask_until, simulate_time, with_timeout};

async fn wait_for_waiters(agent: &Agent, name: &str, count: u64) {
    ask_until("the waiters", async || agent.inspect(name).await.unwrap().waiter_count == count).await;
}

#[tokio::test]
async fn sets_in_opposite_orders_take_turns() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let inside = std::sync::atomic::AtomicU64::new(0);
    let work = async |n: usize, names: [&str; 2]| {
        for _ in 0..10 {
            let lease = cluster.agents[n].lease_all(names).acquire().await.unwrap();
            let last = inside.swap(lease.token().get(), std::sync::atomic::Ordering::SeqCst);
            assert!(last < lease.token().get());
            lease.release().await.unwrap();
        }
    };
    with_timeout("all turns", async {
        tokio::join!(work(0, ["a", "b"]), work(1, ["b", "a"]), work(2, ["b", "c"]))
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn reports_show_a_subtree_under_the_names_that_it_covers() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(1).await;
    let agent = cluster.agents[0].clone();
    let mut watch = agent.watch("src/a.py").await.unwrap();
    let lease = agent.lease("docs").subtree("src/").acquire().await.unwrap();
    assert_eq!((lease.names()[0].as_str(), lease.subtrees()[0].as_str()), ("docs", "src"));

    let holder = agent.holder("src/a.py").await.unwrap().unwrap();
    assert!(holder.to_string().contains("through the subtree \"src\", in a set of 2"), "{holder}");
    let change = watch.next().await.unwrap();
    assert!(
        matches!(&change.kind, ChangeKind::Granted { name, .. } if name.as_str() == "src/a.py"),
        "{change:?}"
    );
    assert_eq!(change.set, holder.set);
    for (prefix, names) in [("", vec!["docs", "src"]), ("src/a", vec!["src/a"]), ("src2", vec![])] {
        let (leases, _) = agent.leases(prefix, None, 10).await.unwrap();
        assert_eq!(leases.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), names);
    }
    let error = agent.lease_all(["a", "src/b"]).try_acquire().await.unwrap_err();
    assert!(matches!(&error, AcquireError::Held { name, .. } if name.as_str() == "src/b"), "{error}");

    assert!(agent.is_current("src/a.py", lease.token()).await.unwrap());
    assert!(!agent.is_current("other", lease.token()).await.unwrap());
    assert!(!agent.is_current("docs", Token::new(0)).await.unwrap());
    assert_eq!(agent.revoke("src/a.py", "a test").await.unwrap().len(), 1);
    assert!(!agent.is_current("docs", lease.token()).await.unwrap());
    assert!(matches!(with_timeout("the loss", lease.lost()).await.reason, LossReason::Revoked { .. }));

    let client = Client::builder("reader")
        .network(cluster.network())
        .agents(cluster.addresses.clone())
        .connect()
        .await
        .unwrap();
    let history = client.history(Some("src/x"), std::time::Duration::from_secs(600)).await.unwrap().events;
    assert_eq!(
        (history[0].name.as_str(), &history[0].kind),
        ("src/x", &PastEventKind::Granted(lease.token()))
    );
    cluster.stop_all().await;
}

#[tokio::test]
async fn waiter_for_any_name_gets_the_one_that_becomes_free() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(2).await;
    let [first, second] = [0, 1].map(|n| cluster.agents[n].clone());
    let gpus = ["gpu/1", "gpu/0"];
    let one = first.lease_any(gpus).try_acquire().await.unwrap();
    let zero = first.lease_any(gpus).acquire().await.unwrap();
    assert_eq!([one.name().as_str(), zero.name().as_str()], gpus);
    assert!(matches!(second.lease_any(gpus).try_acquire().await, Err(AcquireError::Held { .. })));
    let mut watch = first.watch("gpu/1").await.unwrap();
    let waiter = tokio::spawn(second.lease_any(gpus).acquire());
    wait_for_waiters(&first, "gpu/0", 1).await;
    let (waiters, _) = first.waiters("gpu/", None, 10).await.unwrap();
    assert!(waiters.len() == 2 && waiters[0].1.queued_at == waiters[1].1.queued_at, "{waiters:?}");
    zero.release().await.unwrap();
    let lease = with_timeout("the grant", waiter).await.unwrap().unwrap();
    assert_eq!((lease.name().as_str(), lease.names().len()), ("gpu/0", 1));
    assert!(matches!(watch.next().await.unwrap().kind, ChangeKind::Queued { .. }));
    assert!(matches!(watch.next().await.unwrap().kind, ChangeKind::LeftQueue { .. }));
    cluster.stop_all().await;
}

#[tokio::test]
async fn largest_set_is_granted_at_a_follower_and_survives_a_restart() {
    let mut cluster = Cluster::start_durable(3).await;
    let names: Vec<_> =
        (0..SET_NAMES_MAX).map(|n| format!("{n:00$}", SET_BYTES_MAX / SET_NAMES_MAX)).collect();
    let follower = &cluster.agents[cluster.followers().await[0]];
    let request = follower.lease_all(&names).ttl(std::time::Duration::from_secs(600)).manual_release();
    let token = request.acquire().await.unwrap().token();
    let error = follower.lease_all(&names).subtree("more").acquire().await.unwrap_err();
    assert!(matches!(error, AcquireError::InvalidSet(SetError::TooManyNames { .. })), "{error}");
    let client = Client::builder("client").agents(cluster.addresses.clone()).connect().await.unwrap();
    let held = client.lease_subtree("src").ttl(std::time::Duration::from_secs(600)).acquire().await.unwrap();
    assert!(client.is_current(&names[1_000], token).await.unwrap());
    cluster.stop_all().await;
    cluster.start_all().await;
    assert!(cluster.agents[0].is_current("src/a", held.token()).await.unwrap());
    cluster.stop_all().await;
}

#[tokio::test]
async fn options_that_make_no_sense_on_a_set_are_refused_with_the_reason() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(1).await;
    let agent = cluster.agents[0].clone();
    let (set, second) = (|| agent.lease_all(["a", "b"]), std::time::Duration::from_secs(1));
    for (request, words) in [
        (set().mode(Mode::Permits { of: 2 }), "permits are counted for one name"),
        (set().lock_delay(second), "it reserves one name"),
        (agent.lease_any(["a", "b"]).cron("@hourly"), "remembered under one name"),
        (agent.lease_any(["a", "b"]).subtree("c"), "one name is granted"),
        (agent.lease_subtree("src/**"), "give its root alone"),
        (agent.lease_all([""; 0]), "no name"),
    ] {
        let error = request.acquire().await.unwrap_err();
        assert!(matches!(error, AcquireError::InvalidSet(_)) && error.to_string().contains(words), "{error}");
    }
    let error = set().acquire().await.unwrap().transfer(TransferTo::First).await.unwrap_err();
    let TransferError::Set { lease: Some(lease), .. } = error else { panic!("{error}") };
    assert!(lease.check().is_ok());
    // The release of a dropped set comes before the next request.
    drop(lease);
    let _ = agent.try_acquire("b").await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test]
async fn each_name_of_a_set_counts_for_the_quotas() {
    simulate_time();
    let cluster = Cluster::new_in_process(1);
    let mut quotas = Quotas::default();
    quotas.leases_per_agent = 3;
    let agent = cluster.builder(0).quotas(quotas).start().await.unwrap();
    let _held = agent.lease_all(["a", "b"]).acquire().await.unwrap();
    let error = agent.lease_all(["c", "d"]).acquire().await.unwrap_err();
    assert!(error.to_string().contains("leases_per_agent"), "{error}");
    let _ = agent.acquire("c").await.unwrap();
    agent.shutdown().await;
}
