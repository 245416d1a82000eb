//! The commands on the hosts, and the variables that make them a fleet.

use std::{
    ffi::OsString,
    io,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use leasehold::{environment::values::parse_duration, security::Secret, settings::Timing};

use crate::{
    commands::chaos::harness::{
        fault::Role,
        hosts::{address, replica_name},
    },
    variables,
};

const PORT: u16 = 7100;
/// Shorter than in production, so that more leases expire in a run.
const DEFAULT_TTL: &str = "3s";
/// The variables that decide the ttl. With any of them, [`DEFAULT_TTL`] doesn't apply.
const TTL_VARIABLES: [&str; 3] = ["LEASEHOLD_TTL", "LEASEHOLD_TTL_MAX", "LEASEHOLD_PROFILE"];
/// The user's further variables that the hosts get. The others have the addresses, files or rights of another cluster.
const PASSED_VARIABLES: [&str; 10] = [
    // The agents refuse it, and say why.
    "LEASEHOLD_MEMORY_TTL_MAX",
    "LEASEHOLD_CLUSTER_NAME",
    "LEASEHOLD_DEAD_AFTER",
    "LEASEHOLD_FORGET_AFTER",
    "LEASEHOLD_HTTP",
    "LEASEHOLD_HTTP_TOKEN_FILE",
    "LEASEHOLD_LOG_FORMAT",
    "LEASEHOLD_QUOTA",
    "LEASEHOLD_VOTERS_MAX",
    "LEASEHOLD_VOTERS_MIN",
];
/// No host reaches a proxy.
const PROXY_VARIABLES: [&str; 3] = ["ALL_PROXY", "HTTP_PROXY", "HTTPS_PROXY"];

/// The names of this process's variables that no host gets.
pub(super) fn foreign_variables() -> Vec<OsString> {
    let is_foreign = |name: &str| {
        name.starts_with("LEASEHOLD_") && !TTL_VARIABLES.contains(&name) && !PASSED_VARIABLES.contains(&name)
            || PROXY_VARIABLES.contains(&&*name.to_uppercase())
    };
    std::env::vars_os().map(|(name, _)| name).filter(|name| is_foreign(&name.to_string_lossy())).collect()
}

/// The user's settings that the hosts get.
pub(super) fn passed_variables() -> Vec<(&'static str, String)> {
    let names = TTL_VARIABLES.into_iter().chain(PASSED_VARIABLES);
    names.filter_map(|name| Some((name, variables::value(name)?))).collect()
}

/// The bootstrap wait with the user's settings. The agents report a mistake in them.
pub(super) fn wait_of_new_cluster() -> Duration {
    let is_wan = variables::value("LEASEHOLD_PROFILE").is_some_and(|name| name.eq_ignore_ascii_case("wan"));
    let limit = variables::value("LEASEHOLD_TTL_MAX");
    let default = if is_wan { Timing::wan() } else { Timing::default() };
    limit.and_then(|text| parse_duration(&text).ok()).unwrap_or(default.ttl_max_default)
}

pub(super) fn agent_address(host: usize) -> String {
    format!("{}:{PORT}", address(host))
}

/// The settings that all hosts share.
#[derive(Clone)]
pub(super) struct Fleet {
    pub(super) secret: Secret,
    replicas: usize,
    has_agents: bool,
    data_dirs: PathBuf,
    program: Vec<OsString>,
}

impl Fleet {
    pub(super) fn new(replicas: usize, has_agents: bool, data_dirs: &Path, program: &[OsString]) -> Self {
        Self {
            secret: Secret::generate(),
            replicas,
            has_agents,
            data_dirs: data_dirs.to_owned(),
            program: program.to_vec(),
        }
    }

    /// The program or the agent of a replica.
    pub(super) fn replica_command(&self, host: usize, role: Role) -> io::Result<Command> {
        let mut command = match role {
            Role::Program => self.command(&self.program, host),
            Role::Agent => self.command(&[std::env::current_exe()?.into(), "agent".into()], host),
        };
        command
            .env("LEASEHOLD_DISCOVER", self.addresses(0))
            .env("LEASEHOLD_EXPECT", self.replicas.to_string());
        // With it, `from_env` would make every replica a client, of a cluster that nobody runs.
        if !self.has_agents {
            command.env_remove("LEASEHOLD_CONNECT");
        }
        command.env("LEASEHOLD_DATA_DIR", self.data_dirs.join(replica_name(host)));
        // Otherwise the replica would reach the user's own local cluster, through its Unix socket.
        command.env("LEASEHOLD_LOCAL_DIR", self.data_dirs.join(format!("{}-local", replica_name(host))));
        // No other host could see that a replica's process has ended.
        command.env("LEASEHOLD_WILL_DIR", self.data_dirs.join(format!("{}-wills", replica_name(host))));
        if TTL_VARIABLES.iter().all(|name| variables::value(name).is_none()) {
            command.env("LEASEHOLD_TTL", DEFAULT_TTL);
        }
        command.env("HOSTNAME", replica_name(host));
        Ok(command)
    }

    /// The service or the check, which can be clients of the cluster.
    pub(super) fn script_command(&self, script: &str) -> Command {
        self.command(&["/bin/sh".into(), "-c".into(), script.into()], 0)
    }

    fn command(&self, words: &[OsString], nearest: usize) -> Command {
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).env_remove("HOSTNAME");
        command
            .env("LEASEHOLD_SECRET", self.secret.reveal())
            .env("LEASEHOLD_CONNECT", self.addresses(nearest));
        // For the timeline: each line at its time, and without colours.
        command.env("PYTHONUNBUFFERED", "1").env("NO_COLOR", "1");
        command
    }

    fn addresses(&self, first: usize) -> String {
        (first..self.replicas).chain(0..first).map(agent_address).collect::<Vec<_>>().join(",")
    }
}
