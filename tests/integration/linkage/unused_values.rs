//! The compiler warns about a value that ends a lease by being dropped at once. An expectation that fails is an error here.

#![deny(unfulfilled_lint_expectations)]

use leasehold::{Agent, Client, Result, shards::Shard, test_cluster::TestCluster};

#[expect(dead_code, reason = "the compiler runs this test")]
async fn each_statement_gets_a_warning(agent: Agent, shard: fn() -> Result<Shard>) -> Result<()> {
    #[expect(unused_must_use, reason = "the subject of the test")]
    agent.acquire("a").await?;
    #[expect(unused_must_use, reason = "the subject of the test")]
    agent.lease_all(["a", "b"]).try_acquire().await?;
    #[expect(unused_must_use, reason = "the subject of the test")]
    agent.election("a")?.campaign("").await?;
    #[expect(unused_must_use, reason = "the subject of the test")]
    agent.shards("a", 1).join().await?;
    #[expect(unused_must_use, reason = "the subject of the test")]
    shard()?;
    #[expect(unused_must_use, reason = "the subject of the test")]
    Agent::builder("a").start().await?;
    #[expect(unused_must_use, reason = "the subject of the test")]
    Client::builder("a").connect().await?;
    #[expect(unused_must_use, reason = "the subject of the test")]
    TestCluster::start(1).await?;
    Ok(())
}
