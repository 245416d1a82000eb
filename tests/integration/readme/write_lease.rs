use std::{fs::File, io::Write, path::Path};
use leasehold::write_leases::{Access, RaftLease, WriteLease};

async fn write(agent: &leasehold::Agent, path: &Path) -> leasehold::Result<()> {
    let access = Access::read_write(WriteLease::Raft(RaftLease::new(agent, "orders.db")?)).watchdog();
    let guard = access.write_when_free().await?;
    {
        let mut database = File::options().append(true).create(true).open(path)?;
        database.write_all(b"an order\n")?;
        database.sync_data()?;
        guard.check()?; // after each commit, before you report success
    } // closes the database before the guard, also after an error
    guard.close().await
}
