//! A successor on the same machine must not end a lease that was left to expire, or write beside a write that hangs.

use std::{
    fs::{self, File},
    path::Path,
    process::Command,
    time::Duration,
};

use leasehold::{
    ClusterHandle, Lease,
    errors::{StartError, StorageError},
    local::Local,
};
use tokio::runtime::Builder;

use crate::cluster::fixture::{Cluster, with_timeout};

const LONG: Duration = Duration::from_secs(3_600);

/// Whether another process would find the file locked.
fn is_locked(path: &Path) -> bool {
    File::open(path).unwrap().try_lock().is_err()
}

/// The ways in which a stop finds a lease whose work may still run.
#[derive(Debug, Clone, Copy)]
enum Unfinished {
    Kept,
    PastGracePeriod,
    LeftToExpire,
    ManualAndDropped,
}

impl Unfinished {
    const ALL: [Self; 4] = [Self::Kept, Self::PastGracePeriod, Self::LeftToExpire, Self::ManualAndDropped];

    async fn acquire(self, cluster: &ClusterHandle) -> Option<Lease> {
        let request = cluster.lease("job").ttl(LONG);
        match self {
            Self::Kept => return Some(request.acquire().await.unwrap()),
            Self::PastGracePeriod => {
                return Some(request.grace_period(Duration::from_millis(1)).acquire().await.unwrap());
            }
            Self::LeftToExpire => request.acquire().await.unwrap().leave_to_expire(),
            Self::ManualAndDropped => drop(request.manual_release().acquire().await.unwrap()),
        }
        None
    }
}

#[test]
fn restart_on_the_data_directory_does_not_end_the_lease_of_unfinished_work() {
    let runtime = || Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    for unfinished in Unfinished::ALL {
        let cluster = Cluster::new_durable(1);
        runtime().block_on(async {
            let agent = cluster.builder(0).start().await.unwrap();
            let lease = unfinished.acquire(&agent).await;
            agent.shutdown().await;
            assert!(lease.is_none_or(|lease| lease.check().is_err()));
        });
        assert!(!is_locked(&cluster.data_dir(0).unwrap().join("lock")), "{unfinished:?}");
        runtime().block_on(async {
            for _ in 0..2 {
                let successor = cluster.builder(0).start().await.unwrap();
                assert!(successor.holder("job").await.unwrap().is_some(), "{unfinished:?}");
                let third =
                    cluster.builder(0).listen("127.0.0.1:0").advertise(&cluster.addresses[0]).start().await;
                assert!(matches!(third, Err(StartError::Storage(StorageError::Locked { .. }))), "{third:?}");
                successor.shutdown().await;
            }
        });
    }
}

#[tokio::test]
async fn next_client_of_the_local_cluster_does_not_end_the_lease_of_unfinished_work() {
    for unfinished in Unfinished::ALL {
        let dir = tempfile::tempdir().unwrap();
        let local = Local::new().directory(dir.path().join("local"));
        let client = local.clone().connect("first").await.unwrap();
        let lease = unfinished.acquire(&client).await;
        client.close().await;
        drop((lease, client));
        let successor = local.connect("second").await.unwrap();
        assert!(successor.holder("job").await.unwrap().is_some(), "{unfinished:?}");
        successor.close().await;
    }
}

/// A named pipe in place of a file blocks as a hung disk does.
#[test]
fn hung_disk_delays_neither_the_stop_nor_the_end_of_the_runtime_and_keeps_the_lock() {
    let host = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut cluster = Cluster::new_durable(1);
    let dir = cluster.data_dir(0).unwrap();
    host.block_on(async {
        cluster.start_all().await;
        cluster.stop_all().await;
        fs::remove_file(dir.join("history")).unwrap();
        assert!(Command::new("mkfifo").arg(dir.join("history")).status().unwrap().success());
        cluster.start_all().await;
        let error = with_timeout("the stop", cluster.agents[0].try_shutdown()).await.unwrap_err();
        assert!(error.to_string().contains("the disk hangs"), "{error}");
        let successor = cluster.builder(0).start().await;
        assert!(matches!(successor, Err(StartError::Storage(StorageError::Locked { .. }))), "{successor:?}");
    });
    drop(host);
}
