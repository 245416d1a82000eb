//! The loop that claims tasks. The database knows which tasks are finished, and a lease says who works on a task now.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use leasehold::Lease;
use tokio::time::sleep;

use crate::{
    Result,
    database::{Answer, Request},
    writer::{Network, WriterClient},
};

/// The name of a task's lease is this prefix and its id.
const PREFIX: &str = "tasks/";
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Stands for your work. **It can run more than once for a task:** a worker may die or be cut off between its work and its report.
async fn perform(input: &str) -> String {
    sleep(Duration::from_millis(500)).await;
    input.to_uppercase()
}

/// Works on one task after the other. At a stop, it finishes the present one.
pub async fn work(writer: &WriterClient<impl Network>, is_stopping: &AtomicBool) -> Result<()> {
    while !is_stopping.load(Ordering::Relaxed) {
        let Some(lease) = claim(writer).await? else {
            sleep(POLL_INTERVAL).await;
            continue;
        };

        let id = lease.name().as_str().trim_start_matches(PREFIX).parse()?;
        if let Err(lost) = lease.guard(attempt(writer, id, lease.token().get())).await {
            tracing::warn!(%lost, "task {id} goes back to the queue, unless its report has arrived");
        }
        // Dropping the lease releases it.
    }
    Ok(())
}

/// Acquires the oldest unfinished task that no other worker holds.
async fn claim(writer: &WriterClient<impl Network>) -> Result<Option<Lease>> {
    let ids = match writer.ask_once(Request::Unfinished).await {
        Ok(Answer::Ids(ids)) if !ids.is_empty() => ids,
        _ => return Ok(None),
    };

    // The work ends with this process, and the token fences its report. So after a crash, the task needn't wait for the ttl.
    let names = ids.iter().map(|id| format!("{PREFIX}{id}"));
    match writer.agent.lease_any(names).ends_with_process().try_acquire().await {
        Ok(lease) => Ok(Some(lease)),
        Err(error) if error.is_retryable() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

async fn attempt(writer: &WriterClient<impl Network>, id: i64, token: u64) {
    // Read the task again after the grant: another worker may have finished and released it since the list was read.
    let Answer::Task(task) = writer.ask(Request::Start { id, token }).await else { return };
    let result = perform(&task.input).await;

    if let Answer::Task(_) = writer.ask(Request::Finish { id, token, result }).await {
        tracing::info!("finished task {id}, with token {token}");
    }
}
