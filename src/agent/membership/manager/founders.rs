//! Finds out which voters in memory are founders, whose votes the planner must not move to data directories.
//!
//! The membership doesn't say so, and a leader that has joined has no list of founders. The plan of the bootstrap doesn't help either,
//! because a founder in memory is a new node after each restart. So the leader greets the voter as founders greet each other, but with
//! an empty list. In every release, a founder objects with its own list, and any other member returns the greeting. The settings of a
//! node in memory never change, so one answer is enough.

use std::{collections::btree_map::Entry, sync::Arc};

use super::MembershipManager;
use crate::{
    agent::{
        forming::bootstrap::{BootstrapRequest, BootstrapResponse, REQUEST_TIMEOUT, send_request},
        membership::planner::MemberKind,
    },
    codec,
    raft::{Member, Seat},
    runtime::lock,
    types::NodeId,
};

impl MembershipManager {
    pub(super) fn kind_of(&self, node: NodeId, member: &Member) -> MemberKind {
        if !member.in_memory {
            MemberKind::OnDisk
        } else if node == self.node && self.live.own_founders().is_none() {
            MemberKind::InMemory
        } else {
            lock(&self.asked_kinds).get(&node).copied().unwrap_or(MemberKind::FounderInMemory)
        }
    }

    /// Asks the voters in memory that have not answered yet. Doesn't wait, which would be a gap in the observation of the members.
    pub(super) fn ask_for_founders(self: &Arc<Self>) {
        if !self.consensus.leadership().is_leader {
            return;
        }
        let members = self.consensus.membership().members;
        lock(&self.asked_kinds).retain(|node, _| members.contains_key(node));
        if members.values().all(|seat| seat.member.in_memory) {
            return;
        }

        for (node, Seat { member, is_voter }) in members {
            if !is_voter || !member.in_memory || node == self.node {
                continue;
            }
            match lock(&self.asked_kinds).entry(node) {
                Entry::Occupied(_) => continue,
                Entry::Vacant(unasked) => unasked.insert(MemberKind::FounderInMemory),
            };

            let manager = self.clone();
            self.tasks.spawn(async move {
                match manager.ask_for_kind(node, &member.addr).await {
                    Some(kind) => lock(&manager.asked_kinds).insert(node, kind),
                    None => lock(&manager.asked_kinds).remove(&node),
                };
            });
        }
    }

    /// `None` without a clear answer.
    async fn ask_for_kind(&self, node: NodeId, address: &str) -> Option<MemberKind> {
        let greeting = BootstrapRequest::Hello { founders: Vec::new(), node: self.node };
        let response =
            send_request(&*self.transport, (address, Some(node)), &greeting, REQUEST_TIMEOUT).await.ok()?;
        match codec::decode(&response).ok()? {
            BootstrapResponse::Hello { .. } => Some(MemberKind::InMemory),
            BootstrapResponse::DifferentFounders { .. } => Some(MemberKind::FounderInMemory),
            _ => None,
        }
    }
}
