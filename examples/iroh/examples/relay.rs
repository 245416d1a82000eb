//! A relay for trying the peers: plain HTTP, and open to every key. For real use, run the program `iroh-relay`.

use anyhow::{Context as _, Result};
use iroh_relay::server::{RelayConfig, Server, ServerConfig};

#[tokio::main]
async fn main() -> Result<()> {
    let address = std::env::args().nth(1).context("give the address to listen on, such as 127.0.0.1:3340")?;
    let mut config = ServerConfig::default();
    config.relay = Some(RelayConfig::new(address.parse::<std::net::SocketAddr>()?));
    let mut server = Server::spawn(config).await?;
    println!("the relay is at http://{address}");
    Ok(server.join().await??)
}
