//! Logs the decisions that an operator must know.

use super::{Data, Driver};
use crate::agent::forming::{
    advice::LIST_EVERY_AGENT,
    belonging::protocol::{Loss, Notice},
};

impl Driver {
    pub(super) fn log_notice(&self, notice: &Notice) {
        let agent = &self.settings.name;
        let backends = &self.settings.backends;
        let message = notice.message();
        match notice {
            Notice::OldCopy(reason) => tracing::warn!(dir = backends.storage_name(), reason, "{message}"),
            Notice::Conflict { own, other, hosts } if own.has_same_origin(*other) => {
                tracing::error!(%agent, %own, %other, ?hosts, "{message}");
            }
            Notice::Conflict { own, other, hosts } => {
                tracing::warn!(%agent, %own, %other, ?hosts, "{message}");
            }
            Notice::Twin { other, hosts } => tracing::warn!(%agent, %other, ?hosts, "{message}"),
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
            (Loss::NoLog, _) => {
                tracing::info!(%agent, reason = %loss, "this agent looks for its cluster again");
            }
            (Loss::MajorityEnded, _) => {
                tracing::warn!(%agent, "{loss}; the leases are lost, and this agent joins or forms a new cluster");
            }
            (Loss::Replaced(_), Data::Running(_)) => tracing::error!(
                %agent,
                older,
                "{loss}; the leases of this one are lost, and this agent joins the newer one; {LIST_EVERY_AGENT}"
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
