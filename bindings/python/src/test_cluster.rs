//! [`TestCluster`]: the library's type of this name.

use std::sync::Arc;

use leasehold::test_cluster;
use pyo3::prelude::*;

use crate::{
    call::Call,
    connection::AgentOrClient,
    errors::{inherited, rejected},
    handle::{Handle, duration},
    process::{Process, ProcessBound},
};

/// Agents in this process, which a test can cut off, slow down and kill.
#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct TestCluster {
    cluster: ProcessBound<Arc<test_cluster::TestCluster>>,
}

impl TestCluster {
    fn cluster(&self) -> PyResult<Arc<test_cluster::TestCluster>> {
        self.cluster.get().cloned().map_err(|parent| inherited("this test cluster", parent))
    }
}

#[pymethods]
impl TestCluster {
    #[staticmethod]
    fn start(py: Python<'_>, size: usize, ttl_max: Option<f64>) -> PyResult<Call> {
        let ttl_max = ttl_max.map(duration).transpose()?;
        Call::start(py, async move {
            let cluster = test_cluster::TestCluster::start_boxed(size, true, ttl_max).await;
            cluster.map(|cluster| Self { cluster: ProcessBound::new(Arc::new(cluster)) })
        })
    }

    fn addresses(&self) -> PyResult<Vec<String>> {
        Ok(self.cluster()?.addresses())
    }

    /// Dropping the handle stops the agent.
    fn agent(&self, py: Python<'_>, index: usize) -> PyResult<Handle> {
        let agent = self.cluster()?.agent(index).map_err(rejected)?;
        Ok(Handle::new(Process::current(py)?, AgentOrClient::Agent(agent)))
    }

    fn client(&self, py: Python<'_>, name: String) -> PyResult<Call> {
        let (process, cluster) = (Process::current(py)?, self.cluster()?);
        Call::start(py, async move {
            cluster.client(name).await.map(|client| Handle::new(process, AgentOrClient::Client(client)))
        })
    }

    fn leader(&self, py: Python<'_>) -> PyResult<Call> {
        let cluster = self.cluster()?;
        Call::start(py, async move { cluster.leader().await })
    }

    fn partition(&self, indexes: Vec<usize>) -> PyResult<()> {
        self.cluster()?.partition(&indexes).map_err(rejected)
    }

    fn partition_client(&self, name: &str) -> PyResult<()> {
        self.cluster()?.partition_client(name);
        Ok(())
    }

    fn cut_link_one_way(&self, from: usize, to: usize) -> PyResult<()> {
        self.cluster()?.cut_link_one_way(from, to).map_err(rejected)
    }

    fn delay_link(&self, one: usize, other: usize, seconds: f64) -> PyResult<()> {
        self.cluster()?.delay_link(one, other, duration(seconds)?).map_err(rejected)
    }

    fn heal_link(&self, one: usize, other: usize) -> PyResult<()> {
        self.cluster()?.heal_link(one, other).map_err(rejected)
    }

    fn slow_disk(&self, index: usize, seconds: f64) -> PyResult<()> {
        self.cluster()?.slow_disk(index, duration(seconds)?).map_err(rejected)
    }

    fn stall_disk(&self, index: usize) -> PyResult<()> {
        self.cluster()?.stall_disk(index).map_err(rejected)
    }

    fn heal_disk(&self, index: usize) -> PyResult<()> {
        self.cluster()?.heal_disk(index).map_err(rejected)
    }

    fn heal(&self) -> PyResult<()> {
        self.cluster()?.heal();
        Ok(())
    }

    fn kill(&self, py: Python<'_>, index: usize) -> PyResult<Call> {
        let cluster = self.cluster()?;
        Call::start_to_finish(py, async move { cluster.kill(index).await })
    }

    fn restart(&self, py: Python<'_>, index: usize) -> PyResult<Call> {
        let (process, cluster) = (Process::current(py)?, self.cluster()?);
        Call::start(py, async move {
            cluster.restart(index).await.map(|agent| Handle::new(process, AgentOrClient::Agent(agent)))
        })
    }

    fn has_armed_watchdog(&self) -> PyResult<bool> {
        Ok(self.cluster()?.has_armed_watchdog())
    }

    fn close(&self, py: Python<'_>) -> PyResult<Call> {
        let cluster = self.cluster()?;
        Call::start_to_finish(py, async move {
            cluster.shutdown().await;
            Ok::<_, leasehold::Error>(())
        })
    }
}
