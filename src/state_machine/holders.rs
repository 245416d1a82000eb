//! The leases on one name, by token: usually one, several if they are compatible, none during a lock delay.

use std::collections::BTreeMap;

use super::LeaseRecord;
use crate::types::{Mode, Token};

/// The leases on one name. Most names have one lease, which needs no map.
#[derive(Debug, Clone, Default)]
pub(super) enum Holders {
    #[default]
    None,
    One(LeaseRecord),
    /// At least two.
    Many(BTreeMap<Token, LeaseRecord>),
}

impl Holders {
    fn one(&self) -> Option<&LeaseRecord> {
        match self {
            Self::One(lease) => Some(lease),
            Self::None | Self::Many(_) => None,
        }
    }

    fn many(&self) -> Option<&BTreeMap<Token, LeaseRecord>> {
        match self {
            Self::Many(leases) => Some(leases),
            Self::None | Self::One(_) => None,
        }
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::None => 0,
            Self::One(_) => 1,
            Self::Many(leases) => leases.len(),
        }
    }

    /// All leases, by token.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &LeaseRecord> + '_ {
        self.one().into_iter().chain(self.many().into_iter().flat_map(BTreeMap::values))
    }

    /// The leases from this token on.
    pub(super) fn iter_from(&self, token: Token) -> impl Iterator<Item = &LeaseRecord> + '_ {
        let many = self.many().into_iter().flat_map(move |leases| leases.range(token..));
        self.one().into_iter().filter(move |lease| lease.token >= token).chain(many.map(|(_, lease)| lease))
    }

    /// The lease that was granted first.
    pub(super) fn first(&self) -> Option<&LeaseRecord> {
        self.iter().next()
    }

    pub(super) fn get(&self, token: Token) -> Option<&LeaseRecord> {
        match self {
            Self::None => None,
            Self::One(lease) => Some(lease).filter(|lease| lease.token == token),
            Self::Many(leases) => leases.get(&token),
        }
    }

    pub(super) fn get_mut(&mut self, token: Token) -> Option<&mut LeaseRecord> {
        match self {
            Self::None => None,
            Self::One(lease) => Some(lease).filter(|lease| lease.token == token),
            Self::Many(leases) => leases.get_mut(&token),
        }
    }

    /// Whether a lease of this mode can be granted in addition. All present leases have the same mode.
    pub(super) fn are_compatible(&self, mode: Mode) -> bool {
        self.first().is_none_or(|first| mode.is_compatible(first.mode, self.len()))
    }

    pub(super) fn insert(&mut self, lease: LeaseRecord) {
        *self = match std::mem::take(self) {
            Self::None => Self::One(lease),
            Self::One(first) => Self::Many([first, lease].map(|lease| (lease.token, lease)).into()),
            Self::Many(mut leases) => {
                leases.insert(lease.token, lease);
                Self::Many(leases)
            }
        };
    }

    pub(super) fn remove(&mut self, token: Token) -> Option<LeaseRecord> {
        match std::mem::take(self) {
            Self::One(lease) if lease.token == token => Some(lease),
            Self::Many(mut leases) => {
                let lease = leases.remove(&token);
                let last = if leases.len() == 1 { leases.pop_first() } else { None };
                *self = last.map_or(Self::Many(leases), |(_, last)| Self::One(last));
                lease
            }
            others => {
                *self = others;
                None
            }
        }
    }
}
