//! Takes this agent out of the membership.

use std::{sync::Arc, time::Duration};

use super::{
    bootstrap::{REQUEST_TIMEOUT, RETRY_PAUSE, sleep_between},
    manager::MembershipManager,
};
use crate::{
    lease::Requester,
    raft::Consensus,
    rpc::{Call, RequestError},
    runtime,
};

/// How long an agent tries to leave.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(4);
/// This many of the longest election timeouts are added to [`LEAVE_TIMEOUT`], because a new leader needs some time
/// before it can change the membership.
const LEAVE_ELECTIONS: u32 = 5;

/// Asks the leader to remove this node, until it does or the time is over. If this node leads, it first hands leadership over.
pub(crate) async fn leave_membership(
    requester: &dyn Requester,
    consensus: &Consensus,
    manager: &Arc<MembershipManager>,
) -> Result<(), RequestError> {
    let (timing, clock) = (requester.timing(), requester.clock());
    let timeout = LEAVE_TIMEOUT + timing.election_timeout_max * LEAVE_ELECTIONS;
    let mut deadline = clock.now() + timeout;
    let call = Call::remove_self(requester.node_id());
    loop {
        let result = if consensus.leadership().is_leader {
            // The timeout is needed, because without a majority this never ends. The change itself continues in its
            // own task.
            match runtime::timeout(REQUEST_TIMEOUT, manager.add_successor()).await {
                Err(runtime::TimedOut) => Err(RequestError::Unavailable(format!(
                    "no other member became a voter within {REQUEST_TIMEOUT:?}"
                ))),
                Ok(Err(error)) => Err(error),
                Ok(Ok(())) => {
                    consensus.transfer_leadership(timing.election_timeout_max).await;
                    Err(RequestError::Unavailable("no other member took over leadership".to_owned()))
                }
            }
        } else {
            call.send(requester, REQUEST_TIMEOUT).await.result
        };
        let Err(error) = result else { return Ok(()) };
        // Even a refusal may be temporary: another member may be restarting, or the leader may be new.
        let now = clock.now();
        deadline = deadline.min(now + timeout);
        if matches!(error, RequestError::Stopped(_)) || now >= deadline {
            return Err(match error {
                RequestError::NotLeader { .. } => RequestError::Unavailable("no leader was found".to_owned()),
                error => error,
            });
        }
        sleep_between(RETRY_PAUSE).await;
    }
}
