//! [`AgentVariables`]: tells whether two processes would start the same agent.

use std::collections::BTreeMap;

use super::{
    names::PREFIX,
    settings::{Kind, SETTINGS, Scope, Setting},
    variables::parse_switch,
};
use crate::{config, types::map_of};

/// The settings of an agent in the environment, unchecked.
pub(crate) struct AgentVariables {
    /// The names to discover, from any spelling of the list, sorted, and in their usual form.
    pub(crate) discover: Vec<String>,
    pub(crate) uses_lan: bool,
    /// For each variable that is set, a checksum of its value.
    #[cfg_attr(
        not(any(target_os = "linux", target_vendor = "apple")),
        expect(dead_code, reason = "no agent is started there")
    )]
    pub(crate) checksums: BTreeMap<String, u32>,
}

impl AgentVariables {
    pub(crate) fn read() -> Self {
        let value = |name: &str| {
            let value = std::env::var_os(format!("{PREFIX}{name}"))?.to_string_lossy().trim().to_owned();
            (!value.is_empty()).then_some(value)
        };
        let normalize = |name: String| config::normalize_address(&name, false).unwrap_or(name);
        let list = ["DISCOVER", "FOUNDER", "JOIN"].into_iter().find_map(value);
        let mut discover: Vec<String> = config::address_list(list).into_iter().map(normalize).collect();
        discover.sort();
        discover.dedup();
        let checksum = |Setting { variable: name, kind, .. }: &Setting| {
            let value = match value(name)? {
                _ if *name == "DISCOVER" => discover.join(","),
                path if *kind == Kind::Path => {
                    std::path::absolute(&path).map_or(path, |it| it.display().to_string())
                }
                value => value,
            };
            Some((format!("{PREFIX}{name}"), crc32fast::hash(value.as_bytes())))
        };
        let of_agents =
            SETTINGS.iter().filter(|setting| matches!(setting.scope, Scope::Cluster | Scope::AnyAgent));
        let checksums = map_of(of_agents.filter_map(checksum));
        let uses_lan = value("LAN").is_some_and(|text| parse_switch(&text) == Ok(true));
        Self { discover, uses_lan, checksums }
    }
}
