//! ZooKeeper with the lock recipe of `zookeeper-client`: an ephemeral sequential node in a folder for each name. The
//! folders stay, so that only the first acquire of a name creates one.

use std::{env, fs, net::SocketAddr, path::Path, process::Command, time::Duration};

use harness::{Result, load::Locks};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use zookeeper_client::{Acls, CreateMode, LockOptions, LockPrefix};

use super::{Client, Node, Role, check_program, not_installed};

/// The variable with the class path of another installation than Debian's.
const CLASS_PATH_VARIABLE: &str = "ZOOKEEPER_CLASSPATH";
const DEBIAN_JAR: &str = "/usr/share/java/zookeeper.jar";
/// Without it, the server prints no errors.
const DEBIAN_LOGGER_JAR: &str = "/usr/share/java/slf4j-simple.jar";

const SESSION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn check_installed() -> Result<()> {
    if env::var_os(CLASS_PATH_VARIABLE).is_none() && !Path::new(DEBIAN_JAR).is_file() {
        let what = format!("ZooKeeper is not at {DEBIAN_JAR}, and {CLASS_PATH_VARIABLE} is not set");
        return Err(not_installed(&what, "zookeeper"));
    }
    check_program("java", "default-jre-headless")
}

pub(super) fn server(node: &Node) -> Result<Command> {
    let (data_dir, clients) = (node.data_dir(), node.own_addresses().clients);
    fs::create_dir_all(&data_dir)?;
    fs::write(data_dir.join("myid"), (node.at + 1).to_string())?;
    // The times are those of ZooKeeper's sample configuration. Its admin server would listen on all interfaces.
    let mut config = format!(
        "tickTime=2000\ninitLimit=10\nsyncLimit=5\nadmin.enableServer=false\n\
         dataDir={}\nclientPortAddress={}\nclientPort={}\n",
        data_dir.display(),
        clients.ip(),
        clients.port()
    );
    for (addresses, id) in node.addresses.iter().zip(1..) {
        config += &format!("server.{id}={}:{}\n", addresses.replication, addresses.election.port());
    }
    let config_file = node.folder.join("zoo.cfg");
    fs::write(&config_file, config)?;
    let debian = || format!("{DEBIAN_JAR}:{DEBIAN_LOGGER_JAR}").into();
    let mut command = harness::server_command("java")?;
    command
        .arg("-cp")
        .arg(env::var_os(CLASS_PATH_VARIABLE).unwrap_or_else(debian))
        // The limit that ZooKeeper's own script sets.
        .arg("-Xmx1000m")
        .arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=error")
        .arg("org.apache.zookeeper.server.quorum.QuorumPeerMain")
        .arg(config_file);
    Ok(command)
}

/// A session with one server.
pub(crate) struct ZooKeeper {
    client: zookeeper_client::Client,
    address: SocketAddr,
}

/// A line of the server's response to `srvr`, after its label. A server without a leader has none of the lines.
async fn server_status(address: SocketAddr, label: &str) -> Result<Option<String>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"srvr").await?;
    let mut status = String::new();
    stream.read_to_string(&mut status).await?;
    Ok(status.lines().find_map(|line| line.strip_prefix(label)).map(str::to_owned))
}

impl Client for ZooKeeper {
    async fn connect(node: &Node) -> Result<Self> {
        let address = node.own_addresses().clients;
        // The client would wait longer and longer between its attempts.
        server_status(address, "Mode: ").await?.ok_or("the server has no leader")?;
        let connector = zookeeper_client::Client::connector().with_session_timeout(SESSION_TIMEOUT);
        Ok(Self { client: connector.connect(&address.to_string()).await?, address })
    }

    async fn role(&self) -> Result<Role> {
        Ok(match server_status(self.address, "Mode: ").await?.as_deref() {
            Some("leader") => Role::Leader,
            Some("follower") => Role::Follower,
            _ => Role::NotReady,
        })
    }

    async fn version(&self) -> Result<String> {
        let line = server_status(self.address, "Zookeeper version: ").await?.ok_or("srvr has no version")?;
        Ok(line.chars().take_while(|c| c.is_ascii_digit() || *c == '.').collect())
    }
}

impl Locks for ZooKeeper {
    /// The path of the holder's node.
    type Lock = String;

    async fn acquire(&self, name: &str) -> Result<String> {
        let folder = format!("/{name}");
        let options = LockOptions::new(Acls::anyone_all())
            .with_ancestor_options(CreateMode::Persistent.with_acls(Acls::anyone_all()))?;
        let lock = self.client.lock(LockPrefix::new_curator(&folder, "lock-")?, b"", options).await?;
        let path = lock.lock_path().to_owned();
        // Dropping it would delete the node in the background. This leaks its path, in the worker and not in the server.
        std::mem::forget(lock);
        Ok(path)
    }

    async fn release(&self, path: String) -> Result<()> {
        Ok(self.client.delete(&path, None).await?)
    }
}
