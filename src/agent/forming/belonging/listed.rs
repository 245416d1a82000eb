//! The three meanings of [`Introduction::listed`]. Older releases need them in one field, so decisions read it only through these names.
//!
//! | meaning | name | from |
//! | --- | --- | --- |
//! | the hosts of its complete list | [`listed_hosts`](Introduction::listed_hosts) | a member; a newcomer that the list has |
//! | whether it would take part in a new cluster | [`is_ready_to_form`](Introduction::is_ready_to_form) | any newcomer |
//! | the hosts at which it has met a peer without a cluster | [`met_newcomers`](Introduction::met_newcomers) | a ready newcomer with only hints |

use super::kinship::has_complete_list;
use crate::rpc::Introduction;

/// Whether an agent without a cluster would take part in a new one.
#[derive(Debug, Clone, Default)]
pub(crate) enum Readiness {
    #[default]
    NotReady,
    /// Its complete list has it.
    Listed { hosts: Vec<String> },
    /// Its hints have settled, and lead to no cluster.
    HintsSettled { met_newcomers: Vec<String> },
}

impl Readiness {
    /// The value of [`Introduction::listed`].
    pub(crate) fn to_wire(&self) -> Option<Vec<String>> {
        match self {
            Self::NotReady => None,
            Self::Listed { hosts } | Self::HintsSettled { met_newcomers: hosts } => Some(hosts.clone()),
        }
    }
}

impl Introduction {
    /// The hosts of its complete list, if it tells them. Every release would take met newcomers for such hosts, so a peer with hints
    /// names none beside an agent with a complete list (`seeking.rs`).
    pub(super) fn listed_hosts(&self) -> Option<&[String]> {
        self.listed.as_deref()
    }

    /// Whether this is one of its [listed hosts](Self::listed_hosts).
    pub(super) fn lists(&self, host: &String) -> bool {
        self.listed_hosts().is_some_and(|hosts| hosts.contains(host))
    }

    /// The [`Readiness`] of a newcomer.
    pub(super) fn is_ready_to_form(&self) -> bool {
        self.listed.is_some()
    }

    /// `None` if it has a complete list, which says nothing about answers.
    pub(super) fn met_newcomers(&self) -> Option<&[String]> {
        if has_complete_list(self) { None } else { Some(self.listed.as_deref().unwrap_or_default()) }
    }
}
