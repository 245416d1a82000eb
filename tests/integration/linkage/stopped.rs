//! Calls on an agent or client that has stopped, or whose runtime was dropped.

use std::{
    sync::{Arc, OnceLock, mpsc},
    time::Duration,
};

use futures_util::FutureExt as _;
use leasehold::{Agent, Client, ClusterHandle, Error, Lease, errors::AcquireError};
use tokio::runtime::{Builder, Runtime};

use crate::cluster::fixture::{Cluster, with_timeout};

const DROPPED: &str = "runtime on which it was started was dropped";
const LONG: Duration = Duration::from_secs(3_600);

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

#[track_caller]
fn fails_at_once<T, E: Into<Error>>(cause: &str, call: impl Future<Output = Result<T, E>>) {
    let error: Error = call.now_or_never().expect("it waits").err().expect("it succeeds").into();
    let text = error.to_string();
    assert!(text.contains(cause) && text.contains("had no effect"), "{text}");
    assert!(!error.has_unknown_effect() && !error.is_retryable(), "{text}");
}

async fn all_calls_fail(cause: &str, cluster: &ClusterHandle, lease: &Lease) {
    fails_at_once(cause, cluster.acquire("a"));
    fails_at_once(cause, cluster.try_acquire("a"));
    fails_at_once(cause, cluster.lease_subtree("a").grace_period(LONG).acquire());
    fails_at_once(cause, cluster.election("a").unwrap().lead_while("", async |_| ()));
    fails_at_once(cause, cluster.holder("a"));
    fails_at_once(cause, cluster.revoke("a", "a test"));
    fails_at_once(cause, cluster.members());
    fails_at_once(cause, cluster.promote(cluster.node()));
    fails_at_once(cause, cluster.set_memory_budget(1 << 30));
    fails_at_once(cause, lease.release_lost());
    assert!(cluster.watch("a").now_or_never().unwrap().is_err());
    assert_eq!(cluster.election("a").unwrap().observe().next().now_or_never(), Some(None));
    let error = with_timeout("the worker", cluster.shards("a", 1).join()).await.unwrap_err();
    assert!(error.to_string().contains(cause), "{error}");
}

fn all_calls_of_a_client_fail(cause: &str, client: &Client) {
    fails_at_once(cause, client.status_of(&client.addresses()[0]));
    fails_at_once(cause, client.slowdowns_of(&client.addresses()[0]));
    fails_at_once(cause, client.leave(client.node()));
    assert!(client.status().now_or_never().unwrap().is_err());
}

#[tokio::test]
async fn calls_after_a_stop_fail_at_once_and_have_no_effect() {
    let cluster = Cluster::start_durable(1).await;
    let (agent, client) =
        (&cluster.agents[0], Client::builder("c").agents(&cluster.addresses).connect().await.unwrap());
    let leases = (agent.acquire("agent").await.unwrap(), client.acquire("client").await.unwrap());
    let (interrupted, ()) = tokio::join!(client.acquire("agent"), async {
        cluster.wait_for_waiters(0, "agent", 1).await;
        client.close().await;
    });
    assert!(matches!(&interrupted, Err(error @ AcquireError::Stopped { .. }) if error.has_unknown_effect()));
    all_calls_fail("the client was closed", &client, &leases.1).await;
    all_calls_of_a_client_fail("the client was closed", &client);

    agent.shutdown().await;
    all_calls_fail("it was shut down", agent, &leases.0).await;
    fails_at_once("it was shut down", agent.leave());
    assert!(!agent.init().now_or_never().unwrap().unwrap_err().is_retryable());
}

#[test]
fn calls_end_with_the_cause_when_the_runtime_of_an_agent_is_dropped() {
    for is_shared in [false, true] {
        let (host, elsewhere, mut cluster) = (runtime(), runtime(), Cluster::new_durable(1));
        let agent = host.block_on(cluster.builder(0).share_runtime(is_shared).start()).unwrap();
        cluster.agents.push(agent.clone());
        let lease = host.block_on(agent.lease("held").ttl(LONG).acquire()).unwrap();
        let waiting = elsewhere.spawn(agent.lease("held").acquire());
        elsewhere.block_on(cluster.wait_for_waiters(0, "held", 1));
        drop(host);
        elsewhere.block_on(async {
            let error = with_timeout("the waiter", waiting).await.unwrap().unwrap_err();
            assert!(error.to_string().contains(DROPPED), "{error}");
            assert!(agent.stopped().now_or_never().unwrap().contains(DROPPED));
            assert!(agent.status().stopped.is_some() && !agent.has_quorum());
            assert!(agent.ready().await.unwrap_err().to_string().contains(DROPPED));
            lease.check().unwrap();
            fails_at_once(DROPPED, lease.renew());
            all_calls_fail(DROPPED, &agent, &lease).await;
            with_timeout("the shutdown", agent.try_shutdown()).await.unwrap();
            // The port and the directory are free.
            cluster.builder(0).start().await.unwrap().shutdown().await;
        });
    }
}

#[test]
fn calls_end_with_the_cause_when_the_runtime_of_a_client_is_dropped() {
    let (host, elsewhere) = (runtime(), runtime());
    let cluster = elsewhere.block_on(Cluster::start_durable(1));
    let client = host.block_on(Client::builder("c").agents(&cluster.addresses).connect()).unwrap();
    let [lease, other] =
        ["held", "other"].map(|name| host.block_on(client.lease(name).ttl(LONG).acquire()).unwrap());
    let waiting = elsewhere.spawn(client.lease("held").acquire());
    elsewhere.block_on(cluster.wait_for_waiters(0, "held", 1));
    drop(host);
    elsewhere.block_on(async {
        let error = with_timeout("the waiter", waiting).await.unwrap().unwrap_err();
        assert!(error.to_string().contains(DROPPED), "{error}");
        all_calls_fail(DROPPED, &client, &lease).await;
        all_calls_of_a_client_fail(DROPPED, &client);
        other.check().unwrap();
        with_timeout("the close", client.close()).await;
        other.check().unwrap_err();
    });
}

type Calls = Box<dyn Fn() + Send + Sync>;

struct CallOnDrop(Arc<OnceLock<Calls>>);

impl Drop for CallOnDrop {
    fn drop(&mut self) {
        self.0.get().unwrap()();
    }
}

fn error_at_once<T, E: ToString>(call: impl Future<Output = Result<T, E>>) -> Option<String> {
    Some(call.now_or_never()?.err()?.to_string())
}

/// Makes the calls in the middle of the drop of a runtime. All that fail must name it.
fn check_calls_during_the_drop<C>(start: impl AsyncFnOnce() -> C)
where
    C: Fn() -> Vec<Option<String>> + Send + Sync + 'static,
{
    const TASKS: usize = 16;
    let host = runtime();
    let on_drop: Arc<OnceLock<Calls>> = Arc::default();
    // The runtime drops some of these tasks before any of the library's.
    for _ in 0..TASKS {
        let caller = CallOnDrop(on_drop.clone());
        host.spawn(async move {
            let _caller = caller;
            std::future::pending::<()>().await;
        });
    }

    let calls = host.block_on(start());
    let (sender, errors) = mpsc::channel();
    assert!(on_drop.set(Box::new(move || sender.send(calls()).unwrap())).is_ok());
    drop(host);

    let errors: Vec<String> = errors.try_iter().flatten().flatten().collect();
    assert!(errors.len() >= TASKS && errors.iter().all(|error| error.contains(DROPPED)), "{errors:#?}");
}

#[test]
fn calls_of_an_agent_end_with_the_cause_while_its_runtime_drops_its_tasks() {
    let cluster = Cluster::new_durable(1);
    check_calls_during_the_drop(async || {
        let agent = cluster.builder(0).share_runtime(true).start().await.unwrap();
        let lease = agent.lease("held").ttl(LONG).acquire().await.unwrap();
        move || {
            vec![
                error_at_once(lease.renew()),
                error_at_once(agent.holder("held")),
                error_at_once(agent.leave()),
            ]
        }
    });
}

#[test]
fn calls_of_a_client_end_with_the_cause_while_its_runtime_drops_its_tasks() {
    let elsewhere = runtime();
    let cluster = elsewhere.block_on(Cluster::start_durable(1));
    check_calls_during_the_drop(async || {
        let client =
            Client::builder("c").agents(&cluster.addresses).share_runtime(true).connect().await.unwrap();
        let lease = client.lease("held").ttl(LONG).acquire().await.unwrap();
        move || vec![error_at_once(lease.renew()), error_at_once(client.holder("held"))]
    });
}

#[test]
fn start_ends_with_the_cause_when_its_runtime_is_dropped() {
    let cluster = Cluster::new_durable(2);
    let agent: Agent = runtime().block_on(cluster.builder(0).start_in_background()).unwrap();
    runtime().block_on(async {
        assert!(with_timeout("the start", agent.ready()).await.unwrap_err().to_string().contains(DROPPED));
        assert!(agent.stopped().await.contains(DROPPED));
        fails_at_once(DROPPED, agent.acquire("a"));
        with_timeout("the shutdown", agent.shutdown()).await;
    });
}
