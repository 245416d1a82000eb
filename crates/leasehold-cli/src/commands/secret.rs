//! `secret` and `ticket`: TLS without certificate files.

use std::time::Duration;

use clap::{Args, ValueEnum, parser::ValueSource};
use leasehold::security::{Role, Secret};

use crate::{args::SecretFileArgs, connect, credentials, error::CliError, output};

pub(crate) const SECRET_HELP: &str = "\
The secret gives a cluster mutual TLS without certificate files. Give it to
every agent, in LEASEHOLD_SECRET or in the file of --secret-file. Whoever has it
can do everything, under any name. So keep it like a password, let only its
owner read its file, and give clients a ticket instead (`leasehold ticket`). A
secret has 256 random bits. A text that this command didn't make is refused,
because a password could be guessed. If standard output is a file that everybody
may read, this command makes it private first, and so does `leasehold ticket`.

Each process derives the same certificate authority from the secret, and signs
its own certificate, which never expires and depends on no clock. The authority
uses Ed25519, which browsers don't support. So a browser gets a self-signed
certificate from an agent's HTTP port, and warns of it.

To replace it without a stop, give every agent both, as NEW,OLD. Then give the
clients the new secret or new tickets, and then leave the agents only NEW. A
file or variable can have up to eight secrets, separated by commas or line
breaks. Two processes connect if they have a secret in common. The first secret
signs new tickets. Within 5 s after a secret is removed, an agent closes the
connections that depend on it.

Agents and clients read their secret file again within 10 s, and an agent also
at SIGHUP. If the file is damaged, they keep their secrets and log a warning.

Example:
  leasehold secret > secret";

pub(crate) const TICKET_HELP: &str = "\
A ticket contains the addresses of the agents, a name, a role and a key, but not
the secret. A client needs nothing else: put the ticket into LEASEHOLD_TICKET,
or into the file of --ticket-file. Keep it like a password.

This command needs the secret, and no running agent. A ticket works until it
expires, or until the secret is replaced. To shut out one client earlier, or to
limit it to some leases, see --permissions of `leasehold agent`.

Renewal: replace the ticket's file. The client reads it again within 10 s, and
keeps its leases. That works with --ticket-file, LEASEHOLD_TICKET_FILE,
Ticket::from_file in Rust and ticket_file in Python, but not with a pipe. The
new ticket must have the same name and no lower role; otherwise the old ticket
stays in use. The client keeps its first addresses and cluster name.

Expiry: a Rust or Python client logs a warning when a tenth of its ticket's time
is left, or 30 days if that is less. Within 5 s after the expiry, agents close
the client's connections, and it then loses its leases. Its errors and the
messages of `run` and `watch` name the expired ticket; Rust also has
Client::expired_credentials. A waiting client goes on as soon as the file has a
valid ticket.

Example:
  leasehold ticket billing --secret-file secret --connect app:7100";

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
        return Err(CliError::usage("--secret-file is only read, with --authority")
            .help("to write a new secret to a file, run `leasehold secret > FILE`"));
    }
    output::print_confidential(&Secret::generate().reveal())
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
    output::print_confidential(&ticket.reveal())
}

fn existing(args: &SecretFileArgs) -> Result<Secret, CliError> {
    credentials::secret(args)?.ok_or_else(|| {
        CliError::usage("this needs the cluster's secret").help("set LEASEHOLD_SECRET, or give --secret-file")
    })
}
