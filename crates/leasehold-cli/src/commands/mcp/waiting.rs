//! A call that waits for its turn. When its time is over, its place is kept for the next call.

use std::time::Duration;

use leasehold::{
    Client,
    errors::AcquireError,
    time::{Clock as _, SystemClock},
};
use rmcp::{
    Peer, RoleServer,
    model::{ProgressNotificationParam, ProgressToken},
};
use tokio_util::sync::CancellationToken;

use super::{
    claiming::{CANCELLED, describe_failure},
    place::{PLACES_MAX, Place},
    request::Request,
    session::{Answer, Session, TRY_AGAIN},
    state::Claim,
};
use crate::{
    commands::claims::{overlaps::Overlaps, target::extents_of, text::quote_all},
    runtime::{self, race, timeout},
};

/// How often a waiting call reports progress and looks for a deadlock.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a call may take to explain why it didn't get its turn.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// One call of `claim` or `wait`.
pub(super) struct Call {
    pub(super) wait: Duration,
    pub(super) cancelled: CancellationToken,
    /// Where to report progress, if the client has asked for that.
    pub(super) progress: Option<(Peer<RoleServer>, ProgressToken)>,
}

/// Why a call stops waiting before its time is over.
enum Interruption {
    Deadlock(String),
    /// Another call of the same caller has claimed it.
    AlreadyClaimed(String),
}

/// What ends one wait of a call.
enum Wake {
    Cancelled,
    Answered(Result<Claim, AcquireError>),
    /// The task of the place has ended without an answer.
    PlaceLost,
    TimeOver,
    Interrupted(Interruption),
}

impl Session {
    pub(super) async fn wait(
        &self,
        client: &Client,
        request: Request,
        kept: Option<Place>,
        call: &Call,
    ) -> Answer {
        let mut place = kept.map_or_else(|| self.take_place(client, &request), Ok)?;
        let mut end = std::pin::pin!(runtime::sleep(call.wait));
        loop {
            let watch = self.watch(client, &request, call, !place.has_reported_deadlock);
            let wake = race(call.cancelled.cancelled(), |()| Wake::Cancelled)
                .or(&mut place.result, |answer| answer.map_or(Wake::PlaceLost, Wake::Answered))
                .or(&mut end, |()| Wake::TimeOver)
                .or(watch, Wake::Interrupted)
                .await;

            match wake {
                // The model doesn't read this answer. A lease that was granted at this moment is released.
                Wake::Cancelled => return Err(CANCELLED.to_owned()),
                Wake::Answered(Ok(claim)) => {
                    if let Some(answer) = self.accept_grant(claim, call).await {
                        return answer;
                    }
                    drop(place);
                    place = self.take_place(client, &request)?;
                }
                Wake::Answered(Err(error)) => return Err(describe_failure(&error, &request)),
                Wake::PlaceLost => return Err(format!("The request has failed. {TRY_AGAIN}")),
                Wake::TimeOver => return Err(self.keep_waiting(client, place).await),
                Wake::Interrupted(Interruption::AlreadyClaimed(text)) => return Err(text),
                Wake::Interrupted(Interruption::Deadlock(text)) => {
                    // The place stays, so that the other side finds the deadlock, too.
                    place.has_reported_deadlock = true;
                    return Err(format!("{text} {}", self.keep(place)));
                }
            }
        }
    }

    fn take_place(&self, client: &Client, request: &Request) -> Result<Place, String> {
        let permit = self.places.clone().try_acquire_owned().map_err(|_| {
            format!(
                "{PLACES_MAX} requests wait in this server, which is the limit. Work on something else first."
            )
        })?;
        Ok(Place::take(client.clone(), request.clone(), permit))
    }

    async fn watch(
        &self,
        client: &Client,
        request: &Request,
        call: &Call,
        finds_deadlocks: bool,
    ) -> Interruption {
        let start = SystemClock.now();
        loop {
            runtime::sleep(CHECK_INTERVAL).await;
            if let Some((peer, token)) = &call.progress {
                let waited = SystemClock.now().since(start).as_secs_f64();
                let progress = ProgressNotificationParam::new(token.clone(), waited)
                    .with_total(call.wait.as_secs_f64().max(waited))
                    .with_message(format!("Waiting for {}", quote_all(&request.targets)));
                // If the client has gone, the call is cancelled.
                let _ = peer.notify_progress(progress).await;
            }
            if !request.is_any
                && let Ok(Some(claimed)) = self.remove_own_targets(&mut request.clone())
            {
                return Interruption::AlreadyClaimed(claimed);
            }
            if finds_deadlocks && let Some(deadlock) = self.find_deadlock(client, &request.note.caller).await
            {
                return Interruption::Deadlock(deadlock);
            }
        }
    }

    /// Keeps the place, and says what it waits for.
    pub(super) async fn keep_waiting(&self, client: &Client, place: Place) -> String {
        let request = &place.request;
        let explain = async {
            let overlaps = Overlaps::read(client, &extents_of(&request.targets)).await.ok()?;
            let obstacles = self.describe_obstacles(client, request, &overlaps);
            let deadlock = self.find_deadlock(client, &request.note.caller).await;
            Some(obstacles.into_iter().chain(deadlock).map(|text| text + " ").collect::<String>())
        };
        let reasons = timeout(EXPLAIN_TIMEOUT, explain).await.flatten();
        let reasons = reasons
            .unwrap_or_else(|| "The cluster doesn't answer; if that goes on, tell the user. ".to_owned());
        format!("{reasons}{}", self.keep(place))
    }

    fn keep(&self, place: Place) -> String {
        let names = quote_all(&place.request.targets);
        self.state().keep(place);
        format!(
            "You don't have {names} yet. Your place in the queue is kept for {:?}: call `wait` again with the same \
             arguments, or work on something else.",
            self.keep_place()
        )
    }
}
