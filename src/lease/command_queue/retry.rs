//! Decides whether the queue sends a command again. Pure: the times are parameters.
//!
//! An acquire is sent again in three places, from the inside out:
//!
//! | place | when | lease id |
//! | --- | --- | --- |
//! | `src/agent/requests/leader_route.rs`, `src/client/failover/sending.rs` | within the timeout of one request: an answer is late, or a copy has failed for a reason that may pass | the same |
//! | [`decide`] | that request has ended without an outcome for the acquire | the same |
//! | `src/lease/acquisition.rs` | the queue has finished, and the id is of no use: for example it has ended, was for an old cluster, or an overload has kept out every copy | a new one |
//!
//! Another copy with the same id is always harmless (rule L7). An acquire with a new id could wait behind a grant to the old id.
//!
//! An outcome such as "the name is held" is no failure, and goes to the caller. Whatever is decided here, a command whose caller has
//! given up is not sent again, except a release of this process.

use std::time::Duration;

use crate::rpc::RequestError;

/// A request for one or more commands that has ended. For acquires without lease ids, it was the read of the index that the ids need.
#[derive(Debug, Clone, Copy)]
pub(super) struct EndedRequest {
    pub(super) end: RequestEnd,
    /// How many commands have shared it.
    pub(super) commands: usize,
    pub(super) timeout: Duration,
    pub(super) elapsed: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestEnd {
    /// Each command has a result of its own.
    Answered,
    /// The request has failed as a whole, so all commands have the same failure.
    Failed,
    /// The same, because this process has left the request's cluster for another one.
    ForOldCluster,
}

/// One command of an [`EndedRequest`].
#[derive(Debug, Clone, Copy)]
pub(super) struct CommandState {
    pub(super) is_acquire_with_id: bool,
    /// Whether a copy in an earlier request may have had an effect.
    pub(super) may_have_effect: bool,
    /// The time until the command's own deadline, when the request began.
    pub(super) time_before: Duration,
    /// The same now.
    pub(super) time_left: Duration,
}

/// What the queue does with a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    /// The caller gets the result.
    Finish,
    /// The command goes into the next request of its batch, without a pause.
    SendAgain,
    /// The batch ends, and each of its unfinished commands gets a request of its own.
    SendAlone,
}

impl EndedRequest {
    /// No failure says that it is a timeout. So each one counts as a timeout that took at least half of the time.
    fn has_timed_out(&self) -> bool {
        self.elapsed >= self.timeout / 2
    }
}

/// The next step for a command with this failure, or without one. The first rule that applies decides.
pub(super) fn decide(
    request: &EndedRequest,
    command: &CommandState,
    failure: Option<&RequestError>,
) -> NextStep {
    let Some(failure) = failure else { return NextStep::Finish };
    let is_refused = matches!(failure, RequestError::Refused(_));
    let has_time = !command.time_left.is_zero();

    // Within an answer, only a refusal is final. These repetitions end without a look at the time, because each answer finishes a
    // command: otherwise it counts as a failure of the whole request (`Response::into_result`).
    if request.end == RequestEnd::Answered {
        return send_again_if(!is_refused);
    }

    // A lease id and its index mean nothing to the next cluster, and a stopped agent or client sends nothing.
    if request.end == RequestEnd::ForOldCluster || matches!(failure, RequestError::Stopped(_)) {
        return NextStep::Finish;
    }

    // After an overload, the caller waits for its turn again with a new lease id, so that its ttl counts from then. But if this id may
    // have been granted, only another copy can find that out.
    if failure.is_overload() && command.is_acquire_with_id {
        return send_again_if(command.may_have_effect && has_time);
    }

    // A shared request may have had only a part of the command's time. Then the command gets the rest.
    if request.has_timed_out() && !is_refused {
        return send_again_if(command.time_before > request.timeout && has_time);
    }

    // A refusal or an early failure may be the fault of the batch: an agent refuses a whole batch for one command that it doesn't know.
    if request.commands > 1 {
        return NextStep::SendAlone;
    }

    NextStep::Finish
}

fn send_again_if(condition: bool) -> NextStep {
    if condition { NextStep::SendAgain } else { NextStep::Finish }
}

#[cfg(test)]
mod tests {
    use super::{
        NextStep::{Finish, SendAgain, SendAlone},
        *,
    };
    use crate::rpc::Cause;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[test]
    fn first_rule_that_applies_decides_whether_a_command_is_sent_again() {
        let early = EndedRequest {
            end: RequestEnd::Failed,
            commands: 2,
            timeout: TIMEOUT,
            elapsed: TIMEOUT / 2 - Duration::from_nanos(1),
        };
        let late = EndedRequest { elapsed: TIMEOUT / 2, ..early };
        let single = EndedRequest { commands: 1, ..early };
        let answered = EndedRequest { end: RequestEnd::Answered, ..early };
        let old_cluster = EndedRequest { end: RequestEnd::ForOldCluster, ..late };

        let acquire = CommandState {
            is_acquire_with_id: true,
            may_have_effect: false,
            time_before: 3 * TIMEOUT,
            time_left: 2 * TIMEOUT,
        };
        let maybe_granted = CommandState { may_have_effect: true, ..acquire };
        let out_of_time = CommandState { time_left: Duration::ZERO, ..maybe_granted };
        let had_all_time = CommandState { time_before: TIMEOUT, time_left: TIMEOUT / 2, ..acquire };
        let release = CommandState { is_acquire_with_id: false, ..acquire };

        let unknown = RequestError::Unknown("no answer".into());
        let unavailable = RequestError::Unavailable("no leader".into());
        let overload = RequestError::Unavailable(Cause::Overloaded.with("overloaded"));
        let refused = RequestError::Refused("not allowed".into());
        let stopped = RequestError::Stopped("shut down".into());

        for (request, command, failure, expected) in [
            // An answer.
            (answered, acquire, None, Finish),
            (answered, maybe_granted, Some(&refused), Finish),
            (answered, acquire, Some(&unknown), SendAgain),
            (answered, acquire, Some(&overload), SendAgain),
            (answered, acquire, Some(&stopped), SendAgain),
            (answered, out_of_time, Some(&unavailable), SendAgain),
            // Another cluster, or a stop.
            (old_cluster, acquire, Some(&unknown), Finish),
            (old_cluster, maybe_granted, Some(&overload), Finish),
            (early, acquire, Some(&stopped), Finish),
            (late, maybe_granted, Some(&stopped), Finish),
            // An overload.
            (early, acquire, Some(&overload), Finish),
            (late, acquire, Some(&overload), Finish),
            (early, maybe_granted, Some(&overload), SendAgain),
            (single, maybe_granted, Some(&overload), SendAgain),
            (early, out_of_time, Some(&overload), Finish),
            // A timeout.
            (late, acquire, Some(&unknown), SendAgain),
            (late, acquire, Some(&unavailable), SendAgain),
            (late, release, Some(&overload), SendAgain),
            (late, had_all_time, Some(&unknown), Finish),
            (late, out_of_time, Some(&unknown), Finish),
            // A refusal, or an early failure.
            (early, acquire, Some(&refused), SendAlone),
            (late, out_of_time, Some(&refused), SendAlone),
            (early, acquire, Some(&unavailable), SendAlone),
            (early, release, Some(&overload), SendAlone),
            (single, acquire, Some(&refused), Finish),
            (single, maybe_granted, Some(&unknown), Finish),
        ] {
            assert_eq!(
                decide(&request, &command, failure),
                expected,
                "{request:?}, {command:?}, {failure:?}"
            );
        }
    }
}
