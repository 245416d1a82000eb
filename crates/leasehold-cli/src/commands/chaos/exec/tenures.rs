//! Who has held which lease, and when. A *tenure* lasts from a grant until the cluster ends the lease. Its holder may have lost the
//! lease earlier.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use leasehold::leases::look_alike::escape;

use crate::commands::chaos::harness::hosts::replica_name;

/// Of the expired leases, and of the others that have ended, the last ones are kept.
const ENDED_MAX: usize = 10_000;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum End {
    Expired,
    /// With its description.
    Other(String),
}

#[derive(Debug, Clone)]
pub(super) struct Tenure {
    pub(super) token: u64,
    /// In quotes, ready to be shown.
    pub(super) name: String,
    pub(super) holder: String,
    /// `None` if the holder's name doesn't show its replica.
    pub(super) host: Option<usize>,
    pub(super) ttl: Duration,
    /// A log index at which it was held.
    pub(super) index: u64,
    pub(super) from: Duration,
    pub(super) end: Option<(Duration, End)>,
}

impl Tenure {
    pub(super) fn source(&self) -> String {
        self.host.map_or_else(|| escape(&self.holder).into_owned(), replica_name)
    }

    pub(super) fn has_expired(&self) -> bool {
        matches!(self.end, Some((_, End::Expired)))
    }

    pub(super) fn describe_grant(&self) -> String {
        format!("{} is granted to {}, token {}", self.name, escape(&self.holder), self.token)
    }

    pub(super) fn describe_end(&self) -> Option<(Duration, String)> {
        let (at, end) = self.end.as_ref()?;
        let how = match end {
            End::Expired => "expired".into(),
            End::Other(how) => escape(how),
        };
        Some((*at, format!("{} of {}, token {}: {how}", self.name, escape(&self.holder), self.token)))
    }
}

#[derive(Default)]
pub(super) struct Tenures {
    /// By token. The cluster's memory budget limits their number.
    open: BTreeMap<u64, Tenure>,
    expired: VecDeque<Tenure>,
    other: VecDeque<Tenure>,
    pub(super) latest: Option<Tenure>,
    pub(super) granted_count: u64,
    pub(super) expired_count: u64,
}

impl Tenures {
    /// Ignores a repeated report. Tokens increase, and each agent reports in order.
    pub(super) fn grant(&mut self, tenure: Tenure) {
        if self.latest.as_ref().is_none_or(|latest| latest.token < tenure.token) {
            self.granted_count += 1;
            self.latest = Some(tenure.clone());
            self.open.insert(tenure.token, tenure);
        }
    }

    /// Returns the tenure, unless the report is repeated.
    pub(super) fn end(&mut self, token: u64, at: Duration, end: End) -> Option<&Tenure> {
        let tenure = Tenure { end: Some((at, end)), ..self.open.remove(&token)? };
        self.expired_count += u64::from(tenure.has_expired());
        let ended = if tenure.has_expired() { &mut self.expired } else { &mut self.other };
        if ended.len() == ENDED_MAX {
            ended.pop_front();
        }
        ended.push_back(tenure);
        ended.back()
    }

    pub(super) fn held(&self, token: u64) -> Option<&Tenure> {
        self.open.get(&token)
    }

    pub(super) fn open(&self) -> impl Iterator<Item = &Tenure> {
        self.open.values()
    }

    /// The longest ttl of the leases that are held, or else that of the last one.
    pub(super) fn ttl(&self) -> Duration {
        let latest = self.latest.as_ref().map(|tenure| tenure.ttl);
        self.open().map(|tenure| tenure.ttl).max().or(latest).unwrap_or_default()
    }

    /// In the order of their grants.
    pub(super) fn kept(&self) -> Vec<&Tenure> {
        let mut all: Vec<&Tenure> =
            self.open().take(ENDED_MAX).chain(&self.expired).chain(&self.other).collect();
        all.sort_by_key(|tenure| tenure.token);
        all
    }
}
