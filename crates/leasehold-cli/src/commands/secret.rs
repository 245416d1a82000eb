//! `secret` and `ticket`: TLS without certificate files.

use std::time::Duration;

use clap::{Args, ValueEnum, parser::ValueSource};
use leasehold::{Role, Secret};

use crate::{args::SecretFileArgs, connect, credentials, error::CliError, output};

#[derive(Args)]
pub(crate) struct SecretArgs {
    /// Make no new secret, but print the public certificate that belongs to the given one, for curl or Prometheus
    #[arg(long)]
    authority: bool,
    #[command(flatten)]
    secret: SecretFileArgs,
}

#[derive(Args)]
pub(crate) struct TicketArgs {
    /// The client's name, shown as the holder of its leases
    pub(crate) name: String,
    /// The client's permissions
    #[arg(long, value_enum, default_value_t = TicketRole::Client)]
    role: TicketRole,
    /// Days until the ticket expires
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u16).range(1..))]
    days: u16,
    /// The addresses or DNS names of agents to put into the ticket [default: LEASEHOLD_DISCOVER, or none]
    #[arg(long, env = "LEASEHOLD_CONNECT", value_delimiter = ',', value_name = "HOST:PORT,…")]
    connect: Vec<String>,
    /// Let the client find the agents with mDNS, as --lan does
    #[arg(long, env = "LEASEHOLD_LAN", conflicts_with = "connect")]
    lan: bool,
    /// Let the client connect only to agents that have this --cluster-name
    #[arg(long, env = "LEASEHOLD_CLUSTER_NAME", value_name = "NAME")]
    cluster_name: Option<String>,
    #[command(flatten)]
    secret: SecretFileArgs,
}

/// The roles with less power than the secret.
#[derive(Clone, Copy, ValueEnum)]
enum TicketRole {
    /// A client: hold and read leases
    Client,
    /// A monitor: only read
    Reader,
}

/// Prints a new secret, or the authority of an existing one.
pub(crate) fn secret(args: &SecretArgs) -> Result<(), CliError> {
    if args.authority {
        return output::print_line(existing(&args.secret)?.authority().map_err(CliError::new)?.trim_end());
    }
    if args.secret.origins.of("secret_file") == Some(ValueSource::CommandLine) {
        return Err(CliError::usage(
            "--secret-file is only read, with --authority; to write a new secret to a file, run `(umask 077; leasehold secret > FILE)`",
        ));
    }
    output::print_line(&Secret::generate().reveal())
}

/// Prints a new ticket. This needs no agent.
pub(crate) fn ticket(args: &TicketArgs) -> Result<(), CliError> {
    let role = match args.role {
        TicketRole::Client => Role::Client,
        TicketRole::Reader => Role::Reader,
    };
    let valid_for = Duration::from_secs(u64::from(args.days) * 24 * 60 * 60);
    let addresses = connect::addresses_or_discovered(&args.connect);
    let ticket =
        existing(&args.secret)?.ticket(&args.name, role, addresses, valid_for).map_err(CliError::usage)?;
    let ticket = match &args.cluster_name {
        Some(name) => ticket.with_cluster_name(name).map_err(CliError::usage)?,
        None => ticket,
    };
    let ticket = if args.lan { ticket.with_lan() } else { ticket };
    output::print_line(&ticket.reveal())
}

fn existing(args: &SecretFileArgs) -> Result<Secret, CliError> {
    credentials::secret(args)?.ok_or_else(|| {
        CliError::usage("this needs the cluster's secret; set LEASEHOLD_SECRET, or give --secret-file")
    })
}
