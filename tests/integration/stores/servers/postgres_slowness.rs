//! PostgreSQL while commits and locks wait, and with hosts that are frozen or read-only.

use std::{net::TcpListener, time::Duration};

use leasehold::write_leases::{StoreLease, WriteLeaseProvider as _};
use tokio_postgres::Client;

use super::{
    acquire, assert_held, eventually,
    own_server::OwnServer,
    postgres::{TTL, connect, values},
    postgres_tls::start,
    use_once,
};

const WRITERS: usize = 3;

fn lease(addresses: &str, name: &str, ttl: Duration) -> StoreLease {
    let url = format!("postgresql://test@{addresses}/postgres?application_name={name}");
    StoreLease::postgres(&url, name).unwrap().ttl(ttl)
}

async fn admin(server: &OwnServer) -> Client {
    connect(&format!("postgresql://test@{}/postgres", server.address())).await
}

/// Lets writers fail several times, and checks that the server is left with a connection for each, and one more.
async fn assert_few_connections(server: &OwnServer, name: &str) {
    let writers = [(); WRITERS].map(|()| lease(&server.address(), name, Duration::from_secs(1)));
    let attempts = writers.iter().map(async |writer| {
        for _ in 0..4 {
            assert!(writer.acquire().await.unwrap_err().is_retryable());
        }
    });
    futures_util::future::join_all(attempts).await;
    let (admin, count) = (
        admin(server).await,
        format!("SELECT count(*) FROM pg_stat_activity WHERE application_name = '{name}'"),
    );
    eventually(async || {
        let count: usize = values(&admin, &count).await[0].parse().unwrap();
        if count <= WRITERS + 1 { Ok(()) } else { Err(format!("{count} connections")) }
    })
    .await;
}

async fn require_standby(admin: &Client, names: &str) {
    admin.batch_execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'")).await.unwrap();
    admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
}

#[tokio::test]
async fn writers_keep_few_connections_while_the_synchronous_standby_is_down() {
    let server = start(&[]).await;
    let (admin, address) = (admin(&server).await, server.address());
    let _held = acquire(&lease(&address, "held", TTL)).await;
    require_standby(&admin, "standby").await;
    // The setting takes effect a little later.
    eventually(async || {
        let _ = lease(&address, &format!("probe{}", rand::random::<u32>()), Duration::from_secs(2))
            .acquire()
            .await;
        let waiting = values(&admin, "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'").await;
        waiting.first().cloned().ok_or("no commit waits")
    })
    .await;

    assert_few_connections(&server, "free").await;
    // A refusal needs no commit.
    assert_held(&lease(&address, "held", Duration::from_secs(10))).await;
    require_standby(&admin, "").await;
    use_once(&lease(&address, "free", TTL)).await;
}

#[tokio::test]
async fn writers_keep_few_connections_while_an_administrator_locks_the_row_or_the_table() {
    let server = start(&[]).await;
    let admin = admin(&server).await;
    for (name, lock) in [("row", "SELECT FROM leasehold_leases FOR UPDATE"), ("all", "LOCK leasehold_leases")]
    {
        use_once(&lease(&server.address(), name, TTL)).await;
        admin.batch_execute(&format!("BEGIN; {lock}")).await.unwrap();
        assert_few_connections(&server, name).await;
        let writer = lease(&server.address(), name, Duration::from_secs(2));
        eventually(async || match writer.acquire().await.unwrap_err() {
            error if error.to_string().contains("another transaction locks the lease") => Ok(()),
            error => Err(error),
        })
        .await;
        admin.batch_execute("ROLLBACK").await.unwrap();
    }
}

#[tokio::test]
async fn frozen_and_read_only_hosts_are_passed_over() {
    let (primary, read_only) = (start(&[]).await, start(&[]).await);
    let admin = admin(&read_only).await;
    admin.batch_execute("ALTER ROLE test SET default_transaction_read_only = on").await.unwrap();
    // The system accepts its connections, and nobody reads them.
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = format!("{},{},{}", frozen.local_addr().unwrap(), read_only.address(), primary.address());
    let _held = lease(&addresses, "a", TTL).acquire().await.unwrap();
    assert_held(&lease(&primary.address(), "a", TTL)).await;
}
