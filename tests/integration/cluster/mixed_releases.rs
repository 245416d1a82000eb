//! Two releases in one cluster. The newer one is artificial: it has the format version that only tests know, which
//! changes messages, the log and a rule (`src/codec/tests/artificial_version.rs`).

use std::{future::Future, time::Duration};

use leasehold::{
    Agent, Client,
    errors::StartError,
    events::{ChangeKind, EndReason, ExpiryCause},
    testing::{ARTIFICIAL_VERSION, set_newest_version, skip_tokens},
};
use tokio::runtime::{self, Handle, Runtime};

use super::{
    fixture::{Cluster, builder_in_memory, free_addresses, wait_until, with_timeout},
    load::{Load, run_on},
    upgrade::read_files,
};

/// The present format version. The runtime of the test belongs to this release.
const PRESENT_VERSION: u8 = ARTIFICIAL_VERSION - 1;
const FORMAT_OF_0_1_8: u8 = 5;

/// A runtime whose threads belong to the release with this format version. Its agents and clients must share it.
struct OtherRelease(Option<Runtime>);

impl OtherRelease {
    fn new(version: u8) -> Self {
        let runtime = runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .on_thread_start(move || set_newest_version(version))
            .build();
        Self(Some(runtime.unwrap()))
    }

    fn handle(&self) -> &Handle {
        self.0.as_ref().unwrap().handle()
    }
}

impl Drop for OtherRelease {
    fn drop(&mut self) {
        // The test is async, so it must not wait for the threads.
        self.0.take().unwrap().shutdown_background();
    }
}

/// Stops an agent, and starts it with the release of this runtime.
async fn restart(cluster: &mut Cluster, n: usize, release: &Handle) {
    with_timeout("an agent to stop", cluster.agents[n].shutdown()).await;
    cluster.agents[n] = start(cluster, n, release).await.unwrap();
}

fn start(cluster: &Cluster, n: usize, release: &Handle) -> impl Future<Output = Result<Agent, StartError>> {
    let builder = cluster.builder(n).share_runtime(true);
    let release = release.clone();
    async move { run_on(&release, builder.start()).await }
}

async fn wait_for_switch(cluster: &Cluster, agents: &[usize]) {
    let has_switched = |n: &usize| cluster.agents[*n].status().format_version == ARTIFICIAL_VERSION;
    wait_until("the cluster to use the new version", || agents.iter().all(has_switched)).await;
}

/// The distance between the tokens of two leases that are granted one after the other.
async fn token_distance(client: &Client) -> u64 {
    let mut tokens = Vec::new();
    for _ in 0..2 {
        let lease = client.acquire("distance").await.unwrap();
        tokens.push(lease.token().get());
        lease.release().await.unwrap();
    }
    tokens[1] - tokens[0]
}

fn assert_refused(error: &StartError) {
    let text = error.to_string();
    for part in [format!("format version {ARTIFICIAL_VERSION}"), format!("version {PRESENT_VERSION}")] {
        assert!(text.contains(&part), "{part:?} is missing: {text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_upgraded_and_go_back_under_load_until_all_know_the_new_version() {
    let newer_release = OtherRelease::new(ARTIFICIAL_VERSION);
    let (old, new) = (Handle::current(), newer_release.handle().clone());
    let mut cluster = Cluster::start_durable(3).await;
    let client = Client::builder("client").agents(&cluster.addresses).connect().await.unwrap();
    assert_eq!(token_distance(&client).await, 1);

    // Clients of both releases use the cluster, before and after the switch.
    let load = Load::start(&cluster, &[old.clone(), new.clone()]).await;
    for (n, release) in [(0, &new), (1, &new), (1, &old), (0, &old), (2, &new), (0, &new)] {
        restart(&mut cluster, n, release).await;
        load.check().await;
        assert!(cluster.agents.iter().all(|agent| agent.status().format_version == PRESENT_VERSION));
        let leader = &cluster.agents[cluster.leader().await];
        assert!(skip_tokens(leader, 1).await.is_err(), "a member doesn't know the command");
    }
    restart(&mut cluster, 1, &new).await;
    wait_for_switch(&cluster, &[0, 1, 2]).await;
    load.check().await;

    // The new command and its effect survive restarts, whoever leads.
    let before = load.last_token();
    let leader = cluster.agents[cluster.leader().await].clone();
    run_on(&new, async move { skip_tokens(&leader, 1 << 40).await }).await.unwrap();
    for n in 0..3 {
        restart(&mut cluster, n, &new).await;
        load.check().await;
        assert!(load.last_token() > before + (1 << 40));
    }

    // The older release can't use the directory any more, and doesn't change it.
    cluster.agents[0].shutdown().await;
    let directory = cluster.data_dir(0).unwrap();
    let files = read_files(&directory);
    let refused = start(&cluster, 0, &old).await.unwrap_err();
    assert!(matches!(refused, StartError::Storage(_)), "{refused}");
    assert_refused(&refused);
    assert_eq!(read_files(&directory), files);
    cluster.agents[0] = start(&cluster, 0, &new).await.unwrap();
    load.check().await;

    // Nor can it join.
    let joining = Agent::builder("late").listen(free_addresses(1).remove(0)).join(&cluster.addresses);
    let joining = joining.data_dir(directory.with_file_name("late"));
    let refused = with_timeout("the refusal", joining.timing(cluster.timing).start()).await.unwrap_err();
    assert!(matches!(refused, StartError::MembershipRefused { .. }), "{refused}");
    assert_refused(&refused);

    load.finish().await;
    assert_eq!(token_distance(&client).await, 2);
    client.close().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_was_down_during_the_switch_needs_the_new_release() {
    let newer_release = OtherRelease::new(ARTIFICIAL_VERSION);
    let (old, new) = (Handle::current(), newer_release.handle().clone());
    let mut cluster = Cluster::start_durable(3).await;
    restart(&mut cluster, 2, &new).await;
    cluster.agents[2].shutdown().await;
    restart(&mut cluster, 0, &new).await;
    restart(&mut cluster, 1, &new).await;
    wait_for_switch(&cluster, &[0, 1]).await;
    let leader = cluster.agents[cluster.leader_among(&[0, 1]).await].clone();
    run_on(&new, async move { skip_tokens(&leader, 5).await }).await.unwrap();

    assert_refused(&start(&cluster, 2, &old).await.unwrap_err());
    cluster.agents[2] = start(&cluster, 2, &new).await.unwrap();
    wait_for_switch(&cluster, &[2]).await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn cluster_in_memory_refuses_no_job_of_release_0_1_8_and_none_before_its_upgrade() {
    let older = OtherRelease::new(FORMAT_OF_0_1_8);
    let job =
        |cluster: &leasehold::ClusterHandle, name| cluster.lease(name).once_per(Duration::from_secs(60));

    let agent = builder_in_memory().start().await.unwrap();
    let refused = job(&agent, "a").acquire().await.unwrap_err();
    assert!(refused.to_string().contains("LeaseRequest::accept_repeats"), "{refused}");

    let address = agent.status().address;
    let client = Client::builder("older").agents([&address]).share_runtime(true);
    let client = run_on(older.handle(), client.connect()).await.unwrap();
    let request = job(&client, "a");
    run_on(older.handle(), async { request.acquire().await.unwrap().release().await.unwrap() }).await;

    agent.shutdown().await;

    // An older member keeps the cluster at its format.
    let addresses = free_addresses(2);
    let ttl = Duration::from_secs(2);
    let builder = |n: usize| {
        Agent::builder(format!("agent-{n}")).listen(&addresses[n]).founders(&addresses).ttl(ttl).ttl_max(ttl)
    };
    let (newer, old) =
        tokio::join!(builder(0).start(), run_on(older.handle(), builder(1).share_runtime(true).start()));
    let (newer, _old) = (newer.unwrap(), old.unwrap());
    job(&newer, "b").acquire().await.unwrap().release().await.unwrap();
}

/// Lets a lease expire, and returns the cause that a watcher is told.
async fn cause_of_an_expiry(cluster: &leasehold::ClusterHandle, name: &str) -> Option<ExpiryCause> {
    let mut watch = cluster.watch(name).await.unwrap();
    let _lease = cluster.lease(name).ttl(Duration::from_secs(2)).without_renewal().acquire().await.unwrap();
    loop {
        let change = with_timeout("the expiry", watch.next()).await.unwrap();
        if let ChangeKind::Ended { reason, .. } = change.kind {
            assert_eq!(reason, EndReason::Expired);
            return change.cause;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_release_0_1_8_does_not_tell_is_unknown_and_never_guessed() {
    const LONG: Duration = Duration::from_secs(600);
    let older = OtherRelease::new(FORMAT_OF_0_1_8);
    let (addresses, dir) = (free_addresses(2), tempfile::tempdir().unwrap());
    let builder = |n: usize| {
        let builder = Agent::builder(format!("agent-{n}")).listen(&addresses[n]).founders(&addresses);
        builder.data_dir(dir.path().join(n.to_string())).danger_holders_gone().share_runtime(true)
    };
    let (newer, old) = tokio::join!(builder(0).start(), run_on(older.handle(), builder(1).start()));
    let (newer, old) = (newer.unwrap(), old.unwrap());

    // The log has nothing that the older member can't read. The time of an expiry is not in the log.
    let client = Client::builder("newer").agents([&addresses[0]]).connect().await.unwrap();
    let _before = client.lease("before").ttl(LONG).external_watchdog().acquire().await.unwrap();
    let holder = client.inspect("before").await.unwrap().holders.remove(0);
    assert_eq!((holder.watchdog, holder.expires_in.is_some()), (None, true));
    assert_eq!(cause_of_an_expiry(&client, "short").await, None);

    let at_older = Client::builder("at-older").agents([&addresses[1]]).connect().await.unwrap();
    let holder = at_older.inspect("before").await.unwrap().holders.remove(0);
    assert_eq!((holder.watchdog, holder.expires_in), (None, None));

    old.shutdown().await;
    let _upgraded = builder(1).start().await.unwrap();
    wait_until("the new format", || newer.status().format_version == PRESENT_VERSION).await;
    assert_eq!(cause_of_an_expiry(&client, "short").await, Some(ExpiryCause::Silent));

    // An older client still sees an ordinary expiry, and its own watchdog stays unknown.
    let connecting = Client::builder("older").agents([&addresses[0]]).share_runtime(true).connect();
    let old_client = run_on(older.handle(), connecting).await.unwrap();
    let _of_older = run_on(older.handle(), async move {
        assert_eq!(cause_of_an_expiry(&old_client, "short").await, None);
        let lease = old_client.lease("of-older").ttl(LONG).external_watchdog().acquire().await.unwrap();
        (lease, old_client)
    })
    .await;
    let _plain = client.lease("plain").ttl(LONG).acquire().await.unwrap();
    let _watched = client.lease("watched").ttl(LONG).external_watchdog().acquire().await.unwrap();
    let (leases, _) = client.leases("", None, 10).await.unwrap();
    assert_eq!(
        Vec::from_iter(leases.iter().map(|(name, holder)| (name.as_str(), holder.watchdog))),
        [("before", None), ("of-older", None), ("plain", Some(false)), ("watched", Some(true))]
    );
}
