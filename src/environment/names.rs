//! The variables that exist, and the warning about all others.

use std::collections::BTreeSet;

use super::variables::Variables;

/// The start of every variable's name.
pub(super) const PREFIX: &str = "LEASEHOLD_";

/// The settings of agents and clients.
pub(super) const SETTINGS: &[&str] = &[
    "ADVERTISE",
    "AGENT_NAME",
    "ALLOW_CLIENT",
    "ALLOW_MEMBER",
    "ALLOW_READER",
    "CLUSTER_NAME",
    "CONFIG",
    "CONNECT",
    "DANGER_FIXED_MEMBERSHIP",
    "DANGER_PLAINTEXT",
    "DATA_DIR",
    "DEAD_AFTER",
    "DISCOVER",
    "EXPECT",
    "FORGET_AFTER",
    "FOUNDER",
    "HTTP",
    "HTTP_TOKEN_FILE",
    "JOIN",
    "LAN",
    "LEARNER_ONLY",
    "LEAVE_ON_STOP",
    "LISTEN",
    "LOCAL",
    "LOCAL_DIR",
    "LOG_FORMAT",
    "MEMORY_TTL_MAX",
    "MISSING_FOUNDER",
    "PERMISSIONS",
    "PROFILE",
    "QUOTA",
    "SECRET",
    "SECRET_FILE",
    "TICKET",
    "TICKET_FILE",
    "TLS_CA",
    "TLS_CERT",
    "TLS_KEY",
    "TTL",
    "TTL_MAX",
    "VOTERS_MAX",
    "VOTERS_MIN",
    "ZONE",
];
/// `leasehold run` gives these to its command, except for the last three, which choose a program, seeds and faults for tests.
const OTHERS: &[&str] =
    &["LEASE_ID", "NAME", "NAMES", "PROGRAM_ID", "SUBTREES", "TOKEN", "PROGRAM", "SEEDS", "FAULTS"];
/// A setting is suggested for an unknown name if they differ by at most this many typos.
const SUGGESTION_TYPOS_MAX: usize = 2;
/// No setting has a longer name, and comparing a very long one is slow.
const NAME_CHARS_MAX: usize = 64;

/// A warning for each environment variable that begins with `LEASEHOLD_` and that nothing reads, perhaps because it is
/// misspelt. The warnings contain no values. `from_env` of both builders logs them.
///
/// Empty variables are left out, and so are those that Kubernetes sets for a service, such as `LEASEHOLD_PORT`.
#[must_use]
pub fn unknown_variables() -> Vec<String> {
    let names: BTreeSet<String> = std::env::vars_os()
        .filter(|(_, value)| !value.to_string_lossy().trim().is_empty())
        .filter_map(|(name, _)| Some(name.to_string_lossy().strip_prefix(PREFIX)?.to_owned()))
        .collect();
    let is_known = |name: &str| SETTINGS.contains(&name) || OTHERS.contains(&name);
    let unknown = names.iter().filter(|name| !is_known(name) && !describes_a_service(name, &names));
    unknown.map(|name| warning(name)).collect()
}

/// A warning for each variable that is set and that `leasehold agent` reads, but an embedded agent doesn't. `http_call` serves
/// HTTP in the program's language.
///
/// The variables of clients get no warning, because a client may share the environment with the agent.
#[must_use]
pub fn unread_agent_variables(http_call: &str) -> Vec<String> {
    let remedies = [
        ("CONFIG", "give each setting in a variable of its own"),
        ("HTTP", &format!("to open the port, use {http_call}")),
        ("HTTP_TOKEN_FILE", &format!("give the bearer token to {http_call}")),
        ("LOG_FORMAT", "set the format in the program's own logging"),
    ];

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

fn warning(name: &str) -> String {
    let usual: String = name.to_uppercase().chars().take(NAME_CHARS_MAX).collect();
    let typos = |known: &&&str| strsim::damerau_levenshtein(known, &usual);
    let advice = match SETTINGS.iter().min_by_key(typos).filter(|known| typos(known) <= SUGGESTION_TYPOS_MAX)
    {
        Some(known) => format!("did you mean {PREFIX}{known}?"),
        None => "`leasehold agent --help` lists the variables".to_owned(),
    };
    format!("the variable {PREFIX}{} is unknown, and has no effect; {advice}", name.escape_debug())
}
