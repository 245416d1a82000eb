//! Two releases in one cluster. The newer one is artificial: it has the format version that only tests know, which
//! changes messages, the log and a rule (`src/codec/tests/artificial_version.rs`).

use std::{future::Future, time::Duration};

use futures_util::future::try_join_all;
use leasehold::{
    Agent, Client,
    errors::StartError,
    testing::{ARTIFICIAL_VERSION, set_newest_version, skip_tokens},
};
use serde_json::json;
use tokio::runtime::{self, Handle, Runtime};

use super::{
    fixture::{Cluster, builder_in_memory, free_addresses, wait_until, with_timeout},
    http::{LEASE_IDS, acquire_at},
    load::{Load, run_on},
    upgrade::read_files,
};

/// The present format version. The runtime of the test belongs to this release.
const PRESENT_VERSION: u8 = ARTIFICIAL_VERSION - 1;
const FORMAT_OF_0_3_0: u8 = 7;
const FORMAT_OF_0_2_0: u8 = 6;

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
    // Doubles of one sign are in the order of their bits.
    (tokens[1] as f64).to_bits() - (tokens[0] as f64).to_bits()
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
    let joining = joining.learner_only(true).data_dir(directory.with_file_name("late"));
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
async fn client_of_the_last_release_gets_a_lease_and_an_earlier_one_is_told_to_upgrade() {
    let agent = builder_in_memory().start().await.unwrap();
    let connect = async |release: &OtherRelease| {
        let client = Client::builder("older").agents([agent.status().address]).share_runtime(true);
        run_on(release.handle(), client.connect_within(Duration::from_secs(2)).connect()).await
    };

    let last = OtherRelease::new(FORMAT_OF_0_3_0);
    let client = connect(&last).await.unwrap();
    run_on(last.handle(), async move { client.acquire("a").await.unwrap().release().await.unwrap() }).await;

    let refused = connect(&OtherRelease::new(FORMAT_OF_0_2_0)).await.unwrap_err();
    assert!(refused.to_string().contains("upgrade the older program"), "{refused}");
}

/// The older release can't read the mark of a first grant, and sends none.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquire_over_http_works_beside_the_last_release_and_after_the_switch() {
    let last = OtherRelease::new(FORMAT_OF_0_3_0);
    let present = Handle::current();
    let mut cluster = Cluster::new_durable(3);
    let releases = [&present, last.handle(), last.handle()];
    cluster.agents = try_join_all((0..3).map(|n| start(&cluster, n, releases[n]))).await.unwrap();

    for (upgraded, lease_id) in LEASE_IDS.into_iter().enumerate() {
        if upgraded > 0 {
            restart(&mut cluster, upgraded, &present).await;
        }
        let version = if upgraded == 2 { PRESENT_VERSION } else { FORMAT_OF_0_3_0 };
        wait_until("the format", || cluster.agents[0].status().format_version == version).await;

        let body = json!({ "name": lease_id, "agent": "shell", "lease_id": lease_id });
        let lease = acquire_at(&cluster.agents[0], &body).await;
        let holder = cluster.agents[1].holder(lease_id).await.unwrap().unwrap();
        assert_eq!(lease["token"], holder.token.to_string());
    }
    cluster.stop_all().await;
}
