//! Clusters with a secret: who gets in, tickets, and changes of the secret while leases are held.

mod http;
mod texts;

use std::{
    io,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use leasehold::{
    AgentBuilder, Client, ClientBuilder, Lease,
    security::{Role, Secret, Ticket, Tls},
};

use crate::{
    cluster::fixture::{Cluster, ask_until},
    tls::certificates::Authority,
};

/// No certificate could have these as host names.
const NAMES: [&str; 3] = ["Host/127.0.0.1:7101", "b ü%2F?#", "c"];
const TIMEOUT: Duration = Duration::from_secs(120);
const HOUR: Duration = Duration::from_secs(60 * 60);

async fn start_cluster(size: usize, configure: impl Fn(usize, AgentBuilder) -> AgentBuilder) -> Cluster {
    Cluster::new_durable(size).named(&NAMES).with_ttl(TIMEOUT).start_with(configure).await
}

/// Restarts one agent after the other with new settings. After each, all of them must grant leases.
async fn restart_each(cluster: &mut Cluster, configure: impl Fn(usize, AgentBuilder) -> AgentBuilder) {
    for index in 0..cluster.agents.len() {
        cluster.agents[index].shutdown().await;
        cluster.agents[index] = configure(index, cluster.builder(index)).start().await.unwrap();
        assert_all_grant(cluster).await;
    }
}

async fn assert_all_grant(cluster: &Cluster) {
    for agent in &cluster.agents {
        let lease = agent.lease("probe").wait_at_most(TIMEOUT).acquire().await.unwrap();
        lease.release().await.unwrap();
    }
}

fn ticket_for(cluster: &Cluster, secret: &Secret, name: &str, role: Role) -> Ticket {
    secret.ticket(name, role, &cluster.addresses, HOUR).unwrap().reveal().parse().unwrap()
}

async fn connect(builder: ClientBuilder) -> Client {
    builder.connect_within(TIMEOUT).connect().await.unwrap()
}

/// Asserts that a client can't connect, for this reason. On a busy machine, an attempt may end before it has a reason.
async fn assert_refused(builder: impl Fn() -> ClientBuilder, reason: &str) {
    let began = Instant::now();
    loop {
        let refused = builder().connect_within(Duration::from_millis(500)).connect().await;
        let error = refused.expect_err("the client has connected").to_string();
        if error.contains(reason) {
            return;
        }
        assert!(began.elapsed() < TIMEOUT / 4, "{error}");
    }
}

/// Asserts that the holder reaches the leader, which still has the lease.
async fn assert_renewed(lease: &Lease) {
    ask_until("the lease is renewed", async || {
        lease.check().unwrap();
        lease.renew().await.is_ok()
    })
    .await;
}

/// Renames a complete file, so that nobody reads a part of it.
fn write_secrets(path: &Path, secrets: &[&Secret]) {
    let text: String = secrets.iter().map(|secret| secret.reveal() + "\n").collect();
    std::fs::write(path.with_extension("new"), text).unwrap();
    std::fs::rename(path.with_extension("new"), path).unwrap();
}

/// The part of a secret or ticket that must not be shown.
fn private_part(text: &str) -> &str {
    text.split('.').nth(if text.starts_with("leasehold-ticket") { 3 } else { 1 }).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_admits_members_and_a_ticket_only_its_role() {
    let secret = Secret::generate();
    // Each agent derives the authority by itself.
    let cluster = start_cluster(3, |_, builder| builder.secret(secret.reveal().parse().unwrap())).await;
    let operator = connect(cluster.client(&"é".repeat(60)).secret(secret.clone())).await;
    let worker =
        connect(Client::from_ticket(ticket_for(&cluster, &secret, "jobs/Worker:1", Role::Client))).await;
    let reader = connect(Client::from_ticket(ticket_for(&cluster, &secret, "monitor", Role::Reader))).await;

    let lease = worker.acquire("x").await.unwrap();
    assert_eq!(reader.holder("x").await.unwrap().unwrap().agent.as_str(), "jobs/Worker:1");
    let error = reader.acquire("y").await.err().unwrap().to_string();
    assert!(error.contains("refused the request: the reader monitor may not send this request"), "{error}");
    let node = cluster.agents[2].status().node;
    let error = worker.leave(node).await.unwrap_err().to_string();
    assert!(error.contains("the client jobs/Worker:1 may not send this request"), "{error}");
    assert!(error.contains("use the secret itself") && !error.contains("leasehold ticket"), "{error}");
    operator.leave(node).await.unwrap();
    assert_eq!(reader.members().await.unwrap().len(), 2);
    assert_renewed(&lease).await;
    join_all([&operator, &worker, &reader].map(Client::close)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn others_are_refused_with_the_reason() {
    let (secret, other) = (Secret::generate(), Secret::generate());
    let cluster = start_cluster(1, |_, builder| builder.secret(secret.clone())).await;
    assert_refused(|| cluster.client("c").secret(other.clone()), "different secrets").await;
    let foreign = ticket_for(&cluster, &other, "c", Role::Client);
    assert_refused(|| Client::from_ticket(foreign.clone()), "different secrets").await;
    assert_refused(|| cluster.client("c"), "give this client the cluster's secret").await;

    // This caller trusts the agent, so it is the agent that refuses.
    let authority = Authority::new();
    let issued = authority.issue("member", "c");
    let trusted = secret.authority().unwrap() + &authority.pem;
    let tls = Tls::from_pem(trusted, issued.cert, issued.key);
    assert_refused(|| cluster.client("c").tls(tls.clone()), "the agent there refused this side").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ticket_ends_also_on_an_open_connection() {
    let secret = Secret::generate();
    let cluster = start_cluster(1, |_, builder| builder.secret(secret.clone())).await;
    // On a busy machine, a short ticket may end before it is used.
    let mut valid_for = Duration::from_secs(2);
    let (ticket, client) = loop {
        let ticket = secret.ticket("c", Role::Client, &cluster.addresses, valid_for).unwrap();
        match Client::from_ticket(ticket.clone()).connect_within(valid_for).connect().await {
            Ok(client) => break (ticket, client),
            Err(error) => assert!(valid_for < TIMEOUT / 4, "{error}"),
        }
        valid_for *= 2;
    };
    ask_until("the agent refuses the client", async || {
        client.status_of(&cluster.addresses[0]).await.is_err()
    })
    .await;
    assert_refused(|| Client::from_ticket(ticket.clone()), "the ticket is invalid: it has expired at").await;
    client.close().await;
    cluster.stop().await;
}

/// A release must derive the same authority as all earlier ones, and read their tickets. Python and openssl made these.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_secret_and_ticket_stay_valid() {
    let (secret, ticket) = include_str!("../fixtures/secret-and-ticket.txt").split_once('\n').unwrap();
    let ticket: Ticket = ticket.parse().unwrap();
    assert_eq!((ticket.name().as_str(), ticket.role()), ("backup", Role::Client));
    assert_eq!(ticket.addresses(), ["app:7100", "10.0.0.1:7100"]);
    let cluster = start_cluster(1, |_, builder| builder.secret(secret.parse().unwrap())).await;
    let client = connect(Client::from_ticket(ticket).agents(&cluster.addresses)).await;
    client.acquire("x").await.unwrap().release().await.unwrap();
    client.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_is_kept_while_the_secret_is_replaced() {
    let (old, new, dir) = (Secret::generate(), Secret::generate(), tempfile::tempdir().unwrap());
    // Those of three agents and a client.
    let files = [0, 1, 2, 3].map(|index| {
        let path = dir.path().join(index.to_string());
        write_secrets(&path, &[&old]);
        (Secret::from_file(&path).unwrap(), path)
    });
    let cluster = start_cluster(3, |index, builder| builder.secret(files[index].0.clone())).await;
    let client = connect(cluster.client("worker").secret(files[3].0.clone())).await;
    let held = client.acquire("x").await.unwrap();
    let old_ticket = ticket_for(&cluster, &files[0].0, "old", Role::Client);
    let replace_all = async |secrets: &[&Secret]| {
        for (secret, path) in &files {
            write_secrets(path, secrets);
            secret.reload().unwrap();
            assert_all_grant(&cluster).await;
            assert_renewed(&held).await;
        }
    };

    replace_all(&[&new, &old]).await;
    let new_ticket = ticket_for(&cluster, &files[0].0, "new", Role::Client);
    let with_old = connect(Client::from_ticket(old_ticket.clone())).await;
    let with_new = connect(Client::from_ticket(new_ticket)).await;
    connect(cluster.client("late").secret(old.clone())).await.close().await;
    with_old.status_of(&cluster.addresses[0]).await.unwrap();

    replace_all(&[&new]).await;
    assert_refused(|| Client::from_ticket(old_ticket.clone()), "different secrets").await;
    assert_refused(|| cluster.client("late").secret(old.clone()), "different secrets").await;
    ask_until("the old connection is closed", async || {
        with_old.status_of(&cluster.addresses[0]).await.is_err()
    })
    .await;
    assert_renewed(&held).await;
    assert_eq!(with_new.holder("x").await.unwrap().unwrap().token, held.token());
    join_all([&client, &with_old, &with_new].map(Client::close)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_moves_from_certificates_to_a_secret_while_it_runs() {
    let (authority, secret) = (Authority::new(), Secret::generate());
    let tls = |role: Role, name: &str| {
        let uri = leasehold::security::Certificate::uri(role, &name.parse().unwrap());
        let issued = authority.issue(&role.to_string(), uri.rsplit_once('/').unwrap().1);
        Tls::from_pem(authority.pem.clone(), issued.cert, issued.key)
    };
    let member = |index: usize, builder: AgentBuilder| builder.tls(tls(Role::Member, NAMES[index]));
    let mut cluster = start_cluster(3, member).await;
    let client = connect(cluster.client("both").tls(tls(Role::Client, "both")).secret(secret.clone())).await;
    let held = client.acquire("x").await.unwrap();

    // That flag has no effect with certificates.
    restart_each(&mut cluster, |index, builder| {
        member(index, builder).secret(secret.clone()).danger_plaintext()
    })
    .await;
    assert_renewed(&held).await;
    connect(cluster.client("old").tls(tls(Role::Client, "old"))).await.close().await;
    connect(Client::from_ticket(ticket_for(&cluster, &secret, "new", Role::Client))).await.close().await;
    assert_refused(|| cluster.client("plain").danger_plaintext(), "it speaks TLS, and this side does not")
        .await;

    restart_each(&mut cluster, |_, builder| builder.secret(secret.clone())).await;
    assert_renewed(&held).await;
    assert_refused(|| cluster.client("old").tls(tls(Role::Client, "old")), "not signed by an authority")
        .await;
    client.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_moves_from_plaintext_to_a_secret_while_it_runs() {
    let secret = Secret::generate();
    let mut cluster = start_cluster(3, |_, builder| builder.danger_plaintext()).await;
    assert_refused(|| cluster.client("strict").secret(secret.clone()), "does not use TLS").await;
    let client = connect(cluster.client("both").secret(secret.clone()).danger_plaintext()).await;
    let held = client.acquire("x").await.unwrap();

    restart_each(&mut cluster, |_, builder| builder.secret(secret.clone()).danger_plaintext()).await;
    assert_renewed(&held).await;
    connect(cluster.client("old").danger_plaintext()).await.close().await;
    connect(cluster.client("strict").secret(secret.clone())).await.close().await;
    let other = Secret::generate();
    assert_refused(|| cluster.client("other").secret(other.clone()).danger_plaintext(), "different secrets")
        .await;

    restart_each(&mut cluster, |_, builder| builder.secret(secret.clone())).await;
    assert_renewed(&held).await;
    assert_refused(|| cluster.client("old").danger_plaintext(), "it speaks TLS, and this side does not")
        .await;
    client.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_of_names_applies_to_tickets_and_excludes_plaintext() {
    let secret = Secret::generate();
    let configure = |_, builder: AgentBuilder| {
        builder.secret(secret.clone()).danger_plaintext().allow(Role::Client, ["listed"])
    };
    let cluster = start_cluster(1, configure).await;
    connect(Client::from_ticket(ticket_for(&cluster, &secret, "listed", Role::Client))).await.close().await;
    let other = ticket_for(&cluster, &secret, "other", Role::Client);
    assert_refused(|| Client::from_ticket(other.clone()), "not among the names that are allowed").await;
    assert_refused(|| cluster.client("listed").danger_plaintext(), "it speaks TLS, and this side does not")
        .await;
    cluster.stop().await;
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock().unwrap()).into_owned()
    }
}

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn agent_follows_its_file_and_logs_no_secret() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::TRACE);
    let dispatch = tracing::Dispatch::new(subscriber.with_writer(move || writer.clone()).finish());
    // With only one subscriber, tracing lets the thread of another test decide that an event is of no interest.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let _guard = tracing::dispatcher::set_default(&dispatch);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.on_thread_start(move || std::mem::forget(tracing::dispatcher::set_default(&dispatch)));

    let (old, new, dir) = (Secret::generate(), Secret::generate(), tempfile::tempdir().unwrap());
    let path = dir.path().join("secret");
    write_secrets(&path, &[&old]);
    let ticket = runtime.worker_threads(2).enable_all().build().unwrap().block_on(async {
        // Only the threads of this runtime have the subscriber.
        let secret = || Secret::from_file(&path).unwrap();
        let cluster = start_cluster(1, |_, builder| builder.share_runtime(true).secret(secret())).await;
        let ticket = ticket_for(&cluster, &new, "c", Role::Client);
        // The last character is missing.
        std::fs::write(&path, new.reveal().split_at(new.reveal().len() - 1).0).unwrap();
        ask_until("the agent warns", async || {
            assert_refused(|| Client::from_ticket(ticket.clone()), "different secrets").await;
            log.text().contains("the old secret stays in use")
        })
        .await;
        connect(cluster.client("c").secret(old.clone())).await.close().await;
        write_secrets(&path, &[&new]);
        ask_until("the agent has the new secret", async || {
            Client::from_ticket(ticket.clone()).connect_within(Duration::from_secs(2)).connect().await.is_ok()
        })
        .await;
        cluster.stop().await;
        ticket
    });
    let log = log.text();
    assert!(log.contains("the file of the secret has changed") && log.contains("is incomplete"));
    for text in [old.reveal(), new.reveal(), ticket.reveal()] {
        assert!(!log.contains(private_part(&text)));
    }
}
