//! The variables that exist, and what happens to all others.
//!
//! `LEASEHOLD_PERMISSION` lacks one letter, and an agent that ignores it accepts every client. So an agent refuses a
//! variable that is probably a misspelt setting. It can't refuse every unknown variable, because Kubernetes and the
//! user's own scripts set some, such as `LEASEHOLD_URL`. Those only get a warning.

use std::collections::BTreeSet;

use super::{
    settings::{SETTINGS, Setting},
    variables::Variables,
};
use crate::config::{ConfigError, ConfigFault};

/// The start of every variable's name.
pub(super) const PREFIX: &str = "LEASEHOLD_";

/// `leasehold run` gives these to its command, except for the last three, which choose a program, seeds and faults for tests.
const OTHERS: &[&str] =
    &["LEASE_ID", "NAME", "NAMES", "PROGRAM_ID", "SLOT", "SUBTREES", "TOKEN", "PROGRAM", "SEEDS", "FAULTS"];
/// A setting with a name of this length resembles no other word by chance. `URL` is two typos from `TTL`.
const DISTINCT_CHARS_MIN: usize = 8;
/// No setting has a longer name, and comparing a very long one is slow.
const NAME_CHARS_MAX: usize = 64;

/// A warning for each environment variable that begins with `LEASEHOLD_` and that nothing reads, perhaps because it is
/// misspelt. The warnings contain no values. `from_env` of both builders logs them.
///
/// Empty variables are left out, and so are those that Kubernetes sets for a service, such as `LEASEHOLD_PORT`.
#[must_use]
pub fn unknown_variables() -> Vec<String> {
    unknown_names().iter().map(|name| warning(name)).collect()
}

/// Checks that no unknown variable is meant as a setting that the agent lacks. `is_given` tells whether the agent has
/// the setting of a variable from elsewhere, such as a flag.
///
/// # Errors
/// [`ConfigError`] with each such variable. It contains no values.
pub fn refuse_misspelt_variables(is_given: impl Fn(&str) -> bool) -> Result<(), ConfigError> {
    let variables = Variables::default();
    let is_missing = |setting: &str| !variables.is_set(setting) && !is_given(&format!("{PREFIX}{setting}"));

    let mut faults = Vec::new();
    for name in unknown_names() {
        let mut similar = similar_settings(&name).into_iter().map(|setting| setting.variable);
        if let Some(setting) = similar.find(|setting| is_distinct(setting) && is_missing(setting)) {
            faults.push(ConfigFault::Variable {
                name: format!("{PREFIX}{}", name.escape_debug()),
                detail: format!(
                    "it is unknown, and the agent would run without {PREFIX}{setting}; correct its name, or unset it"
                ),
            });
        }
    }
    if faults.is_empty() { Ok(()) } else { Err(ConfigError { faults }) }
}

/// Each unknown name that resembles a setting, without the prefix, and that setting.
pub(super) fn misspelt_variables() -> Vec<(String, &'static Setting)> {
    let with_setting = |name: String| similar_settings(&name).first().map(|setting| (name.clone(), *setting));
    unknown_names().into_iter().filter_map(with_setting).collect()
}

/// The names, without the prefix, of the variables that are set and that nothing reads.
fn unknown_names() -> Vec<String> {
    let names: BTreeSet<String> = std::env::vars_os()
        .filter(|(_, value)| !value.to_string_lossy().trim().is_empty())
        .filter_map(|(name, _)| Some(name.to_string_lossy().strip_prefix(PREFIX)?.to_owned()))
        .collect();
    let is_known =
        |name: &str| SETTINGS.iter().any(|setting| setting.variable == name) || OTHERS.contains(&name);
    names.iter().filter(|name| !is_known(name) && !describes_a_service(name, &names)).cloned().collect()
}

/// A warning for each variable that is set and that `leasehold agent` reads, but an embedded agent doesn't. `http_call` serves
/// HTTP in the program's language. It is `None` if the caller reads the variables for HTTP itself.
///
/// The variables of clients get no warning, because a client may share the environment with the agent.
#[must_use]
pub fn unread_agent_variables(http_call: Option<&str>) -> Vec<String> {
    let mut remedies = vec![("CONFIG", "give each setting in a variable of its own".to_owned())];
    if let Some(http_call) = http_call {
        remedies.extend([
            ("DANGER_OPEN_READS", format!("give that setting to {http_call}")),
            ("HTTP", format!("to open the port, use {http_call}")),
            ("HTTP_READER_TOKEN_FILE", format!("give a bearer token to {http_call}")),
            ("HTTP_TOKEN_FILE", format!("give the bearer token to {http_call}")),
        ]);
    }
    remedies.push(("LOG_FORMAT", "set the format in the program's own logging".to_owned()));

    let variables = Variables::default();
    let mut warnings = Vec::new();
    for (name, remedy) in remedies {
        if variables.is_set(name) {
            warnings
                .push(format!("the variable {PREFIX}{name} has no effect on an embedded agent; {remedy}"));
        }
    }
    warnings
}

/// Whether Kubernetes has set this variable, for a service `leasehold` or for one such as `leasehold-http`.
fn describes_a_service(name: &str, names: &BTreeSet<String>) -> bool {
    let mut services = names.iter().filter_map(|name| name.strip_suffix("SERVICE_HOST")).chain([""]);
    services.any(|service| {
        name.strip_prefix(service)
            .is_some_and(|rest| rest.starts_with("PORT") || rest.starts_with("SERVICE_"))
    })
}

fn is_distinct(setting: &str) -> bool {
    setting.len() >= DISTINCT_CHARS_MIN
}

/// The settings that an unknown name may be meant as, the most similar first.
fn similar_settings(name: &str) -> Vec<&'static Setting> {
    let usual: String = name.to_uppercase().chars().take(NAME_CHARS_MAX).collect();
    let typos = |setting: &&Setting| strsim::damerau_levenshtein(setting.variable, &usual);
    let is_similar = |setting: &&Setting| match is_distinct(setting.variable) {
        true => typos(setting) <= 2 || usual.starts_with(setting.variable),
        false => typos(setting) <= 1,
    };

    let mut similar: Vec<&Setting> = SETTINGS.iter().filter(is_similar).collect();
    similar.sort_by_key(typos);
    similar
}

fn warning(name: &str) -> String {
    let advice = match similar_settings(name).first() {
        Some(setting) => format!("did you mean {PREFIX}{}?", setting.variable),
        None => "`leasehold agent --help` lists the variables".to_owned(),
    };
    format!("the variable {PREFIX}{} is unknown, and has no effect; {advice}", name.escape_debug())
}
