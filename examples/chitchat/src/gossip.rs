//! chitchat finds the living peers, and they become the agent's hints.

use std::{
    net::SocketAddr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::Result;
use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, ProtocolVersion, transport::UdpTransport};
use leasehold::peers::Peers;

/// Gossips over UDP until the handle is shut down. Each peer uses the same port number for UDP and TCP.
pub async fn start(
    cluster_name: &str,
    address: SocketAddr,
    seeds: &[String],
) -> Result<(ChitchatHandle, Peers)> {
    let generation = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?;
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(address.to_string(), generation, address),
        cluster_id: cluster_name.to_owned(),
        gossip_interval: Duration::from_millis(500),
        listen_addr: address,
        seed_nodes: seeds.to_vec(),
        failure_detector_config: Default::default(),
        marked_for_deletion_grace_period: Duration::from_secs(15 * 60),
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V1,
    };
    let gossip = chitchat::spawn_chitchat(config, Vec::new(), &UdpTransport).await?;
    let mut living = gossip.with_chitchat(|chitchat| chitchat.live_nodes_watcher()).await;

    // Never `Peers::complete`: in a partition, each side lists only itself.
    let peers = Peers::hints();
    let hints = peers.clone();
    tokio::spawn(async move {
        loop {
            let addresses: Vec<String> =
                living.borrow_and_update().keys().map(|id| id.gossip_advertise_addr.to_string()).collect();
            println!("hints: {}", addresses.join(" "));
            hints.set(addresses);
            if living.changed().await.is_err() {
                return;
            }
        }
    });
    Ok((gossip, peers))
}
