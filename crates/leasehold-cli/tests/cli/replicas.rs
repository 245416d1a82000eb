//! Agents that are started from one line, with a secret.

use std::{ffi::OsStr, process::Command};

use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Output, Process, json_lines, leasehold, wait_for};

/// The command of a `run` that goes on until it is ended.
pub(crate) const UNTIL_ENDED: [&str; 4] = ["--", "sh", "-c", "echo $LEASEHOLD_TOKEN; sleep 600 & wait"];

pub(crate) fn output(command: &mut Command) -> Output {
    Process::spawn(command).wait()
}

/// What a command prints that must succeed.
#[track_caller]
pub(crate) fn printed(command: &mut Command) -> String {
    let output = output(command);
    output.assert(0, &[]);
    output.stdout.trim().to_owned()
}

pub(crate) fn new_secret() -> String {
    printed(&mut leasehold(&["secret"]))
}

/// Waits for the first line that a process prints: `ready …` of an agent, or the token of [`UNTIL_ENDED`].
#[track_caller]
pub(crate) fn first_line(process: &mut Process) -> String {
    wait_for("a line", || {
        let is_running = process.is_running();
        let line = process.stdout().split_once('\n').map(|(line, _)| line.to_owned());
        assert!(is_running || line.is_some(), "it has ended: {}", process.stderr());
        line
    })
}

/// A field of the line `ready …`.
#[track_caller]
pub(crate) fn ready(agent: &mut Process, field: &str) -> String {
    let line = first_line(agent);
    line.split(' ').find_map(|word| word.strip_prefix(&format!("{field}="))).unwrap().to_owned()
}

/// Sends SIGTERM to all of these agents at once, and waits until they have ended well.
#[track_caller]
pub(crate) fn stop(agents: impl IntoIterator<Item = Process>) {
    let agents: Vec<Process> = agents.into_iter().collect();
    agents.iter().for_each(|agent| agent.signal(Signal::TERM));
    for agent in agents {
        agent.wait().assert(0, &["stopping"]);
    }
}

/// Waits until `members --json` lists this many members. If their number is odd, the leader also lets all of them vote.
#[track_caller]
pub(crate) fn wait_for_members(count: usize, mut members: Command) {
    wait_for(format!("{count} members"), || {
        let members = json_lines(&output(&mut members).stdout);
        let is_voter = |member: &Value| member["role"] != "learner";
        (members.len() == count && (count.is_multiple_of(2) || members.iter().all(is_voter))).then_some(())
    });
}

/// The two variables that all processes of a deployment have.
pub(crate) struct Replicas {
    pub(crate) secret: String,
    discover: String,
}

impl Replicas {
    pub(crate) fn at(addresses: &[String]) -> Self {
        Self { secret: new_secret(), discover: addresses.join(",") }
    }

    pub(crate) fn command<S: AsRef<OsStr>>(&self, args: &[S]) -> Command {
        let mut command = leasehold(args);
        command.env("LEASEHOLD_SECRET", &self.secret).env("LEASEHOLD_DISCOVER", &self.discover);
        command
    }

    pub(crate) fn spawn(&self, args: &[&str]) -> Process {
        Process::spawn(&mut self.command(args))
    }

    pub(crate) fn output(&self, args: &[&str]) -> Output {
        self.spawn(args).wait()
    }

    /// Lets the agents form a cluster, as soon as all of them listen. Returns its id.
    pub(crate) fn init(&self) -> String {
        let output = self.output(&["init", "--holders-gone", "--json"]);
        output.assert(0, &[]);
        json_lines(&output.stdout)[0]["cluster"].as_str().unwrap().to_owned()
    }

    #[track_caller]
    pub(crate) fn wait_for_members(&self, count: usize) {
        wait_for_members(count, self.command(&["members", "--json"]));
    }
}
