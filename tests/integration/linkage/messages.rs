//! `main` prints an error with `Debug`.

use std::{error::Error, io};

use leasehold::{
    Agent, Client,
    errors::InitError,
    leases::{Mode, Name},
};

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
        let lines = format!("{error:?}");
        assert_eq!(lines.replace("\n  ", " | ").replace("\nhelp: ", "; "), error.to_string());
    }
    let provider = leasehold::Error::provider(Down(io::Error::other("no route")));
    assert_eq!(format!("{provider:?}"), "the store is down: no route");
}

#[tokio::test]
async fn missing_setting_is_named_with_its_flag() {
    let error = Client::builder("a").connect().await.unwrap_err();
    assert_eq!(
        format!("{error:?}"),
        "no agent to connect to\n\
         help: give the address of at least one agent (`agents`, --connect or LEASEHOLD_CONNECT), such as 127.0.0.1:7101"
    );
    let error = Agent::builder("a").listen("127.0.0.1:0").start().await.unwrap_err();
    assert_eq!(
        format!("{error:?}"),
        "the agent has no way to find its cluster\n  \
           it has nothing to discover, and neither founders nor members to join\n\
         help: give all agents a DNS name or addresses that list them (`discover`, --discover or LEASEHOLD_DISCOVER) \
         and the number to wait for (`expect`, --expect), or the same founders (`founders`, --founder)"
    );
}

#[tokio::test]
async fn refusal_of_a_free_permit_names_the_total() {
    simulate_time();
    let cluster = Cluster::start_in_process(1).await;
    let permit = |of| cluster.agents[0].lease("a").mode(Mode::Permits { of }).try_acquire();

    let _first = permit(2).await.unwrap();
    let other = permit(3).await.unwrap_err().to_string();
    assert!(other.contains("give all permits the same total"), "{other}");

    let _second = permit(2).await.unwrap();
    let full = permit(2).await.unwrap_err().to_string();
    assert!(full.ends_with("try again later, or wait for it"), "{full}");
}

#[test]
fn boxed_error_has_parts_only_if_it_is_of_this_library() {
    let own = leasehold::Error::from(InitError::Unavailable { detail: "a; b".to_owned() });
    assert_eq!(
        format!("{own:?}"),
        "no cluster was formed in time\n  a; b\nhelp: check that the agents run, and try again"
    );
    assert_eq!(format!("{:?}", leasehold::Error::provider("no file a; b | c")), "no file a; b | c");
}
