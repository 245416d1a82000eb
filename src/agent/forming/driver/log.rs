//! Logs the decisions that an operator must know.

use super::{Data, Driver};
use crate::agent::forming::belonging::{
    protocol::{Loss, Notice},
    succession::END_A_RIVAL,
};

impl Driver {
    pub(super) fn log_notice(&self, notice: &Notice) {
        let agent = &self.settings.name;
        match notice {
            Notice::OldCopy(reason) => tracing::warn!(
                dir = self.settings.backends.storage_name(),
                reason,
                "the data directory is not the newest state of this member; the agent comes back as a new member"
            ),
            Notice::AlreadyFormed { by, cluster } if self.settings.backends.is_durable() => tracing::warn!(
                by,
                %cluster,
                "the founders have formed the cluster already, and this agent has no data of it; it joins as a new member"
            ),
            Notice::AlreadyFormed { by, cluster } => {
                tracing::info!(by, %cluster, "the cluster exists; this agent joins it as a new member");
            }
            Notice::Conflict { own, other, hosts } if own.has_same_origin(*other) => tracing::error!(
                %agent,
                %own,
                %other,
                ?hosts,
                "split brain after a disaster recovery: this agent's generation {} and the rival generation {} both have a quorum, so a name \
                 can have two holders; {END_A_RIVAL}",
                own.generation(),
                other.generation()
            ),
            Notice::Conflict { own, other, hosts } => tracing::warn!(
                %agent,
                %own,
                %other,
                ?hosts,
                "a second cluster shares an address with this one; if the founders have formed it after a loss of their data, a name can have \
                 two holders: stop the agents of the older cluster, and start them without their data"
            ),
            Notice::Twin { other, hosts } => tracing::warn!(
                %agent,
                %other,
                ?hosts,
                "a second cluster has the secret and the name of this fleet, and neither lists an agent of the other, so both go on | one \
                 stale address in a list would end the older one; give each fleet its own secret or AgentBuilder::cluster_name"
            ),
        }
    }

    pub(super) fn log_loss(&self, data: Data<'_>, loss: Loss) {
        let agent = &self.settings.name;
        let older = self.bootstrapper.cluster().map(tracing::field::display);
        match (loss, data) {
            (Loss::OldCopy, _) => {}
            (Loss::NeverFormed | Loss::NoMemberFound, _) => {
                tracing::info!(%agent, reason = %loss, "the cluster that this agent was joining is lost; starting again");
            }
            (Loss::MajorityEnded, _) => {
                tracing::warn!(%agent, "{loss}; the leases are lost, and this agent joins or forms a new cluster");
            }
            (Loss::GaveWay(_), _) => tracing::warn!(%agent, "{loss}; this agent joins that one"),
            (Loss::Replaced(_), Data::Running(_)) => tracing::error!(
                %agent,
                older,
                "{loss}; the leases of this one are lost, and this agent joins the newer one; make sure that discovery lists every \
                 agent that runs"
            ),
            // An operator has asked for this.
            (Loss::Recovered { .. }, _) => tracing::info!(
                older,
                dir = self.settings.backends.storage_name(),
                "{loss}; this agent joins it as a new member, and keeps the old content of its data directory aside"
            ),
            (Loss::Replaced(_), _) => tracing::error!(
                older,
                dir = self.settings.backends.storage_name(),
                "{loss}; this agent joins it as a new member, and keeps the old content of its data directory aside"
            ),
        }
    }
}
