//! Decides what an attempt does with the cluster's answer to its request. Pure: `acquisition.rs` carries the step out.

use super::RequestOptions;
use crate::{
    error::AcquireError,
    lease::EarlyRequest,
    state_machine::{CommandError, LockDelayInfo, Outcome},
    types::{Name, Token},
};

/// What an attempt does after the cluster's answer.
pub(super) enum NextStep {
    /// The lease is granted. The cluster has `chosen` the name if any name of a set would do.
    AcceptGrant { token: Token, chosen: Option<Name> },
    /// The lease id is in the queue of the name.
    WaitForGrant { position: u64 },
    /// The slot of the job has not begun for the leader.
    WaitForSlot(EarlyRequest),
    /// The lease id neither holds nor waits, so there is nothing to cancel.
    End(NoGrant),
    /// The answer fits no acquire, and says nothing about the lease id. So the id is cancelled.
    GiveUp { detail: String },
}

/// Why the cluster has neither granted nor queued a lease id.
pub(super) enum NoGrant {
    /// This lease id is used up, but another one may succeed.
    IdEnded,
    /// The cluster has forgotten the lease ids that ended up to `horizon`, and this one may be among them (rule L7).
    TooOld { horizon: u64 },
    /// The cluster is new, and grants nothing yet.
    NotBootstrapped,
    /// The caller gets this error.
    Final(AcquireError),
}

pub(super) fn decide(outcome: Outcome, options: &RequestOptions) -> NextStep {
    let name = || options.name.clone();
    // A request that waits is queued if the name is not free. It gets such an answer only as a copy of a request that was refused
    // for another reason, and that reason is over.
    let not_free = |error| NextStep::End(if options.wait { NoGrant::IdEnded } else { NoGrant::Final(error) });
    let fail = |error| NextStep::End(NoGrant::Final(error));

    match outcome {
        Outcome::Granted { token, .. } => NextStep::AcceptGrant { token, chosen: None },
        Outcome::GrantedAny { name, token, .. } => NextStep::AcceptGrant { token, chosen: Some(name) },
        Outcome::Queued { position } => NextStep::WaitForGrant { position },

        Outcome::Held(holder) => not_free(AcquireError::Held { name: name(), holder }),
        Outcome::SetHeld { name, holder } => not_free(AcquireError::Held { name, holder }),
        Outcome::InLockDelay(LockDelayInfo { agent, delay, .. }) => {
            not_free(AcquireError::InLockDelay { name: name(), agent, delay })
        }
        Outcome::SetInLockDelay { name, lock_delay: LockDelayInfo { agent, delay, .. } } => {
            not_free(AcquireError::InLockDelay { name, agent, delay })
        }

        Outcome::AlreadyEnded { .. } => NextStep::End(NoGrant::IdEnded),
        Outcome::TooOld { horizon } => NextStep::End(NoGrant::TooOld { horizon }),
        Outcome::Refused(CommandError::NotBootstrapped) => NextStep::End(NoGrant::NotBootstrapped),

        Outcome::AlreadyRan(run) if let Some(request) = &options.slot => {
            fail(AcquireError::behind_run(name(), request.slot, run))
        }
        Outcome::SlotMissed(reason) if let Some(request) = &options.slot => {
            fail(AcquireError::SlotMissed { name: name(), slot: request.slot, reason })
        }
        Outcome::SlotNotBegun { leader_unix_ms } if let Some(request) = &options.slot => {
            NextStep::WaitForSlot(EarlyRequest { slot: request.slot, leader_unix_ms })
        }

        Outcome::Refused(refusal) => {
            fail(AcquireError::Refused { name: name(), detail: refusal.to_string() })
        }
        other => NextStep::GiveUp { detail: format!("unexpected outcome: {other:?}") },
    }
}
