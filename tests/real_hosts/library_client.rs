//! The calls of the library that no command of the program makes in this way.
//!
//! | argument | prints a line for each |
//! | --- | --- |
//! | `observe` | leader of the election `primary` |
//! | `acquire` | acquire of a free name, with its milliseconds, until it is killed |
#![allow(clippy::print_stdout, reason = "the test reads it")]

use std::{error::Error, process};

use leasehold::{
    Client, ClientBuilder,
    time::{Clock as _, SystemClock},
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = ClientBuilder::from_env()?.connect().await?;
    match std::env::args().nth(1).as_deref() {
        Some("observe") => Ok(observe(&client).await?),
        Some("acquire") => Ok(acquire(&client).await?),
        _ => Err("the argument must be `observe` or `acquire`".into()),
    }
}

async fn observe(client: &Client) -> leasehold::Result<()> {
    let mut observer = client.election("primary")?.observe();
    while let Some(leader) = observer.next().await {
        println!("{}", leader.as_ref().map_or("nobody", |leader| leader.agent.as_str()));
    }
    Ok(())
}

async fn acquire(client: &Client) -> leasehold::Result<()> {
    let name = format!("free/{}", process::id());
    loop {
        let begin = SystemClock.now();
        let lease = client.acquire(&name).await?;
        println!("{}", SystemClock.now().since(begin).as_secs_f64() * 1e3);
        lease.release().await?;
    }
}
