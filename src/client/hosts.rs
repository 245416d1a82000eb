//! The agents behind the addresses of a client. A DNS name can have many, and they change.

use std::{
    collections::BTreeMap,
    sync::{Mutex, atomic::AtomicBool},
    time::Duration,
};

use futures_util::future::join_all;

use super::ip_version;
use crate::{
    rpc::StatusReport,
    runtime,
    transport::{Transport, dual_stack},
    types::limits::MEMBERS_MAX,
};

/// The shortest time between two lookups of a connected client.
pub(super) const LOOKUP_PAUSE: Duration = Duration::from_millis(250);

/// Looks up the names of a client, and remembers the last answer for each: a name service may fail while all agents run.
#[derive(Default)]
pub(super) struct Lookup {
    last: Mutex<BTreeMap<String, Vec<String>>>,
    /// Whether the agents of the client's cluster discover each other by one of these names.
    pub(super) has_name_of_fleet: AtomicBool,
}

impl Lookup {
    /// Whether a name had several hosts at the last lookup.
    pub(super) fn has_many_hosts(&self) -> bool {
        runtime::lock(&self.last).values().any(|hosts| hosts.len() > 1)
    }

    fn uses_ipv6(&self, address: &str) -> bool {
        let last = runtime::lock(&self.last);
        last.get(address).and_then(|hosts| hosts.first()).is_some_and(|host| dual_stack::is_ipv6(host))
    }

    /// The addresses, with each name that has several hosts replaced by them. So the client can pass over an agent that accepts
    /// connections and is of no use. Other names stay, and are resolved for each connection. Cancel-safe.
    pub(super) async fn expand(
        &self,
        transport: &dyn Transport,
        addresses: &[String],
        (lookup_time, answer_time): (Duration, Duration),
    ) -> Vec<String> {
        let answers = join_all(addresses.iter().map(|address| async move {
            let answer = runtime::timeout(lookup_time, transport.resolve(address)).await;
            // A slow lookup goes on, and the transport keeps its answer.
            let hosts = answer.ok().and_then(Result::ok).or_else(|| transport.last_hosts(address))?;
            Some(ip_version::choose(transport, hosts, self.uses_ipv6(address), answer_time).await)
        }))
        .await;
        let (mut last, mut expanded) = (runtime::lock(&self.last), Vec::new());
        // A list of peers changes.
        last.retain(|address, _| addresses.contains(address));
        for (address, answer) in addresses.iter().zip(answers) {
            if let Some(mut hosts) = answer {
                hosts.truncate(MEMBERS_MAX);
                last.insert(address.clone(), hosts);
            }
            let Some(mut hosts) = last.get(address).filter(|hosts| hosts.len() > 1).cloned() else {
                expanded.push(address.clone());
                continue;
            };
            // Resolvers sort their answers, and then all clients would begin with the same agent.
            let first = runtime::random_u64() % hosts.len() as u64;
            hosts.rotate_left(usize::try_from(first).unwrap_or(0));
            hosts.retain(|host| !expanded.contains(host));
            expanded.extend(hosts);
        }
        expanded
    }
}

/// The agents that a client knows, and the one that it uses.
pub(super) struct Hosts {
    /// Never empty.
    all: Vec<String>,
    /// An index of `all`.
    current: usize,
    /// The addresses of the members, as far as they are known.
    of_members: Vec<String>,
    /// The agent that the client has left for the current one, because that one answered first.
    overtaken: Option<String>,
}

impl Hosts {
    pub(super) fn new(all: Vec<String>, current: usize) -> Self {
        Self { all, current, of_members: Vec::new(), overtaken: None }
    }

    /// The same with an agent that has this status.
    pub(super) fn connected(all: Vec<String>, current: usize, status: &StatusReport) -> Self {
        let mut hosts = Self::new(all, current);
        hosts.note_members(status);
        hosts
    }

    pub(super) fn note_members(&mut self, status: &StatusReport) {
        self.of_members = status.members.iter().map(|member| member.address.clone()).collect();
    }

    /// Whether several agents may be behind this address.
    pub(super) fn may_be_balancer(&self, address: &str) -> bool {
        !self.of_members.iter().any(|member| member == address)
    }

    pub(super) fn all(&self) -> &[String] {
        &self.all
    }

    pub(super) fn count(&self) -> usize {
        self.all.len().max(1)
    }

    pub(super) fn current(&self) -> &str {
        self.all.get(self.current).map_or("", String::as_str)
    }

    /// Goes on to the next agent, unless another request has already moved on from the failed one. Returns whether it did.
    pub(super) fn move_on(&mut self, failed: &str) -> bool {
        let moves = self.current() == failed && self.all.len() > 1;
        if moves {
            (self.current, self.overtaken) = ((self.current + 1) % self.all.len(), None);
        }
        moves
    }

    /// The agent to ask after this one.
    pub(super) fn after(&self, address: &str) -> Option<&str> {
        let at = self.all.iter().position(|host| host == address)?;
        Some(&self.all[(at + 1) % self.all.len()])
    }

    /// Moves to the `faster` agent, unless another request has already moved on from the `silent` one. Returns whether it did.
    pub(super) fn replace(&mut self, silent: &str, faster: &str) -> bool {
        let new = self.all.iter().position(|host| host == faster).filter(|_| self.current() == silent);
        if let Some(new) = new {
            (self.current, self.overtaken) = (new, Some(silent.to_owned()));
        }
        new.is_some()
    }

    /// Whether the client has left this agent, because another one answered first.
    pub(super) fn is_overtaken(&self, address: &str) -> bool {
        self.overtaken.as_deref() == Some(address) && self.current() != address
    }

    /// Takes the result of a new lookup. Known agents keep their order, so that none is passed over again and again. Returns
    /// whether the current one has changed.
    pub(super) fn update(&mut self, mut found: Vec<String>) -> bool {
        let before = self.current().to_owned();
        self.all.rotate_left(self.current);
        found
            .sort_by_cached_key(|host| self.all.iter().position(|known| known == host).unwrap_or(usize::MAX));
        (self.all, self.current) = (found, 0);
        self.current() != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(hosts: &str) -> Vec<String> {
        hosts.chars().map(String::from).collect()
    }

    #[test]
    fn client_stays_with_its_agent_while_the_name_has_it() {
        let mut hosts = Hosts::new(list("abc"), 1);
        assert!(!hosts.update(list("dcba")));
        assert_eq!(hosts.all, list("bcad"));
        assert!(hosts.update(list("eda")));
        assert_eq!(hosts.all, list("ade"));
        assert!(hosts.move_on("a") && !hosts.move_on("a"));
        assert_eq!(hosts.current(), "d");
    }
}
