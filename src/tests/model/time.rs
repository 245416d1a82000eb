//! Advances the time, and removes everything that can't have an effect any more.

use super::{
    config::NODES,
    state::{ClientPhase, Message, MessageState, ModelState, RequestKind},
};

impl ModelState {
    /// Advances real time by one tick, and every clock at its own rate.
    pub(super) fn advance_time(&mut self) -> Option<()> {
        self.tick += 1;
        for node in 0..NODES {
            let now = self.node_now(node);
            // A timer that wakes while no deadline has passed needs no step of its own, because its order doesn't
            // matter.
            if self.is_timer_due(node) && !self.expiry(node)?.has_expired(now) {
                let expiry = self.expiry_mut(node)?;
                if let Some(requested) = expiry.next_wake() {
                    expiry.handle_wake(requested, now);
                }
            }
        }
        Some(())
    }

    /// Removes everything that can't have an effect any more. So states differ only if their futures can differ.
    pub(super) fn remove_obsolete(&mut self) {
        for client in 0..self.clients.len() {
            let now = self.client_now(client);
            let is_lost = match &self.clients[client].phase {
                ClientPhase::Holding(_, expiry) => expiry.clone().check(now).is_err(),
                _ => false,
            };
            // If a renewal is in flight, the lease stays, so that its response arrives too late.
            if is_lost && self.clients[client].renewal_sent.is_none() {
                self.set_idle(client);
            }
        }
        let mut messages = std::mem::take(&mut self.messages);
        messages.retain(|message| !self.is_obsolete(message));
        self.messages = messages;
        let mut expiries = std::mem::take(&mut self.expiries);
        expiries.retain(|expiry| self.existing_targets(expiry).next().is_some());
        self.expiries = expiries;
        let leader = self.leader;
        for node in (0..NODES).filter(|node| *node != leader) {
            self.remove_obsolete_deadlines(node);
            if self.mutant.is_none() && self.is_leader_role_obsolete(node) {
                self.nodes[node].leader_role = None;
            }
        }
    }

    /// Removes the deadlines of a deposed leader that can't have an effect, as if it had applied the end of these
    /// leases.
    fn remove_obsolete_deadlines(&mut self, node: usize) {
        let Some(expiry) = self.expiry(node) else { return };
        let obsolete: Vec<_> = expiry
            .deadline_views()
            .filter(|deadline| !self.is_deadline_relevant(node, deadline))
            .map(|deadline| deadline.id)
            .collect();
        if !obsolete.is_empty()
            && let Some(expiry) = self.expiry_mut(node)
        {
            obsolete.iter().for_each(|id| expiry.remove(id));
        }
    }

    /// Whether this deposed leader can't have an effect any more.
    fn is_leader_role_obsolete(&self, node: usize) -> bool {
        let can_expire = self
            .expiry(node)
            .is_some_and(|expiry| expiry.deadline_views().any(|deadline| !deadline.expiring));
        let term = self.nodes[node].leader_role.as_ref().map(|role| role.term);
        let can_arrive = |message: &Message| {
            (message.request, message.state, Some(message.term))
                == (RequestKind::Renew, MessageState::InNetwork, term)
        };
        let has_message =
            self.messages.iter().any(|message| message.state.node() == Some(node) || can_arrive(message));
        let has_expiry = self.expiries.iter().any(|expiry| expiry.node == node);
        !can_expire && !has_message && !has_expiry
    }

    fn is_obsolete(&self, message: &Message) -> bool {
        if let MessageState::Received { node, at } | MessageState::Confirmed { node, at, .. } = message.state
        {
            return self.is_running(node) && self.tick - self.tick_at(node, at) > self.confirm_ticks_max;
        }
        let has_ended = self.ended >> message.id.index() & 1 == 1;
        match message.request {
            RequestKind::Renew => has_ended && !message.is_awaited,
            RequestKind::Acquire => has_ended && !message.is_awaited && !self.forgets_ended_ids,
            RequestKind::Release | RequestKind::Cancel => has_ended && !self.forgets_ended_ids,
        }
    }
}
