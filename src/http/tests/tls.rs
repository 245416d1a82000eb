//! On addresses that other machines can reach, the port has TLS, and a certificate or a token decides what a caller may do.

#![allow(deprecated, reason = "ring lacks post-quantum algorithms, but aws-lc-rs is much larger")]

use std::{net::SocketAddr, time::Duration};

use rustls::{
    ClientConfig, RootCertStore,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::*;
use crate::{
    testing::certificates::{Authority, Issued},
    transport::{Certificate, Tls},
    types::{LeasePermissions, Permissions, Role},
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Connects as `curl --cacert ca.crt` does, with or without a certificate.
async fn connect(
    address: SocketAddr,
    authority: &Authority,
    issued: Option<&Issued>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.pem.as_bytes()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(ring::default_provider().into());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = match issued {
        None => builder.with_no_client_auth(),
        Some(issued) => {
            let chain = vec![CertificateDer::from_pem_slice(issued.cert.as_bytes()).unwrap()];
            let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap();
            builder.with_client_auth_cert(chain, key).unwrap()
        }
    };
    let name = ServerName::try_from(Certificate::MEMBER_HOST).unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, TcpStream::connect(address).await?).await
}

/// Sends a request, and returns the status and the rest of the answer.
async fn send(stream: &mut TlsStream<TcpStream>, request: &str) -> std::io::Result<(u16, String)> {
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    let read = runtime::timeout(TIMEOUT, stream.read_to_string(&mut answer)).await.unwrap();
    match answer.split(' ').nth(1).map(str::parse) {
        Some(Ok(status)) => Ok((status, answer)),
        _ => Err(read.err().unwrap_or_else(|| std::io::ErrorKind::UnexpectedEof.into())),
    }
}

fn acquire(name: &str, agent: &str, lease_id: &str) -> String {
    let body = format!(r#"{{"name": "{name}", "agent": "{agent}", "lease_id": "{lease_id}"}}"#);
    format!(
        "POST /v1/acquire HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {}\r\n{{}}\r\n{body}",
        body.len()
    )
}

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{{}}\r\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_or_token_decides_what_another_machine_may_do() {
    let authority = Authority::new();
    let member = authority.issue("member", "agent-a");
    let leases = LeasePermissions { acquire: vec!["orders/*".parse().unwrap()], ..Default::default() };
    let permissions = Permissions::default()
        .certificate(Role::Client, "billing".parse().unwrap(), leases.clone())
        .token("deploy", TOKEN, leases);
    let agent = Agent::builder("agent-a").listen("127.0.0.1:7101").founders(["127.0.0.1:7101"]);
    let agent = agent
        .network(&InProcessNetwork::new(1))
        .tls(Tls::from_pem(authority.pem.clone(), member.cert, member.key))
        .permissions(permissions)
        .start()
        .await
        .unwrap();
    let listener = HttpApi::new(&agent).listen("0.0.0.0:0").await.unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], listener.address().port()));
    let tasks = runtime::Tasks::new();
    tasks.spawn(async { match listener.run().await {} });

    let [billing, other, reader] = [("client", "billing"), ("client", "other"), ("reader", "monitor")]
        .map(|(role, name)| authority.issue(role, name));
    let bearer = format!("Authorization: Bearer {TOKEN}\r\n");
    let ids = ["0123456789abcdef0123456789abcdef", "1123456789abcdef0123456789abcdef"];
    for (what, issued, header, request, expected) in [
        ("a probe", None, "", get("/readyz"), 200),
        ("nobody", None, "", get("/v1/status"), 401),
        ("a reader", Some(&reader), "", get("/v1/leases"), 200),
        ("a reader", Some(&reader), "", acquire("orders/1", "monitor", ids[0]), 403),
        ("a client", Some(&billing), "", acquire("orders/1", "billing", ids[0]), 200),
        ("another name", Some(&billing), "", acquire("orders/2", "other", ids[1]), 403),
        ("another lease", Some(&billing), "", acquire("invoices/1", "billing", ids[1]), 403),
        ("all leases", Some(&billing), "", get("/v1/leases"), 403),
        ("its leases", Some(&billing), "", get("/v1/leases?prefix=orders/"), 200),
        ("all jobs", Some(&billing), "", get("/v1/jobs"), 403),
        ("its jobs", Some(&billing), "", get("/v1/jobs?prefix=orders/"), 200),
        ("another watch", Some(&billing), "", get("/v1/watch?name=invoices"), 403),
        ("a token", None, &*bearer, acquire("orders/3", "shell", ids[1]), 200),
        ("a token", None, &*bearer, get("/v1/holder?name=invoices"), 403),
        ("a wrong token", Some(&reader), "Authorization: Bearer x\r\n", get("/v1/status"), 401),
    ] {
        let mut stream = connect(address, &authority, issued).await.unwrap();
        let (status, answer) = send(&mut stream, &request.replace("{}", header)).await.unwrap();
        assert_eq!(status, expected, "{what}: {answer}");
    }

    // A client that is not listed, a certificate of another authority, and a caller without TLS.
    let mut stream = connect(address, &authority, Some(&other)).await.unwrap();
    assert!(send(&mut stream, &get("/livez").replace("{}", "")).await.is_err());
    let foreign = Authority::new().issue("client", "billing");
    let answer = match connect(address, &authority, Some(&foreign)).await {
        Ok(mut stream) => send(&mut stream, &get("/livez").replace("{}", "")).await.map(drop),
        Err(error) => Err(error),
    };
    assert!(answer.is_err());
    let mut plain = TcpStream::connect(address).await.unwrap();
    plain.write_all(get("/livez").replace("{}", "").as_bytes()).await.unwrap();
    let mut answer = String::new();
    plain.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("https://"), "{answer}");

    // Open connections end when their caller loses its permissions.
    let watch = "GET /v1/watch?prefix=orders/ HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{}\r\n";
    let mut watches = Vec::new();
    for (issued, header) in [(Some(&billing), ""), (None, &*bearer)] {
        let mut stream = connect(address, &authority, issued).await.unwrap();
        stream.write_all(watch.replace("{}", header).as_bytes()).await.unwrap();
        let mut first = [0; 12];
        stream.read_exact(&mut first).await.unwrap();
        assert_eq!(&first, b"HTTP/1.1 200");
        watches.push(stream);
    }
    assert!(agent.set_permissions(Permissions::default().only_listed(Role::Client)).unwrap());
    for mut stream in watches {
        let ended = runtime::timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await;
        assert!(ended.is_ok(), "a watch continues without a permission");
    }
    tasks.stop();
    agent.shutdown().await;
}
