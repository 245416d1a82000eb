//! Connecting to a cluster: the addresses, the credentials, and the name that others see.

use std::{cmp::Ordering, time::Duration};

use clap::parser::ValueSource;
use leasehold::{
    Client, ClientBuilder,
    environment::values::{self, process_name},
    errors::ConnectError,
    local::{Local, LocalError},
    security::{Secret, Ticket, Tls},
};

use crate::{
    args::ConnectArgs,
    credentials,
    error::{CliError, UNAVAILABLE},
    variables,
};

/// The variable of the agents that clients use, too.
pub(crate) const DISCOVER: &str = "LEASEHOLD_DISCOVER";
/// How long a query looks for an agent that answers.
pub(crate) const QUERY_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Slow lookups and links may add this much to the time for connecting.
const SLOW_NETWORK_ALLOWANCE: Duration = Duration::from_secs(30);

/// A client for a query, which doesn't wait for long.
pub(crate) async fn connect(args: &ConnectArgs, name: Option<&str>) -> Result<Client, CliError> {
    let connector = Connector::new(args, name)?;
    Ok(connector.connect(|builder| builder.short_lived().connect_within(QUERY_CONNECT_TIMEOUT)).await?)
}

/// The given addresses, or else those at which the agents find each other. So commands work beside an agent.
pub(crate) fn addresses_or_discovered(given: &[String]) -> Vec<String> {
    if given.is_empty() { variables::value(DISCOVER).into_iter().collect() } else { given.to_vec() }
}

/// The settings of a client. They are read once, because a ticket may come from a pipe.
pub(crate) struct Connector {
    name: String,
    /// `None` with `--local`.
    cluster: Option<Cluster>,
    local: Local,
}

struct Cluster {
    addresses: Vec<String>,
    lan: bool,
    name: Option<String>,
    ticket: Option<Ticket>,
    secret: Option<Secret>,
    tls: Option<Tls>,
    plaintext: bool,
}

/// Why there is no client.
pub(crate) struct NotConnected {
    pub(crate) error: CliError,
    pub(crate) is_retryable: bool,
}

impl NotConnected {
    /// The error for a command that has an exit code for a cluster that doesn't answer.
    pub(crate) fn into_unavailable(self) -> CliError {
        if self.is_retryable { CliError::with_exit_code(UNAVAILABLE, self.error) } else { self.error }
    }
}

impl Connector {
    /// Without a name, the client uses that in its ticket or certificate, or else `host/pid`.
    pub(crate) fn new(args: &ConnectArgs, name: Option<&str>) -> Result<Self, CliError> {
        let cluster = if is_local(args)? { None } else { Some(Cluster::new(args)?) };
        let name = match (name, &cluster) {
            (Some(name), _) => name.to_owned(),
            (None, Some(Cluster { ticket: Some(ticket), .. })) => ticket.name().as_str().to_owned(),
            (None, Some(Cluster { tls: Some(tls), .. })) => values::certified_or_process_name(tls),
            (None, _) => process_name(),
        };
        let ticket = cluster.as_ref().and_then(|cluster| cluster.ticket.as_ref());
        if let Some(own) = ticket.map(|ticket| ticket.name().as_str()).filter(|own| *own != name) {
            return Err(CliError::usage(format!(
                "the ticket is for {own:?}, so this client can't be {name:?}"
            ))
            .help("leave out --as, or make a ticket for that name"));
        }
        Ok(Self { name, cluster, local: Local::new().share_runtime(true) })
    }

    /// The number of addresses that were given, at least 1.
    pub(crate) fn address_count(&self) -> u32 {
        let lists = self.cluster.iter().flat_map(|cluster| &cluster.addresses);
        let items = lists.flat_map(|list| list.split([',', ';']).flat_map(str::split_whitespace));
        u32::try_from(items.count()).unwrap_or(u32::MAX).max(1)
    }

    pub(crate) fn uses_lan(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.lan)
    }

    /// `None` with `--local`.
    pub(crate) fn builder(&self) -> Option<ClientBuilder> {
        let Cluster { addresses, lan, name, ticket, secret, tls, plaintext } = self.cluster.as_ref()?;
        let builder = ticket.clone().map_or_else(|| Client::builder(&self.name), Client::from_ticket);
        let mut builder = builder.share_runtime(true);
        if let Some(name) = name {
            builder = builder.cluster_name(name);
        }
        if let Some(secret) = secret {
            builder = builder.secret(secret.clone());
        }
        if let Some(tls) = tls {
            builder = builder.tls(tls.clone());
        }
        if *plaintext {
            builder = builder.danger_plaintext();
        }
        Some(builder.agents(addresses).lan(*lan).allow_for_slow_network(SLOW_NETWORK_ALLOWANCE))
    }

    /// Limits how long each attempt waits for an agent of `--local` in another network.
    pub(crate) fn limit_local_wait(&mut self, span: Duration) {
        self.local = self.local.clone().wait_for_unreachable_agent(span);
    }

    /// Connects once. The cluster of `--local` has its own timeouts, so `adjust` doesn't apply to it.
    pub(crate) async fn connect(
        &self,
        adjust: impl FnOnce(ClientBuilder) -> ClientBuilder,
    ) -> Result<Client, NotConnected> {
        if let Some(builder) = self.builder().map(adjust) {
            return Ok(builder.connect().await?);
        }
        let program = std::env::current_exe().map_err(|error| NotConnected {
            error: CliError::new(format!("can't find this program to start the cluster of --local: {error}")),
            is_retryable: false,
        })?;
        Ok(self.local.clone().program(program).connect(self.name.as_str()).await?)
    }
}

/// Whether `--local` applies. A ticket and LEASEHOLD_DISCOVER name another cluster, as `--connect` does. The variable
/// has passed `local_variable::check`.
fn is_local(args: &ConnectArgs) -> Result<bool, CliError> {
    if !args.local {
        return Ok(false);
    }
    let discover = variables::value(DISCOVER).map(|_| ValueSource::EnvVariable);
    let (origin, other) = (credentials::ticket_origin(args), "a ticket").max((discover, DISCOVER));
    match args.origins.of("local").cmp(&origin) {
        Ordering::Equal => Err(variables::contradiction("--local", other)),
        Ordering::Less => Ok(false),
        Ordering::Greater => Ok(true),
    }
}

impl Cluster {
    fn new(args: &ConnectArgs) -> Result<Self, CliError> {
        let ticket = credentials::ticket(args)?;
        let (secret, tls) = match ticket {
            Some(_) => (None, None),
            None => (credentials::secret(&args.secret)?, credentials::certificates(&args.tls)?),
        };
        let in_ticket = ticket.as_ref().map(Ticket::addresses).filter(|_| args.connect.is_empty());
        let addresses = addresses_or_discovered(in_ticket.unwrap_or(&args.connect));
        let lan = match &ticket {
            Some(ticket) if ticket.uses_lan() => args.connect.is_empty(),
            // Its addresses may be those of another cluster.
            Some(ticket) if !ticket.addresses().is_empty() => {
                args.lan && args.origins.of("lan") >= credentials::ticket_origin(args)
            }
            _ => args.lan,
        };
        if addresses.is_empty() && !lan {
            return Err(CliError::usage("no cluster is given").help(
                "give --local for this machine alone, --connect or LEASEHOLD_CONNECT with the addresses of \
                 agents, --lan for agents with --lan, or a ticket with their addresses",
            ));
        }
        Ok(Self {
            addresses,
            lan,
            name: args.cluster_name.clone(),
            ticket,
            secret,
            tls,
            plaintext: args.tls.danger_plaintext,
        })
    }
}

impl From<ConnectError> for NotConnected {
    fn from(error: ConnectError) -> Self {
        Self { is_retryable: error.is_retryable(), error: error.into() }
    }
}

impl From<LocalError> for NotConnected {
    fn from(error: LocalError) -> Self {
        match error {
            LocalError::Connect(error) => error.into(),
            error => Self { is_retryable: error.is_retryable(), error: CliError::new(error) },
        }
    }
}

impl From<NotConnected> for CliError {
    fn from(failure: NotConnected) -> Self {
        failure.error
    }
}
