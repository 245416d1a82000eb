use leasehold::settings::AgentBuilder;

#[tokio::main]
async fn main() -> leasehold::Result<()> {
    let agent = AgentBuilder::from_env()?.start().await?;

    let lease = agent.acquire("report").await?; // renewed in the background
    println!("working with token {}", lease.token());
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    println!("done");
    lease.release().await?;

    agent.shutdown().await;
    Ok(())
}
