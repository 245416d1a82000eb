//! The processes of one peer. Each node has a worker, and a server unless the system is a library.

use std::{
    env,
    fs::{self, File},
    path::Path,
    process::{self, Stdio},
    thread,
    time::{Duration, Instant},
};

use harness::{Process, Result, worker::Worker};
use serde::de::DeserializeOwned;

use crate::{
    peers::{Addresses, Node, Peer, Role},
    worker::{Command, WORKER_ARG},
};

/// How long a response or an election may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// The file in a node's folder with the output of its processes.
const LOG: &str = "output.log";

/// A node that runs.
struct Member {
    node: Node,
    server: Option<Process>,
    worker: Worker,
}

impl Member {
    fn start(node: Node) -> Result<Self> {
        fs::create_dir_all(&node.folder)?;
        let log = File::options().create(true).append(true).open(node.folder.join(LOG))?;
        let server = match node.system.server(&node)? {
            Some(mut command) => {
                command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
                Some(Process::start(without_variables(&mut command))?)
            }
            None => None,
        };
        let mut command = Worker::command()?;
        command.arg(WORKER_ARG).arg(serde_json::to_string(&node)?).stderr(log);
        Ok(Self { worker: Worker::start(without_variables(&mut command), PATIENCE)?, server, node })
    }

    /// The process that has the node's state.
    fn process(&mut self) -> &mut Process {
        self.server.as_mut().unwrap_or(&mut self.worker.process)
    }
}

/// Variables could change the settings of a system, or send its requests to a proxy.
fn without_variables(command: &mut process::Command) -> &mut process::Command {
    command.env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path)))
}

/// The nodes of one peer. Dropping it kills all their processes.
pub(crate) struct Cluster {
    members: Vec<Member>,
}

impl Cluster {
    /// Starts the processes, and doesn't wait for them.
    pub(crate) fn start(peer: &Peer, folder: &Path) -> Result<Self> {
        let addresses = (0..peer.system.nodes()).map(|_| Addresses::free()).collect::<Result<Vec<_>>>()?;
        let start = |at| {
            let folder = folder.join(format!("{}-{at}", peer.name));
            let Peer { system, storage, .. } = *peer;
            Member::start(Node { system, storage, at, addresses: addresses.clone(), folder })
        };
        Ok(Self { members: (0..addresses.len()).map(start).collect::<Result<_>>()? })
    }

    /// Waits until all workers are ready after the start.
    pub(crate) fn wait_for_workers(&mut self) -> Result<()> {
        (0..self.nodes()).try_for_each(|at| self.receive(at))
    }

    pub(crate) fn nodes(&self) -> usize {
        self.members.len()
    }

    /// The ids of the nodes' processes. The clients of a server are not among them.
    pub(crate) fn process_ids(&mut self) -> Vec<u32> {
        self.members.iter_mut().map(|member| member.process().id()).collect()
    }

    /// Lets the worker of a node start a command.
    pub(crate) fn send(&mut self, at: usize, command: &Command) -> Result<()> {
        self.members[at].worker.send(&serde_json::to_string(command)?)
    }

    /// Waits for the next response of the worker of a node.
    pub(crate) fn receive<T: DeserializeOwned>(&mut self, at: usize) -> Result<T> {
        Ok(self.members[at].worker.receive::<std::result::Result<T, String>>()??)
    }

    /// Sends a command, and waits for its response.
    pub(crate) fn call<T: DeserializeOwned>(&mut self, at: usize, command: &Command) -> Result<T> {
        self.send(at, command)?;
        self.receive(at)
    }

    /// Waits until one node leads and all others follow, and returns the leader.
    pub(crate) fn leader(&mut self) -> Result<usize> {
        let end = Instant::now() + PATIENCE;
        loop {
            let roles: Vec<Result<Role>> =
                (0..self.nodes()).map(|at| self.call(at, &Command::Role)).collect();
            let followers = roles.iter().filter(|role| matches!(role, Ok(Role::Follower))).count();
            match roles.iter().position(|role| matches!(role, Ok(Role::Leader))) {
                Some(leader) if followers + 1 == roles.len() => return Ok(leader),
                _ if Instant::now() > end || self.members.iter_mut().any(|it| it.process().has_ended()) => {
                    return Err(format!("a node has ended, or there is no leader: {roles:?}").into());
                }
                _ => thread::sleep(Duration::from_millis(50)),
            }
        }
    }

    /// Kills a node with SIGKILL.
    pub(crate) fn kill(&mut self, at: usize) {
        self.members[at].process().kill();
    }

    /// Starts a node that was killed again, with its data.
    pub(crate) fn restart(&mut self, at: usize) -> Result<()> {
        self.members[at] = Member::start(self.members[at].node.clone())?;
        self.receive(at)
    }

    /// The last lines of each node's output.
    pub(crate) fn last_output(&self) -> String {
        const LINES: usize = 8;
        let mut output = String::new();
        for Member { node, .. } in &self.members {
            let log = fs::read_to_string(node.folder.join(LOG)).unwrap_or_default();
            for line in log.lines().skip(log.lines().count().saturating_sub(LINES)) {
                output += &format!("  node {}: {line}\n", node.at);
            }
        }
        output
    }
}
