//! Answers the hooks on this machine.

use std::{convert::Infallible, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::{net::UnixStream, sync::Semaphore};

use super::session::Session;
use crate::{
    commands::claims::{
        hook_request::{HookRequest, SOCKET_TIMEOUT, read_message, write_message},
        party::{Caller, is_within},
        text::describe_caller_end,
    },
    runtime,
};

/// How many hooks are served at the same time.
const CONNECTIONS_MAX: usize = 64;
/// The pause after a failure to accept, such as a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl Session {
    pub(super) async fn serve_hooks(self: &Arc<Self>) -> Infallible {
        let Some(recorder) = &self.recorder else { std::future::pending().await };
        let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let permit = connections.clone().acquire_owned().await;
            let Ok((stream, _)) = recorder.listener.accept().await else {
                runtime::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let session = self.clone();
            runtime::spawn(async move {
                session.answer_hook(stream).await;
                drop(permit);
            });
        }
    }

    async fn answer_hook(&self, mut stream: UnixStream) {
        let answer = match read_message(&mut stream).await {
            Some(HookRequest::End { caller }) => {
                self.end_callers(&caller).await;
                Vec::new()
            }
            Some(HookRequest::TakeLosses { caller }) => {
                let caller = Some(caller);
                self.tell(&caller, |state| state.take_losses(&caller)).await
            }
            // Another process has looked whether this one runs.
            None => return,
        };
        runtime::timeout(SOCKET_TIMEOUT, write_message(&mut stream, &answer)).await;
    }

    /// Ends the calls, places and claims of this caller and of those below it.
    async fn end_callers(&self, ended: &str) {
        let has_ended = |caller: &Caller| is_within(caller, ended);
        self.state().stop_waiting(has_ended);
        let _changes = self.changes.lock().await;
        let claims = {
            let mut state = self.state();
            let claims = state.take_claims(|claim| has_ended(&claim.caller));
            // The coding agent may resume it.
            for claim in &claims {
                state.notify_of_loss(&claim.caller, describe_caller_end(&claim.targets, &claim.purpose));
            }
            claims
        };
        // The hook finds the leases that stay, and reports them.
        join_all(claims.into_iter().map(|claim| self.end_claim(claim))).await;
    }
}
