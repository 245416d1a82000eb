use leasehold::write_leases::{Access, RaftLease, WriteLease};

async fn write(agent: &leasehold::Agent) -> leasehold::Result<()> {
    let access = Access::read_write(WriteLease::Raft(RaftLease::new(agent, "orders.db")?));
    let guard = access.write_when_free().await?;
    guard.check()?; // before each write
    guard.close().await?;
    Ok(())
}
