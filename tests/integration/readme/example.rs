use leasehold::{Fence, settings::AgentBuilder};

#[tokio::main]
async fn main() -> leasehold::Result<()> {
    let agent = AgentBuilder::from_env()?.expect(3).start().await?;

    let storage = Fence::in_memory(); // a part of whatever you write to
    let lease = agent.acquire("orders.db").await?; // waits for its turn; renewed in the background
    lease.check()?; // before each write: is it still held?
    storage.admit(lease.token())?; // an older token would be rejected
    println!("{} has token {}", agent.name(), lease.token());
    tokio::time::sleep(std::time::Duration::from_secs(1)).await; // your work
    lease.release().await?;
    agent.shutdown().await; // the others go on, down to the last one
    Ok(())
}
