//! [`InitRequests`]: carries an operator's command to form a cluster to the start of the agent, and the result back.

use std::{sync::Mutex, time::Duration};

use tokio::sync::oneshot;

use crate::{
    rpc::{InitReply, RequestError},
    runtime::{self, lock},
};

type Reply = Result<InitReply, RequestError>;

/// See the module's documentation. A command counts only while its caller waits, so none forms a cluster much later.
#[derive(Default)]
pub(crate) struct InitRequests(Mutex<Vec<oneshot::Sender<Reply>>>);

/// The commands that one round of the start answers. If it is dropped, their callers try again.
pub(crate) struct Commands(Vec<oneshot::Sender<Reply>>);

impl InitRequests {
    /// Asks the start to form a cluster. Cancel-safe.
    pub(crate) async fn request(&self, within: Duration) -> Reply {
        let (sender, receiver) = oneshot::channel();
        {
            let mut waiting = lock(&self.0);
            waiting.retain(|sender| !sender.is_closed());
            waiting.push(sender);
        }
        match runtime::timeout(within, receiver).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => Err(RequestError::Unavailable("the agents have changed meanwhile".into())),
            Err(runtime::TimedOut) => {
                Err(RequestError::Unavailable("the agent doesn't look for a cluster yet; see its log".into()))
            }
        }
    }

    pub(crate) fn take(&self) -> Commands {
        Commands(std::mem::take(&mut *lock(&self.0)))
    }
}

impl Commands {
    pub(crate) fn is_awaited(&self) -> bool {
        self.0.iter().any(|sender| !sender.is_closed())
    }

    pub(crate) fn answer(self, reply: &Reply) {
        for sender in self.0 {
            // The caller may have given up.
            let _ = sender.send(reply.clone());
        }
    }
}
