//! ZooKeeper with a chroot, ACLs, and a server that falls silent.

use std::time::Duration;

use leasehold::{
    chaos::{FaultProxy, ProxyRule},
    write_leases::{Access, StoreLease, WriteLease, WriteLeaseProvider as _},
};
use zookeeper_client::{Acls, Client, CreateMode};

use super::{ALONE, acquire, assert_held, assert_refused, eventually, use_once, variable};

const TTL: Duration = Duration::from_secs(15);

fn lease(servers: &str, name: &str) -> StoreLease {
    StoreLease::zookeeper(servers, name).unwrap().ttl(TTL)
}

#[tokio::test]
async fn chroot_is_created_and_each_name_has_its_node() {
    let _alone = ALONE.lock().await;
    let server = variable("ZOOKEEPER");
    let chroot = format!("/{}/app", rand::random::<u32>());
    let admin = eventually(async || Client::connect(&server).await).await;
    for (name, node) in [
        ("orders/größe 100%", "orders%2Fgröße 100%25"),
        ("a.b", "a.b"),
        (".", "%2E"),
        ("..", "%2E%2E"),
        ("\u{1f512}\u{e000}", "%F0%9F%94%92%EE%80%80"),
    ] {
        let holder = lease(&format!("{server}{chroot}"), name);
        let guard = acquire(&holder).await;
        assert_eq!(admin.list_children(&format!("{chroot}/leasehold/{node}")).await.unwrap().len(), 1);
        assert_held(&lease(&format!(" {server}, {server}{chroot}/ "), name)).await;
        holder.release(guard).await.unwrap();
    }
}

#[tokio::test]
async fn wrong_settings_are_not_retryable() {
    let _alone = ALONE.lock().await;
    let server = variable("ZOOKEEPER");
    let chroot = format!("/{}", rand::random::<u32>());
    let admin = eventually(async || Client::connect(&server).await).await;
    admin.create(&chroot, &[], &CreateMode::Persistent.with_acls(Acls::anyone_read())).await.unwrap();
    assert_refused(&lease(&format!("{server}{chroot}"), "a"), "not authorized").await;
    for invalid in ["", "127.0.0.1:port", &format!("{server}/a//b")] {
        assert_refused(&lease(invalid, "a"), "write the address like").await;
    }
    let short = lease(&server, "sessions");
    use_once(&short).await;
    assert_refused(&short.clone().ttl(TTL * 10), "maxSessionTimeout").await;
    // The idle session is too short for this ttl, but a new one isn't.
    use_once(&short).await;
    use_once(&short.ttl(TTL * 2)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_server_costs_neither_a_guard_nor_an_acquire() {
    let _alone = ALONE.lock().await;
    let (server, proxies) = (variable("ZOOKEEPER"), [FaultProxy::new(1), FaultProxy::new(2)]);
    let mut addresses = Vec::new();
    for proxy in &proxies {
        addresses.push(proxy.add_agent("server", &server).await.unwrap());
    }
    let servers = addresses.join(",");
    let access = Access::read_write(WriteLease::Store(lease(&servers, "silent"))).danger_unfenced();
    let guard = eventually(async || access.write().await).await;
    // In the last two rounds, the holder certainly uses the server that falls silent.
    for silent in [&proxies[0], &proxies[1], &proxies[0]] {
        silent.set("", "server", ProxyRule::block());
        let acquires = async {
            for _ in 0..3 {
                let _ =
                    lease(&servers, &format!("silent-{}", rand::random::<u32>())).acquire().await.unwrap();
            }
        };
        tokio::join!(acquires, tokio::time::sleep(TTL));
        guard.check().unwrap();
        silent.reset_all();
        silent.heal();
    }
    guard.close().await.unwrap();
}
