//! A client reads the file of its ticket again, and names a ticket that has expired.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use leasehold::{
    Client,
    security::{Role, Secret, Ticket},
};
use tempfile::TempDir;

use crate::cluster::fixture::Cluster;

const TIMEOUT: Duration = Duration::from_secs(120);
const SHORT: Duration = Duration::from_secs(2);

/// Writes tickets for one agent to a file.
struct Issuer {
    address: String,
    secret: Secret,
    dir: TempDir,
}

async fn start_cluster() -> (Cluster, Issuer) {
    let secret = Secret::generate();
    let cluster = Cluster::new_durable(1)
        .with_ttl(TIMEOUT)
        .start_with(|_, builder| builder.secret(secret.clone()))
        .await;
    let issuer = Issuer { address: cluster.addresses[0].clone(), secret, dir: tempfile::tempdir().unwrap() };
    (cluster, issuer)
}

impl Issuer {
    fn file(&self) -> PathBuf {
        self.dir.path().join("ticket")
    }

    fn issue(&self, name: &str, role: Role, valid_for: Duration) {
        let ticket = self.secret.ticket(name, role, [&self.address], valid_for).unwrap();
        replace(&self.file(), ticket.reveal());
    }

    /// On a busy machine, the ticket may expire before the client has connected.
    async fn client_with_short_ticket(&self) -> Client {
        until("a client connects", async || {
            self.issue("service", Role::Client, SHORT);
            Client::from_ticket(Ticket::from_file(self.file()).unwrap()).connect().await.ok()
        })
        .await
    }
}

fn replace(path: &Path, content: impl AsRef<[u8]>) {
    std::fs::write(path.with_extension("new"), content).unwrap();
    std::fs::rename(path.with_extension("new"), path).unwrap();
}

async fn until<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(began.elapsed() < TIMEOUT, "timeout: {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn expired_ticket_is_named_until_its_file_has_a_new_one_for_the_same_client() {
    let (cluster, issuer) = start_cluster().await;
    let client = issuer.client_with_short_ticket().await;
    issuer.issue("another", Role::Client, TIMEOUT);
    let refusal = until("the agent refuses the ticket", async || {
        let error = client.status_of(&issuer.address).await.err()?.to_string();
        error.contains("the ticket of service has expired").then_some(error)
    })
    .await;
    assert!(refusal.contains(issuer.file().to_str().unwrap()), "{refusal}");
    assert!(refusal.contains(&client.expired_credentials().unwrap()), "{refusal}");

    issuer.issue("service", Role::Client, TIMEOUT);
    until("the client has the new ticket", async || client.status_of(&issuer.address).await.ok()).await;
    assert_eq!(client.expired_credentials(), None);
    client.acquire("orders").await.unwrap().release().await.unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn client_starts_with_the_present_ticket_of_the_file_unless_that_is_unusable() {
    let (cluster, issuer) = start_cluster().await;
    let connect =
        async |ticket: &Ticket| Client::from_ticket(ticket.clone()).connect_within(TIMEOUT).connect().await;
    let foreign = Secret::generate().ticket("service", Role::Client, &cluster.addresses, TIMEOUT);
    replace(&issuer.file(), foreign.unwrap().reveal());
    let old = Ticket::from_file(issuer.file()).unwrap();
    assert!(connect(&old).await.is_err());
    issuer.issue("service", Role::Client, TIMEOUT);
    connect(&old).await.unwrap().close().await;

    let good = Ticket::from_file(issuer.file()).unwrap();
    let spoil: [&dyn Fn(); 3] = [
        &|| replace(&issuer.file(), &good.reveal()[..100]),
        &|| issuer.issue("service", Role::Reader, TIMEOUT),
        &|| std::fs::remove_file(issuer.file()).unwrap(),
    ];
    for spoil in spoil {
        spoil();
        let client = connect(&good).await.unwrap();
        client.acquire("orders").await.unwrap().release().await.unwrap();
    }
    cluster.stop().await;
}

#[test]
fn ticket_file_may_be_in_utf_16_and_no_error_shows_a_ticket() {
    let dir = tempfile::tempdir().unwrap();
    let text = Secret::generate().ticket("service", Role::Client, ["app:7100"], TIMEOUT).unwrap().reveal();
    let file = dir.path().join("ticket");
    replace(
        &file,
        format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
    );
    assert_eq!(Ticket::from_file(file).unwrap().reveal(), text);

    let error = Ticket::from_file(&text).unwrap_err().to_string();
    assert!(error.contains("the path of a file") && !error.contains(&text[text.len() - 20..]), "{error}");
    let error = Ticket::from_file(dir.path()).unwrap_err().to_string();
    assert!(error.contains("ticket") && error.contains("directory"), "{error}");
}
