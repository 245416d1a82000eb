//! [`SettingNames`]: how the reader of a message writes a setting.
//!
//! A message of the library names a setting by its Rust method, such as `AgentBuilder::discover`. The command line, HTTP and the Python
//! package choose their own names where a message leaves them.

/// The methods whose flag, variable and Python argument have the same name.
const REGULAR: [&str; 19] = [
    "advertise",
    "cluster_name",
    "danger_holders_gone",
    "danger_plaintext",
    "data_dir",
    "dead_after",
    "discover",
    "expect",
    "forget_after",
    "join",
    "lan",
    "learner_only",
    "leave_on_stop",
    "listen",
    "ttl",
    "ttl_max",
    "voters_max",
    "voters_min",
    "zone",
];

/// The others: method, flag, variable, Python argument. Where one of them doesn't exist, it is the nearest thing.
const IRREGULAR: [[&str; 4]; 10] = [
    ["retry_failed", "--retry-failed", "--retry-failed", "retry_failed=True"],
    ["agents", "--connect", "LEASEHOLD_CONNECT", "agents="],
    ["founders", "--founder", "LEASEHOLD_FOUNDER", "founders="],
    ["from_ticket", "LEASEHOLD_TICKET or --ticket-file", "LEASEHOLD_TICKET", "ticket= or ticket_file="],
    ["permissions", "--permissions", "LEASEHOLD_PERMISSIONS", "--permissions of `leasehold agent`"],
    ["quotas", "--quota", "LEASEHOLD_QUOTA", "LEASEHOLD_QUOTA with from_env()"],
    ["secret", "LEASEHOLD_SECRET or --secret-file", "LEASEHOLD_SECRET", "secret= or secret_file="],
    ["timing", "--profile", "LEASEHOLD_PROFILE", "profile="],
    [
        "tls",
        "--tls-ca, --tls-cert and --tls-key",
        "LEASEHOLD_TLS_CA, LEASEHOLD_TLS_CERT and LEASEHOLD_TLS_KEY",
        "tls=",
    ],
    ["allow", "--allow-ROLE", "LEASEHOLD_ALLOW_ROLE", "allow_members=, allow_clients= or allow_readers="],
];

/// The names that a caller outside of Rust has for settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettingNames {
    /// Flags of the command line.
    Flags,
    /// Environment variables.
    Variables,
    /// Arguments in Python.
    Python,
}

impl SettingNames {
    /// The name of a setting such as `AgentBuilder::discover`. `None` if only Rust has it.
    pub(super) fn name_of(self, setting: &str) -> Option<String> {
        if setting == "Secret::generate" {
            return match self {
                Self::Flags => Some("the library".to_owned()),
                Self::Variables => None,
                Self::Python => Some("Secret.generate()".to_owned()),
            };
        }

        let (_owner, method) = setting.split_once("::")?;
        if REGULAR.contains(&method) {
            return Some(match self {
                Self::Flags => format!("--{}", method.replace('_', "-")),
                Self::Variables => format!("LEASEHOLD_{}", method.to_uppercase()),
                Self::Python => format!("{method}="),
            });
        }
        let [_, flag, variable, argument] = IRREGULAR.into_iter().find(|row| row[0] == method)?;
        let name = match self {
            Self::Flags => flag,
            Self::Variables => variable,
            Self::Python => argument,
        };
        Some(name.to_owned())
    }
}
