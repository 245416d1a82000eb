//! Tests of TLS: each side refuses invalid peers with a helpful message, and certificates can be replaced.

use std::path::PathBuf;

use rustls::{
    ClientConfig, ClientConnection, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    version::{TLS12, TLS13},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use super::{
    super::{
        security::CurrentPermissions,
        tls::{ALPN, Certificate, Tls, member_host},
    },
    hostile_peer::Log,
    *,
};
use crate::{
    config::TlsFault,
    runtime::clock,
    testing::certificates::{Authority, Issued},
    types::{
        LeasePermissions, Permissions,
        limits::{TLS_CHAIN_MAX, TLS_RECHECK_EVERY},
    },
};

/// A network on which each transport has its own certificate, all of one authority.
pub(super) struct OverTls(Authority);

impl OverTls {
    pub(super) fn new() -> Self {
        Self(Authority::new())
    }

    fn settings(&self, identity: &watch::Receiver<LocalIdentity>) -> TcpSettings {
        let identity = identity.borrow().clone();
        settings(&tls_of(&self.0, &self.0.issue(identity.role.as_str(), identity.agent.as_str())))
    }
}

#[async_trait]
impl TestNetwork for OverTls {
    async fn bind(
        &self,
        at: Option<&str>,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Result<Box<dyn Transport>, BindError> {
        let settings = self.settings(&identity);
        Ok(Box::new(TcpTransport::bind(at.unwrap_or("127.0.0.1:0"), identity, settings).await?))
    }

    fn caller(&self, identity: watch::Receiver<LocalIdentity>) -> Box<dyn Transport> {
        let settings = self.settings(&identity);
        Box::new(TcpTransport::caller(identity, settings))
    }
}

/// A loaded certificate.
fn tls_of(authority: &Authority, issued: &Issued) -> Tls {
    let tls = Tls::from_pem(authority.pem.clone(), issued.cert.clone(), issued.key.clone());
    tls.load().unwrap();
    tls
}

fn settings(tls: &Tls) -> TcpSettings {
    TcpSettings { security: Security { tls: Some(tls.clone()), ..Security::default() }, ..fast_settings() }
}

fn allowing(settings: TcpSettings, role: Role, name: &str) -> TcpSettings {
    let permissions =
        Permissions::default().certificate(role, name.parse().unwrap(), LeasePermissions::all());
    let security = Security { permissions: CurrentPermissions::new(permissions), ..settings.security };
    TcpSettings { security, ..settings }
}

async fn serve(settings: TcpSettings) -> (Arc<TestHandler>, TcpTransport) {
    let handler = TestHandler::new();
    let server =
        TcpTransport::bind("127.0.0.1:0", fixed_identity(member("server", 1, 1)), settings).await.unwrap();
    server.serve(handler.clone());
    (handler, server)
}

fn caller(identity: LocalIdentity, settings: TcpSettings) -> TcpTransport {
    TcpTransport::caller(fixed_identity(identity), settings)
}

/// The call fails, and its reason contains all of these texts. No request has started.
async fn assert_refused(caller: &TcpTransport, server: &TcpTransport, handler: &TestHandler, texts: &[&str]) {
    let reason =
        with_timeout(async { not_sent_reason(echo(caller, &peer_of(server)).await) }).await.to_string();
    for text in texts {
        assert!(reason.contains(text), "{text:?} is missing in: {reason}");
    }
    assert_eq!(handler.started(), 0);
}

#[tokio::test]
async fn both_sides_refuse_a_certificate_of_another_authority() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    let (handler, server) = serve(settings(&tls_of(&ours, &ours.issue("member", "server")))).await;
    // The caller doesn't trust the server's authority.
    let foreign_caller = caller(client(), settings(&tls_of(&theirs, &theirs.issue("client", "client"))));
    assert_refused(
        &foreign_caller,
        &server,
        &handler,
        &["certificate of the agent there", "not signed by an authority that this side trusts"],
    )
    .await;
    // The caller trusts the server's authority, but the server doesn't trust the caller's.
    let both = format!("{}{}", ours.pem, theirs.pem);
    let issued = theirs.issue("client", "client");
    let both_trusted = Tls::from_pem(both, issued.cert, issued.key);
    both_trusted.load().unwrap();
    let log = Log::default();
    let _recording = log.record();
    let caller_with_both = caller(client(), settings(&both_trusted));
    assert_refused(
        &caller_with_both,
        &server,
        &handler,
        &["trusts another certificate authority", "the other's authority"],
    )
    .await;
    with_timeout(async {
        while !log.text().contains("the caller's certificate is not signed") {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(log.text().contains("keep them different if one side is a rehearsed recovery"), "{}", log.text());
}

#[tokio::test]
async fn name_and_role_must_match_the_certificate() {
    let authority = Authority::new();
    let member_tls = tls_of(&authority, &authority.issue("member", "server"));
    let (handler, server) = serve(settings(&member_tls)).await;
    let issued = |role, name| settings(&tls_of(&authority, &authority.issue(role, name)));
    let with_wrong_name = caller(client(), issued("client", "another"));
    assert_refused(&with_wrong_name, &server, &handler, &["client client", "belongs to the client another"])
        .await;
    let with_wrong_role = caller(member("client", 9, 1), issued("client", "client"));
    assert_refused(
        &with_wrong_role,
        &server,
        &handler,
        &["the member client", "belongs to the client client"],
    )
    .await;
    let with_wrong_role = caller(client(), issued("reader", "client"));
    assert_refused(&with_wrong_role, &server, &handler, &["belongs to the reader client"]).await;
    // A server that uses another name than that of its certificate.
    let (handler, server_with_wrong_name) = serve(issued("member", "another")).await;
    let valid_caller = caller(client(), issued("client", "client"));
    assert_refused(
        &valid_caller,
        &server_with_wrong_name,
        &handler,
        &["the member server", "belongs to the member another"],
    )
    .await;
    // A member's certificate also permits the role of a client.
    let (_, server) = serve(settings(&member_tls)).await;
    let tool = caller(client(), issued("member", "client"));
    echo(&tool, &peer_of(&server)).await.unwrap();
    let caller = tool
        .call(&peer_of(&server), ConnectionClass::Control, DESCRIBE_CALLER, Bytes::new(), LONG)
        .await
        .unwrap();
    let caller = String::from_utf8_lossy(&caller).into_owned();
    assert!(caller.contains("role: Client") && caller.contains("rights: Rights { role: Member"), "{caller}");
}

#[tokio::test]
async fn caller_refuses_a_server_without_a_members_certificate() {
    let authority = Authority::new();
    let (handler, server) = serve(settings(&tls_of(&authority, &authority.issue("client", "server")))).await;
    let valid_caller = caller(client(), settings(&tls_of(&authority, &authority.issue("client", "client"))));
    assert_refused(&valid_caller, &server, &handler, &["only a member's certificate may answer"]).await;
    // With the right key usage, but without the DNS name.
    let invalid_certificate = authority.issue_with("client", "server", |params| {
        params.extended_key_usages.push(rcgen::ExtendedKeyUsagePurpose::ServerAuth);
    });
    let (handler, server) = serve(settings(&tls_of(&authority, &invalid_certificate))).await;
    assert_refused(&valid_caller, &server, &handler, &["leasehold.internal"]).await;
    // With both, but without the role.
    let invalid_certificate = authority.issue_with("client", "server", |params| {
        params.extended_key_usages.push(rcgen::ExtendedKeyUsagePurpose::ServerAuth);
        params.subject_alt_names.push(rcgen::SanType::DnsName("leasehold.internal".try_into().unwrap()));
    });
    let (handler, server) = serve(settings(&tls_of(&authority, &invalid_certificate))).await;
    assert_refused(&valid_caller, &server, &handler, &["belongs to the client server"]).await;
}

#[tokio::test]
async fn only_allowed_names_may_connect_and_are_called() {
    let authority = Authority::new();
    let of = |role, name| settings(&tls_of(&authority, &authority.issue(role, name)));
    let (handler, server) = serve(allowing(of("member", "server"), Role::Client, "another")).await;
    let valid_caller = caller(client(), of("client", "client"));
    assert_refused(
        &valid_caller,
        &server,
        &handler,
        &["client client", "not among the names that are allowed", "--allow-client"],
    )
    .await;
    let (_, server) = serve(allowing(of("member", "server"), Role::Client, "client")).await;
    echo(&valid_caller, &peer_of(&server)).await.unwrap();
    let (handler, server) = serve(of("member", "server")).await;
    let restricted = caller(client(), allowing(of("client", "client"), Role::Member, "another"));
    assert_refused(
        &restricted,
        &server,
        &handler,
        &["member server", "not among the names that are allowed"],
    )
    .await;
}

#[tokio::test]
async fn both_sides_learn_that_only_one_uses_tls() {
    let authority = Authority::new();
    let tls = settings(&tls_of(&authority, &authority.issue("member", "server")));
    let log = Log::default();
    let _recording = log.record();
    let (handler, server) = serve(tls).await;
    let plain = caller(client(), fast_settings());
    assert_refused(&plain, &server, &handler, &["it speaks TLS, and this side does not", "`tls`"]).await;
    assert!(log.text().contains("this agent speaks TLS, the caller does not"), "{}", log.text());
    let (handler, server) = serve(fast_settings()).await;
    let tls_caller = caller(client(), settings(&tls_of(&authority, &authority.issue("client", "client"))));
    assert_refused(&tls_caller, &server, &handler, &["does not use TLS, this side does", "`tls`"]).await;
    assert!(log.text().contains("the caller speaks TLS, this agent does not"), "{}", log.text());
}

/// The TLS configuration of a caller that doesn't use this library.
fn client_config(
    authority: &Authority,
    issued: Option<&Issued>,
    version: &'static rustls::SupportedProtocolVersion,
) -> ClientConfig {
    client_config_with_chain(authority, issued, version, 0)
}

/// The same with additional certificates in the chain.
fn client_config_with_chain(
    authority: &Authority,
    issued: Option<&Issued>,
    version: &'static rustls::SupportedProtocolVersion,
    additional: usize,
) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem.as_bytes()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(crate::transport::tls::crypto_provider().into())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots);
    let mut config = match issued {
        None => builder.with_no_client_auth(),
        Some(issued) => builder
            .with_client_auth_cert(
                vec![CertificateDer::from_pem_slice(issued.cert.as_bytes()).unwrap(); 1 + additional],
                PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap(),
            )
            .unwrap(),
    };
    config.alpn_protocols = vec![ALPN.to_vec()];
    config
}

/// Sends a hello, and returns the first bytes of the reply.
async fn send_hello(server: &TcpTransport, config: ClientConfig) -> Result<Vec<u8>, String> {
    let stream = TcpStream::connect(server.address().unwrap()).await.unwrap();
    let reply = async {
        let mut stream = TlsConnector::from(Arc::new(config)).connect(member_host(), stream).await?;
        stream.write_all(&handshake::encode_hello(&client(), ConnectionClass::Control)).await?;
        let mut header = vec![0; handshake::HEADER_BYTES];
        stream.read_exact(&mut header).await?;
        Ok::<_, std::io::Error>(header)
    };
    with_timeout(reply).await.map_err(|error| error.to_string())
}

#[tokio::test]
async fn invalid_certificates_and_other_tls_protocols_are_refused() {
    let authority = Authority::new();
    let (handler, server) = serve(settings(&tls_of(&authority, &authority.issue("member", "server")))).await;
    let good = authority.issue("client", "client");
    let welcome = send_hello(&server, client_config(&authority, Some(&good), &TLS13)).await.unwrap();
    assert!(welcome.starts_with(&handshake::MAGIC));
    let error = send_hello(&server, client_config(&authority, None, &TLS13)).await.unwrap_err();
    assert!(error.contains("CertificateRequired"), "{error}");
    let expired = authority.issue_expired("client", "client");
    let error = send_hello(&server, client_config(&authority, Some(&expired), &TLS13)).await.unwrap_err();
    assert!(error.contains("CertificateExpired"), "{error}");
    let error = send_hello(&server, client_config(&authority, Some(&good), &TLS12)).await.unwrap_err();
    assert!(error.contains("ProtocolVersion"), "{error}");
    let mut other = client_config(&authority, Some(&good), &TLS13);
    other.alpn_protocols = vec![b"h2".to_vec()];
    let error = send_hello(&server, other).await.unwrap_err();
    assert!(error.contains("NoApplicationProtocol"), "{error}");
    let mut without = client_config(&authority, Some(&good), &TLS13);
    without.alpn_protocols.clear();
    send_hello(&server, without).await.unwrap_err();
    // A certificate with two names.
    let two = authority.issue_with("client", "client", |params| {
        params.subject_alt_names.push(rcgen::SanType::URI("leasehold://client/b".try_into().unwrap()));
    });
    send_hello(&server, client_config(&authority, Some(&two), &TLS13)).await.unwrap_err();
    assert_eq!(handler.started(), 0);
}

#[tokio::test]
async fn long_certificate_chain_is_refused() {
    let authority = Authority::new();
    let (_script, server) = serve(settings(&tls_of(&authority, &authority.issue("member", "server")))).await;
    let good = authority.issue("client", "client");
    let config = client_config_with_chain(&authority, Some(&good), &TLS13, TLS_CHAIN_MAX);
    send_hello(&server, config).await.unwrap();
    let config = client_config_with_chain(&authority, Some(&good), &TLS13, TLS_CHAIN_MAX + 1);
    send_hello(&server, config).await.unwrap_err();
}

#[tokio::test]
async fn connection_stays_while_the_other_side_does_not_accept_the_new_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (Authority::new(), Authority::new());
    let [(server_tls, server), (client_tls, caller)] = connected(&dir, &old).await;
    let peer = peer_of(&server);
    let both = format!("{}{}", old.pem, new.pem);
    new.issue("client", "client").write(dir.path(), "client", &both);
    assert!(client_tls.reload().unwrap());
    let log = Log::default();
    let _recording = log.record();
    while !log.text().contains("can't connect with the new certificates yet") {
        echo(&caller, &peer).await.unwrap();
    }
    old.issue("member", "server").write(dir.path(), "server", &both);
    // After the failed handshake, the server may have read them already.
    server_tls.reload().unwrap();
    echo(&caller, &peer).await.unwrap();
}

#[tokio::test]
async fn incomplete_and_malformed_tls_handshakes_are_closed() {
    let authority = Authority::new();
    let tls = settings(&tls_of(&authority, &authority.issue("member", "server")));
    // Long enough for the good caller at the end, on a busy machine.
    let (handler, server) = serve(TcpSettings { handshake_timeout: Duration::from_secs(1), ..tls }).await;
    let mut first = Vec::new();
    let config = client_config(&authority, None, &TLS13);
    let mut hello = ClientConnection::new(Arc::new(config), member_host()).unwrap();
    hello.write_tls(&mut first).unwrap();
    let starts: [&[u8]; 6] = [b"", &[22], &first[..40], &first, b"GET / HTTP/1.1\r\n\r\n", &[0xff; 3_000]];
    for start in starts {
        let mut stream = TcpStream::connect(server.address().unwrap()).await.unwrap();
        stream.write_all(start).await.unwrap();
        // The connection may also end with a reset.
        let _ = with_timeout(stream.read_to_end(&mut Vec::new())).await;
    }
    let good = caller(client(), settings(&tls_of(&authority, &authority.issue("client", "client"))));
    echo(&good, &peer_of(&server)).await.unwrap();
    assert_eq!(handler.started(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_is_closed_when_the_peers_certificate_expires() {
    let authority = Authority::new();
    let (_script, server) = serve(settings(&tls_of(&authority, &authority.issue("member", "server")))).await;
    let soon = clock::wall_unix_ms() / 1_000 + 3;
    let issued = authority.issue_until("client", "client", soon);
    let expiring = caller(client(), settings(&tls_of(&authority, &issued)));
    echo(&expiring, &peer_of(&server)).await.unwrap();
    let peer = peer_of(&server);
    let pending_call = expiring.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::new(), LONG * 2);
    let lost = with_timeout(async { no_response_reason(pending_call.await) }).await;
    assert!(matches!(lost, NoResponseReason::ConnectionLost { .. }), "{lost:?}");
    let late = clock::wall_unix_ms() / 1_000 - soon;
    assert!(late <= TLS_RECHECK_EVERY.as_secs() + 5, "{late} s");
    let reason = not_sent_reason(echo(&expiring, &peer_of(&server)).await).to_string();
    assert!(reason.contains("this side's certificate has expired"), "{reason}");
}

fn files(dir: &tempfile::TempDir, ca: &str, issued: &Issued, name: &str) -> (Tls, [PathBuf; 3]) {
    let paths = issued.write(dir.path(), name, ca);
    let [ca, cert, key] = paths.clone();
    (Tls::from_files(ca, cert, key), paths)
}

/// A server and a caller with a connection, and their certificate files.
async fn connected(dir: &tempfile::TempDir, authority: &Authority) -> [(Tls, TcpTransport); 2] {
    let [server_tls, client_tls] = [("member", "server"), ("client", "client")].map(|(role, name)| {
        let (tls, _) = files(dir, &authority.pem, &authority.issue(role, name), name);
        tls.load().unwrap();
        tls
    });
    let (_script, server) = serve(settings(&server_tls)).await;
    let caller = caller(client(), settings(&client_tls));
    echo(&caller, &peer_of(&server)).await.unwrap();
    [(server_tls, server), (client_tls, caller)]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authority_is_replaced_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (Authority::new(), Authority::new());
    let [(server_tls, server), (client_tls, caller)] = connected(&dir, &old).await;
    let peer = peer_of(&server);
    // First both sides trust both authorities, then they use new certificates, then they no longer trust the old
    // authority.
    let both = format!("{}{}", old.pem, new.pem);
    let steps = [(&both, &old), (&both, &new), (&new.pem, &new)];
    for (ca, authority) in steps {
        authority.issue("member", "server").write(dir.path(), "server", ca);
        assert!(server_tls.reload().unwrap());
        echo(&caller, &peer).await.unwrap();
        authority.issue("client", "client").write(dir.path(), "client", ca);
        assert!(client_tls.reload().unwrap() && !client_tls.reload().unwrap());
        echo(&caller, &peer).await.unwrap();
    }
    let old_caller = super::tls::caller(client(), settings(&tls_of(&old, &old.issue("client", "client"))));
    assert!(
        not_sent_reason(echo(&old_caller, &peer).await).to_string().contains("not signed by an authority")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_is_closed_when_its_authority_is_no_longer_trusted() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (Authority::new(), Authority::new());
    let both = format!("{}{}", old.pem, new.pem);
    let server_cert = new.issue("member", "server");
    let (server_tls, _) = files(&dir, &both, &server_cert, "server");
    server_tls.load().unwrap();
    let (handler, server) = serve(settings(&server_tls)).await;
    let issued = old.issue("client", "client");
    let client_tls = Tls::from_pem(both.clone(), issued.cert, issued.key);
    client_tls.load().unwrap();
    let caller = caller(client(), settings(&client_tls));
    let peer = peer_of(&server);
    let pending_call = caller.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::new(), LONG * 2);
    let removed = async {
        handler.wait_for_started(1).await;
        server_cert.write(dir.path(), "server", &new.pem);
        assert!(server_tls.reload().unwrap());
    };
    let (pending_call, ()) = with_timeout(async { tokio::join!(pending_call, removed) }).await;
    assert!(matches!(no_response_reason(pending_call), NoResponseReason::ConnectionLost { .. }));
}

#[tokio::test]
async fn old_certificates_stay_in_use_when_the_new_files_are_invalid() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let issued = authority.issue("member", "a");
    let (tls, [ca, cert, key]) = files(&dir, &authority.pem, &issued, "a");
    tls.load().unwrap();
    let before = tls.certificate().unwrap();
    let log = Log::default();
    let _recording = log.record();
    let faults = |tls: &Tls| tls.reload().unwrap_err().faults;
    std::fs::write(&cert, "nonsense").unwrap();
    assert!(matches!(faults(&tls)[..], [TlsFault::Malformed { what: "certificate", .. }]));
    authority.issue("member", "b").write(dir.path(), "a", &authority.pem);
    let fault = faults(&tls).remove(0);
    assert!(
        matches!(fault, TlsFault::WrongIdentity { .. }) && fault.to_string().contains("member b"),
        "{fault}"
    );
    std::fs::write(&key, &issued.key).unwrap();
    assert!(matches!(faults(&tls)[..], [TlsFault::WrongKey { .. }, ..]), "{:?}", faults(&tls));
    authority.issue_expired("member", "a").write(dir.path(), "a", &authority.pem);
    let fault = faults(&tls).remove(0);
    assert!(matches!(fault, TlsFault::Expired { .. }) && fault.to_string().contains("2002"), "{fault}");
    let fault = {
        Authority::new().issue("member", "a").write(dir.path(), "a", &authority.pem);
        faults(&tls).remove(0)
    };
    assert!(matches!(fault, TlsFault::UnknownAuthority { .. }), "{fault}");
    // The warning is logged once, and not at each reload.
    tls.reload_and_log();
    tls.reload_and_log();
    std::fs::remove_file(&ca).unwrap();
    std::fs::remove_file(&key).unwrap();
    assert_eq!(faults(&tls).len(), 2);
    assert_eq!(tls.certificate().unwrap(), before);
    issued.write(dir.path(), "a", &authority.pem);
    assert!(!tls.reload().unwrap(), "the files are those in use again");
    let fresh = authority.issue("member", "a");
    fresh.write(dir.path(), "a", &authority.pem);
    tls.reload_and_log();
    assert_ne!(tls.certificate().unwrap().fingerprint, before.fingerprint);
    assert!(log.text().matches("the old certificates stay in use").count() <= 1, "{}", log.text());
}

#[test]
fn private_key_is_never_printed_and_all_faults_are_reported() {
    let authority = Authority::new();
    let issued = authority.issue("member", "a");
    let tls = Tls::from_pem(authority.pem.clone(), issued.cert.clone(), issued.key.clone());
    tls.load().unwrap();
    let inside = issued.key.lines().nth(1).unwrap();
    assert!(!format!("{tls:?} {:?}", settings(&tls)).contains(inside));
    let wrong = Tls::from_pem("x", issued.key.clone(), issued.cert.clone()).reload().unwrap_err();
    assert_eq!(wrong.faults.len(), 3, "{wrong}");
    assert!(!wrong.to_string().contains(inside), "{wrong}");
    let files = Tls::from_files("/no/ca", "/no/cert", "/no/key").reload().unwrap_err();
    assert_eq!(files.faults.len(), 3, "{files}");
    assert!(
        files.to_string().contains("/no/key") && files.to_string().contains("3 certificates are wrong"),
        "{files}"
    );
}

#[test]
fn certificate_has_the_agents_role_and_name() {
    let authority = Authority::new();
    for name in ["a", "host/17", "größer №", "%41", "a b?#&", &"x".repeat(128)] {
        let name = AgentName::new(name).unwrap();
        for role in Role::ALL {
            let uri = Certificate::uri(role, &name);
            let issued = authority.issue_with("client", "x", |params| {
                params.subject_alt_names = vec![rcgen::SanType::URI(uri.clone().try_into().unwrap())];
            });
            let read = Certificate::read_pem("x", issued.cert.as_bytes()).unwrap().remove(0);
            assert_eq!(read.identity, Some((role, name.clone())), "{uri}");
            assert_eq!(read.fingerprint.len(), 64);
        }
    }
    for uri in [
        "leasehold://member",
        "leasehold://member/",
        "leasehold://observer/a",
        "leasehold://member/%61",
        "leasehold://member/%6",
        "leasehold://member/%c3%a9",
        "leasehold://member/%FF",
        "leasehold://member/a/b",
        "http://member/a",
        "leasehold://Member/a",
    ] {
        let issued = authority.issue_with("client", "x", |params| {
            params.subject_alt_names = vec![rcgen::SanType::URI(uri.try_into().unwrap())];
        });
        let read = Certificate::read_pem("x", issued.cert.as_bytes()).unwrap().remove(0);
        assert_eq!(read.identity, None, "{uri}");
    }
    let until = authority.issue_until("reader", "r", 2_000_000_000);
    let read = Certificate::read_pem("x", until.cert.as_bytes()).unwrap().remove(0);
    assert_eq!(read.expires.timestamp(), 2_000_000_000);
    let ca = Certificate::read_pem("x", authority.pem.as_bytes()).unwrap().remove(0);
    assert!(ca.is_authority && !read.is_authority);
    assert_eq!((ca.identity, ca.expires.timestamp()), (None, 67_090_118_400), "the authority's certificate");
}

#[test]
fn warning_is_logged_before_the_own_certificate_expires() {
    let authority = Authority::new();
    let in_days = |days: u64| {
        let unix = clock::wall_unix_ms() / 1_000 + days * 24 * 60 * 60 + 60;
        tls_of(&authority, &authority.issue_until("member", "a", unix))
    };
    let log = Log::default();
    let _recording = log.record();
    assert!(!in_days(31).warn_if_expiring());
    assert!(in_days(29).warn_if_expiring());
    assert!(log.text().contains("expires soon") && log.text().contains("days=29"), "{}", log.text());

    let intermediate = authority.intermediate(&[clock::wall_unix_ms() / 1_000 + 3_600]);
    let mut issued = intermediate.issue("member", "a");
    issued.cert += &intermediate.pem;
    assert!(tls_of(&authority, &issued).warn_if_expiring());
    assert!(log.text().contains("intermediate certificate expires soon"), "{}", log.text());
}
