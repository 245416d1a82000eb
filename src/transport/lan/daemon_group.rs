//! [`DaemonGroup`]: as many [`Daemon`]s as the interfaces of this machine need.
//!
//! A daemon has one socket for each version of IP, and by default Linux lets a socket join a multicast group on 20 interfaces. So a
//! daemon hands the interfaces that were refused to a further one. The first daemon has all others, including those that appear later.

use std::net::SocketAddr;

use futures_util::future::{join_all, select_all};

use super::{
    daemon::{Daemon, Event, full_name},
    interfaces::Interfaces,
};
use crate::runtime;

/// Each one is a thread. They are enough for 320 interfaces.
const DAEMONS_MAX: usize = 16;

/// Its daemons have one search and at most one announcement in common. Dropping it withdraws the announcement.
pub(super) struct DaemonGroup {
    /// Never empty.
    daemons: Vec<Daemon>,
    /// The name of the announcement. It is random, so it needs no probing for conflicts, and says nothing about the agent or its host.
    instance: String,
}

impl DaemonGroup {
    /// Begins with one daemon. Call [`cover_interfaces`](Self::cover_interfaces) next.
    pub(super) fn open() -> Result<Self, String> {
        let instance = format!("leasehold-{:016x}", runtime::random_u64());
        Ok(Self { daemons: vec![Daemon::open()?], instance })
    }

    /// Adds daemons until they have all interfaces, or until a further one doesn't help. The last one keeps trying the rest.
    pub(super) async fn cover_interfaces(&mut self) {
        let mut handed_over = Vec::new();
        while let Some(last) = self.daemons.last().filter(|_| self.daemons.len() < DAEMONS_MAX) {
            let Some(state) = last.state().await else { return };
            let mut interfaces = Interfaces::default();
            interfaces.add(&state);
            let refused = interfaces.refused();
            if refused.is_empty() || refused == handed_over {
                return;
            }
            // After an error, `interfaces` reports the refusals.
            let Ok(next) = Daemon::open() else { return };
            if next.use_only(&refused).and_then(|()| last.leave_out(&refused)).is_err() {
                return;
            }
            self.daemons.push(next);
            handed_over = refused;
        }
    }

    /// The full name that the announcement has, if there is one.
    pub(super) fn own_name(&self) -> String {
        full_name(&self.instance)
    }

    /// Announces the agent that listens on this socket.
    pub(super) fn announce(&self, listening: SocketAddr, tags: &str) {
        let announced = self.daemons.iter().try_for_each(|it| it.announce(&self.instance, listening, tags));
        if let Err(error) = announced {
            crate::runtime::log_limited!(warn, %error, "mDNS can't announce this agent, so others don't find it; start it again");
        }
    }

    /// See [`Daemon::search`].
    pub(super) fn search(&mut self, is_fresh: bool) {
        self.daemons.iter_mut().for_each(|daemon| daemon.search(is_fresh));
    }

    /// Waits for the next events of the search. Each comes with the number of its daemon. Cancel-safe.
    pub(super) async fn events(&self) -> Vec<(usize, Event)> {
        let (first, number, _) = select_all(self.daemons.iter().map(|it| Box::pin(it.next_event()))).await;
        // From all daemons, so that a flood on one link doesn't hide the others.
        let daemons = self.daemons.iter().enumerate();
        let more = daemons.flat_map(|(number, daemon)| daemon.queued_events().map(move |it| (number, it)));
        first.map(|event| (number, event)).into_iter().chain(more).collect()
    }

    /// `None` if a thread has ended.
    pub(super) async fn interfaces(&self) -> Option<Interfaces> {
        let mut interfaces = Interfaces::default();
        for daemon in &self.daemons {
            interfaces.add(&daemon.state().await?);
        }
        Some(interfaces)
    }

    /// See [`Daemon::close`].
    pub(super) async fn close(self) {
        join_all(self.daemons.into_iter().map(Daemon::close)).await;
    }
}
