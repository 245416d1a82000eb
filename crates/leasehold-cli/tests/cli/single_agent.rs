//! One agent, which is enough for tests in which no agent fails.

use std::{ffi::OsStr, path::PathBuf, process::Command};

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{NO_EARLIER_CLUSTER, Output, Process, free_addresses, leasehold, wait_for};

/// One agent. Killed when dropped.
pub(crate) struct SingleAgent {
    pub(crate) address: String,
    process: Process,
    dir: TempDir,
}

impl SingleAgent {
    /// An agent that is ready.
    pub(crate) fn start(ttl: &str) -> Self {
        let [address] = free_addresses();
        Self::start_at(address, ttl)
    }

    pub(crate) fn start_at(address: String, ttl: &str) -> Self {
        let args = ["agent", "--name", "single", "--listen", &address, "--founder", &address, "--ttl", ttl];
        let dir = tempfile::tempdir().unwrap();
        let process = Process::spawn(
            leasehold(&args).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(dir.path().join("data")),
        );
        wait_for("the agent", || process.stdout().starts_with("ready ").then_some(()));
        Self { address, process, dir }
    }

    /// An agent without `--expect`, so its list may lack agents that [`join`](Self::join) with a vote.
    pub(crate) fn start_open(ttl: &str) -> Self {
        let [address] = free_addresses();
        let args = ["agent", "--name", "single", "--listen", &address, "--discover", &address, "--ttl", ttl];
        let dir = tempfile::tempdir().unwrap();
        let process = Process::spawn(leasehold(&args).arg("--data-dir").arg(dir.path().join("data")));
        let agent = Self { address, process, dir };

        wait_for("the bootstrap", || (agent.output(&["init", "--holders-gone"]).code == 0).then_some(()));
        wait_for("the agent", || agent.process.stdout().contains("ready ").then_some(()));
        agent
    }

    /// Another member that is ready, with this data directory.
    pub(crate) fn join(&self, name: &str, data_dir: &str) -> Process {
        let [address] = free_addresses();
        let list = format!("{},{address}", self.address);
        let args = ["agent", "--name", name, "--listen", &address, "--join", &list, "--data-dir"];
        let member = Process::spawn(leasehold(&args).arg(self.path(data_dir)));
        wait_for("the member to start", || member.stdout().starts_with("ready ").then_some(()));
        member
    }

    #[cfg_attr(not(feature = "mcp"), expect(dead_code, reason = "only the tests of `mcp` use it"))]
    pub(crate) fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// A path that is removed with the agent.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A command that connects to this agent.
    pub(crate) fn command<S: AsRef<OsStr>>(&self, args: &[S]) -> Command {
        let mut command = leasehold(args);
        command.env("LEASEHOLD_CONNECT", &self.address);
        command
    }

    pub(crate) fn spawn(&self, args: &[&str]) -> Process {
        Process::spawn(&mut self.command(args))
    }

    /// Runs a command until it ends.
    pub(crate) fn output(&self, args: &[&str]) -> Output {
        self.spawn(args).wait()
    }

    /// The single object that a query prints with `--json`.
    pub(crate) fn json(&self, args: &[&str]) -> Value {
        let output = self.output(&[args, &["--json"]].concat());
        assert_eq!(output.code, 0, "{args:?}: {}", output.stderr);
        serde_json::from_str(output.stdout.trim()).unwrap_or_else(|error| panic!("{error}: {output:?}"))
    }

    #[track_caller]
    pub(crate) fn wait_for_waiters(&self, name: &str, count: u64) {
        wait_for(format!("{count} waiters for {name}"), || {
            (self.json(&["holder", name])["waiters"] == count).then_some(())
        });
    }

    /// A `run` with this holder's name, whose command prints "started" and its token, and runs until it is ended.
    pub(crate) fn hold(&self, name: &str, holder: &str, options: &[&str]) -> Process {
        let run = self.queue(name, holder, options);
        wait_for("the command to start", || run.stdout().contains("started").then_some(()));
        run
    }

    /// The same `run`, while it may still be waiting for the lease.
    pub(crate) fn queue(&self, name: &str, holder: &str, options: &[&str]) -> Process {
        let command = ["--", "sh", "-c", "echo started $LEASEHOLD_TOKEN; sleep 600 & wait"];
        let run = self.spawn(&[&["run", name, "--as", holder], options, &command].concat());
        wait_for("the holder or waiter", || {
            let report = self.json(&["holder", name]);
            let contains =
                |list: &str| report[list].as_array().unwrap().iter().any(|one| one["agent"] == holder);
            (contains("held_by") || contains("queue")).then_some(())
        });
        run
    }
}
