//! Hosts: network namespaces, each with a name and an address. The replicas are the first ones. The last one is the *service
//! host*, which never fails. It is the namespace of this process, so this process reaches all hosts.

use std::{
    fs::{self, File},
    io,
    net::Ipv4Addr,
    path::Path,
    process::Command,
    thread,
};

use nix::sched::{CloneFlags, setns, unshare};
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, unmount};
use tempfile::TempDir;

use super::{
    devices, failed_to, is_isolated,
    network::{self, Network},
    process::Process,
};

/// The name of the service host.
pub(crate) const SERVICE: &str = "service";
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";

pub(crate) struct Hosts {
    namespaces: Vec<File>,
    pub(crate) network: Network,
    dir: MemoryDir,
}

/// A directory whose files are in memory, and end with the namespaces, also after `kill -9`.
struct MemoryDir(TempDir);

impl Drop for MemoryDir {
    fn drop(&mut self) {
        let _ = unmount(self.0.path(), UnmountFlags::DETACH);
    }
}

pub(crate) fn replica_name(host: usize) -> String {
    format!("replica-{}", host + 1)
}

pub(crate) fn address(host: usize) -> Ipv4Addr {
    network::address(host)
}

impl Hosts {
    /// Creates and connects the hosts. The seed decides which packets an unreliable link loses.
    pub(crate) fn create(replicas: usize, seed: u64) -> io::Result<Self> {
        if !is_isolated() {
            return Err(io::Error::other("hosts need the namespaces of `leasehold __isolate`"));
        }
        let switch = File::open(OWN_NAMESPACE)?;
        let (mut namespaces, mut ports) = (Vec::new(), Vec::new());
        for host in 0..=replicas {
            let port = format!("port{host}");
            namespaces.push(on_new_thread(|| {
                if host < replicas {
                    unshare(CloneFlags::CLONE_NEWNET).map_err(failed_to(
                        "create a network namespace; see `sysctl user.max_net_namespaces`",
                    ))?;
                }
                devices::connect_host(address(host), &port, &switch)?;
                File::open(OWN_NAMESPACE)
            })?);
            ports.push(devices::open_port(&port)?);
        }
        let dir = tempfile::Builder::new().prefix("leasehold-chaos-").tempdir();
        let dir = dir.map_err(failed_to("create a temporary directory; set TMPDIR"))?;
        mount("tmpfs", dir.path(), "tmpfs", MountFlags::empty(), c"mode=755")
            .map_err(failed_to("mount a tmpfs"))?;
        let hosts = Self { namespaces, network: Network::connect(ports, seed)?, dir: MemoryDir(dir) };
        hosts.publish_names().map_err(failed_to("replace the files for host names in /etc"))?;
        Ok(hosts)
    }

    /// The number of replicas, which is also the index of the service host.
    pub(crate) fn replicas(&self) -> usize {
        self.namespaces.len() - 1
    }

    /// A directory that all hosts share, and that is removed with them.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.0.path()
    }

    pub(crate) fn spawn(&self, host: usize, command: &mut Command) -> io::Result<Process> {
        let (namespace, name) = (&self.namespaces[host], self.name(host));
        on_new_thread(|| {
            setns(namespace, CloneFlags::CLONE_NEWNET)
                .map_err(failed_to(format!("enter the host {name}")))?;
            Process::spawn(&name, command)
        })
    }

    fn name(&self, host: usize) -> String {
        if host == self.replicas() { SERVICE.to_owned() } else { replica_name(host) }
    }

    /// Lets the names of the hosts resolve, and no others. A resolver of the machine would send packets on behalf of a host.
    fn publish_names(&self) -> io::Result<()> {
        let entries =
            (0..self.namespaces.len()).map(|host| format!("{} {}\n", address(host), self.name(host)));
        self.cover(
            "/etc/hosts",
            &format!("127.0.0.1 localhost\n::1 localhost\n{}", entries.collect::<String>()),
        )?;
        if let Ok(sources) = fs::read_to_string("/etc/nsswitch.conf") {
            let others = sources.lines().filter(|line| !line.trim_start().starts_with("hosts"));
            let lines: Vec<&str> = others.chain(["hosts: files\n"]).collect();
            self.cover("/etc/nsswitch.conf", &lines.join("\n"))?;
        }
        let cache = "/var/run/nscd/socket";
        if Path::new(cache).exists() { self.cover(cache, "") } else { Ok(()) }
    }

    /// Gives a file other contents, in these namespaces only.
    fn cover(&self, path: &str, contents: &str) -> io::Result<()> {
        let file = self.dir().join(path.replace('/', "-"));
        fs::write(&file, contents)?;
        Ok(mount_bind(&file, path)?)
    }
}

/// Namespaces and capabilities belong to a thread. So work that changes them gets its own.
fn on_new_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, work)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
