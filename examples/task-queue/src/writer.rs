//! The one writer: its election, its inbox, and the way to it from each peer. Nothing here knows what a request means.

use std::{
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use leasehold::{Agent, elections::Leadership};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use crate::{
    GRACE_PERIOD, Result,
    database::{Answer, Database, Request},
};

/// The leader of the election with this name may open the database.
const ELECTION: &str = "writer";
const INBOX_LEN: usize = 64;
/// A writer that is paused or cut off never answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Campaigns, and again after each loss. Returns only after an error. The other peers see the address as its proposal.
pub async fn write_when_elected(agent: &Agent, address: String, file: &Path, inbox: &Inbox) -> Result<()> {
    // The watchdog kills a paused writer before another peer opens the file. All writes happen in this process, so the next
    // writer needn't wait for the ttl after a crash.
    let election = agent.election(ELECTION)?.watchdog().ends_with_process();
    Ok(election.lead_gracefully(address, GRACE_PERIOD, |leadership| write(leadership, file, inbox)).await??)
}

/// Executes requests until the leadership is recalled. Closes the database before it gives the leadership up.
async fn write(leadership: Arc<Leadership>, file: &Path, inbox: &Inbox) -> rusqlite::Result<()> {
    let database = Database::open(file, leadership.token())?;
    let mut requests = inbox.open();
    tracing::info!("this peer writes, with token {}", leadership.token());

    loop {
        tokio::select! {
            biased;
            () = leadership.recalled() => return Ok(()),
            Some((request, answer)) = requests.recv() => {
                // This blocks the thread of `main`, on which no other task of tokio runs.
                let _ = answer.send(database.execute(request)?);
            }
        }
    }
}

type Letter = (Request, oneshot::Sender<Answer>);

/// Takes requests while this peer writes. So no handler has the database or the leadership, and none can delay a handover.
#[derive(Default)]
pub struct Inbox(Mutex<Option<mpsc::Sender<Letter>>>);

impl Inbox {
    /// The inbox is open until the receiver is dropped.
    fn open(&self) -> mpsc::Receiver<Letter> {
        let (sender, receiver) = mpsc::channel(INBOX_LEN);
        *self.0.lock().unwrap() = Some(sender);
        receiver
    }

    /// `None` if this peer doesn't write, or has stopped writing. Then the request may have been executed.
    pub async fn deliver(&self, request: Request) -> Option<Answer> {
        let sender = self.0.lock().unwrap().clone()?;
        let (answer, answered) = oneshot::channel();
        sender.send((request, answer)).await.ok()?;
        answered.await.ok()
    }
}

/// Carries a request to the [`Inbox`] of a peer: over HTTP, or in the simulation.
pub trait Network: Send + Sync + 'static {
    fn send(&self, address: &str, request: Request) -> impl Future<Output = Result<Answer>> + Send;
}

/// Sends requests to the peer that writes, which may be this one.
pub struct WriterClient<N> {
    pub agent: Agent,
    pub network: N,
}

impl<N: Network> WriterClient<N> {
    /// Retries until a writer answers, so give it a time limit or a lease's `guard`.
    pub async fn ask(&self, request: Request) -> Answer {
        loop {
            match self.ask_once(request.clone()).await {
                Ok(answer) => return answer,
                Err(error) => tracing::debug!(%error, "no writer has answered; trying again"),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    pub async fn ask_once(&self, request: Request) -> Result<Answer> {
        // This needs no network, and may name a former writer. Its inbox is closed.
        let writer = self.agent.holder_local(ELECTION)?.ok_or("no peer writes")?;
        let address = str::from_utf8(&writer.metadata)?;
        timeout(REQUEST_TIMEOUT, self.network.send(address, request)).await?
    }
}
