//! The flags of `agent`. Their variables are in `variables.rs`.
//!
//! A field that has the name of one of the library's settings needs no further code: the library checks and reads its text.

use std::path::PathBuf;

use clap::{Arg, Args, ValueEnum};
use leasehold::{AgentBuilder, environment::values};

use super::{SecretFileArgs, TlsArgs, connection::Origins, help_layout::SECURITY};
use crate::error::CliError;

pub(super) const HELP: &str = "\
The agent prints one line, `ready …`, on standard output when it serves. It
logs to standard error; --log-format json is for programs. RUST_LOG sets the
level [default: info].

Replicas: give every agent the same secret and the same line, as in the example.
They form a cluster when the name leads to at least 3 agents, all of them
answer, and none knows a cluster. The first lease is granted --ttl-max later.
Without --expect, they wait for `leasehold init`. A waiting agent says why in
its log and in /readyz. Further replicas join by themselves. At SIGTERM, an
agent hands its vote over, so give it 30 s to stop. With a data directory, the
voters don't shrink below --expect unless the agent has --leave-on-stop.

One LAN: give every agent --lan and the same secret, and run `leasehold init
--lan` once. They find each other with mDNS, which needs multicast. With
--data-dir, they go on after a stop of all, also at new addresses.

Lists: with --expect, every list must have every agent that may vote. An agent
waits outside the cluster while a list lacks one, and names that list. So first
restart the members in turn with the longer list, and then start the new agent.
--founder is short for --discover with --expect of all entries, and --join for
--discover alone. An agent that no list has needs --learner-only.

Storage: all agents that may vote have data directories, or none has. An agent
of the other kind waits, unless it has --learner-only.

New agents start as learners. The leader makes them voters while there are fewer
than --voters-max, and replaces dead voters. An agent that lost its data
directory joins again as a new member.

TLS: an agent that other machines can reach needs the cluster's secret (see
`leasehold secret`) or certificates (see `leasehold certs`). Clients need the
secret, a ticket or a certificate. The agent reloads the files when they change,
and warns 30 days before its certificate expires.

Variables: each flag has one, shown above. That of a flag without a value is
true or false.

HTTP: --http answers /livez, /readyz, /metrics and, for leases, the paths that
/v1/openapi.json describes. A request needs the header `Authorization: Bearer
TOKEN`, also to read; a browser asks for the token as a password. The probes are
open, and so is /metrics on loopback. On loopback there is no TLS. On other
addresses, the port uses the agent's certificates, and a certificate of the
cluster can replace the token.

Permissions: --permissions FILE limits clients, readers and HTTP tokens to some
leases. Only those in the file are accepted:
  [client.billing]          # the name in the ticket or certificate
  acquire = [\"invoices/*\"]  # also to read; `revoke` and `read` are lists, too
  [token.deploy]
  file = \"/etc/leasehold/deploy.token\"
  acquire = [\"deploy\"]
The agent follows this file, the tokens, the secret file and the certificates:
a change counts within 20 s, or at SIGHUP. A pipe is read only once.
Connections of callers that are no longer permitted are closed at once.

Quotas (--quota NAME=N) and their defaults; sizes are in bytes:
  connections              100000, as far as the open files allow
  connections_per_peer     128
  handshakes               4096, likewise
  handshakes_per_host      2048, likewise
  requests                 65536
  requests_per_peer        1024
  large_request_bytes      268435456
  request_bytes            262144
  response_bytes           268435456
  response_bytes_per_peer  33554432
  leases                   1000000
  leases_per_agent         250000
  waiters_per_name         100000
  metadata_bytes           4096
The leader enforces the last four, so give all agents the same values.

Exit codes: 0 after SIGTERM, SIGINT or `leasehold leave`, 74 if the storage
failed, is full, or still hangs 12 s after the signal, and if a running agent
can't go on with its data directory, 2 for wrong settings, 1 for other errors.

Example:
  leasehold agent --discover app:7100 --expect 3 --secret-file secret";

const CLUSTER: &str = "Finding the cluster";
const THIS_AGENT: &str = "This agent";
const LEASES: &str = "Leases and timing";
const MEMBERSHIP: &str = "Membership";
const MONITORING: &str = "HTTP and logs";

#[derive(Args)]
#[command(mut_args = check_with_library)]
#[expect(dead_code, reason = "`builder` reads the texts of most flags by their names")]
pub(crate) struct AgentArgs {
    #[command(flatten)]
    origins: Origins,
    /// DNS names or addresses of all agents
    ///
    /// They must list every running agent with its own address, also this one, and also while it is unready or stopping. Give every
    /// agent the same. An agent that will never be listed needs --learner-only, and --advertise or a single address in --listen. If a
    /// name has both IPv4 and IPv6 addresses, only the IPv4 addresses count
    #[arg(
        long,
        value_delimiter = ',',
        conflicts_with_all = ["founders", "join"],
        value_name = "HOST:PORT,…",
        help_heading = CLUSTER
    )]
    discover: Vec<String>,
    /// Form a cluster when N agents are listed
    ///
    /// The list of --discover must have at least N agents, and all of them must answer [default: wait for `leasehold init`]
    #[arg(long, conflicts_with_all = ["founders", "join"], value_name = "N", help_heading = CLUSTER)]
    expect: Option<String>,
    /// Find the other agents with mDNS
    ///
    /// It reaches this machine's links. It needs only the secret, and `leasehold init --lan` once
    #[arg(long, help_heading = CLUSTER)]
    pub(crate) lan: bool,
    /// Refuse agents and clients with another name
    ///
    /// It names this deployment. Give every agent the same. Callers without a name are accepted, so a running cluster can get one in a
    /// rolling restart. Give it to the clients last: they refuse an agent without it [default with --lan: lan]
    #[arg(long, value_name = "NAME", help_heading = CLUSTER)]
    cluster_name: Option<String>,
    /// Short for --discover with --expect of all
    ///
    /// List every agent that may vote, and give every agent the same
    #[arg(
        long = "founder",
        value_delimiter = ',',
        conflicts_with = "join",
        value_name = "HOST:PORT,…",
        help_heading = CLUSTER
    )]
    pub(super) founders: Vec<String>,
    /// Short for --discover without --expect
    ///
    /// The list must have this agent, too, unless it has --learner-only. With --lan, the addresses are further hints
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,…", help_heading = CLUSTER)]
    join: Vec<String>,

    /// Keep the log on disk instead of in memory
    ///
    /// The directory also has the agent's identity. In memory, the leases are lost if a majority of the agents stops at once, and no
    /// two agents may have the same name
    #[arg(long, value_name = "DIR", help_heading = THIS_AGENT)]
    data_dir: Option<PathBuf>,
    /// The name that its leases show as holder
    ///
    /// [default: that in the certificate, or of the host]
    #[arg(long, help_heading = THIS_AGENT)]
    name: Option<String>,
    /// The address to listen on
    ///
    /// An IPv6 address has brackets, and `[::]:7100` also accepts IPv4 [default with --discover: all interfaces, at the first free port
    /// that it names, or the first free address if all are on loopback; with --lan: all interfaces, at a free port from 7100 to 7199,
    /// but not 7180 or that of --http]
    #[arg(long, value_name = "HOST:PORT", help_heading = THIS_AGENT)]
    pub(crate) listen: Option<String>,
    /// The address at which others reach this agent
    ///
    /// Debian and Ubuntu resolve a machine's own name to 127.0.1.1, which others can't reach. So with a list of names, listen on
    /// 0.0.0.0, and give the name here [default: the one at which it finds itself]
    #[arg(long, value_name = "HOST:PORT", help_heading = THIS_AGENT)]
    pub(crate) advertise: Option<String>,

    #[command(flatten)]
    pub(crate) secret: SecretFileArgs,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// Accept only members with these names
    ///
    /// It needs TLS [default: every certificate of the authority]
    #[arg(
        long = "allow-member",
        value_delimiter = ',',
        value_name = "NAME,…",
        help_heading = SECURITY,
        hide_short_help = true
    )]
    pub(crate) allow_members: Vec<String>,
    /// Accept only clients with these names
    ///
    /// It needs TLS
    #[arg(
        long = "allow-client",
        value_delimiter = ',',
        value_name = "NAME,…",
        help_heading = SECURITY,
        hide_short_help = true
    )]
    pub(crate) allow_clients: Vec<String>,
    /// Accept only readers with these names
    ///
    /// It needs TLS
    #[arg(
        long = "allow-reader",
        value_delimiter = ',',
        value_name = "NAME,…",
        help_heading = SECURITY,
        hide_short_help = true
    )]
    pub(crate) allow_readers: Vec<String>,
    /// The leases that each caller may use
    ///
    /// It applies to clients, readers and HTTP tokens; see below. The agent follows its changes
    #[arg(long, value_name = "FILE", help_heading = SECURITY)]
    pub(crate) permissions: Option<PathBuf>,

    /// The ttl of leases that ask for no other one
    ///
    /// [default: 10s, or 30s with --profile wan]
    #[arg(long, value_name = "DURATION", help_heading = LEASES)]
    ttl: Option<String>,
    /// The longest ttl, and the bootstrap wait
    ///
    /// A new cluster grants nothing for this long, so that no name has two holders after a loss of all data. Give every agent the same.
    /// With data directories and without --expect, the default sets only the wait [default: 10s, or 30s with --profile wan]
    #[arg(long, value_name = "DURATION", help_heading = LEASES)]
    ttl_max: Option<String>,
    // The library refuses it, and names its successor.
    #[arg(long, value_name = "DURATION", hide = true)]
    memory_ttl_max: Option<String>,
    /// Dangerous: skip the bootstrap wait
    ///
    /// You vouch that no lease of an earlier cluster is held whenever this agent forms a new one, which may repeat a job's slot. For tests; needs --data-dir
    #[arg(long, help_heading = LEASES, hide_short_help = true)]
    danger_holders_gone: bool,
    /// Timeouts of the cluster
    ///
    /// Give every agent the same. `default` is for a data centre: a new leader takes over in about 0.8 s. `fast-lan` is for one network
    /// segment and fast disks: about 0.3 s. `wan` is for agents far apart: fewer heartbeats, and a longer ttl
    #[arg(long, value_name = "default|fast-lan|wan", help_heading = LEASES)]
    profile: Option<String>,
    /// Limit what clients may use
    ///
    /// For example leases=50000; see below
    #[arg(long = "quota", value_name = "NAME=N,…", help_heading = LEASES, hide_short_help = true)]
    quotas: Vec<String>,

    /// Never vote
    #[arg(long, help_heading = MEMBERSHIP)]
    learner_only: bool,
    /// The machine, rack or site of this agent
    ///
    /// The leader spreads the votes so that the cluster survives the loss of any one zone. That takes three zones or more
    /// [default: the host of the agent's address]
    #[arg(long, value_name = "LABEL", help_heading = MEMBERSHIP)]
    zone: Option<String>,
    /// Leave the cluster for good at SIGTERM or SIGINT
    ///
    /// The effect is that of `leasehold leave`, however few voters remain
    #[arg(long, help_heading = MEMBERSHIP)]
    leave_on_stop: bool,
    /// The largest number of voters
    ///
    /// The leader's setting applies [default: 5]
    #[arg(long, value_name = "N", help_heading = MEMBERSHIP)]
    voters_max: Option<String>,
    /// Keep N voters when agents stop or die, or zones are uneven
    ///
    /// With data directories, any majority of them can then restart the cluster. Fewer than that majority grant nothing. Give every
    /// agent the same odd number, up to --voters-max. It doesn't hold back `leave`, `remove`, --leave-on-stop, or the shutdown of an
    /// agent in memory [default: at a stop, that of --expect, or 3]
    #[arg(long, value_name = "N", help_heading = MEMBERSHIP)]
    voters_min: Option<String>,
    /// Take the vote of a voter that is silent for this long
    ///
    /// The leader's setting applies, and replaces both default times. A voter that is only slow, or whose disk hangs, has the longer
    /// time [default: 30s; if a learner can take the vote, about 3s, or more with --profile wan]
    #[arg(long, value_name = "DURATION", help_heading = MEMBERSHIP, hide_short_help = true)]
    dead_after: Option<String>,
    /// Remove a learner that is silent for this long
    ///
    /// The leader's setting applies. [default: 5m]
    #[arg(long, value_name = "DURATION", help_heading = MEMBERSHIP, hide_short_help = true)]
    forget_after: Option<String>,

    /// Answer HTTP: leases, health checks and metrics
    #[arg(long, value_name = "HOST:PORT", help_heading = MONITORING)]
    pub(crate) http: Option<String>,
    /// The file with a token for HTTP
    ///
    /// The token may read, acquire and release every lease
    #[arg(long, requires = "http", value_name = "FILE", help_heading = MONITORING, hide_short_help = true)]
    pub(crate) http_token_file: Option<PathBuf>,
    /// The file with a token for HTTP that may only read
    ///
    /// It is the password of the dashboard, and the bearer token for Prometheus
    #[arg(long, requires = "http", value_name = "FILE", help_heading = MONITORING, hide_short_help = true)]
    pub(crate) http_reader_token_file: Option<PathBuf>,
    /// Dangerous: let this machine read over HTTP without a token
    ///
    /// Every user of the machine can then read all leases and their metadata, and so can every caller of a proxy there
    #[arg(long, help_heading = MONITORING, hide_short_help = true)]
    pub(crate) danger_open_reads: bool,
    /// The form of the log on standard error
    #[arg(long, value_enum, default_value_t = LogFormat::Text, value_name = "FORMAT", help_heading = MONITORING)]
    pub(crate) log_format: LogFormat,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum LogFormat {
    /// Lines for people
    Text,
    /// One JSON object per line
    Json,
}

impl AgentArgs {
    /// An agent with these settings, and without credentials or permissions.
    pub(crate) fn builder(&self) -> Result<AgentBuilder, CliError> {
        let mut builder = AgentBuilder::default();
        for name in values::setting_names() {
            // These are a part of the permissions, which a reload replaces as a whole. The path is expanded already.
            if matches!(name, "allow_members" | "allow_clients" | "allow_readers" | "data_dir") {
                continue;
            }
            let Some(text) = self.origins.text_of(name) else { continue };
            builder = values::set(builder, name, text)
                .map_err(|why| CliError::usage(format!("the setting `{name}` can't be used")).because(why))?;
        }
        Ok(self.data_dir.iter().fold(builder, |builder, path| builder.data_dir(path)))
    }
}

/// Lets clap refuse what the library would, so that the error names the flag, the variable or the line of the file.
fn check_with_library(flag: Arg) -> Arg {
    let Some(name) = values::setting_names().find(|name| flag.get_id() == name) else { return flag };

    // Switches and paths have parsers of their own, and one item says too little about its list.
    if !flag.get_action().takes_values() || name == "data_dir" || flag.get_value_delimiter().is_some() {
        return flag;
    }
    flag.value_parser(move |text: &str| {
        values::set(AgentBuilder::default(), name, text).map(|_| text.to_owned())
    })
}
