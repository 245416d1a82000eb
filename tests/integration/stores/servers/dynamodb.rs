//! DynamoDB with the settings of the AWS SDK: proxies, profiles and credentials.
//!
//! No test may reach AWS or the metadata service of a machine. So a client is either configured in full, or runs in a
//! child process whose whole environment the test sets.

use std::{
    fs,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use aws_sdk_dynamodb::{
    Client,
    config::{BehaviorVersion, Config, Credentials, Region, retry::RetryConfig},
    types::{
        AttributeDefinition, AttributeValue, BillingMode, KeySchemaElement, KeyType, ScalarAttributeType,
    },
};
use leasehold::write_leases::{Access, StoreLease, WriteLease, WriteLeaseProvider as _};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    process::Command,
};

use super::{ALONE, acquire, assert_held, assert_refused, eventually, use_once, variable};

const REGION: &str = "us-east-1";
const TTL: Duration = Duration::from_secs(600);
/// Set in a child process.
const IS_CHILD: &str = "LEASEHOLD_DYNAMODB_CHILD";
const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")];

fn client(server: &str) -> Client {
    let config = Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(REGION))
        .credentials_provider(Credentials::new("test", "test", None, None, "test"))
        .http_client(aws_smithy_http_client::Builder::new().build_http())
        .retry_config(RetryConfig::disabled())
        .endpoint_url(format!("http://{server}"));
    Client::from_conf(config.build())
}

pub(in super::super) fn connect(server: &str, table: &str, name: &str) -> leasehold::Result<StoreLease> {
    StoreLease::dynamodb_with(client(server), table, name)
}

/// Uses the variant that takes all its settings from the environment, and prints the result.
#[tokio::test]
async fn child() {
    if std::env::var_os(IS_CHILD).is_none() {
        return;
    }
    let access = || Access::read_write(WriteLease::DynamoDB { table: "leases".into() }).danger_unfenced();
    let write = async || match access().write().await {
        Err(error) if error.is_retryable() => Err(error),
        answer => Ok(answer),
    };
    let first = match eventually(write).await {
        Ok(guard) => guard,
        Err(error) => return println!("result: {error}"),
    };
    let error = access().write().await.unwrap_err();
    assert!(error.to_string().contains("another writer holds"), "{error}");
    let token = first.token();
    first.close().await.unwrap();
    let second = eventually(write).await.unwrap();
    assert!(second.token() > token);
    second.close().await.unwrap();
    println!("result: granted");
}

/// Runs [`child`] with this home directory, endpoint and further variables, and with no others.
async fn run_child(home: &Path, endpoint: &str, variables: &[(&str, &str)]) -> String {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["stores::servers::dynamodb::child", "--exact", "--nocapture"])
        .env_clear()
        .envs([(IS_CHILD, "1"), ("AWS_EC2_METADATA_DISABLED", "true"), ("AWS_ENDPOINT_URL", endpoint)])
        .envs([("PATH", "/usr/bin:/bin"), ("SSL_CERT_FILE", &variable("CERTIFICATE"))])
        .env("HOME", home)
        .envs(variables.iter().copied())
        .output()
        .await
        .unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    printed.split_once("result: ").unwrap().1.lines().next().unwrap().to_owned()
}

/// The lines of an HTTP request before its body.
async fn read_head(connection: &mut BufReader<TcpStream>) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && connection.read_line(&mut head).await.unwrap() > 0 {}
    head
}

/// A proxy that connects each caller to this server. Returns its URL, and the first line of each request.
async fn start_proxy(server: String) -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, requests) =
        (format!("http://{}", listener.local_addr().unwrap()), Arc::new(Mutex::new(Vec::new())));
    let seen = requests.clone();
    tokio::spawn(async move {
        loop {
            let mut caller = BufReader::new(listener.accept().await.unwrap().0);
            let head = read_head(&mut caller).await;
            seen.lock().unwrap().extend(head.lines().next().map(str::to_owned));
            let mut server = TcpStream::connect(&server).await.unwrap();
            tokio::spawn(async move {
                caller.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                tokio::io::copy_bidirectional(&mut caller, &mut server).await
            });
        }
    });
    (url, requests)
}

#[tokio::test]
async fn client_follows_https_proxy_and_no_proxy() {
    let _alone = ALONE.lock().await;
    let (home, server) = (tempfile::tempdir().unwrap(), variable("DYNAMODB_TLS"));
    let (proxy, requests) = start_proxy(server.clone()).await;
    let run = async |more: &[(&str, &str)]| {
        let variables = [&KEYS[..], &[("AWS_REGION", REGION)], more].concat();
        assert_eq!(run_child(home.path(), &format!("https://{server}"), &variables).await, "granted");
        requests.lock().unwrap().drain(..).next()
    };
    let tunnel = Some(format!("CONNECT {server} HTTP/1.1"));
    assert_eq!(run(&[]).await, None);
    assert_eq!(run(&[("HTTPS_PROXY", &proxy)]).await, tunnel);
    assert_eq!(run(&[("https_proxy", &proxy)]).await, tunnel);
    assert_eq!(run(&[("HTTPS_PROXY", &proxy), ("NO_PROXY", "127.0.0.1")]).await, None);
}

#[tokio::test]
async fn credential_process_runs_once_even_if_it_is_slower_than_a_request() {
    let _alone = ALONE.lock().await;
    let home = tempfile::tempdir().unwrap();
    let script = r#"echo started >>"$HOME/starts"; sleep 6
        echo '{"Version": 1, "AccessKeyId": "test", "SecretAccessKey": "test"}'"#;
    fs::write(home.path().join("credentials.sh"), script).unwrap();
    fs::create_dir(home.path().join(".aws")).unwrap();
    let profile = format!(
        "[default]\nregion = {REGION}\ncredential_process = sh {}/credentials.sh\n",
        home.path().display()
    );
    fs::write(home.path().join(".aws/config"), profile).unwrap();
    assert_eq!(run_child(home.path(), &format!("http://{}", variable("DYNAMODB")), &[]).await, "granted");
    assert_eq!(fs::read_to_string(home.path().join("starts")).unwrap(), "started\n");
}

/// A container's source of credentials. Its first ones have almost expired, and its second answer is a failure. Returns its
/// URL, and the number of its answers.
async fn start_credential_source() -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let answers = Arc::new(AtomicUsize::new(0));
    let counted = answers.clone();
    tokio::spawn(async move {
        loop {
            let mut caller = BufReader::new(listener.accept().await.unwrap().0);
            read_head(&mut caller).await;

            let (status, seconds) = match counted.fetch_add(1, Ordering::Relaxed) {
                0 => (200, 5),
                1 => (404, 0),
                _ => (200, 3_600),
            };
            let expiry = (chrono::Utc::now() + Duration::from_secs(seconds)).format("%FT%TZ").to_string();
            let body = serde_json::json!({
                "AccessKeyId": "test", "SecretAccessKey": "test", "Token": "test", "Expiration": expiry,
            });
            let answer = format!("HTTP/1.1 {status} -\r\nConnection: close\r\n\r\n{body}");
            caller.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    (url, answers)
}

#[tokio::test]
async fn failed_refresh_of_credentials_is_repeated_without_a_pause() {
    let _alone = ALONE.lock().await;
    let (home, endpoint) = (tempfile::tempdir().unwrap(), format!("http://{}", variable("DYNAMODB")));
    let (source, answers) = start_credential_source().await;
    let variables = [("AWS_REGION", REGION), ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &source)];
    assert_eq!(run_child(home.path(), &endpoint, &variables).await, "granted");
    assert_eq!(answers.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn incomplete_environment_is_not_retryable() {
    let _alone = ALONE.lock().await;
    let (home, endpoint) = (tempfile::tempdir().unwrap(), format!("http://{}", variable("DYNAMODB")));
    let error = run_child(home.path(), &endpoint, &KEYS).await;
    assert!(error.contains("set AWS_REGION"), "{error}");
    let error = run_child(home.path(), &endpoint, &[("AWS_REGION", REGION)]).await;
    assert!(error.contains("set AWS_ACCESS_KEY_ID"), "{error}");

    let stranger = home.path().join("stranger.pem");
    fs::write(&stranger, rcgen::generate_simple_self_signed([]).unwrap().cert.pem()).unwrap();
    let variables = [KEYS[0], KEYS[1], ("AWS_REGION", REGION), ("SSL_CERT_FILE", stranger.to_str().unwrap())];
    let error = run_child(home.path(), &format!("https://{}", variable("DYNAMODB_TLS")), &variables).await;
    assert!(error.contains("invalid peer certificate"), "{error}");
}

#[tokio::test]
async fn missing_or_unsuitable_table_is_not_retryable() {
    let _alone = ALONE.lock().await;
    let (server, name) = (variable("DYNAMODB"), format!("test-{}", rand::random::<u32>()));
    let lease = |table: &str, name: &str| connect(&server, table, name).unwrap().ttl(TTL);
    assert_refused(&lease(&name, "a"), &format!("must have the table {name:?}")).await;

    let key = KeySchemaElement::builder().attribute_name("id").key_type(KeyType::Hash);
    let attribute =
        AttributeDefinition::builder().attribute_name("id").attribute_type(ScalarAttributeType::S);
    let create = client(&server).create_table().table_name(&name).billing_mode(BillingMode::PayPerRequest);
    create
        .key_schema(key.build().unwrap())
        .attribute_definitions(attribute.build().unwrap())
        .send()
        .await
        .unwrap();
    assert_refused(&lease(&name, "a"), "partition key `name`").await;

    let put = client(&server).put_item().table_name("leases").item("name", AttributeValue::S(name.clone()));
    put.send().await.unwrap();
    assert_refused(&lease("leases", &name), "is no lease").await;

    let suitable = || lease("leases", &format!("{name}-free"));
    use_once(&suitable()).await;
    let _held = acquire(&suitable()).await;
    assert_held(&suitable()).await;
}

/// Moto neither checks keys nor throttles, so a server of this test gives DynamoDB's answers.
#[tokio::test]
async fn wrong_keys_are_not_retryable_but_throttling_is() {
    for (status, code, is_retryable) in [
        (400, "UnrecognizedClientException", false),
        (400, "InvalidSignatureException", false),
        (400, "AccessDeniedException", false),
        (400, "ExpiredTokenException", true),
        (400, "ProvisionedThroughputExceededException", true),
        (400, "ThrottlingException", true),
        (500, "InternalServerError", true),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let lease = connect(&listener.local_addr().unwrap().to_string(), "leases", "a").unwrap().ttl(TTL);
        tokio::spawn(async move {
            loop {
                let mut caller = BufReader::new(listener.accept().await.unwrap().0);
                read_head(&mut caller).await;
                let body = format!(r#"{{"__type": "com.amazon.coral.service#{code}", "message": "no"}}"#);
                let head =
                    format!("HTTP/1.1 {status} No\r\nConnection: close\r\nContent-Length: {}", body.len());
                caller.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
                let _ = caller.read_to_end(&mut Vec::new()).await;
            }
        });
        let error = lease.acquire().await.unwrap_err();
        assert!(error.is_retryable() == is_retryable && error.to_string().contains(code), "{error}");
    }
}
