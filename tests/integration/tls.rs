//! Clusters with TLS: leases work, roles limit what a client may do, and certificates can be replaced while leases
//! are held.

#[path = "../common/certificates.rs"]
pub(crate) mod certificates;

use std::{path::Path, time::Duration};

use certificates::Authority;
use leasehold::{
    Agent, AgentBuilder, Client,
    errors::{ConfigFault, ConnectError, StartError, TlsFault},
    security::{LeasePermissions, Permissions, Role, Tls},
};
use tempfile::TempDir;

use crate::cluster::fixture::{Cluster, free_addresses, wait_for_renewal};

const NAMES: [&str; 3] = ["a", "b", "c"];
const TIMEOUT: Duration = Duration::from_secs(120);

/// An authority, and the files of the certificates that it has issued.
struct Issuer {
    member_tls: Vec<Tls>,
    authority: Authority,
    dir: TempDir,
}

/// Issues a certificate and writes it to files, together with the authorities' certificates in `ca`.
fn write_certificate(dir: &Path, authority: &Authority, ca: &str, role: &str, name: &str) -> Tls {
    let [ca, cert, key] = authority.issue(role, name).write(dir, name, ca);
    Tls::from_files(ca, cert, key)
}

impl Issuer {
    fn issue(&self, role: &str, name: &str) -> Tls {
        write_certificate(self.dir.path(), &self.authority, &self.authority.pem, role, name)
    }

    /// Connects a client with a new certificate.
    async fn connect(&self, cluster: &Cluster, role: &str, name: &str) -> Client {
        cluster.client(name).tls(self.issue(role, name)).connect_within(TIMEOUT).connect().await.unwrap()
    }
}

async fn start_cluster(configure: impl Fn(AgentBuilder) -> AgentBuilder) -> (Cluster, Issuer) {
    let mut issuer =
        Issuer { member_tls: Vec::new(), authority: Authority::new(), dir: tempfile::tempdir().unwrap() };
    issuer.member_tls = NAMES.iter().map(|name| issuer.issue("member", name)).collect();

    let cluster = Cluster::new_durable(NAMES.len()).named(&NAMES).with_ttl(Duration::from_secs(4));
    let cluster = cluster.start_with(|n, builder| configure(builder.tls(issuer.member_tls[n].clone()))).await;
    (cluster, issuer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_are_granted_over_tls_and_each_role_has_its_permissions() {
    let (cluster, issuer) = start_cluster(|builder| builder).await;
    let client = issuer.connect(&cluster, "client", "worker").await;
    let reader = issuer.connect(&cluster, "reader", "monitor").await;
    let lease = cluster.agents[0].acquire("x").await.unwrap();
    assert_eq!(reader.holder("x").await.unwrap().unwrap().agent.as_str(), "a");
    let (next, ()) = tokio::join!(client.acquire("x"), async { drop(lease.release().await.unwrap()) });
    let next = next.unwrap();
    next.check().unwrap();
    let status = reader.status().await.unwrap();
    assert_eq!(reader.leases("", None, 10).await.unwrap().0.len(), 1);
    assert_eq!(reader.members().await.unwrap().len(), 3);
    assert!(reader.inspect("x").await.is_ok());
    // A reader can't change anything, and a client can't change the membership.
    let refused = [
        reader.acquire("y").await.err().unwrap().to_string(),
        reader.revoke("x", "why not").await.unwrap_err().to_string(),
        reader.leave(status.node).await.unwrap_err().to_string(),
    ];
    for error in refused {
        assert!(error.contains("the reader monitor may not send this request"), "{error}");
    }
    next.check().unwrap();
    let refused = [
        client.leave(status.node).await.unwrap_err().to_string(),
        client.promote(status.node).await.unwrap_err().to_string(),
        client.remove(status.node).await.unwrap_err().to_string(),
    ];
    for error in refused {
        assert!(error.contains("the client worker may not send this request"), "{error}");
    }
    assert_eq!(reader.members().await.unwrap().len(), 3);
    let revoked = client.revoke("x", "a client may").await.unwrap();
    assert_eq!(revoked.len(), 1);
    client.close().await;
    reader.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_is_kept_while_the_certificate_authority_is_replaced() {
    let (cluster, issuer) = start_cluster(|builder| builder).await;
    let worker = issuer.issue("client", "worker");
    let builder = cluster.client("worker").tls(worker.clone());
    let client = builder.connect_within(TIMEOUT).connect().await.unwrap();
    let held = client.acquire("x").await.unwrap();
    let token = held.token();
    let new = Authority::new();
    let both = format!("{}{}", issuer.authority.pem, new.pem);
    let all_certificates = || {
        let members = NAMES.iter().zip(&issuer.member_tls).map(|(name, tls)| ("member", *name, tls));
        members.chain([("client", "worker", &worker)])
    };
    for (ca, authority) in [(&both, &issuer.authority), (&both, &new), (&new.pem, &new)] {
        for (role, name, tls) in all_certificates() {
            write_certificate(issuer.dir.path(), authority, ca, role, name);
            assert!(tls.reload().unwrap());
        }
        // The first renewal may have been sent before the change.
        wait_for_renewal(&held).await;
        wait_for_renewal(&held).await;
    }
    assert_eq!(client.holder("x").await.unwrap().unwrap().token, token);
    let old = write_certificate(issuer.dir.path(), &issuer.authority, &both, "client", "late");
    let builder = cluster.client("late").tls(old);
    let error = builder.connect_within(Duration::from_secs(3)).connect().await.err().unwrap();
    assert!(error.to_string().contains("trusts another certificate authority"), "{error}");
    held.release().await.unwrap();
    client.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_certificate_files_are_read_without_a_reload_call() {
    let (cluster, issuer) = start_cluster(|builder| builder).await;
    let before = issuer.member_tls[0].certificate().unwrap().fingerprint;
    issuer.issue("member", "a");
    let began = std::time::Instant::now();
    while issuer.member_tls[0].certificate().unwrap().fingerprint == before {
        assert!(began.elapsed() < TIMEOUT, "the files were not read again");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn empty_list_of_allowed_names_is_refused() {
    for role in [Role::Member, Role::Client, Role::Reader] {
        let builder = leasehold::Agent::builder("a")
            .discover(["127.0.0.1:1"])
            .secret(leasehold::security::Secret::generate());
        let error = builder.allow(role, [""; 0]).start_in_background().await.err().unwrap().to_string();
        assert!(error.contains(&format!("allowed {role}s")) && error.contains("is empty"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_allowed_names_may_connect() {
    let (cluster, issuer) =
        start_cluster(|builder| builder.allow(Role::Member, NAMES).allow(Role::Client, ["worker"])).await;
    issuer.connect(&cluster, "client", "worker").await.close().await;
    issuer.connect(&cluster, "reader", "anybody").await.close().await;
    let tls = issuer.issue("client", "other");
    let builder = cluster.client("other").tls(tls);
    let error = builder.connect_within(Duration::from_secs(3)).connect().await.err().unwrap();
    assert!(error.to_string().contains("not among the names that are allowed"), "{error}");
    let [listen] = <[String; 1]>::try_from(free_addresses(1)).unwrap();
    let tls = issuer.issue("member", "d");
    let joining = Agent::builder("d").listen(&listen).join(cluster.list_with(&listen)).tls(tls);
    let joined = joining
        .data_dir(issuer.dir.path().join("d"))
        .timing(cluster.timing)
        .start_within(Duration::from_secs(1))
        .start()
        .await;
    assert!(matches!(joined.err().unwrap(), StartError::NotReady { .. }));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_uses_only_permitted_leases_until_it_is_excluded() {
    let leases = LeasePermissions {
        acquire: vec!["orders/*".parse().unwrap()],
        revoke: vec!["jobs".parse().unwrap()],
        ..LeasePermissions::default()
    };
    let permissions = Permissions::default()
        .certificate(Role::Client, "worker".parse().unwrap(), leases)
        .certificate(Role::Client, "other".parse().unwrap(), LeasePermissions::all());
    let (cluster, issuer) = start_cluster(|builder| builder.permissions(permissions.clone())).await;
    let worker = issuer.connect(&cluster, "client", "worker").await;
    let lease = worker.acquire("orders/1").await.unwrap();
    let _job = cluster.agents[0].acquire("jobs").await.unwrap();
    for error in [
        worker.acquire("jobs").await.err().unwrap().to_string(),
        worker.revoke("orders/1", "not permitted").await.unwrap_err().to_string(),
        worker.leases("", None, 10).await.unwrap_err().to_string(),
        worker.waiters("", None, 10).await.unwrap_err().to_string(),
        worker.lease_all(["orders/2", "users"]).acquire().await.unwrap_err().to_string(),
        worker.lease_any(["orders/2", "users"]).acquire().await.unwrap_err().to_string(),
        // It also covers the name "orders".
        worker.lease_subtree("orders").acquire().await.unwrap_err().to_string(),
    ] {
        assert!(error.contains("the client worker may not") && error.contains("`permissions`"), "{error}");
    }
    assert_eq!(worker.leases("orders/", None, 10).await.unwrap().0.len(), 1);
    assert_eq!(worker.revoke("jobs", "permitted").await.unwrap().len(), 1);
    worker.lease_subtree("orders/eu").acquire().await.unwrap().release().await.unwrap();
    let set = cluster.agents[0].lease_all(["jobs", "users"]).acquire().await.unwrap();
    let error = worker.revoke("jobs", "only a part is permitted").await.unwrap_err().to_string();
    assert!(error.contains("may not revoke all of them") && set.check().is_ok(), "{error}");

    // Its connections are closed, so it can't renew the lease. Other clients don't notice.
    let other = issuer.connect(&cluster, "client", "other").await;
    let kept = other.acquire("x").await.unwrap();
    let permissions =
        Permissions::default().certificate(Role::Client, "other".parse().unwrap(), LeasePermissions::all());
    for agent in &cluster.agents {
        assert!(agent.set_permissions(permissions.clone()).unwrap());
    }
    tokio::time::timeout(TIMEOUT, lease.lost()).await.unwrap();
    let error = worker.holder("orders/1").await.unwrap_err().to_string();
    assert!(error.contains("not among the names that are allowed"), "{error}");
    kept.check().unwrap();
    other.close().await;
    worker.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_observers_go_on_when_their_client_may_no_longer_read_the_common_prefix() {
    let (cluster, issuer) = start_cluster(|builder| builder).await;
    let worker = issuer.connect(&cluster, "client", "worker").await;
    let name = |number: usize| format!("{}/{number}", ["orders", "users"][number % 2]);
    let mut observers = Vec::from_iter((0..100).map(|at| worker.election(&name(at)).unwrap().observe()));
    assert_eq!(observers[99].next().await, Some(None));

    let read = ["orders/*", "users/*"].map(|pattern| pattern.parse().unwrap()).into();
    let leases = LeasePermissions { read, ..LeasePermissions::default() };
    let permissions = Permissions::default().certificate(Role::Client, "worker".parse().unwrap(), leases);
    for agent in &cluster.agents {
        assert!(agent.set_permissions(permissions.clone()).unwrap());
    }

    // The request that is under way may still report the first one.
    for number in [99, 98] {
        let lease = cluster.agents[0].acquire(&name(number)).await.unwrap();
        let elected = async { while observers[number].next().await.unwrap().is_none() {} };
        tokio::time::timeout(TIMEOUT, elected).await.unwrap();
        lease.release().await.unwrap();
    }
    worker.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_certificates_are_configuration_faults() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let start = async |name: &str, tls: Tls| {
        let started = Agent::builder(name).listen("10.0.0.1:7101").tls(tls).start().await;
        let Err(StartError::Config(error)) = started else { panic!("the agent has started") };
        assert!(
            error.faults.iter().any(|fault| matches!(fault, ConfigFault::NoFounders)),
            "other faults must be reported too: {error}"
        );
        let tls = error.faults.into_iter().find_map(|fault| match fault {
            ConfigFault::Tls(fault) => Some(fault),
            _ => None,
        });
        tls.expect("a TLS fault")
    };
    let of = |role: &str, name: &str| write_certificate(dir.path(), &authority, &authority.pem, role, name);
    let fault = start("a", of("member", "b")).await;
    assert!(
        matches!(fault, TlsFault::WrongIdentity { .. }) && fault.to_string().contains("b.crt"),
        "{fault}"
    );
    let fault = start("a", of("client", "a")).await;
    assert!(
        matches!(fault, TlsFault::WrongIdentity { .. }) && fault.to_string().contains("--role member"),
        "{fault}"
    );
    let [ca, cert, key] = authority.issue_expired("member", "a").write(dir.path(), "a", &authority.pem);
    let fault = start("a", Tls::from_files(&ca, &cert, &key)).await;
    assert!(matches!(fault, TlsFault::Expired { .. }) && fault.to_string().contains("a.crt"), "{fault}");
    let fault = start("a", Tls::from_files("/no/ca", cert, key)).await;
    assert!(matches!(fault, TlsFault::Unreadable { .. }) && fault.to_string().contains("/no/ca"), "{fault}");
    let client = Client::builder("c").agents(["10.0.0.1:1"]).tls(of("client", "d")).connect().await;
    let Err(ConnectError::Config(error)) = client else { panic!("the client has connected") };
    assert!(matches!(error.faults[..], [ConfigFault::Tls(TlsFault::WrongIdentity { .. })]), "{error}");
    assert!(error.to_string().contains("issue c --role client"), "{error}");
    // Without certificates.
    let plain = Agent::builder("a").listen("0.0.0.0:7101").advertise("a.example:7101");
    let error = plain.founders(["a.example:7101", "127.0.0.1:1"]).start().await.err().unwrap();
    let StartError::Config(error) = error else { panic!("{error}") };
    let [ConfigFault::Plaintext { addresses }] = &error.faults[..] else { panic!("{error}") };
    assert_eq!(addresses[..], ["0.0.0.0:7101", "a.example:7101"]);
}
