//! Checks every grant against the leases of all clusters. Two leases overlap only if they do when the later one begins.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::{Rc, Weak},
};

use leasehold::{Lease, Token};

/// A cluster's tokens start at the millisecond of its bootstrap, shifted by this many bits. So a token names its cluster,
/// as long as that has made fewer than 4,096 grants.
const GRANT_BITS: u32 = 20;

pub(super) fn cluster_of(token: Token) -> u64 {
    token.get() >> GRANT_BITS
}

#[derive(Default)]
pub(super) struct Observer {
    /// Whether the run breaks the assumption of discovery. Then the rules hold only within each cluster.
    pub(super) allows_two_clusters: bool,
    /// Whether a cluster has formed with a list of its own, while another one was stopped. No agent can know that the other one will
    /// return, so rule L12 only keeps it from granting beside that one.
    pub(super) has_separate_lists: bool,
    /// Whether no agent may get a smaller token than it had before, also from another cluster.
    pub(super) checks_moves: bool,
    leases: Vec<Weak<Lease>>,
    tokens: BTreeSet<Token>,
    /// By cluster and name.
    last_tokens: BTreeMap<(u64, String), Token>,
}

impl Observer {
    /// A process got a lease.
    pub(super) fn add(&mut self, lease: &Rc<Lease>) -> Result<(), String> {
        let (name, token, cluster) = (lease.name(), lease.token(), cluster_of(lease.token()));
        if !self.tokens.insert(token) {
            return Err(format!("token {token} is granted twice"));
        }
        // A process that was paused may learn of its grant when it is over.
        if lease.check().is_err() {
            return Ok(());
        }
        self.leases.retain(|other| other.upgrade().is_some_and(|other| other.check().is_ok()));
        let counts = |other: &Rc<Lease>| !self.allows_two_clusters || cluster_of(other.token()) == cluster;
        let valid: Vec<_> = self.leases.iter().filter_map(Weak::upgrade).filter(counts).collect();
        if let Some(other) = valid.iter().find(|other| other.name() == name) {
            return Err(format!("two holders of {name}, with tokens {} and {token}", other.token()));
        }
        if let Some(other) = valid.iter().find(|other| cluster_of(other.token()) != cluster) {
            let (other_name, other_token) = (other.name(), other.token());
            return Err(format!(
                "two clusters have valid leases: {other_name} with {other_token}, {name} with {token}"
            ));
        }
        if !self.allows_two_clusters
            && let Some(newest) = self.tokens.last().filter(|newest| cluster_of(**newest) > cluster)
        {
            return Err(format!(
                "two clusters grant: {name} with {token}, after a newer one has granted {newest}"
            ));
        }
        // Only one process asks for such a name.
        if self.checks_moves
            && name.to_string().starts_with("own/")
            && let Some((_, larger)) =
                self.last_tokens.iter().find(|((of, known), _)| *of > cluster && *known == name.to_string())
        {
            return Err(format!("the holder of {name} has moved from token {larger} down to {token}"));
        }
        if let Some(before) = self.last_tokens.insert((cluster, name.to_string()), token)
            && before > token
        {
            return Err(format!("{name} is granted with token {token} after {before}"));
        }
        self.leases.push(Rc::downgrade(lease));
        Ok(())
    }

    /// The number of clusters that have granted leases.
    pub(super) fn clusters(&self) -> usize {
        self.tokens.iter().map(|token| cluster_of(*token)).collect::<BTreeSet<_>>().len()
    }

    /// The largest token so far. Storage that checks tokens refuses all smaller ones.
    pub(super) fn largest_token(&self) -> Option<Token> {
        self.tokens.last().copied()
    }
}
