//! [`Choice`]: what the environment makes of a process. Every interface asks here.
//!
//! A laptop looks like a server whose variables were forgotten, and a private lock on each server would exclude nothing. So only
//! `LEASEHOLD_LOCAL` chooses the cluster of this machine, and only if nothing else speaks of a cluster.

use std::time::Duration;

use super::{
    duration,
    names::{PREFIX, misspelt_variables},
    settings::{Kind, SETTINGS, Setting},
    variables::{Variables, describe_empty_quotes},
};
use crate::{
    config::{ConfigError, ConfigFault, THREE_CHOICES, Timing},
    types::text,
};

/// See the module's documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// A client of a cluster that runs elsewhere.
    Client,
    /// A member of a fleet that has a list.
    Member,
    /// A member of a cluster that mDNS finds.
    LanMember,
    /// A client of this machine's cluster.
    Local,
}

/// Decides by the environment.
///
/// # Errors
/// The environment names no cluster, or contradicts itself.
pub fn choose() -> Result<Choice, ConfigError> {
    if is_local()? {
        return Ok(Choice::Local);
    }

    let mut variables = Variables::default();
    let uses_lan = variables.is_on("LAN");
    let has_any = |names: &[&str]| names.iter().any(|name| variables.is_set(name));

    // A client comes first, because it may share the environment of the agent beside it.
    let choice = if has_any(&["CONNECT", "TICKET", "TICKET_FILE"]) || uses_lan && !has_any(&["DATA_DIR"]) {
        Some(Choice::Client)
    } else if uses_lan {
        Some(Choice::LanMember)
    } else {
        has_any(&["DISCOVER", "FOUNDER", "JOIN"]).then_some(Choice::Member)
    };
    variables
        .into_result(choice)?
        .ok_or_else(|| ConfigError { faults: vec![ConfigFault::NoClusterInEnvironment] })
}

/// Whether `LEASEHOLD_LOCAL` chooses the cluster of this machine.
///
/// # Errors
/// It is on beside a setting of a cluster, even a misspelt one, or a switch is neither on nor off.
pub fn is_local() -> Result<bool, ConfigError> {
    let mut variables = Variables::default();
    if !variables.is_on("LOCAL") {
        return variables.into_result(false);
    }

    let mut others = Vec::new();
    for Setting { variable, kind, .. } in SETTINGS.iter().filter(|setting| setting.implies_a_cluster()) {
        // A switch says nothing while it is off.
        let counts =
            if *kind == Kind::Switch { variables.is_on(variable) } else { variables.is_set(variable) };
        if counts {
            others.push((*variable).to_owned());
        }
    }
    let misspelt = misspelt_variables().into_iter().filter(|(_, setting)| setting.implies_a_cluster());
    others.extend(misspelt.map(|(name, _)| name));

    if let Some(other) = others.first().map(|name| format!("{PREFIX}{}", name.escape_debug())) {
        let contradiction = || text!["{other} is set, too"].help(THREE_CHOICES);
        variables.refuse("LOCAL", describe_empty_quotes(&other).unwrap_or_else(contradiction));
    }
    variables.into_result(true)
}

/// Whether this variable, or its flag, is a setting of another cluster than that of this machine.
#[must_use]
pub fn implies_a_cluster(variable: &str) -> bool {
    let name = variable.strip_prefix(PREFIX);
    SETTINGS.iter().any(|setting| Some(setting.variable) == name && setting.implies_a_cluster())
}

/// The longest ttl of a fleet with this environment. Clusters that stand in for a fleet have it, too.
pub(crate) fn fleet_ttl_max() -> Result<Duration, ConfigError> {
    let mut variables = Variables::default();
    let ttl_max = variables.parse("TTL_MAX", duration::parse);
    variables.into_result(ttl_max.unwrap_or(Timing::default().ttl_max_default))
}
