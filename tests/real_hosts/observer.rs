//! Prints each leader of the election `primary`. No command of the program calls `observe`.
#![allow(clippy::print_stdout, reason = "the test reads it")]

use leasehold::ClientBuilder;

#[tokio::main]
async fn main() -> leasehold::Result<()> {
    let client = ClientBuilder::from_env()?.connect().await?;
    let mut observer = client.election("primary")?.observe();
    while let Some(leader) = observer.next().await {
        println!("{}", leader.as_ref().map_or("nobody", |leader| leader.agent.as_str()));
    }
    Ok(())
}
