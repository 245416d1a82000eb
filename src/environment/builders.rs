//! `from_env` of both builders.

use super::{
    choice::is_local,
    names::{refuse_misspelt_variables, unread_agent_variables},
    security::{self, Security},
    variables::Variables,
};
use crate::{
    agent::AgentBuilder,
    client::{Client, ClientBuilder},
    config::ConfigError,
    types::AgentName,
};

impl AgentBuilder {
    /// An agent with the settings in the environment. Later calls of the builder replace them, except that
    /// [`allow`](Self::allow) adds names, and that no call turns a `LEASEHOLD_DANGER_…` switch off.
    ///
    /// The variables are those of `leasehold agent`: `LEASEHOLD_` and the flag in capitals, such as `LEASEHOLD_DISCOVER`,
    /// `LEASEHOLD_EXPECT` and `LEASEHOLD_DATA_DIR`. The name is `LEASEHOLD_AGENT_NAME`, and the secret `LEASEHOLD_SECRET`.
    /// The module `environment` lists all of them. An empty variable counts as
    /// not set, and an [unknown](crate::environment::unknown_variables) one gets a warning in the log. A path that exists
    /// is used as it is written. In any other, a leading `~` and each `$NAME` or `${NAME}` are expanded, except in
    /// `LEASEHOLD_LOCAL_DIR` and `LEASEHOLD_WILL_DIR`.
    ///
    /// The variables for HTTP, `LEASEHOLD_LOG_FORMAT` and `LEASEHOLD_CONFIG` have no effect here, and get a warning.
    /// [`leasehold::from_env`](crate::from_env) serves HTTP.
    ///
    /// ```no_run
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// // LEASEHOLD_DISCOVER=app:7100 LEASEHOLD_EXPECT=3 LEASEHOLD_SECRET=…
    /// let agent = leasehold::settings::AgentBuilder::from_env()?.start().await?;
    /// # agent.shutdown().await; Ok(()) }
    /// ```
    ///
    /// A replica of a fleet starts its agent in the background, and shuts it down at its end:
    ///
    /// ```rust,no_run
    /// use leasehold::settings::AgentBuilder;
    ///
    /// #[tokio::main]
    /// async fn main() -> leasehold::Result<()> {
    ///     // LEASEHOLD_SECRET=… LEASEHOLD_DISCOVER=app:7100 LEASEHOLD_EXPECT=3
    ///     let agent = AgentBuilder::from_env()?.start_in_background().await?;
    ///     // Spawn your work here, with a clone of the agent.
    ///     tokio::select! {
    ///         reason = agent.stopped() => eprintln!("{reason}"), // its disk may have failed
    ///         _ = tokio::signal::ctrl_c() => {} // in a container, also wait for SIGTERM
    ///     }
    ///     // End your work here, and release its leases.
    ///     agent.shutdown().await; // hands its vote over
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// [`ConfigError`] with each variable that can't be read. `LEASEHOLD_PERMISSIONS` is refused, because only the CLI reads that
    /// file, and the agent would accept everyone without it. So is a misspelt variable such as `LEASEHOLD_DATADIR`,
    /// unless the right one is set, and `LEASEHOLD_LOCAL` beside a setting of a cluster. [`start`](Self::start) checks the settings as a whole.
    pub fn from_env() -> Result<Self, ConfigError> {
        Self::read_env(Some("leasehold::http::HttpApi"))
    }

    /// `http_call` is the remedy for the variables for HTTP, unless the caller reads those.
    pub(crate) fn read_env(http_call: Option<&str>) -> Result<Self, ConfigError> {
        refuse_misspelt_variables(|_| false)?;
        // Only a contradiction counts, because the program may give the cluster to the builder.
        is_local()?;

        let mut variables = Variables::default();
        let builder = variables.add_to(Self::default());

        // Without its permissions, the agent would accept everyone.
        if variables.is_set("PERMISSIONS") {
            let detail = "only the program `leasehold` reads that file; unset it, and give the permissions to the builder";
            variables.refuse("PERMISSIONS", detail);
        }

        for warning in unread_agent_variables(http_call) {
            tracing::warn!("{warning}");
        }
        let builder = Security::read(&mut variables).add_to_agent(builder);
        variables.finish(builder)
    }
}

impl ClientBuilder {
    /// A client with the settings in the environment. Later calls of the builder replace them, but none turns
    /// `LEASEHOLD_DANGER_PLAINTEXT` off.
    ///
    /// | setting | the first that exists of |
    /// | --- | --- |
    /// | addresses | `LEASEHOLD_CONNECT`; those in the ticket; `LEASEHOLD_DISCOVER` |
    /// | rights | `LEASEHOLD_TICKET` or `LEASEHOLD_TICKET_FILE`; `LEASEHOLD_SECRET` or `LEASEHOLD_SECRET_FILE`, and the certificates in `LEASEHOLD_TLS_CA`, `LEASEHOLD_TLS_CERT` and `LEASEHOLD_TLS_KEY` |
    /// | name | that in the ticket; that in the certificate; `host/pid` |
    ///
    /// It also reads `LEASEHOLD_CLUSTER_NAME`, `LEASEHOLD_DANGER_PLAINTEXT`, and `LEASEHOLD_LAN`, which excludes `LEASEHOLD_CONNECT`.
    /// An empty variable counts as not set, and an
    /// [unknown](crate::environment::unknown_variables) one gets a warning in the log. Blocks while it reads the files.
    ///
    /// ```no_run
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let client = leasehold::settings::ClientBuilder::from_env()?.connect().await?;
    /// # client.close().await; Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ConfigError`] with each variable that can't be read. `LEASEHOLD_LOCAL` is refused, because only the module `local`
    /// can start that cluster. [`connect`](Self::connect) checks the settings as a whole.
    pub fn from_env() -> Result<Self, ConfigError> {
        let mut variables = Variables::default();
        let uses_lan = variables.is_on("LAN");
        if is_local()? {
            variables.refuse("LOCAL", "a builder can't start the cluster of this machine; connect with `leasehold::from_env` or `leasehold::local::Local`");
            return variables.finish(Client::builder(process_name()));
        }
        let (mut builder, has_addresses) =
            security::client_with_ticket(&mut variables).unwrap_or_else(|| {
                (Security::read(&mut variables).add_to_client(Client::builder(process_name())), false)
            });
        if !has_addresses || variables.is_set("CONNECT") {
            builder = builder.agents(variables.text("CONNECT").or_else(|| variables.text("DISCOVER")));
        }
        if uses_lan {
            variables.exclude("LAN", "CONNECT");
        }
        builder.uses_lan = (uses_lan || builder.uses_lan) && !variables.is_set("CONNECT");
        builder = variables.text("CLUSTER_NAME").into_iter().fold(builder, Self::cluster_name);
        if variables.is_on("DANGER_PLAINTEXT") {
            builder = builder.danger_plaintext();
        }
        variables.finish(builder)
    }
}

/// The name of a client that has no other: `host/pid`, or `leasehold/pid` if the host's name can't be a part of it.
#[must_use]
pub fn process_name() -> String {
    let pid = std::process::id();
    let host = crate::config::host_name();
    let name = format!("{host}/{pid}");
    AgentName::new(&name).map_or_else(|_| format!("leasehold/{pid}"), |name| name.as_str().to_owned())
}
