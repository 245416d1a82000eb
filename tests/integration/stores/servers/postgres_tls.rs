//! PostgreSQL's settings for TLS, with certificates from openssl.

use std::{fs, process::Command};

use leasehold::{
    Error,
    errors::StoreError,
    write_leases::{StoreLease, WriteLeaseProvider as _},
};

use super::{
    acquire, assert_refused,
    certificates::{EC_KEY, HOST, SIGNED, certify},
    eventually,
    own_server::{OwnServer, Port},
    postgres::{TTL, connect, without_root},
    use_once, variable,
};

/// Roles other than `test` need TLS, and a password or a certificate.
const ACCESS: &str = "host all test 127.0.0.1/32 trust
    hostssl all certified 127.0.0.1/32 cert
    hostssl all trusted 127.0.0.1/32 trust
    hostssl all all 127.0.0.1/32 scram-sha-256";

/// A server whose certificate is signed by `ca.crt` in its folder.
pub(super) async fn start(arguments: &[&str]) -> OwnServer {
    let (folder, port, bin) = (tempfile::tempdir().unwrap(), Port::reserve(), variable("POSTGRES_BIN"));
    certify(folder.path(), "ca", EC_KEY);
    certify(folder.path(), "server", &format!("{EC_KEY} {SIGNED} {HOST}"));
    fs::write(folder.path().join("access"), ACCESS).unwrap();
    let mut initdb = without_root(&format!("{bin}/initdb"), folder.path());
    let output =
        initdb.args(["-D", "data", "-U", "test", "--no-sync"]).current_dir(folder.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut command = without_root(&format!("{bin}/postgres"), folder.path());
    command.args(["-D", "data", "-l", "-F", "-k", "", "-h", "127.0.0.1", "-p", &port.number.to_string()]);
    for (setting, file) in [
        ("hba_file", "access"),
        ("ssl_cert_file", "server.crt"),
        ("ssl_key_file", "server.key"),
        ("ssl_ca_file", "ca.crt"),
    ] {
        command.arg(format!("--{setting}={}", folder.path().join(file).display()));
    }
    let server = OwnServer::start(command.args(arguments), folder, port).await;
    let roles = "CREATE ROLE app SUPERUSER LOGIN PASSWORD 'se?cret'; CREATE ROLE certified SUPERUSER LOGIN;
        CREATE ROLE trusted SUPERUSER LOGIN";
    connect(&format!("postgresql://test@{}/postgres", server.address()))
        .await
        .batch_execute(roles)
        .await
        .unwrap();
    server
}

/// A lease with these settings, in which `FOLDER` stands for the folder of the server.
fn lease(server: &OwnServer, settings: &str) -> StoreLease {
    let settings = settings.replace("FOLDER", server.folder.path().to_str().unwrap());
    let config = format!("port={} user=app password=se?cret dbname=postgres {settings}", server.port.number);
    StoreLease::postgres(&config, "a").unwrap().ttl(TTL)
}

/// Lets the server read its files again, and waits until it presents the new certificate.
async fn reload(server: &OwnServer) {
    server.signal("-HUP");
    let certificate = fs::read_to_string(server.folder.path().join("server.crt")).unwrap();
    eventually(async || {
        let arguments = ["s_client", "-starttls", "postgres", "-connect", &server.address()];
        let output = Command::new("openssl").args(arguments).output().unwrap();
        let is_presented = String::from_utf8_lossy(&output.stdout).contains(certificate.trim());
        is_presented.then_some(()).ok_or("the server has its old certificate")
    })
    .await;
}

#[tokio::test]
async fn each_mode_verifies_what_it_promises() {
    let server = start(&[]).await;
    let folder = server.folder.path();
    certify(folder, "stranger", EC_KEY);
    certify(folder, "certified", &format!("{EC_KEY} {SIGNED}"));
    let authority = fs::read_to_string(folder.join("ca.crt")).unwrap();
    fs::write(folder.join("it's mine.crt"), format!("\u{feff}{}", authority.replace('\n', "\r\n"))).unwrap();
    let (right_host, other_host) = ("host=127.0.0.1", "host=other.invalid hostaddr=127.0.0.1");

    for mode in ["allow", "prefer", "require", "verify-ca", "verify-full"] {
        use_once(&lease(&server, &format!("{right_host} sslmode={mode} sslrootcert=FOLDER/ca.crt"))).await;
        let stranger =
            lease(&server, &format!("{right_host} sslmode={mode} sslrootcert=FOLDER/stranger.crt"));
        assert_refused(&stranger, "UnknownIssuer").await;
        let elsewhere = lease(&server, &format!("{other_host} sslmode={mode} sslrootcert=FOLDER/ca.crt"));
        match mode {
            "verify-full" => _ = assert_refused(&elsewhere, "not valid for name").await,
            _ => _ = use_once(&elsewhere).await,
        }
    }
    for of_system in
        ["sslmode=verify-full", "sslmode=verify-ca", "sslrootcert=system", "channel_binding=require"]
    {
        assert_refused(&lease(&server, &format!("{right_host} {of_system}")), "UnknownIssuer").await;
    }
    assert_refused(&lease(&server, right_host), "pg_hba.conf").await;

    use_once(&lease(
        &server,
        r"hostaddr=127.0.0.1 sslmode = 'verify-full' sslrootcert= 'FOLDER/it\'s mine.crt'",
    ))
    .await;
    let url = format!(
        " postgresql://app:se?cret@{}/postgres?sslmode=verify-full&application_name=a&sslrootcert={}%2Fit's%20mine.crt\n",
        server.address(),
        folder.display()
    );
    use_once(&StoreLease::postgres(&url, "a").unwrap().ttl(TTL)).await;

    let verified = format!("{right_host} sslmode=verify-full sslrootcert=FOLDER/ca.crt");
    assert_refused(
        &lease(&server, &format!("{verified} user=trusted channel_binding=require")),
        "scram-sha-256",
    )
    .await;
    assert_refused(&lease(&server, &format!("{verified} user=certified")), "client certificate").await;
    let certified =
        format!("{verified} user=certified sslcert=FOLDER/certified.crt sslkey=FOLDER/certified.key");
    let _held = acquire(&lease(&server, &certified)).await;
}

#[tokio::test]
async fn channel_binding_works_with_each_signature_and_with_a_self_signed_certificate() {
    let server = start(&[]).await;
    let folder = server.folder.path();
    let lease = |root: &str| {
        let settings =
            format!("host=127.0.0.1 sslmode=verify-full channel_binding=require sslrootcert=FOLDER/{root}");
        lease(&server, &settings)
    };
    use_once(&lease("ca.crt")).await;
    for key in [EC_KEY, "-newkey rsa:2048"] {
        for hash in ["-sha256", "-sha384", "-sha512"] {
            certify(folder, "server", &format!("{key} {hash} {HOST} -addext basicConstraints=CA:TRUE"));
            reload(&server).await;
            use_once(&lease("server.crt")).await;
        }
    }
    assert_refused(&lease("ca.crt"), "invalid peer certificate").await;

    // Trusting the certificate itself doesn't make it valid for ever.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut expired = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    expired.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    expired.not_after = rcgen::date_time_ymd(2000, 1, 1);
    fs::write(folder.join("server.crt"), expired.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(folder.join("server.key"), key.serialize_pem()).unwrap();
    reload(&server).await;
    assert_refused(&lease("server.crt"), "expired").await;
}

#[tokio::test]
async fn new_connection_gets_renewed_files_or_else_the_last_usable_ones() {
    let server = start(&[]).await;
    let folder = server.folder.path();
    // The server doesn't accept this one.
    certify(folder, "certified", EC_KEY);
    let files = "sslrootcert=FOLDER/ca.crt sslcert=FOLDER/certified.crt sslkey=FOLDER/certified.key";
    let lease = lease(&server, &format!("host=127.0.0.1 sslmode=verify-full user=certified {files}"));
    assert_refused(&lease, "").await;
    certify(folder, "certified", &format!("{EC_KEY} {SIGNED}"));
    let guard = eventually(async || lease.acquire().await).await;

    // The next renewal is half done when the connection breaks.
    fs::copy(folder.join("server.crt"), folder.join("certified.crt")).unwrap();
    let admin = connect(&format!("postgresql://test@{}/postgres", server.address())).await;
    let end = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'certified'";
    assert!(!admin.query(end, &[]).await.unwrap().is_empty());
    lease.heartbeat(&guard).await.unwrap();
}

#[tokio::test]
async fn server_with_only_tls_1_2_is_accepted() {
    let server = start(&["--ssl_max_protocol_version=TLSv1.2"]).await;
    use_once(&lease(
        &server,
        "host=127.0.0.1 sslmode=verify-full channel_binding=require sslrootcert=FOLDER/ca.crt",
    ))
    .await;
}

#[test]
fn invalid_settings_and_files_are_named_at_once() {
    let folder = tempfile::tempdir().unwrap();
    certify(folder.path(), "ca", EC_KEY);
    certify(folder.path(), "other", &format!("{EC_KEY} {SIGNED}"));
    fs::File::create(folder.path().join("huge")).unwrap().set_len(1024 * 1024 + 1).unwrap();
    for (settings, cause) in [
        ("sslmode=verify_full", "sslmode must be"),
        ("sslmode=''", "sslmode must be"),
        ("sslmode=disable channel_binding=require", "need TLS"),
        ("sslrootcert='FOLDER/ca.crt", "unterminated"),
        ("sslmode=require unknown=1", "unknown option"),
        ("sslrootcert=FOLDER/missing", "can't read sslrootcert"),
        ("sslrootcert=FOLDER", "not a regular file"),
        ("sslrootcert=FOLDER/huge", "more than 1048576 bytes"),
        ("sslrootcert=FOLDER/ca.key", "contains no certificate"),
        ("sslcert=FOLDER/other.crt", "both sslcert and sslkey"),
        ("sslcert=FOLDER/other.crt sslkey=FOLDER/other.crt", "contains no private key"),
        ("sslcert=FOLDER/other.crt sslkey=FOLDER/ca.key", "can't be used together"),
    ] {
        let settings = settings.replace("FOLDER", folder.path().to_str().unwrap());
        let error =
            StoreLease::postgres(&format!("host=127.0.0.1 password=secret {settings}"), "a").unwrap_err();
        assert!(matches!(error, Error::Store(StoreError::Configuration { .. })), "{error}");
        assert!(
            error.to_string().contains(cause) && !error.to_string().contains("secret"),
            "{settings}: {error}"
        );
    }
}
