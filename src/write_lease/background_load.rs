//! [`BackgroundLoad`]: prepares something that may take longer than one request has.

use std::{future::Future, time::Duration};

use tokio::sync::{Mutex, oneshot};

use super::store::BoxError;
use crate::runtime::{self, Spawner};

/// After this time, a load that hangs is given up.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Loads a value in a task, which goes on when the request that needs the value has timed out. The next request takes the
/// result. Otherwise each request would start again, and none would get far enough.
///
/// Dropping this value ends the task.
#[derive(Debug)]
pub(super) struct BackgroundLoad<T>(Mutex<Option<oneshot::Receiver<T>>>);

impl<T> Default for BackgroundLoad<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Send + 'static> BackgroundLoad<T> {
    /// The result of the load that a dropped call has left behind, or of a new one. Each result goes to one call.
    pub(super) async fn finish_or_start<F>(&self, start: impl FnOnce() -> F) -> Result<T, BoxError>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut pending = self.0.lock().await;
        let receiver = pending.get_or_insert_with(|| {
            let (mut sender, receiver) = oneshot::channel();
            let load = runtime::timeout(TIMEOUT, start());
            Spawner::current().spawn(async move {
                let loaded = runtime::select2(load, sender.closed()).await;
                if let runtime::Either::First(Ok(value)) = loaded {
                    // Fails if nobody needs the value any more.
                    let _ = sender.send(value);
                }
            });
            receiver
        });
        let result = receiver.await;
        *pending = None;
        result.map_err(|_| format!("no answer within {TIMEOUT:?}, or the runtime has ended").into())
    }
}
