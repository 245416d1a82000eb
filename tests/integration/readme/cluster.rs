use std::{sync::Arc, time::Duration};
use leasehold::Lease;
use tracing_subscriber::{filter::{LevelFilter, Targets}, prelude::*};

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
    let (log, _flushes_at_exit) = tracing_appender::non_blocking(std::io::stderr());
    let levels = Targets::new().with_default(LevelFilter::WARN).with_target("openraft", LevelFilter::ERROR);
    tracing_subscriber::fmt().with_writer(log).finish().with(levels).init();

    let cluster = leasehold::from_env().await?;
    cluster.lease("relay").singleton(relay)?;
    cluster.lease("report").cron("*/5 * * * * *").singleton(report)?;
    cluster.wait().await // until SIGTERM or Ctrl-C
}
