//! The flags for connections: addresses, secrets, tickets and certificates.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    path::PathBuf,
};

use clap::{ArgMatches, Args, FromArgMatches, parser::ValueSource};

use super::help_layout::{CONNECTION, SECURITY};

/// How to reach the cluster.
#[derive(Args)]
pub(crate) struct ConnectArgs {
    #[command(flatten)]
    pub(crate) origins: Origins,
    /// DNS names or addresses of agents
    ///
    /// One that answers is enough [default: those in the ticket, or LEASEHOLD_DISCOVER]
    #[arg(long, env = "LEASEHOLD_CONNECT", value_delimiter = ',', value_name = "HOST:PORT,…", help_heading = CONNECTION)]
    pub(crate) connect: Vec<String>,
    /// Find the agents with mDNS
    ///
    /// They must run with --lan, on one of this machine's links
    #[arg(long, env = "LEASEHOLD_LAN", conflicts_with_all = ["connect", "local"], help_heading = CONNECTION)]
    pub(crate) lan: bool,
    /// Use a cluster on this machine alone
    ///
    /// It belongs to this user, and is started if it doesn't run
    #[arg(long, env = "LEASEHOLD_LOCAL", conflicts_with = "connect", help_heading = CONNECTION)]
    pub(crate) local: bool,
    /// Connect only to agents with this cluster name
    ///
    /// [default: that in the ticket; with --lan: lan]
    #[arg(long, env = "LEASEHOLD_CLUSTER_NAME", value_name = "NAME", help_heading = CONNECTION)]
    pub(crate) cluster_name: Option<String>,
    /// The file with a ticket, or set LEASEHOLD_TICKET
    ///
    /// `leasehold ticket` prints a ticket
    #[arg(long, env = "LEASEHOLD_TICKET_FILE", value_name = "FILE", help_heading = SECURITY)]
    pub(crate) ticket_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) secret: SecretFileArgs,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// No flag has the secret as its value, because every user of a machine can read the command lines.
#[derive(Args)]
pub(crate) struct SecretFileArgs {
    #[command(flatten)]
    pub(crate) origins: Origins,
    /// The file with the secret, or set LEASEHOLD_SECRET
    ///
    /// `leasehold secret` prints a new secret for a cluster
    #[arg(long, env = "LEASEHOLD_SECRET_FILE", value_name = "FILE", help_heading = SECURITY)]
    pub(crate) secret_file: Option<PathBuf>,
}

/// Certificates, for both sides of a connection.
#[derive(Args)]
pub(crate) struct TlsArgs {
    /// TLS: certificates of the authorities to trust
    #[arg(long, env = "LEASEHOLD_TLS_CA", value_name = "FILE", help_heading = SECURITY)]
    pub(crate) tls_ca: Option<PathBuf>,
    /// TLS: this process's certificate
    #[arg(long, env = "LEASEHOLD_TLS_CERT", value_name = "FILE", help_heading = SECURITY)]
    pub(crate) tls_cert: Option<PathBuf>,
    /// TLS: this process's private key
    #[arg(long, env = "LEASEHOLD_TLS_KEY", value_name = "FILE", help_heading = SECURITY)]
    pub(crate) tls_key: Option<PathBuf>,
    /// Dangerous: use no TLS, on any address
    ///
    /// Only if you trust the network, and every user of its machines. With a secret, the process uses TLS where it can, but also talks to others without TLS, and
    /// warns at its start. With certificates or lists of permitted names, it always insists on TLS
    #[arg(long, env = "LEASEHOLD_DANGER_PLAINTEXT", help_heading = SECURITY, hide_short_help = true)]
    pub(crate) danger_plaintext: bool,
}

/// Whether each value comes from the command line, from a variable or from the file. This decides between a flag and a
/// variable that has no flag. It must be the first field of its struct, because clap removes the values that it has read.
pub(crate) struct Origins(BTreeMap<String, (ValueSource, OsString)>);

impl Origins {
    /// The origin of the field with this name. A larger one takes precedence.
    pub(crate) fn of(&self, field: &str) -> Option<ValueSource> {
        self.0.get(field).map(|(origin, _)| *origin)
    }

    /// The values of that field as they were written there, with commas between them.
    pub(super) fn text_of(&self, field: &str) -> Option<&OsStr> {
        self.0.get(field).map(|(_, text)| text.as_os_str())
    }
}

impl FromArgMatches for Origins {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let origin = |id: &clap::Id| {
            let text = Vec::from_iter(matches.get_raw(id.as_str())?).join(OsStr::new(","));
            Some((id.to_string(), (matches.value_source(id.as_str())?, text)))
        };
        Ok(Self(matches.ids().filter_map(origin).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for Origins {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}
