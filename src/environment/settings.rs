//! [`set`] gives an agent a setting from its name and its text. Flags, variables and Python's keywords all feed it, so they accept
//! the same values.

use std::{ffi::OsStr, path::PathBuf};

use self::{
    Kind::{Path, Switch, Text},
    Scope::{AnyAgent, Client, Cluster, Process},
};
use super::{duration, quotas, variables::parse_switch};
use crate::{
    agent::AgentBuilder,
    config::{Quotas, Timing},
    runtime::paths::path_from_text,
    types::Role,
};

/// A setting of agents or clients.
pub(super) struct Setting {
    /// Without `LEASEHOLD_`.
    pub(super) variable: &'static str,
    /// Its name for [`set`]. `None` if that function doesn't take it.
    pub(super) name: Option<&'static str>,
    pub(super) kind: Kind,
    pub(super) scope: Scope,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Text,
    Switch,
    Path,
}

/// What a setting is about.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// An agent of a cluster that is not this machine's own.
    Cluster,
    /// Only a client of such a cluster.
    Client,
    /// An agent, also that of this machine's own cluster.
    AnyAgent,
    /// Neither a cluster nor an agent.
    Process,
}

impl Setting {
    pub(super) fn implies_a_cluster(&self) -> bool {
        matches!(self.scope, Cluster | Client)
    }
}

const fn row(variable: &'static str, name: Option<&'static str>, kind: Kind, scope: Scope) -> Setting {
    Setting { variable, name, kind, scope }
}

/// Every variable that is a setting.
pub(super) const SETTINGS: &[Setting] = &[
    row("ADVERTISE", Some("advertise"), Text, Cluster),
    row("AGENT_NAME", Some("name"), Text, Cluster),
    row("ALLOW_CLIENT", Some("allow_clients"), Text, Cluster),
    row("ALLOW_MEMBER", Some("allow_members"), Text, Cluster),
    row("ALLOW_READER", Some("allow_readers"), Text, Cluster),
    row("CLUSTER_NAME", Some("cluster_name"), Text, Cluster),
    // Only the CLI reads that file, and checks its settings.
    row("CONFIG", None, Path, AnyAgent),
    row("CONNECT", None, Text, Client),
    row("DANGER_HOLDERS_GONE", Some("danger_holders_gone"), Switch, Cluster),
    row("DANGER_OPEN_READS", None, Switch, Cluster),
    row("DANGER_PLAINTEXT", Some("danger_plaintext"), Switch, Cluster),
    row("DATA_DIR", Some("data_dir"), Path, Cluster),
    row("DEAD_AFTER", Some("dead_after"), Text, Cluster),
    row("DISCOVER", Some("discover"), Text, Cluster),
    row("EXPECT", Some("expect"), Text, Cluster),
    row("FORGET_AFTER", Some("forget_after"), Text, Cluster),
    row("FOUNDER", Some("founders"), Text, Cluster),
    row("HTTP", None, Text, Cluster),
    row("HTTP_READER_TOKEN_FILE", None, Path, Cluster),
    row("HTTP_TOKEN_FILE", None, Path, Cluster),
    row("JOIN", Some("join"), Text, Cluster),
    row("LAN", Some("lan"), Switch, Cluster),
    row("LEARNER_ONLY", Some("learner_only"), Switch, Cluster),
    row("LEAVE_ON_STOP", Some("leave_on_stop"), Switch, Cluster),
    row("LISTEN", Some("listen"), Text, Cluster),
    row("LOCAL", None, Switch, Process),
    row("LOCAL_DIR", None, Path, Process),
    row("LOG_FORMAT", None, Text, Process),
    row("MEMORY_TTL_MAX", Some("memory_ttl_max"), Text, Cluster),
    row("PERMISSIONS", None, Path, Cluster),
    row("PROFILE", Some("profile"), Text, Cluster),
    row("QUOTA", Some("quotas"), Text, Cluster),
    row("SECRET", None, Text, Cluster),
    row("SECRET_FILE", None, Path, Cluster),
    row("TICKET", None, Text, Client),
    row("TICKET_FILE", None, Path, Client),
    row("TLS_CA", None, Path, Cluster),
    row("TLS_CERT", None, Path, Cluster),
    row("TLS_KEY", None, Path, Cluster),
    row("TTL", Some("ttl"), Text, AnyAgent),
    row("TTL_MAX", Some("ttl_max"), Text, AnyAgent),
    row("VOTERS_MAX", Some("voters_max"), Text, Cluster),
    row("VOTERS_MIN", Some("voters_min"), Text, Cluster),
    // A worker process of release 0.3.0 compares its text, and not its absolute path, with that of its host's agent.
    row("WILL_DIR", None, Text, AnyAgent),
    row("ZONE", Some("zone"), Text, Cluster),
];

/// The names that [`set`] takes.
pub fn setting_names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().filter_map(|setting| setting.name)
}

/// Replaces one setting. Commas separate the items of a list. The start of the agent checks the settings as a whole.
///
/// # Errors
/// Why the value can't be used, and the remedy. The caller says where the value was given.
pub fn set(mut builder: AgentBuilder, name: &str, value: impl AsRef<OsStr>) -> Result<AgentBuilder, String> {
    // Only a path can be in another encoding.
    if name == "data_dir" {
        let path = path_from_text(PathBuf::from(value.as_ref()))?.ok_or("it is empty; give a path")?;
        return Ok(builder.data_dir(path));
    }
    let written = value.as_ref().to_str().ok_or("it is not in UTF-8; set it again")?;
    let text = written.trim();
    let addresses = Some(text).filter(|text| !text.is_empty());

    match name {
        // White space makes another name, which gets a warning.
        "name" => builder = builder.name(written),
        "cluster_name" => builder = builder.cluster_name(written),
        "listen" => builder = builder.listen(text),
        "advertise" => builder = builder.advertise(text),
        "zone" => builder = builder.zone(text),

        "discover" => builder = builder.discover(addresses),
        "founders" => builder = builder.founders(addresses),
        "join" => builder = builder.join(addresses),
        "expect" => builder = builder.expect(parse_count(text)?),
        "lan" => builder.uses_lan = parse_switch(text)?,

        "learner_only" => builder = builder.learner_only(parse_switch(text)?),
        "leave_on_stop" => builder = builder.leave_on_stop(parse_switch(text)?),
        "voters_max" => builder = builder.voters_max(parse_count(text)?),
        "voters_min" => builder = builder.voters_min(parse_count(text)?),
        "dead_after" => builder = builder.dead_after(duration::parse(text)?),
        "forget_after" => builder = builder.forget_after(duration::parse(text)?),

        "ttl" => builder = builder.ttl(duration::parse(text)?),
        "ttl_max" => builder = builder.ttl_max(duration::parse(text)?),
        "profile" => builder = builder.timing(parse_profile(text)?),
        "quotas" => builder = builder.quotas(parse_quotas(text)?),

        // The builder's methods only ever admit more, so they couldn't replace a variable.
        "allow_members" => drop(builder.allowed.insert(Role::Member, parse_names(text)?)),
        "allow_clients" => drop(builder.allowed.insert(Role::Client, parse_names(text)?)),
        "allow_readers" => drop(builder.allowed.insert(Role::Reader, parse_names(text)?)),
        "danger_holders_gone" => builder.holders_gone = parse_switch(text)?,
        "danger_plaintext" => builder.backends.security.plaintext_anywhere = parse_switch(text)?,

        // Without it, a new cluster would wait less long than its leases last.
        "memory_ttl_max" => {
            return Err(
                "this setting is gone; give its value to `ttl_max` (--ttl-max or LEASEHOLD_TTL_MAX), \
                        which limits the ttl also with data directories"
                    .to_owned(),
            );
        }
        _ => return Err("an agent has no such setting".to_owned()),
    }
    Ok(builder)
}

fn parse_count(text: &str) -> Result<usize, String> {
    text.parse().map_err(|_| format!("{text:?} is not a number; write one such as 3"))
}

fn parse_profile(text: &str) -> Result<Timing, String> {
    match text.to_ascii_lowercase().as_str() {
        "default" => Ok(Timing::default()),
        "fast-lan" | "fast_lan" => Ok(Timing::fast_lan()),
        "wan" => Ok(Timing::wan()),
        _ => Err(format!("there is no profile {text:?}; use one of default, fast-lan, wan")),
    }
}

fn parse_quotas(text: &str) -> Result<Quotas, String> {
    let mut quotas = Quotas::default();
    for (name, value) in quotas::parse(text)? {
        quotas.set(name, value);
    }
    Ok(quotas)
}

/// Parses a list of the names that may connect.
pub fn parse_names(text: &str) -> Result<Vec<String>, &'static str> {
    let names: Vec<String> =
        text.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();

    // Without a list, every name would be accepted.
    if names.is_empty() {
        return Err("it is empty; give a name, or leave the setting out to accept every name");
    }
    Ok(names)
}
