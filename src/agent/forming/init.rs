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
    new: Vec<Command>,
    /// Those that came before the present round.
    taken: Vec<Command>,
}

struct Command {
    /// Whether the operator vouches that no lease of an earlier cluster is held.
    holders_gone: bool,
    sender: oneshot::Sender<Reply>,
}

impl Command {
    fn is_awaited(&self) -> bool {
        !self.sender.is_closed()
    }
}

impl InitRequests {
    /// Asks the start to form a cluster. Cancel-safe.
    pub(crate) async fn request(&self, holders_gone: bool, within: Duration) -> Reply {
        let (sender, receiver) = oneshot::channel();
        {
            let waiting = &mut lock(&self.0).new;
            waiting.retain(Command::is_awaited);
            waiting.push(Command { holders_gone, sender });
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
        taken.retain(Command::is_awaited);
        !taken.is_empty()
    }

    /// Whether the caller of a taken command still waits.
    pub(crate) fn is_awaited(&self) -> bool {
        lock(&self.0).taken.iter().any(Command::is_awaited)
    }

    /// Whether the cluster is formed by commands, all of which vouch that it needn't wait.
    pub(crate) fn are_holders_gone(&self) -> bool {
        let taken = &lock(&self.0).taken;
        !taken.is_empty() && taken.iter().all(|command| command.holders_gone)
    }

    /// Answers the taken commands. Only the first one has formed a cluster.
    pub(crate) fn answer(&self, mut reply: Reply) {
        let taken = std::mem::take(&mut lock(&self.0).taken);
        for Command { sender, .. } in taken {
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
