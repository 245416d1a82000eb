//! Roles: the rights of a process in the cluster.

use std::{fmt, str::FromStr};

use crate::types::{Diagnose, Diagnostic, text};

/// The rights of a process in the cluster. With TLS, its certificate contains the role.
///
/// This is not about voting: a learner is a member without a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// An agent that is a member of the cluster, or is joining it. It can send every request, including those
    /// of Raft and changes of the membership.
    Member,
    /// A process without an embedded node. It can acquire and revoke leases, and read.
    Client,
    /// A process that can only read: status, holders, leases, members and changes.
    Reader,
}

impl Role {
    /// All roles, the one with the most rights first.
    pub const ALL: [Self; 3] = [Self::Member, Self::Client, Self::Reader];

    /// Whether this role has all rights of the other one.
    #[must_use]
    pub const fn covers(self, other: Self) -> bool {
        match self {
            Self::Member => true,
            Self::Client => !matches!(other, Self::Member),
            Self::Reader => matches!(other, Self::Reader),
        }
    }

    /// The role as certificates and the command line write it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Client => "client",
            Self::Reader => "reader",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A text that is not a role.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub struct RoleError {
    /// The text.
    pub text: String,
}

impl Diagnose for RoleError {
    fn diagnostic(&self) -> Diagnostic {
        let Self { text } = self;
        text!["{text:?} is not a role"].help("use member, client or reader")
    }
}

impl FromStr for Role {
    type Err = RoleError;

    fn from_str(text: &str) -> Result<Self, RoleError> {
        let role = Self::ALL.into_iter().find(|role| role.as_str() == text);
        role.ok_or_else(|| RoleError { text: text.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_covers_itself_and_roles_with_fewer_rights() {
        for (at, role) in Role::ALL.into_iter().enumerate() {
            for (other_at, other) in Role::ALL.into_iter().enumerate() {
                assert_eq!(role.covers(other), at <= other_at, "{role} {other}");
            }
            assert_eq!(role.as_str().parse(), Ok(role));
        }
        let error = "learner".parse::<Role>().unwrap_err().to_string();
        assert!(error.contains("\"learner\"") && error.contains("reader"), "{error}");
    }
}
