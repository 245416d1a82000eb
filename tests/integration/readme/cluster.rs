use leasehold::settings::AgentBuilder;
use tokio::time::{Duration, sleep};

#[tokio::main]
async fn main() -> leasehold::Result<()> {
    let agent = AgentBuilder::from_env()?.start_in_background().await?;
    while let Some(reason) = agent.waiting_for() {
        println!("{reason}");
        sleep(Duration::from_secs(2)).await;
    }
    agent.ready().await?;

    let lease = agent.acquire("report").await?; // renewed in the background
    println!("working with token {}", lease.token());
    sleep(Duration::from_secs(1)).await;
    println!("done");
    lease.release().await?;

    agent.shutdown().await;
    Ok(())
}
