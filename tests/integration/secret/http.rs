//! The HTTP port of an agent with a secret: for probes, port-forwards, browsers and programs.

#![allow(deprecated, reason = "ring lacks post-quantum algorithms, but aws-lc-rs is much larger")]

use std::{net::SocketAddr, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use leasehold::{
    http::HttpApi,
    security::{Certificate, Secret},
};
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{ring, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject as _},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{TIMEOUT, start_cluster};

const TOKEN: &str = "0123456789:abcdef";

/// Listens on all addresses until the runtime ends. Returns the port.
async fn listen(api: HttpApi) -> u16 {
    let listener = api.listen("0.0.0.0:0").await.unwrap();
    let port = listener.address().port();
    tokio::spawn(listener.run());
    port
}

async fn plain(from: &str, to: &str, port: u16) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::new(from.parse().unwrap(), 0)).unwrap();
    socket.connect(SocketAddr::new(to.parse().unwrap(), port)).await.unwrap()
}

async fn encrypted(stream: TcpStream, verifier: Arc<dyn ServerCertVerifier>) -> TlsStream<TcpStream> {
    let builder = ClientConfig::builder_with_provider(ring::default_provider().into());
    let builder = builder.with_safe_default_protocol_versions().unwrap().dangerous();
    let config = builder.with_custom_certificate_verifier(verifier).with_no_client_auth();
    let name = ServerName::try_from(Certificate::MEMBER_HOST).unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap()
}

/// Asserts the status of the answer, and returns all of it.
async fn send(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
    headers: &str,
    status: u16,
) -> String {
    let host = if headers.contains("Host:") { "" } else { "Host: localhost:54321\r\n" };
    let message = format!("{request} HTTP/1.1\r\n{host}{headers}Connection: close\r\n\r\n");
    stream.write_all(message.as_bytes()).await.unwrap();
    let mut answer = String::new();
    let _ = tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut answer)).await.unwrap();
    assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{request} {headers}: {answer}");
    answer
}

/// As `curl --cacert`.
fn verifier_of(secret: &Secret) -> Arc<WebPkiServerVerifier> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(secret.authority().unwrap().as_bytes()).unwrap()).unwrap();
    WebPkiServerVerifier::builder_with_provider(roots.into(), ring::default_provider().into())
        .build()
        .unwrap()
}

/// A browser whose user has accepted the warning. It knows no Ed25519.
#[derive(Debug)]
struct Browser;

impl ServerCertVerifier for Browser {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        const ED25519_OID: &[u8] = &[0x06, 0x03, 0x2b, 0x65, 0x70];
        assert!(!certificate.windows(ED25519_OID.len()).any(|bytes| bytes == ED25519_OID));
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        panic!("TLS 1.2")
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = ring::default_provider().signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256, SignatureScheme::RSA_PSS_SHA256]
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_forward_needs_no_tls_and_only_its_metrics_need_no_token() {
    let secret = Secret::generate();
    let cluster = start_cluster(1, |_, builder| builder.secret(secret.clone())).await;
    let port = listen(HttpApi::new(&cluster.agents[0]).token(TOKEN).metrics(String::new)).await;
    let forwarded = || plain("127.0.0.1", "127.0.0.1", port);
    assert!(send(forwarded().await, "GET /", "", 401).await.contains("www-authenticate: Basic"));
    send(forwarded().await, "GET /v1/leases", "", 401).await;
    send(forwarded().await, "GET /v1/leases", &format!("Authorization: Bearer {TOKEN}\r\n"), 200).await;
    send(forwarded().await, "GET /metrics", "Origin: http://localhost:54321\r\n", 200).await;
    send(forwarded().await, "GET /metrics", "Host: other.example\r\n", 403).await;
    send(forwarded().await, "POST /v1/acquire", "", 401).await;

    // Only Linux has these addresses, which stand for other machines.
    let others: &[_] = if cfg!(target_os = "linux") {
        &[("127.0.0.6", "127.0.0.1"), ("127.0.0.1", "127.0.0.2")]
    } else {
        &[]
    };
    for (from, to) in others {
        assert!(send(plain(from, to, port).await, "GET /", "", 400).await.contains("https://"));
        let other = async || encrypted(plain(from, to, port).await, verifier_of(&secret)).await;
        send(other().await, "GET /livez", "Host: pod.example\r\n", 200).await;
        send(other().await, "GET /v1/leases", "", 401).await;
        send(other().await, "GET /metrics", "", 401).await;
        send(other().await, "GET /v1/leases", &format!("Authorization: Bearer {TOKEN}\r\n"), 200).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browser_asks_for_the_token_and_only_reads_with_it() {
    let cluster = start_cluster(1, |_, builder| builder.secret(Secret::generate())).await;
    let port = listen(HttpApi::new(&cluster.agents[0]).token(TOKEN)).await;
    let browser = async || encrypted(plain("127.0.0.1", "127.0.0.1", port).await, Arc::new(Browser)).await;
    let password = |text: &str| format!("Authorization: Basic {}\r\n", STANDARD.encode(format!("me:{text}")));
    assert!(send(browser().await, "GET /", "", 401).await.contains("www-authenticate: Basic"));
    assert!(send(browser().await, "GET /", &password("wrong"), 401).await.contains("let the proxy replace"));
    send(browser().await, "GET /", &password(TOKEN), 200).await;
    send(browser().await, "GET /v1/leases", &password(TOKEN), 200).await;
    send(browser().await, "POST /v1/acquire", &password(TOKEN), 401).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_of_an_agent_is_valid_whatever_a_clock_says() {
    let secret = Secret::generate();
    let cluster = start_cluster(1, |_, builder| builder.secret(secret.clone())).await;
    let port = listen(HttpApi::new(&cluster.agents[0])).await;
    let stream = encrypted(plain("127.0.0.1", "127.0.0.1", port).await, verifier_of(&secret)).await;
    let certificate = &stream.get_ref().1.peer_certificates().unwrap()[0];
    let name = ServerName::try_from(Certificate::MEMBER_HOST).unwrap();
    for years in [0, 8_000] {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(years * 365 * 24 * 60 * 60));
        verifier_of(&secret).verify_server_cert(certificate, &[], &name, &[], now).unwrap();
    }
    cluster.stop().await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_keep_plaintext_while_the_cluster_moves_to_a_secret() {
    let cluster = start_cluster(1, |_, builder| builder.secret(Secret::generate()).danger_plaintext()).await;
    let port = listen(HttpApi::new(&cluster.agents[0]).token(TOKEN).danger_plaintext()).await;
    let other = || plain("127.0.0.6", "127.0.0.2", port);
    send(other().await, "GET /v1/leases", "", 401).await;
    send(other().await, "GET /v1/leases", &format!("Authorization: Bearer {TOKEN}\r\n"), 200).await;
    cluster.stop().await;
}
