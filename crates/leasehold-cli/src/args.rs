//! The definition of the command line. Long texts are in `help.rs`, and the variables of `agent` in `variables.rs`.

mod connection;

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use leasehold::environment::values::{QuotaList, parse_count, parse_duration, parse_quotas};

pub(crate) use self::connection::{ConnectArgs, SecretFileArgs, TlsArgs};
use crate::{commands, help};

/// Distributed locks with fencing tokens, replicated by Raft
#[derive(Parser)]
#[command(
    name = "leasehold",
    version,
    after_help = help::PROGRAM,
    arg_required_else_help = true,
    max_term_width = help::WIDTH,
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run an agent until SIGTERM or SIGINT
    #[command(after_help = help::AGENT)]
    Agent(Box<AgentArgs>),
    /// Print a new secret for a cluster
    #[command(after_help = help::SECRET)]
    Secret(commands::secret::SecretArgs),
    /// Print a ticket: one string with which a client connects
    #[command(after_help = help::TICKET)]
    Ticket(commands::secret::TicketArgs),
    /// Let waiting agents form a cluster, once
    #[command(after_help = help::INIT)]
    Init(QueryArgs),
    /// Show how safe the cluster is, and the state of every agent
    #[command(after_help = help::STATUS)]
    Status(StatusArgs),
    /// Show who holds a lease, and who waits for it
    #[command(after_help = help::HOLDER)]
    Holder(HolderArgs),
    /// Check whether a fencing token is still current
    #[command(after_help = commands::is_current::HELP)]
    IsCurrent(commands::is_current::IsCurrentArgs),
    /// List the leases that are held
    #[command(after_help = help::LEASES)]
    Leases(LeasesArgs),
    /// Show what happened to a lease, and why it was not acquired
    #[command(after_help = help::HISTORY)]
    History(HistoryArgs),
    /// Print every change of a lease as it happens
    #[command(after_help = help::WATCH)]
    Watch(WatchArgs),
    /// Run a command while holding a lease, like flock
    #[command(after_help = help::RUN)]
    Run(RunArgs),
    /// Let an AI agent claim work: a server for the Model Context Protocol
    #[cfg(feature = "mcp")]
    #[command(after_help = commands::mcp::HELP)]
    Mcp(commands::mcp::McpArgs),
    /// Refuse a coding agent's edit of a file that another one has claimed
    #[cfg(feature = "mcp")]
    #[command(after_help = commands::hook::HELP)]
    Hook(commands::hook::HookArgs),
    /// Take a lease away from its holder
    #[command(after_help = help::REVOKE)]
    Revoke(RevokeArgs),
    /// Take a lease away and give it to a chosen waiter
    #[command(after_help = help::TRANSFER)]
    Transfer(TransferArgs),
    /// List the members of the cluster
    #[command(after_help = help::MEMBERS)]
    Members(QueryArgs),
    /// Make a learner a voter
    #[command(after_help = help::PROMOTE)]
    Promote(VoterArgs),
    /// Remove a member that can't be reached
    #[command(after_help = help::REMOVE)]
    Remove(MemberArgs),
    /// Tell an agent to leave the cluster and stop
    #[command(after_help = help::LEAVE)]
    Leave(VoterArgs),
    /// Limit the memory that all leases and waiters may take
    #[command(after_help = help::MEMORY_BUDGET)]
    MemoryBudget(MemoryBudgetArgs),
    /// Recover a cluster that has permanently lost its majority
    #[command(after_help = help::DISASTER_RECOVERY)]
    DisasterRecovery(commands::disaster_recovery::DisasterRecoveryArgs),
    /// Convert a stopped agent's data directory of format 3
    #[command(after_help = commands::migrate::HELP)]
    Migrate(commands::migrate::MigrateArgs),
    /// Test a program under random partitions, pauses and kills
    #[command(after_help = commands::chaos::HELP)]
    Chaos(commands::chaos::ChaosArgs),
    /// Create TLS certificates for agents and clients
    #[command(after_help = help::CERTS, subcommand_required = true, arg_required_else_help = true)]
    Certs(CertsArgs),
    /// Print a completion script for a shell
    #[command(after_help = help::COMPLETIONS)]
    Completions(CompletionsArgs),
    /// Print the man page of this program or of a command
    #[command(after_help = help::MAN)]
    Man(ManArgs),
    /// Show what a lease guarantees when the network fails
    #[command(hide = true)]
    Demo,
}

#[derive(Args)]
pub(crate) struct AgentArgs {
    /// The agent's name, shown as the holder of its leases [default: that in the certificate, or of the host]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// The address to listen on [default with --discover: all interfaces, at the port that it names; with --lan: all interfaces, at a
    /// free port from 7100 to 7199]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) listen: Option<String>,
    /// DNS names or addresses behind which all agents are, including this one. Give every agent the same
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["founders", "join"], value_name = "HOST:PORT,…")]
    pub(crate) discover: Vec<String>,
    /// Find the other agents on this machine's links with mDNS. It needs only the secret, and `leasehold init --lan` once
    #[arg(long)]
    pub(crate) lan: bool,
    /// With --discover: form a cluster when it lists at least N agents and all of them answer [default: wait for
    /// `leasehold init`]
    #[arg(long, value_parser = parse_count, conflicts_with_all = ["founders", "join"], value_name = "N")]
    pub(crate) expect: Option<usize>,
    /// A name for this deployment: refuse agents and clients that have another one. Give every agent the same [default with
    /// --lan: lan]
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster_name: Option<String>,
    /// To form a cluster without --discover: the addresses of its first agents. Give every agent the same list; one that is not in it
    /// joins them
    #[arg(long = "founder", value_delimiter = ',', conflicts_with = "join", value_name = "HOST:PORT,…")]
    pub(crate) founders: Vec<String>,
    /// Form the cluster without these founders, because their machines are broken. Only for a cluster that has never run.
    /// Give every other founder the same list, of fewer than half of them
    #[arg(
        long = "missing-founder",
        value_delimiter = ',',
        conflicts_with_all = ["join", "discover"],
        value_name = "HOST:PORT,…"
    )]
    pub(crate) missing_founders: Vec<String>,
    /// To join an existing cluster: addresses of some of its members
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,…")]
    pub(crate) join: Vec<String>,
    /// Never vote
    #[arg(long)]
    pub(crate) learner_only: bool,
    /// Leave the cluster for good at SIGTERM or SIGINT, as after `leasehold leave`
    #[arg(long)]
    pub(crate) leave_on_stop: bool,
    /// The largest number of voters; the leader's setting applies [default: 5]
    #[arg(long, value_parser = parse_count, value_name = "N")]
    pub(crate) voters_max: Option<usize>,
    /// With data directories: keep N voters when agents stop or die, so that any majority of them can restart the cluster. Fewer
    /// than that majority grant nothing. Give every agent the same odd number [default: at a stop, that of --expect, or 3]
    #[arg(long, value_parser = parse_count, value_name = "N")]
    pub(crate) voters_min: Option<usize>,
    /// Take the vote of a voter that has been silent for this long; the leader's setting applies [default: 30s, or about 3s if a
    /// learner can take it]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) dead_after: Option<Duration>,
    /// Remove a learner that has been silent for this long; the leader's setting applies [default: 5m]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) forget_after: Option<Duration>,
    /// Dangerous: never change the voters automatically
    #[arg(long)]
    pub(crate) danger_fixed_membership: bool,
    /// Set a limit on what clients may use, as in leases=50000; see below
    #[arg(long = "quota", value_parser = parse_quotas, value_name = "NAME=N,…")]
    pub(crate) quotas: Vec<QuotaList>,
    /// The address at which others reach this agent [default: the one it listens on; with --discover or --lan, the one at which
    /// it finds itself]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise: Option<String>,
    /// The directory for the log and the agent's identity. Without it everything is in memory, and the leases are lost
    /// if a majority of the agents stops at once. Then no two agents may have the same name
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) secret: SecretFileArgs,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// TLS: accept only members with these names [default: every certificate of the authority]
    #[arg(long = "allow-member", value_delimiter = ',', value_name = "NAME,…")]
    pub(crate) allow_members: Vec<String>,
    /// TLS: accept only clients with these names
    #[arg(long = "allow-client", value_delimiter = ',', value_name = "NAME,…")]
    pub(crate) allow_clients: Vec<String>,
    /// TLS: accept only readers with these names
    #[arg(long = "allow-reader", value_delimiter = ',', value_name = "NAME,…")]
    pub(crate) allow_readers: Vec<String>,
    /// The leases that each client, reader and HTTP token may use; see below. SIGHUP reads the file again
    #[arg(long, value_name = "FILE")]
    pub(crate) permissions: Option<PathBuf>,
    /// The ttl of leases that don't ask for another one [default: 10s, or 30s with --profile wan]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) ttl: Option<Duration>,
    /// The longest ttl of any lease. A new cluster grants nothing for this long, so that no name has two holders after a
    /// loss of all data; only `init` skips the wait. Give every agent the same
    /// [default: that of --memory-ttl-max with --expect, otherwise none]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) ttl_max: Option<Duration>,
    /// The longest ttl while the agents have no data directories. A new cluster in memory grants nothing for this long.
    /// Give every agent the same [default: 10s, or 30s with --profile wan]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) memory_ttl_max: Option<Duration>,
    /// Timeouts of the cluster. Give every agent the same profile
    #[arg(long, value_enum, default_value_t = Profile::Default)]
    pub(crate) profile: Profile,
    /// Also answer HTTP on this address: leases, health checks and metrics
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) http: Option<String>,
    /// HTTP: the file with a token that may acquire and release every lease. Without a token or a certificate, only queries are answered
    #[arg(long, requires = "http", value_name = "FILE")]
    pub(crate) http_token_file: Option<PathBuf>,
    /// The form of the log on standard error
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    pub(crate) log_format: LogFormat,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum LogFormat {
    /// Lines for people
    Text,
    /// One JSON object per line
    Json,
}

/// See [`leasehold::Timing`].
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Profile {
    /// A data centre: a new leader takes over in about 0.8 s
    Default,
    /// One network segment and fast disks: about 0.3 s
    FastLan,
    /// For agents far apart: fewer heartbeats, and a longer ttl
    Wan,
}

#[derive(Args)]
pub(crate) struct QueryArgs {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// Print JSON, one object per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args)]
pub(crate) struct StatusArgs {
    /// Wait until the cluster grants, every address in --connect answers as a ready member, all voters that --expect or
    /// --voters-min implies have caught up, and no change of voters is under way. Exit with 1 if that takes longer than this
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) wait: Option<Duration>,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Args)]
pub(crate) struct MemberArgs {
    /// The member's agent name, address or node id
    pub(crate) member: String,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

/// The arguments of commands that change the number of voters.
#[derive(Args)]
pub(crate) struct VoterArgs {
    #[command(flatten)]
    pub(crate) member: MemberArgs,
    /// Do it even if the cluster survives fewer failures then
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Args)]
pub(crate) struct MemoryBudgetArgs {
    /// The new budget in MiB
    #[arg(value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) mib: u32,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Args)]
pub(crate) struct HistoryArgs {
    /// The name of the lease [default: all]
    pub(crate) name: Option<String>,
    /// How far back to look, such as 12h or 7d
    #[arg(long, value_parser = parse_duration, value_name = "DURATION", default_value = "1d")]
    pub(crate) since: Duration,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Args)]
pub(crate) struct HolderArgs {
    /// The name of the lease
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Args)]
pub(crate) struct LeasesArgs {
    /// List only names that begin with this
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Args)]
pub(crate) struct WatchArgs {
    /// The name of the lease [default: all leases]
    pub(crate) name: Option<String>,
    /// Watch all names that begin with this
    #[arg(long, conflicts_with = "name")]
    pub(crate) prefix: Option<String>,
    /// Start after this log index, to continue an earlier watch; several changes can have one index [default: now]
    #[arg(long, value_name = "INDEX")]
    pub(crate) since: Option<u64>,
    /// First print the leases that are held now
    #[arg(long, conflicts_with = "since")]
    pub(crate) current: bool,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

/// The arguments of both `revoke` and `transfer`.
#[derive(Args)]
pub(crate) struct RevocationArgs {
    /// Wait this long for the holder to stop, and print the next holder
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) wait: Option<Duration>,
    /// Your name, shown to the holder [default: host/pid, or the name in the ticket or certificate]
    #[arg(long = "as", value_name = "NAME")]
    pub(crate) revoked_by: Option<String>,
    #[command(flatten)]
    pub(crate) query: QueryArgs,
}

#[derive(Args)]
pub(crate) struct RevokeArgs {
    /// The name of the lease
    pub(crate) name: String,
    /// The reason, shown to the holder; up to 512 bytes
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: String,
    #[command(flatten)]
    pub(crate) revocation: RevocationArgs,
}

#[derive(Args)]
pub(crate) struct TransferArgs {
    /// The name of the lease
    pub(crate) name: String,
    /// The agent or client that gets the lease; it must be waiting for it
    #[arg(long, value_name = "AGENT")]
    pub(crate) to: String,
    /// The reason, shown to the holder; up to 512 bytes
    #[arg(long, value_name = "TEXT", default_value = "transferred by an operator")]
    pub(crate) reason: String,
    #[command(flatten)]
    pub(crate) revocation: RevocationArgs,
}

#[derive(Args)]
pub(crate) struct RunArgs {
    /// The name of the lease; 1 to 512 bytes. With several names, one lease covers all of them
    #[arg(value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Also cover the name ROOT, and all names that begin with ROOT/. Can be repeated
    #[arg(long = "subtree", value_name = "ROOT")]
    pub(crate) subtrees: Vec<String>,
    /// Take only one of the names: the first that is free, or else the first that becomes free
    #[arg(long)]
    pub(crate) any: bool,
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// How long the lease outlives this process if it dies [default: the cluster's]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) ttl: Option<Duration>,
    /// Wait at most this long for the lease [default: forever]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION", conflicts_with = "no_wait")]
    pub(crate) wait: Option<Duration>,
    /// Fail at once if the lease is held
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Share the lease with other holders that use --shared
    #[arg(long, conflicts_with = "permits")]
    pub(crate) shared: bool,
    /// Let up to N holders have the lease at once; all must give the same N
    #[arg(long, value_name = "N")]
    pub(crate) permits: Option<u32>,
    /// If this process dies, keep others out for this long after the lease has expired
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) lock_delay: Option<Duration>,
    /// Run a job such as a nightly backup once per period, on one of all the hosts that try
    #[arg(
        long,
        value_parser = parse_duration,
        value_name = "DURATION",
        conflicts_with_all = ["shared", "permits"]
    )]
    pub(crate) once_per: Option<Duration>,
    /// With --once-per: if the last run failed, run it again in the same period
    #[arg(long, requires = "once_per")]
    pub(crate) retry_failed: bool,
    /// Text for others to see beside this holder's name; up to 4 KiB
    #[arg(long, value_name = "TEXT")]
    pub(crate) metadata: Option<String>,
    /// Time between SIGTERM and SIGKILL when the command must end [default: 3/16 of the ttl, at most 4.5s]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub(crate) grace: Option<Duration>,
    /// Don't end the processes that the command leaves behind, like flock -o. They go on without the lease
    #[arg(long, short = 'o')]
    pub(crate) leave_running: bool,
    /// This holder's name, shown to others [default: host/pid, or the name in the ticket or certificate]
    #[arg(long = "as", value_name = "NAME")]
    pub(crate) holder: Option<String>,
    /// Report events on standard error as JSON, one object per line
    #[arg(long)]
    pub(crate) json: bool,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

#[derive(Args)]
pub(crate) struct CertsArgs {
    #[command(subcommand)]
    pub(crate) command: CertsCommand,
}

#[derive(Subcommand)]
pub(crate) enum CertsCommand {
    /// Create a certificate authority
    #[command(after_help = help::CERTS_INIT)]
    Init(CertsInitArgs),
    /// Issue certificates for agents and clients
    #[command(after_help = help::CERTS_ISSUE)]
    Issue(CertsIssueArgs),
    /// Show names, roles and expiry dates
    #[command(after_help = help::CERTS_SHOW)]
    Show(CertsShowArgs),
}

#[derive(Args)]
pub(crate) struct CertsInitArgs {
    /// The directory for ca.crt and ca.key; created if it doesn't exist
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Days until the authority expires
    #[arg(long, value_name = "N", default_value_t = 3650, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) days: u16,
}

#[derive(Args)]
pub(crate) struct CertsIssueArgs {
    /// Names of agents or clients
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// The directory with ca.crt and ca.key; NAME.crt and NAME.key are written to it
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// The owner's permissions
    #[arg(long, value_enum, default_value_t = CertRole::Member)]
    pub(crate) role: CertRole,
    /// Days until the certificates expire
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) days: u16,
    /// Replace existing files
    #[arg(long)]
    pub(crate) replace: bool,
}

/// See [`leasehold::Role`].
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum CertRole {
    /// An agent: everything
    Member,
    /// A client: hold and read leases
    Client,
    /// A monitor: only read
    Reader,
}

impl From<CertRole> for leasehold::Role {
    fn from(role: CertRole) -> Self {
        match role {
            CertRole::Member => Self::Member,
            CertRole::Client => Self::Client,
            CertRole::Reader => Self::Reader,
        }
    }
}

#[derive(Args)]
pub(crate) struct CertsShowArgs {
    /// A certificate file, or a directory of .crt files
    pub(crate) path: PathBuf,
    /// Print JSON, one object per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args)]
pub(crate) struct CompletionsArgs {
    /// The shell
    pub(crate) shell: Shell,
}

#[derive(Args)]
pub(crate) struct ManArgs {
    /// The command [default: the page of the program]
    pub(crate) command: Option<String>,
}

/// The hidden command by which `run` starts its guard process; see `commands/run/guard.rs`.
#[derive(Parser)]
#[command(name = "leasehold __guard")]
pub(crate) struct GuardArgs {
    /// Milliseconds between SIGTERM and SIGKILL
    #[arg(long)]
    pub(crate) grace_ms: u64,
    /// Milliseconds between SIGKILL and the deadline
    #[arg(long)]
    pub(crate) margin_ms: u64,
    /// Don't end the processes that the command leaves behind
    #[arg(long)]
    pub(crate) leave_running: bool,
    /// The process groups that may get the terminal back when `run` is gone: the first that is alive does
    #[arg(long, value_delimiter = ',')]
    pub(crate) terminal_owners: Vec<i32>,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn clap_accepts_the_definition() {
        Cli::command().debug_assert();
        GuardArgs::command().debug_assert();
    }

    #[test]
    fn founders_can_be_repeated_or_separated_by_commas() {
        let parse = |founders: &[&str]| {
            let args = [&["leasehold", "agent", "--name", "a", "--listen", "h:1"], founders].concat();
            match Cli::try_parse_from(args).unwrap().command {
                Command::Agent(args) => args.founders,
                _ => unreachable!(),
            }
        };
        assert_eq!(parse(&["--founder", "h:1,h:2"]), parse(&["--founder", "h:1", "--founder", "h:2"]));
    }
}
