//! [`from_env`]: one program for a laptop, tests and production.

#[cfg(all(feature = "http", feature = "tls"))]
use super::http_member::start_member;
use crate::{
    ClientBuilder, ClusterHandle, Result,
    environment::values::{Choice, choose},
};

/// The cluster that the environment names. So the same program runs on a laptop, in tests and in production.
///
/// | the first that applies | this process |
/// | --- | --- |
/// | `LEASEHOLD_LOCAL=true`, and no setting of a cluster | uses the cluster of this machine, from the module `local` |
/// | `LEASEHOLD_CONNECT`, a ticket, or `LEASEHOLD_LAN` without a data directory | is a [client](ClientBuilder::from_env) |
/// | `LEASEHOLD_DISCOVER`, `LEASEHOLD_FOUNDER`, `LEASEHOLD_JOIN` or `LEASEHOLD_LAN` | embeds an [agent](crate::AgentBuilder::from_env) |
///
/// It doesn't wait for a quorum. Until there is one, calls wait up to their timeouts, and after 15 s a warning in the log says why.
///
/// With the feature `http`, a member serves the probes, the dashboard and the leases at `LEASEHOLD_HTTP`, as `leasehold agent` does.
/// Only `/metrics` is missing, because the exporter is your program's choice. For a readiness probe of your own, use
/// [`allows_rollout`](ClusterHandle::allows_rollout).
///
/// On this machine's cluster, the handle refuses the ttls that a fleet would: those above `LEASEHOLD_TTL_MAX`, or 10 s.
///
/// The handle and its clones keep the agent or client running. End the program with [`wait`](ClusterHandle::wait) or
/// [`close`](ClusterHandle::close). For the methods of an [`Agent`](crate::Agent) or a [`Client`](crate::Client), use their builders instead.
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// let cluster = leasehold::from_env().await?;
/// let lease = cluster.acquire("orders.db").await?;
/// lease.release().await?;
/// cluster.close().await;
/// # Ok(()) }
/// ```
///
/// # Errors
/// [`Error::Config`](crate::Error::Config) if the environment names no cluster, has `LEASEHOLD_LOCAL` beside a setting of one, or has a
/// wrong value. Otherwise the error of the start or the connection, as for a port in use or a wrong secret.
pub async fn from_env() -> Result<ClusterHandle> {
    Ok(match choose()? {
        Choice::Client => ClusterHandle::owning(ClientBuilder::from_env()?.connect_in_background().await?),
        Choice::Member | Choice::LanMember => start_member().await?,
        Choice::Local => connect_locally().await?,
    })
}

#[cfg(not(all(feature = "http", feature = "tls")))]
async fn start_member() -> Result<ClusterHandle> {
    let builder =
        crate::AgentBuilder::read_env(Some("a build of leasehold with the features `http` and `tls`"))?;
    Ok(ClusterHandle::owning(builder.start_in_background().await?))
}

#[cfg(feature = "tls")]
async fn connect_locally() -> Result<ClusterHandle> {
    let name = crate::environment::values::process_name();
    Ok(ClusterHandle::owning(crate::local::Local::like_a_fleet()?.connect(name).await?))
}

#[cfg(not(feature = "tls"))]
async fn connect_locally() -> Result<ClusterHandle> {
    let detail = "this program was built without TLS; enable the feature `tls` of leasehold".to_owned();
    Err(crate::config::ConfigFault::Variable { name: "LEASEHOLD_LOCAL".to_owned(), detail }.into())
}
