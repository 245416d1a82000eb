//! A disk that is full or read-only: the agent stops instead of confirming what it can't store, and works again when
//! the disk does.

use std::{
    fs::{self, OpenOptions},
    io::Write as _,
    path::Path,
    process::Command,
    time::Duration,
};

use leasehold::{Client, limits::leases::METADATA_BYTES_MAX};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::harness::{
    NO_EARLIER_CLUSTER, Output, Process, free_addresses, leasehold, report_skipped, wait_for,
};

/// More leases than the free space that the store may have reserved.
const LEASES_MAX: usize = 20_000;

/// A small file system. Unmounted when dropped.
pub(crate) struct SmallDisk(TempDir);

impl SmallDisk {
    /// `None` if this user can't mount one.
    pub(crate) fn mount() -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        if mount(&["-t", "tmpfs", "-o", "size=24m", "tmpfs"], dir.path()) {
            return Some(Self(dir));
        }
        report_skipped("full and read-only disks", "needs root to mount a tmpfs");
        None
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn fill(&self) {
        let mut file =
            OpenOptions::new().create(true).append(true).open(self.path().join("ballast")).unwrap();
        for bytes in [1 << 20, 1 << 12, 1] {
            while file.write_all(&vec![1; bytes]).is_ok() {}
        }
    }

    fn free_space(&self) {
        fs::remove_file(self.path().join("ballast")).unwrap();
    }
}

fn mount(args: &[&str], path: &Path) -> bool {
    Command::new("mount").args(args).arg(path).output().is_ok_and(|output| output.status.success())
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.path()).status();
    }
}

/// An agent whose data directory is on such a disk.
struct AgentOnDisk {
    address: String,
    disk: SmallDisk,
}

impl AgentOnDisk {
    fn new(disk: SmallDisk) -> Self {
        let [address] = free_addresses();
        Self { address, disk }
    }

    fn spawn(&self) -> Process {
        let args = ["agent", "--name", "a", "--listen", &self.address, "--founder", &self.address];
        Process::spawn(
            leasehold(&args).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(self.disk.path().join("data")),
        )
    }

    fn start(&self) -> Process {
        let agent = self.spawn();
        wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
        agent
    }

    /// Acquires a lease, releases it, and returns its token.
    fn next_token(&self) -> u64 {
        let script = "echo $LEASEHOLD_TOKEN";
        let args = ["run", "x", "--connect", &self.address, "--wait", "10s", "--", "sh", "-c", script];
        let output = Process::spawn(&mut leasehold(&args)).wait();
        output.stdout.trim().parse().unwrap_or_else(|_| panic!("{output:?}"))
    }

    /// Acquires leases until the agent fails, and returns the last token. This takes many leases, because the store
    /// notices a full disk only when it extends its files.
    fn acquire_until_failure(&self) -> u64 {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let client = Client::builder("client").agents([&self.address]).connect().await.unwrap();
            let mut last = 0;
            for number in 0..LEASES_MAX {
                let request = client
                    .lease(&format!("lease/{number}"))
                    .metadata(vec![0; METADATA_BYTES_MAX])
                    .without_renewal();
                match request.wait_at_most(Duration::from_secs(2)).try_acquire().await {
                    Ok(lease) => last = lease.token().get(),
                    Err(_) => return last,
                }
            }
            panic!("{LEASES_MAX} leases fit on a full disk");
        })
    }
}

#[test]
fn an_agent_stops_on_a_full_disk_and_recovers() {
    let Some(disk) = SmallDisk::mount() else { return };
    let on_disk = AgentOnDisk::new(disk);
    let agent = on_disk.start();
    let first = on_disk.next_token();
    on_disk.disk.fill();
    let last = on_disk.acquire_until_failure().max(first);
    let Output { code, stderr, .. } = agent.wait();
    assert_eq!(code, 74, "{stderr}");
    let error = stderr.rsplit("leasehold: ").next().unwrap_or_default();
    assert!(error.contains("No space left") && error.contains("start it again"), "{error}");

    let output = on_disk.spawn().wait();
    assert!(output.code == 74 && output.stderr.contains("No space left"), "{output:?}");

    on_disk.disk.free_space();
    let agent = on_disk.start();
    assert!(on_disk.next_token() > last);
    agent.signal(Signal::TERM);
    assert_eq!(agent.wait().code, 0);
}

#[test]
fn an_agent_does_not_start_on_a_read_only_disk() {
    let Some(disk) = SmallDisk::mount() else { return };
    let on_disk = AgentOnDisk::new(disk);
    let agent = on_disk.start();
    let first = on_disk.next_token();
    agent.kill();
    assert!(mount(&["-o", "remount,ro"], on_disk.disk.path()));
    let output = on_disk.spawn().wait();
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stderr.contains("Read-only file system"), "{}", output.stderr);
    assert!(mount(&["-o", "remount,rw"], on_disk.disk.path()));
    let _agent = on_disk.start();
    assert!(on_disk.next_token() > first);
}
