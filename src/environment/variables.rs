//! Reads single variables, and collects the faults in their values.

use std::fmt;

use super::{
    names::PREFIX,
    settings::{Kind, SETTINGS, Setting, set},
};
use crate::{
    agent::AgentBuilder,
    config::{ConfigError, ConfigFault},
    runtime::paths,
    types::{Diagnostic, text},
};

/// The variables whose values no message may contain.
const SECRET_VARIABLES: [&str; 2] = ["SECRET", "TICKET"];

/// Whether a secret or a ticket is a part of this text. In another setting, it would appear in an error or in a log.
#[must_use]
pub fn contains_secret(text: &str) -> bool {
    ["leasehold-secret-v1.", "leasehold-ticket-v1."].iter().any(|prefix| text.contains(prefix))
}

/// Parses the value of a variable that turns something on or off.
pub fn parse_switch(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "on" => Ok(true),
        "0" | "false" | "no" | "off" => Ok(false),
        // `docker run --env-file` keeps them.
        quoted if quoted.starts_with(['"', '\'']) => {
            Err("the quotes are a part of the value; write true or false without them".to_owned())
        }
        _ => Err("write true or false".to_owned()),
    }
}

/// The cause and the remedy, if this variable looks empty in an env file, but is set.
#[must_use]
pub fn describe_empty_quotes(variable: &str) -> Option<Diagnostic> {
    match std::env::var(variable).ok()?.trim() {
        "\"\"" | "''" => Some(
            text!["{variable} is not empty, because the quotes are a part of its value"].help("remove them"),
        ),
        _ => None,
    }
}

/// The environment of this process. Names are given without `LEASEHOLD_`. A wrong value counts as not set, and
/// [`finish`](Self::finish) reports it.
#[derive(Default)]
pub(super) struct Variables {
    faults: Vec<ConfigFault>,
}

impl Variables {
    /// An empty variable counts as not set.
    pub(super) fn is_set(&self, name: &str) -> bool {
        std::env::var_os(format!("{PREFIX}{name}"))
            .is_some_and(|value| !value.to_string_lossy().trim().is_empty())
    }

    /// The value, without the white space around it.
    pub(super) fn text(&mut self, name: &str) -> Option<String> {
        if !self.is_set(name) {
            return None;
        }
        let detail = match std::env::var(format!("{PREFIX}{name}")) {
            Ok(text) if SECRET_VARIABLES.contains(&name) || !contains_secret(&text) => {
                return Some(text.trim().to_owned());
            }
            Ok(_) => {
                "it contains a secret or a ticket; those belong in LEASEHOLD_SECRET and LEASEHOLD_TICKET"
            }
            Err(_) => "it is not in UTF-8; set it again",
        };
        self.refuse(name, detail);
        None
    }

    pub(super) fn parse<T, E: fmt::Display>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let text = self.text(name)?;
        parse(&text).map_err(|error| self.refuse(name, error)).ok()
    }

    /// Gives the agent each setting whose variable is set.
    pub(super) fn add_to(&mut self, mut builder: AgentBuilder) -> AgentBuilder {
        for Setting { variable, name, kind, .. } in SETTINGS {
            let Some(name) = name else { continue };
            // White space can be a part of a path that exists.
            let written = std::env::var_os(format!("{PREFIX}{variable}")).filter(|_| *kind == Kind::Path);
            let set = |text: &str| set(builder.clone(), name, written.unwrap_or_else(|| text.into()));
            builder = self.parse(variable, set).unwrap_or(builder);
        }
        builder
    }

    pub(super) fn is_on(&mut self, name: &str) -> bool {
        self.parse(name, parse_switch) == Some(true)
    }

    #[cfg(feature = "tls")]
    pub(super) fn path(&mut self, name: &str) -> Option<std::path::PathBuf> {
        // The error for a path would show a secret that was put there by mistake.
        self.text(name)?;
        let written = std::env::var_os(format!("{PREFIX}{name}"))?;
        paths::path_from_text(written.into()).map_err(|error| self.refuse(name, error)).ok()?
    }

    /// Refuses `name` if `other` is set, too.
    pub(super) fn exclude(&mut self, name: &str, other: &str) {
        if self.is_set(name) && self.is_set(other) {
            let quotes =
                [name, other].iter().find_map(|name| describe_empty_quotes(&format!("{PREFIX}{name}")));
            self.refuse(
                name,
                quotes.unwrap_or_else(|| text!["{PREFIX}{other} is set, too"].help("unset one of them")),
            );
        }
    }

    pub(super) fn refuse(&mut self, name: &str, detail: impl fmt::Display) {
        self.faults
            .push(ConfigFault::Variable { name: format!("{PREFIX}{name}"), detail: detail.to_string() });
    }

    /// Returns the builder if no variable was refused, and logs the unknown ones.
    pub(super) fn finish<T>(mut self, builder: T) -> Result<T, ConfigError> {
        // These are read when they are needed, which may be much later.
        for name in ["LOCAL_DIR", "WILL_DIR"] {
            self.parse(name, |_| paths::path_from_variable(&format!("{PREFIX}{name}")));
        }

        for warning in super::unknown_variables() {
            tracing::warn!("{warning}");
        }
        self.into_result(builder)
    }

    pub(super) fn into_result<T>(self, builder: T) -> Result<T, ConfigError> {
        if self.faults.is_empty() { Ok(builder) } else { Err(ConfigError { faults: self.faults }) }
    }
}
