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
pub(crate) struct InitRequests(Mutex<Commands>);

#[derive(Default)]
struct Commands {
    new: Vec<oneshot::Sender<Reply>>,
    /// Those that came before the present round.
    taken: Vec<oneshot::Sender<Reply>>,
}

impl InitRequests {
    /// Asks the start to form a cluster. Cancel-safe.
    pub(crate) async fn request(&self, within: Duration) -> Reply {
        let (sender, receiver) = oneshot::channel();
        {
            let waiting = &mut lock(&self.0).new;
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

    /// Lets the round that begins now answer all commands. Returns whether there is one.
    pub(crate) fn take(&self) -> bool {
        let Commands { new, taken } = &mut *lock(&self.0);
        taken.append(new);
        taken.retain(|sender| !sender.is_closed());
        !taken.is_empty()
    }

    /// Whether the caller of a taken command still waits.
    pub(crate) fn is_awaited(&self) -> bool {
        lock(&self.0).taken.iter().any(|sender| !sender.is_closed())
    }

    /// Answers the taken commands. Only the first one has formed a cluster.
    pub(crate) fn answer(&self, mut reply: Reply) {
        let taken = std::mem::take(&mut lock(&self.0).taken);
        for sender in taken {
            // The caller may have given up.
            if sender.send(reply.clone()).is_ok()
                && let Ok(InitReply::Formed(cluster)) = reply
            {
                reply = Ok(InitReply::Exists(cluster));
            }
        }
    }

    /// Makes all callers try again.
    pub(crate) fn clear(&self) {
        *lock(&self.0) = Commands::default();
    }
}
