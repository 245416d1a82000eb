//! The callers that may connect to an agent, and the leases that each of them may use.
//!
//! Permissions are settings of each agent, and are not replicated. So an operator who has lost the majority can still exclude a
//! client, and a client can't grant itself anything.
//!
//! Rejected: permissions for renewals. A client that may acquire a lease may also keep it.

use std::{collections::BTreeMap, fmt, str::FromStr, sync::Arc};

use crate::types::{AgentName, Name, NameError, Role, map_of};

/// The callers that an agent accepts, and the leases that each of them may use.
///
/// By default, every certificate of the cluster's authority is accepted, and may do everything that its role permits.
/// When a role has a list, only the names in the list are accepted.
///
/// ```
/// use leasehold::security::{LeasePermissions, Permissions, Role};
///
/// let billing = LeasePermissions { acquire: vec!["invoices/*".parse()?], ..LeasePermissions::default() };
/// let permissions = Permissions::default()
///     .only_listed(Role::Client)
///     .certificate(Role::Client, "billing".parse()?, billing);
/// # Ok::<(), leasehold::errors::NameError>(())
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Permissions {
    /// A role without a list accepts every name.
    certificates: BTreeMap<Role, BTreeMap<AgentName, Arc<LeasePermissions>>>,
    /// The tokens for HTTP, with their names.
    tokens: BTreeMap<String, (String, Arc<LeasePermissions>)>,
}

/// The leases that a certificate or a token may use. Everything that is not listed is refused.
///
/// A role still limits its certificates: a reader can't acquire a lease that is listed here. Members may use every lease.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeasePermissions {
    /// To acquire and to read.
    pub acquire: Vec<NamePattern>,
    /// To revoke, to transfer, to retire a job and to read.
    pub revoke: Vec<NamePattern>,
    /// To read: the holder, the queue and the changes.
    pub read: Vec<NamePattern>,
}

/// The name of a lease, or a prefix with an asterisk at the end: `orders/*`. `*` matches every name.
#[derive(Clone, PartialEq, Eq)]
pub struct NamePattern {
    text: String,
    is_prefix: bool,
}

/// A use of leases that needs a permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseUse {
    Acquire,
    Revoke,
    Read,
}

/// The leases that a request is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseScope<'a> {
    Name(&'a Name),
    /// All names with this prefix.
    Prefix(&'a str),
}

/// The rights of a caller, by its certificate or its token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rights {
    pub(crate) role: Role,
    pub(crate) leases: Arc<LeasePermissions>,
}

impl Permissions {
    /// Accepts only listed names with this role. Without any, nobody with this role can connect.
    #[must_use]
    pub fn only_listed(mut self, role: Role) -> Self {
        self.certificates.entry(role).or_default();
        self
    }

    /// Adds a certificate to the list of its role.
    #[must_use]
    pub fn certificate(mut self, role: Role, name: AgentName, leases: LeasePermissions) -> Self {
        self.certificates.entry(role).or_default().insert(name, Arc::new(leases));
        self
    }

    /// Adds a token for HTTP. Use a long random text; an empty one is never accepted. The name is for messages.
    #[must_use]
    pub fn token(
        mut self,
        name: impl Into<String>,
        secret: impl Into<String>,
        leases: LeasePermissions,
    ) -> Self {
        self.tokens.insert(name.into(), (secret.into(), Arc::new(leases)));
        self
    }

    /// These bearer tokens, and the other's lists of certificates.
    #[cfg(all(feature = "http", feature = "tls"))]
    pub(crate) fn with_certificates_of(self, other: &Self) -> Self {
        Self { certificates: other.certificates.clone(), ..self }
    }

    /// Whether there is a token.
    #[cfg(feature = "http")]
    pub(crate) fn has_tokens(&self) -> bool {
        !self.tokens.is_empty()
    }

    /// Whether a certificate is listed. That has an effect only with TLS.
    pub(crate) fn lists_certificates(&self) -> bool {
        self.certificates.values().any(|names| !names.is_empty())
    }

    /// The rights of a certificate. `None` if it is not accepted.
    pub(crate) fn of_certificate(&self, role: Role, name: &AgentName) -> Option<Rights> {
        match self.certificates.get(&role).map(|names| names.get(name)) {
            None => Some(Rights::of_role(role)),
            Some(leases) if role == Role::Member => leases.map(|_| Rights::of_role(role)),
            Some(leases) => leases.map(|leases| Rights { role, leases: leases.clone() }),
        }
    }

    /// The rights of a token. `None` if there is no such token.
    #[cfg(feature = "http")]
    pub(crate) fn of_token(&self, given: &[u8]) -> Option<Rights> {
        let mut tokens = self.tokens.values();
        let (_, leases) = tokens.find(|(secret, _)| is_same_secret(secret, given))?;
        let may_change = !leases.acquire.is_empty() || !leases.revoke.is_empty();
        Some(Rights { role: if may_change { Role::Client } else { Role::Reader }, leases: leases.clone() })
    }
}

/// Compares all bytes, so that the time tells nothing about the first difference.
#[cfg(feature = "http")]
pub(crate) fn is_same_secret(secret: &str, given: &[u8]) -> bool {
    let difference = given.iter().zip(secret.as_bytes()).fold(0, |difference, (a, b)| difference | (a ^ b));
    !secret.is_empty() && given.len() == secret.len() && difference == 0
}

/// Prints no token.
impl fmt::Debug for Permissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tokens = map_of(self.tokens.iter().map(|(name, (_, leases))| (name, leases)));
        f.debug_struct("Permissions")
            .field("certificates", &self.certificates)
            .field("tokens", &tokens)
            .finish()
    }
}

impl LeasePermissions {
    /// Everything.
    #[must_use]
    pub fn all() -> Self {
        let all = || vec![NamePattern { text: String::new(), is_prefix: true }];
        Self { acquire: all(), revoke: all(), read: all() }
    }
}

impl Rights {
    /// Everything that this role permits.
    pub(crate) fn of_role(role: Role) -> Self {
        Self { role, leases: Arc::new(LeasePermissions::all()) }
    }

    /// Checks that the caller may use these leases. Whether its role permits that is checked elsewhere.
    ///
    /// # Errors
    /// The names that the caller may use in this way.
    pub(crate) fn check_leases(&self, lease_use: LeaseUse, scope: LeaseScope<'_>) -> Result<(), String> {
        let LeasePermissions { acquire, revoke, read } = &*self.leases;
        let lists: &[&Vec<NamePattern>] = match lease_use {
            LeaseUse::Acquire => &[acquire],
            LeaseUse::Revoke => &[revoke],
            LeaseUse::Read => &[read, acquire, revoke],
        };
        let mut patterns = lists.iter().copied().flatten();
        if self.role == Role::Member || patterns.any(|pattern| pattern.covers(scope)) {
            return Ok(());
        }
        let names: Vec<String> = lists.iter().copied().flatten().map(ToString::to_string).collect();
        Err(if names.is_empty() { "none".to_owned() } else { names.join(", ") })
    }
}

impl NamePattern {
    fn covers(&self, scope: LeaseScope<'_>) -> bool {
        match scope {
            LeaseScope::Name(name) if !self.is_prefix => name.as_str() == self.text,
            LeaseScope::Name(name) => name.as_str().starts_with(&self.text),
            LeaseScope::Prefix(prefix) => self.is_prefix && prefix.starts_with(&self.text),
        }
    }
}

impl FromStr for NamePattern {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let prefix = text.strip_suffix('*');
        if prefix != Some("") {
            Name::new(prefix.unwrap_or(text))?;
        }
        Ok(Self { text: prefix.unwrap_or(text).to_owned(), is_prefix: prefix.is_some() })
    }
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.text, if self.is_prefix { "*" } else { "" })
    }
}

impl fmt::Debug for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for LeaseUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Acquire => "acquire",
            Self::Revoke => "revoke",
            Self::Read => "read",
        })
    }
}

impl fmt::Display for LeaseScope<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => write!(f, "{name:?}"),
            Self::Prefix("") => f.write_str("all names"),
            Self::Prefix(prefix) => write!(f, "all names with the prefix {prefix:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(texts: &[&str]) -> Vec<NamePattern> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn name(name: &str) -> AgentName {
        AgentName::new(name).unwrap()
    }

    #[test]
    fn pattern_matches_a_name_or_a_prefix() {
        let rights = |acquire: &[&str]| Rights {
            role: Role::Client,
            leases: Arc::new(LeasePermissions { acquire: patterns(acquire), ..Default::default() }),
        };
        let may = |acquire: &[&str], lease_use, scope| rights(acquire).check_leases(lease_use, scope).is_ok();
        let [orders, eu] = ["orders", "orders/eu"].map(|name| Name::new(name).unwrap());
        let [orders, eu] = [&orders, &eu].map(LeaseScope::Name);
        assert!(may(&["orders/*"], LeaseUse::Acquire, eu) && !may(&["orders/*"], LeaseUse::Acquire, orders));
        assert!(may(&["orders"], LeaseUse::Acquire, orders) && !may(&["orders"], LeaseUse::Acquire, eu));
        assert!(may(&["x", "*"], LeaseUse::Acquire, eu) && !may(&[], LeaseUse::Acquire, eu));
        // A holder can read its own names, but not revoke them.
        assert!(may(&["orders/*"], LeaseUse::Read, eu) && !may(&["orders/*"], LeaseUse::Revoke, eu));
        // A list may contain nothing else.
        for (prefix, expected) in [("", false), ("order", false), ("orders/", true), ("orders/e", true)] {
            assert_eq!(may(&["orders/*"], LeaseUse::Read, LeaseScope::Prefix(prefix)), expected, "{prefix}");
        }
        assert!(!may(&["orders"], LeaseUse::Read, LeaseScope::Prefix("orders")));
        let refusal = rights(&["a", "b/*"]).check_leases(LeaseUse::Read, eu).unwrap_err();
        assert_eq!(refusal, "a, b/*");
        assert!("".parse::<NamePattern>().is_err());
    }

    #[test]
    fn list_restricts_only_its_role() {
        let all = LeasePermissions::all;
        let permissions = Permissions::default();
        assert!(permissions.of_certificate(Role::Member, &name("x")).is_some());
        assert!(!permissions.lists_certificates());
        let permissions = permissions.certificate(Role::Member, name("a"), all()).only_listed(Role::Reader);
        let accepts = |role, who: &str| permissions.of_certificate(role, &name(who)).is_some();
        assert!(accepts(Role::Member, "a") && !accepts(Role::Member, "b"));
        assert!(accepts(Role::Client, "b") && !accepts(Role::Reader, "a"));
    }

    #[test]
    fn token_has_the_role_that_its_permissions_need() {
        let read = LeasePermissions { read: patterns(&["*"]), ..Default::default() };
        let permissions = Permissions::default()
            .token("dashboard", "0123456789abcdef", read)
            .token("none", "", LeasePermissions::all())
            .token("deploy", "0123456789abcdeg", LeasePermissions::all());
        let role = |given: &str| permissions.of_token(given.as_bytes()).map(|rights| rights.role);
        assert_eq!(role("0123456789abcdef"), Some(Role::Reader));
        assert_eq!(role("0123456789abcdeg"), Some(Role::Client));
        assert_eq!([role(""), role("0123456789abcde"), role("0123456789abcdefg")], [None; 3]);
        assert!(!format!("{permissions:?}").contains("0123456789"), "a token was printed");
    }
}
