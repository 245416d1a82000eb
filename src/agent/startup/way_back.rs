//! Phase 4 for an agent with founders or members to join: its way back when all of those have left.
//!
//! It asks its [contacts](crate::agent::fleet::contacts): the members of the cluster that it has forgotten, and a leader that calls it.
//! Another fleet may call its address, too. So a cluster counts only if the agent has been its member: it has forgotten that cluster,
//! or that one still has a member with its name and its address.

use std::time::Duration;

use futures_util::future::join_all;

use super::Startup;
use crate::{
    agent::membership::bootstrap::REQUEST_TIMEOUT,
    lease::try_call_once,
    rpc::{Call, StatusReport},
    runtime,
    types::ClusterId,
};

/// The pause before each attempt. The agents in the settings usually answer before the first one.
const PAUSE: Duration = Duration::from_secs(1);

/// Waits until a contact belongs to this agent's cluster, and that has a majority. Cancel-safe.
pub(super) async fn find(startup: &Startup) -> ClusterId {
    let Startup { settings, transport, bootstrapper, .. } = startup;
    let (own_address, question) = (settings.address.get(), Call::status());
    loop {
        runtime::sleep(PAUSE).await;
        let turn = settings.contacts.next_turn(settings.clock.now(), |it| *it == own_address, false);
        let is_ours = |status: &StatusReport| {
            let has_former_self = status
                .members
                .iter()
                .any(|it| it.agent == settings.name.as_str() && it.address == own_address);
            status.has_quorum && (has_former_self || turn.former_cluster == Some(status.cluster))
        };
        let asked = turn
            .addresses
            .iter()
            .map(|address| try_call_once(&**transport, address, &question, REQUEST_TIMEOUT));
        let answers = join_all(asked).await;
        let mut found = None;
        for (address, answer) in turn.addresses.iter().zip(answers) {
            let cluster = answer.ok().and_then(Result::ok).filter(is_ours).map(|status| status.cluster);
            settings.contacts.note_answer(address, cluster.is_some());
            found = found.or(cluster);
        }
        if let Some(cluster) = found.filter(|_| bootstrapper.plan().is_none() && !settings.fixed_membership) {
            return cluster;
        }
    }
}
