//! The definition of the command line. `help.rs` has the rules for long texts. `args/help_layout.rs` says which parts `-h` shows.

mod agent;
mod connection;
pub(crate) mod help_layout;
mod run;

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use leasehold::environment::values::parse_duration;

pub(crate) use self::{
    agent::{AgentArgs, LogFormat},
    connection::{ConnectArgs, SecretFileArgs, TlsArgs},
    run::{RunArgs, SignalTarget},
};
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

// The help lists the commands in this order: everyday use, setting up, tools, administration, and rare needs.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run a command while holding a lease, like flock
    #[command(after_help = run::HELP)]
    Run(RunArgs),
    /// Show how safe the cluster is, and the state of each agent
    #[command(after_help = commands::status::HELP)]
    Status(StatusArgs),
    /// Show who holds a lease, and who waits for it
    #[command(after_help = commands::query::HOLDER_HELP)]
    Holder(HolderArgs),
    /// List the leases that are held
    #[command(after_help = commands::query::LEASES_HELP)]
    Leases(LeasesArgs),
    /// List the scheduled jobs, with their last results
    #[command(after_help = commands::jobs::HELP)]
    Jobs(commands::jobs::JobsArgs),
    /// Show what happened to a lease, and why it was not acquired
    #[command(after_help = commands::history::HELP)]
    History(HistoryArgs),
    /// Print every change of a lease as it happens
    #[command(after_help = commands::watch::HELP)]
    Watch(WatchArgs),
    /// Check whether a fencing token is still current
    #[command(after_help = commands::is_current::HELP)]
    IsCurrent(commands::is_current::IsCurrentArgs),
    /// Print a new secret for a cluster
    #[command(after_help = commands::secret::SECRET_HELP)]
    Secret(commands::secret::SecretArgs),
    /// Run an agent until SIGTERM or SIGINT
    #[command(after_help = agent::HELP)]
    Agent(Box<AgentArgs>),
    /// Let waiting agents form a cluster, once
    #[command(after_help = commands::init::HELP)]
    Init(commands::init::InitArgs),
    /// Print a ticket: one string with which a client connects
    #[command(after_help = commands::secret::TICKET_HELP)]
    Ticket(commands::secret::TicketArgs),
    /// Let coding agents claim work (an MCP server)
    #[cfg(feature = "mcp")]
    #[command(after_help = commands::mcp::HELP)]
    Mcp(commands::mcp::McpArgs),
    /// Keep a coding agent from editing files claimed by others
    #[cfg(feature = "mcp")]
    #[command(after_help = commands::hook::HELP)]
    Hook(commands::hook::HookArgs),
    /// Test a program under random partitions, pauses and kills
    #[command(after_help = commands::chaos::HELP)]
    Chaos(commands::chaos::ChaosArgs),
    /// Take a lease away from its holder
    #[command(after_help = commands::revoke::REVOKE_HELP)]
    Revoke(RevokeArgs),
    /// Take a lease away and give it to a chosen waiter
    #[command(after_help = commands::revoke::TRANSFER_HELP)]
    Transfer(TransferArgs),
    /// List the members of the cluster
    #[command(after_help = commands::members::MEMBERS_HELP)]
    Members(QueryArgs),
    /// Make a learner a voter
    #[command(after_help = commands::members::PROMOTE_HELP)]
    Promote(VoterArgs),
    /// Tell an agent to leave the cluster and stop
    #[command(after_help = commands::members::LEAVE_HELP)]
    Leave(VoterArgs),
    /// Remove a member that can't be reached
    #[command(after_help = commands::members::REMOVE_HELP)]
    Remove(MemberArgs),
    /// Limit the memory that all leases and waiters may take
    #[command(after_help = commands::memory_budget::HELP)]
    MemoryBudget(MemoryBudgetArgs),
    /// Create TLS certificates for agents and clients
    #[command(after_help = commands::certs::HELP, subcommand_required = true, arg_required_else_help = true)]
    Certs(CertsArgs),
    /// Recover a cluster that has permanently lost its majority
    #[command(after_help = commands::disaster_recovery::HELP)]
    DisasterRecovery(commands::disaster_recovery::DisasterRecoveryArgs),
    /// Convert a stopped agent's data directory of format 3
    #[command(after_help = commands::migrate::HELP)]
    Migrate(commands::migrate::MigrateArgs),
    /// Print a completion script for a shell
    #[command(after_help = commands::manual::COMPLETIONS_HELP)]
    Completions(CompletionsArgs),
    /// Print the man page of this program or of a command
    #[command(after_help = commands::manual::MAN_HELP)]
    Man(ManArgs),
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
    /// Wait at most this long until the cluster is ready
    ///
    /// It is ready when it grants, every address in --connect answers as a ready member, all voters that --expect or --voters-min
    /// implies have caught up, and no change of voters is under way. The exit code is 1 if that takes longer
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
    /// Start after this log index [default: now]
    ///
    /// This continues an earlier watch. Several changes can have one index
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
    /// Your name, shown to the holder
    ///
    /// [default: host/pid, or the name in the ticket or certificate]
    #[arg(long = "as", value_name = "NAME")]
    pub(crate) revoked_by: Option<String>,
    /// Don't ask at a terminal before a watchdog can kill the holder
    #[arg(long)]
    pub(crate) yes: bool,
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
pub(crate) struct CertsArgs {
    #[command(subcommand)]
    pub(crate) command: CertsCommand,
}

#[derive(Subcommand)]
pub(crate) enum CertsCommand {
    /// Create a certificate authority
    #[command(after_help = commands::certs::INIT_HELP)]
    Init(CertsInitArgs),
    /// Issue certificates for agents and clients
    #[command(after_help = commands::certs::ISSUE_HELP)]
    Issue(CertsIssueArgs),
    /// Show names, roles and expiry dates
    #[command(after_help = commands::certs::SHOW_HELP)]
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

/// See [`leasehold::security::Role`].
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum CertRole {
    /// An agent: everything
    Member,
    /// A client: hold and read leases
    Client,
    /// A monitor: only read
    Reader,
}

impl From<CertRole> for leasehold::security::Role {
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
    /// Milliseconds to wait for the processes that a successful command leaves behind
    #[arg(long)]
    pub(crate) linger_ms: Option<u64>,
    /// Don't start the command without a watchdog
    #[arg(long)]
    pub(crate) needs_watchdog: bool,
    /// Take the terminal from the first of its owners before the command starts
    #[arg(long)]
    pub(crate) take_terminal: bool,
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
