//! Runs a future of the program, or a heavy one, so that it can't harm the library's thread.

use std::{
    io,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
};

use tokio::sync::Notify;

use super::{BoxFuture, tokio_runtime::spawn_blocking};

#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Makes each poll of a future on a thread for blocking work, where it may block or panic. `None` after a panic. A future that only
/// waits takes no thread. Its sockets and timers belong to the current runtime, so they work while the program's own runtime is busy.
///
/// `admit` limits the threads: its result is kept until the poll has ended. Cancel-safe.
pub(crate) async fn run_foreign<
    T: Send + 'static,
    Permit: Send + 'static,
    Admission: Future<Output = io::Result<Permit>>,
>(
    mut future: BoxFuture<'static, T>,
    admit: impl Fn() -> Admission,
) -> io::Result<Option<T>> {
    let wakeup = Arc::new(Wakeup::default());
    loop {
        let permit = admit().await?;
        let waker = Waker::from(wakeup.clone());
        let poll = spawn_blocking(move || {
            let _permit = permit;
            (future.as_mut().poll(&mut Context::from_waker(&waker)), future)
        });
        match poll.await {
            Ok((Poll::Ready(output), _)) => return Ok(Some(output)),
            Ok((Poll::Pending, waiting)) => future = waiting,
            Err(_) => return Ok(None),
        }
        wakeup.0.notified().await;
    }
}
