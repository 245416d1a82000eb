//! Checks that a caller may send a request. Every request that enters an agent is checked here: those of agents and clients,
//! and those over HTTP.

use super::{BatchedRequest, Filter, Request};
use crate::types::user;
use crate::types::{AgentName, LeaseScope, LeaseUse, NameSet, Rights, Role};

impl Request {
    /// Checks that the caller's rights allow this request, and the agent name in it. `agent` is the caller's own name, or
    /// `None` if it may choose any. Each request in a batch has [its own check](Self::take_denied).
    ///
    /// # Errors
    /// The error says what the caller may not do, and how to permit it.
    pub(crate) fn check_permission(&self, rights: &Rights, agent: Option<&AgentName>) -> Result<(), String> {
        let required = self.required_role();
        let caller = || match agent {
            Some(agent) => format!("the {} {}", rights.role, user(agent)),
            None => "this token".to_owned(),
        };
        if !rights.role.covers(required) {
            // No ticket has the rights of a member.
            let with_secret = match required {
                Role::Member => "use the secret itself",
                Role::Client | Role::Reader => "`leasehold ticket NAME --role client` admits a client",
            };
            return Err(format!(
                "{} may not send this request, which needs the certificate of a {required}; `leasehold certs issue` \
                 creates one, and with a secret {with_secret}",
                caller()
            ));
        }
        if let (Some(agent), Some(claimed)) = (agent, self.claimed_name())
            && agent != claimed
        {
            return Err(format!("{} may not send requests in the name of {}", user(agent), user(claimed)));
        }
        let allowed = match (self, self.lease_use()) {
            (Self::Acquire(acquire), _) if let Some(set) = &acquire.set => rights.check_set(LeaseUse::Acquire, set),
            // It makes a young cluster grant nothing.
            (Self::OlderLeases(_), _) if rights.role != Role::Member && rights.leases.acquire.is_empty() => {
                Err("may acquire no lease (`permissions`, --permissions), so it has none of an older cluster to report"
                    .to_owned())
            }
            (_, Some((lease_use, scope))) => rights.check_scope(lease_use, scope),
            (_, None) => Ok(()),
        };
        allowed.map_err(|denial| format!("{} {denial}", caller()))
    }

    /// Takes the requests out of a batch that the caller may not send. Returns their positions, and why.
    pub(crate) fn take_denied(&mut self, rights: &Rights, agent: &AgentName) -> Vec<(usize, String)> {
        let (mut denied, mut count) = (Vec::new(), 0);
        if let Self::Batch(requests) = self {
            requests.retain(|request| {
                count += 1;
                let Err(denial) = request.check_permission(rights, agent) else { return true };
                denied.push((count - 1, format!("the {} {} {denial}", rights.role, user(agent))));
                false
            });
        }
        denied
    }

    /// The leases that this request is for, if it names any. A lease id needs no permission: only the process that has
    /// acquired the lease knows it.
    fn lease_use(&self) -> Option<(LeaseUse, LeaseScope<'_>)> {
        match self {
            Self::Acquire(acquire) => Some((LeaseUse::Acquire, LeaseScope::Name(&acquire.name))),
            Self::Revoke { name, .. } | Self::RetireJob { name, .. } => {
                Some((LeaseUse::Revoke, LeaseScope::Name(name)))
            }
            Self::Holder { name }
            | Self::NameReport { name, .. }
            | Self::History { filter: Filter::Name(name), .. }
            | Self::Watch { filter: Filter::Name(name), .. } => {
                Some((LeaseUse::Read, LeaseScope::Name(name)))
            }
            Self::Leases { prefix, .. }
            | Self::Waiters { prefix, .. }
            | Self::Jobs { prefix, .. }
            | Self::History { filter: Filter::Prefix(prefix), .. }
            | Self::Watch { filter: Filter::Prefix(prefix), .. } => {
                Some((LeaseUse::Read, LeaseScope::Prefix(prefix)))
            }
            Self::Release { .. }
            | Self::Cancel { .. }
            | Self::Renew { .. }
            | Self::RenewInTerm { .. }
            | Self::Batch(_)
            | Self::AwaitGrant { .. }
            | Self::DecidedWaiters { .. }
            | Self::Transfer { .. }
            | Self::ExpireNow { .. }
            | Self::TimeLeft { .. }
            | Self::Status
            | Self::AppliedIndex
            | Self::ReadIndex
            | Self::Join { .. }
            | Self::RemoveSelf { .. }
            | Self::Leave { .. }
            | Self::Members
            | Self::Promote { .. }
            | Self::Remove { .. }
            | Self::CheckDirectory(_)
            | Self::StepDown { .. }
            | Self::Meet { .. }
            | Self::Init { .. }
            | Self::OlderLeases(_)
            | Self::SetMemoryBudget { .. } => None,
        }
    }
}

impl BatchedRequest {
    /// The error follows the words for the caller.
    fn check_permission(&self, rights: &Rights, agent: &AgentName) -> Result<(), String> {
        let Self::Acquire(acquire) = self else { return Ok(()) };
        if *agent != acquire.owner.agent {
            return Err(format!("may not send requests in the name of {}", user(&acquire.owner.agent)));
        }
        if !Self::fits(acquire.set.as_ref(), &acquire.metadata) {
            return Err("may not send a set or large metadata in a batch".to_owned());
        }
        rights.check_scope(LeaseUse::Acquire, LeaseScope::Name(&acquire.name))
    }
}

impl Rights {
    /// The error follows the words for the caller.
    fn check_scope(&self, lease_use: LeaseUse, scope: LeaseScope<'_>) -> Result<(), String> {
        self.check_leases(lease_use, scope).map_err(|permitted| {
            format!(
                "may not {lease_use} {scope}; its permissions for that (`permissions`, --permissions): {}",
                user(permitted)
            )
        })
    }

    /// Checks that the caller may use every name that a set covers. The error follows the words for the caller.
    pub(crate) fn check_set(&self, lease_use: LeaseUse, set: &NameSet) -> Result<(), String> {
        set.members().iter().try_for_each(|member| {
            self.check_scope(lease_use, LeaseScope::Name(&member.name))?;
            if member.is_subtree {
                self.check_scope(lease_use, LeaseScope::Prefix(&format!("{}/", member.name)))?;
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use super::*;
    use crate::state_machine::{Acquire, AcquireParams};
    use crate::{
        rpc::{LeasesSince, OlderLeases},
        types::{ClusterId, LeasePermissions, Name, Token},
    };

    #[test]
    fn retiring_a_job_needs_the_permission_to_revoke_its_name() {
        let revoke = vec!["test/*".parse().unwrap()];
        let leases = Arc::new(LeasePermissions { revoke, ..LeasePermissions::all() });
        let may_retire = |role, name| {
            let request = Request::RetireJob { name: Name::new(name).unwrap(), token: Token::new(1) };
            request.check_permission(&Rights { role, leases: leases.clone() }, None).is_ok()
        };

        assert!(may_retire(Role::Client, "test/job"));
        assert!(!may_retire(Role::Client, "payroll") && !may_retire(Role::Reader, "test/job"));
    }

    #[test]
    fn each_acquire_of_a_batch_needs_the_callers_name_and_permission() {
        let acquire = vec!["jobs/*".parse().unwrap()];
        let leases = Arc::new(LeasePermissions { acquire, ..LeasePermissions::all() });
        let (rights, me) = (Rights { role: Role::Client, leases }, AgentName::new("me").unwrap());
        let allowed = Acquire::sample("jobs/1", 1, "me");
        let check = |second: Acquire| {
            let mut batch = Request::Batch([allowed.clone(), second].map(BatchedRequest::Acquire).into());
            let Some((position, denial)) = batch.take_denied(&rights, &me).pop() else { return Ok(()) };
            assert_eq!(
                (position, batch),
                (1, Request::Batch(vec![BatchedRequest::Acquire(allowed.clone())]))
            );
            Err(denial)
        };
        assert_eq!(check(allowed.clone()), Ok(()));
        assert!(check(Acquire::sample("payroll", 2, "me")).unwrap_err().contains("may not acquire"));
        assert!(check(Acquire::sample("jobs/2", 2, "you")).unwrap_err().contains("in the name of you"));
        let set = NameSet::all(["jobs/1", "payroll"], [""; 0]).ok();
        assert!(
            check(allowed.clone().with(|rest| AcquireParams { set, ..rest })).unwrap_err().contains("a set")
        );
    }

    #[test]
    fn only_a_client_that_may_acquire_can_hold_a_young_cluster_back() {
        let (cluster, ttl, since) =
            (ClusterId::from_bits(1), Duration::from_secs(60), LeasesSince::Formation);
        let report = Request::OlderLeases(OlderLeases { cluster, ttl, since, is_forwarded: false });
        let may_report = |acquire: &[&str]| {
            let acquire = acquire.iter().map(|pattern| pattern.parse().unwrap()).collect();
            let leases = Arc::new(LeasePermissions { acquire, ..LeasePermissions::all() });
            report.check_permission(&Rights { role: Role::Client, leases }, None)
        };
        assert_eq!(may_report(&["jobs/*"]), Ok(()));
        assert!(may_report(&[]).unwrap_err().contains("may acquire no lease"));
    }
}
