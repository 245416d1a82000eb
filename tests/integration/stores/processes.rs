//! Writers in processes of their own, for every system. They are killed, paused and cut off while they write.
//!
//! A child process is this binary again, with [`child`] as its only test.

use std::{
    fs::{self, File, OpenOptions},
    io::{BufRead as _, BufReader, Read as _, Write as _},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    time::Instant,
};

use leasehold::write_leases::{Access, WriteGuard};

use super::{connect, contention, ttl};

/// The environment variable with the task of a child: three lines.
const CHILD_TASK: &str = "LEASEHOLD_STORE_WRITER";
/// The name of the lease.
pub(super) const LEASE: &str = "write.lock";
/// The file that the writers change.
const RESOURCE: &str = "resource";
const WRITERS: usize = 8;
/// The test goes on until the lease was granted this often.
const GRANTS_MIN: usize = 5;

/// A child process, which writes to a file in a folder. It is killed when this value is dropped.
pub(super) struct Writer {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Writer {
    /// Starts a writer that keeps each lease until it is lost.
    pub(super) fn start(system: &str, address: &str, folder: &Path) -> Self {
        Self::start_with_environment(system, address, folder, None)
    }

    /// The same, with the certificate of the only authority that the writer trusts.
    #[cfg(any(feature = "postgres", feature = "redis"))]
    pub(super) fn start_trusting(system: &str, address: &str, folder: &Path, certificate: &str) -> Self {
        Self::start_with_environment(system, address, folder, Some(("SSL_CERT_FILE", certificate)))
    }

    fn start_with_environment(
        system: &str,
        address: &str,
        folder: &Path,
        variable: Option<(&str, &str)>,
    ) -> Self {
        File::options().create(true).append(true).open(folder.join(RESOURCE)).unwrap();
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["stores::processes::child", "--exact", "--nocapture", "--test-threads=1"])
            .env(CHILD_TASK, format!("{system}\n{address}\n{}", folder.display()))
            .envs(variable)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, output }
    }

    /// The rest of the next line that contains this word.
    pub(super) fn wait_for(&mut self, word: &str) -> String {
        loop {
            let mut line = String::new();
            assert!(self.output.read_line(&mut line).unwrap() > 0, "the child has ended");
            if let Some((_, rest)) = line.split_once(word) {
                return rest.trim().to_owned();
            }
        }
    }

    pub(super) fn signal(&self, signal: &str) {
        // The shell's own `kill`, because a minimal system lacks that program.
        let status =
            Command::new("sh").args(["-c", &format!("kill {signal} {}", self.child.id())]).status().unwrap();
        assert!(status.success());
        // A signal arrives a little later than it is sent.
        #[cfg(target_os = "linux")]
        while signal == "-STOP"
            && !fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap().contains(") T ")
        {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    }

    /// From now on, the writer releases each lease after a few writes.
    pub(super) fn let_release(&mut self) {
        self.child.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Acquires the lease again and again, and writes its token to the resource.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn child() {
    let Ok(task) = std::env::var(CHILD_TASK) else { return };
    let [system, address, folder] = *task.lines().collect::<Vec<_>>() else { panic!("{task}") };
    let (lets_release, must_release) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut byte = [0];
        while std::io::stdin().read(&mut byte).unwrap() > 0 {
            let _ = lets_release.send(());
        }
        // The parent has ended.
        std::process::exit(0);
    });
    let access = Access::read_write(connect(system, address, LEASE)).danger_unfenced();
    let resource = Path::new(folder).join(RESOURCE);
    let mut releases = false;
    loop {
        // Short enough to see the end of a lease soon, and long enough for a busy machine.
        tokio::time::sleep(ttl(system).mul_f64(rand::random_range(0.0..0.1))).await;
        let Ok(guard) = access.write().await else { continue };
        if !releases {
            println!("granted {}", guard.token().unwrap());
        }
        let mut writes = 0;
        while guard.check().is_ok() && (!releases || writes < 10) {
            write(&guard, &resource);
            writes += 1;
            releases |= must_release.try_recv().is_ok();
            tokio::time::sleep(ttl(system) / 800).await;
        }
        if !releases {
            println!("lost {}", guard.token().unwrap());
        }
        // The connection may be cut. Then the lease expires.
        let _ = guard.close().await;
    }
}

/// Appends the token to the resource, or the fact that another writer has got the lease while this one is still valid.
fn write(guard: &WriteGuard, resource: &Path) {
    let file = OpenOptions::new().append(true).open(resource).unwrap();
    // Only one write at a time. Closing the file unlocks it, also if the process dies.
    file.lock().unwrap();
    let last = tokens(resource).last().copied().unwrap_or(0);
    if guard.check().is_ok() {
        let token = guard.token().unwrap().get();
        if last > token {
            writeln!(&file, "0").unwrap();
        } else if last < token {
            writeln!(&file, "{token}").unwrap();
        }
    }
}

/// The tokens of all grants, in the order of the first writes.
fn tokens(resource: &Path) -> Vec<u64> {
    fs::read_to_string(resource).unwrap().lines().map(|line| line.parse().unwrap()).collect()
}

/// Lets 8 writers compete, while one after the other is killed, paused or cut off. On a busy machine, it takes longer.
pub(super) async fn check(system: &str, address: &str, cut_connections: impl Fn()) {
    let folder = tempfile::tempdir().unwrap();
    let start = || {
        let mut writer = Writer::start(system, address, folder.path());
        writer.let_release();
        writer
    };
    let resource = folder.path().join(RESOURCE);
    let (started, span) = (Instant::now(), contention());
    let mut writers: Vec<Writer> = (0..WRITERS).map(|_| start()).collect();
    let mut faults = 0;
    while started.elapsed() < span || tokens(&resource).len() < GRANTS_MIN {
        assert!(started.elapsed() < span * 12, "{system}: too few grants: {:?}", tokens(&resource));
        tokio::time::sleep(ttl(system).mul_f64(rand::random_range(0.0..0.5))).await;
        let writer = &mut writers[rand::random_range(0..WRITERS)];
        match rand::random_range(0..3) {
            0 => *writer = start(),
            1 => {
                writer.signal("-STOP");
                tokio::time::sleep(ttl(system).mul_f64(rand::random_range(0.0..1.5))).await;
                writer.signal("-CONT");
            }
            _ => cut_connections(),
        }
        faults += 1;
    }
    drop(writers);
    let tokens = tokens(&resource);
    println!("{system}: {} grants, {faults} faults in {:?}", tokens.len(), started.elapsed());
    assert!(tokens.is_sorted_by(|a, b| a < b), "two processes had the lease: {tokens:?}");
}
