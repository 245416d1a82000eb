//! `main` prints an error with `Debug`.

use std::{error::Error, io};

use leasehold::{Agent, Client, leases::Name};

use crate::cluster::fixture::{Cluster, simulate_time};

#[derive(Debug, thiserror::Error)]
#[error("the store is down")]
struct Down(#[source] io::Error);

#[tokio::test]
async fn error_that_main_returns_shows_its_message() {
    simulate_time();
    let cluster = Cluster::start_in_process(1).await;
    let agent = &cluster.agents[0];
    let lease = agent.acquire("a").await.unwrap();
    let held = agent.try_acquire("a").await.unwrap_err();
    lease.release_shared().await.unwrap();
    let start = Agent::builder("a").start().await.unwrap_err();
    let errors: [Box<dyn Error>; 7] = [
        Box::new(leasehold::Error::from(start.clone())),
        Box::new(start),
        Box::new(held),
        Box::new(Client::builder("a").connect().await.unwrap_err()),
        Box::new(lease.check().unwrap_err()),
        Box::new(agent.holder("").await.unwrap_err()),
        Box::new(Name::new("").unwrap_err()),
    ];
    for error in errors {
        assert_eq!(format!("{error:?}"), error.to_string());
    }
    let provider = leasehold::Error::provider(Down(io::Error::other("no route")));
    assert_eq!(format!("{provider:?}"), "the store is down: no route");
}
