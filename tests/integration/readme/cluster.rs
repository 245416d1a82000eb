use std::{sync::Arc, time::Duration};
use leasehold::Lease;

async fn relay(lease: Arc<Lease>) {
    while !lease.is_recalled() {
        println!("relaying with token {}", lease.token());
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn report(lease: Arc<Lease>) {
    if let Some(slot) = lease.slot() {
        println!("reporting for {slot}");
    }
}

#[tokio::main]
async fn main() -> leasehold::Result<()> {
    tracing_subscriber::fmt().with_max_level(tracing_subscriber::filter::LevelFilter::WARN).init();
    let cluster = leasehold::from_env().await?;
    cluster.lease("relay").singleton(relay)?;
    cluster.lease("report").cron("*/5 * * * * *").singleton(report)?;
    cluster.wait().await // until SIGTERM or Ctrl-C
}
