//! Where an agent or client runs, and how it notices that the program's runtime, its *host*, hangs.
//!
//! | started on | it runs on | which ends |
//! | --- | --- | --- |
//! | a multi-thread runtime | a thread that all agents and clients of that host share | with the host |
//! | the same, with [`HostSettings::is_shared`] | the host | |
//! | a current-thread runtime | a thread that all such agents and clients share | with the process |
//!
//! Write leases of the library's providers always use the last of these threads, because a guard may outlive its host.
//!
//! The futures that the program awaits are polled by the program. No task of the library waits for one of them, so a host that
//! doesn't poll them delays only its own calls.
//!
//! A current-thread runtime stands still between two calls of `block_on`. So it is never shared, and never counts as hung.
//!
//! The library has its own threads because a lock matters most when its program is busy. They also let synchronous programs use
//! the same interface as others.
//!
//! Rejected: a second interface that blocks; a thread for each client, because a process can have thousands of clients.

use std::{
    cell::OnceCell,
    future::{Future, pending},
    io,
    panic::resume_unwind,
    sync::{Arc, Mutex, OnceLock},
    thread,
    time::Duration,
};

use tokio::{
    runtime::{Builder, Handle, Id, RuntimeFlavor},
    sync::oneshot,
    task::JoinError,
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    host_probe::HostProbe,
    lock,
    tokio_runtime::{boxed, sleep},
};

/// The default of [`HostSettings::hung_after`].
const DEFAULT_HUNG_AFTER: Duration = Duration::from_secs(60);

/// How long the end of a host waits for blocking work of the library. A write to a hung disk would never end.
const BLOCKING_WORK_TIMEOUT: Duration = Duration::from_secs(2);

/// The runtime of the library for each multi-thread host.
static RUNTIMES: Mutex<Vec<(Id, Handle)>> = Mutex::new(Vec::new());

thread_local! {
    /// Set on the threads of the library. `None` on the one for current-thread hosts.
    static HOST: OnceCell<Option<Arc<HostProbe>>> = const { OnceCell::new() };
}

/// How an agent or client treats a multi-thread host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HostSettings {
    /// Whether its tasks run on the host.
    pub(crate) is_shared: bool,
    /// Otherwise its renewals stop when the host has run no task for this long.
    pub(crate) hung_after: Duration,
}

impl Default for HostSettings {
    fn default() -> Self {
        Self { is_shared: false, hung_after: DEFAULT_HUNG_AFTER }
    }
}

/// The host, as an agent or client sees it. The default never hangs.
#[derive(Default)]
pub(crate) struct Host {
    probe: Option<Arc<HostProbe>>,
    hung_after: Duration,
}

impl Host {
    /// The host of the agent or client that is being started inside of [`run_start`].
    pub(crate) fn current(settings: HostSettings) -> Self {
        Self { probe: HOST.with(|host| host.get().cloned().flatten()), hung_after: settings.hung_after }
    }

    /// Whether the host has run no task for the set time. Only the time counts in which this is called about once a second.
    pub(crate) fn is_hung(&self) -> bool {
        self.probe.as_ref().is_some_and(|probe| probe.silence() > self.hung_after)
    }
}

/// Runs the start of an agent or client. Its tasks and connections then stay on the runtime on which it ran.
pub(crate) async fn run_start<F>(settings: HostSettings, start: F) -> F::Output
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    run_on(runtime_for(settings), start).await
}

/// Runs a call on the runtime that ends with the process. Its connections then outlive the host.
pub(crate) async fn run_lasting<F>(call: F) -> F::Output
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    run_on(runtime_of_process(), call).await
}

/// Calls `make` inside of the runtime that ends with the process, and tells it the host. It waits for no other thread.
pub(crate) fn enter_lasting<T>(settings: HostSettings, make: impl FnOnce(Host) -> T) -> T {
    let (host, lasting) = (Handle::current(), runtime_of_process());
    let probe =
        (host.runtime_flavor() != RuntimeFlavor::CurrentThread).then(|| Arc::new(HostProbe::new(host)));
    let _entered = lasting.as_ref().map(Handle::enter);
    make(Host { probe, hung_after: settings.hung_after })
}

async fn run_on<F>(runtime: Option<Handle>, work: F) -> F::Output
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let Some(runtime) = runtime else { return work.await };
    match AbortOnDropHandle::new(runtime.spawn(boxed(work))).await.map_err(JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => resume_unwind(panic),
        // The host is shutting down. It drops its tasks, and its timers fail in any other caller.
        Err(Err(_)) => loop {
            sleep(Duration::from_secs(1)).await;
        },
    }
}

/// Whether the caller runs on a thread of the library.
pub(crate) fn is_on_own_thread() -> bool {
    HOST.with(|host| host.get().is_some())
}

/// The runtime for a start on the current one. `None` if the start stays here.
fn runtime_for(settings: HostSettings) -> Option<Handle> {
    let host = Handle::current();
    if is_on_own_thread() {
        None
    } else if host.runtime_flavor() == RuntimeFlavor::CurrentThread {
        runtime_of_process()
    } else if settings.is_shared {
        None
    } else {
        runtime_beside(&host)
    }
}

fn runtime_of_process() -> Option<Handle> {
    static RUNTIME: OnceLock<Option<Handle>> = OnceLock::new();
    RUNTIME.get_or_init(|| start_thread(None, pending()).map(|(runtime, _)| runtime)).clone()
}

/// The runtime that ends with this multi-thread host.
fn runtime_beside(host: &Handle) -> Option<Handle> {
    let mut runtimes = lock(&RUNTIMES);
    if let Some((_, runtime)) = runtimes.iter().find(|(id, _)| *id == host.id()) {
        return Some(runtime.clone());
    }
    let (stop, stopped) = oneshot::channel::<()>();
    let probe = Arc::new(HostProbe::new(host.clone()));
    let (runtime, thread) = start_thread(Some(probe), async { drop(stopped.await) })?;
    runtimes.push((host.id(), runtime.clone()));
    // A host that has shut down drops the owner at once, which takes the lock.
    drop(runtimes);
    let owner = ThreadOwner { host: host.id(), running: Some((stop, thread)) };
    host.spawn(boxed(async move {
        let _owner = owner;
        pending::<()>().await;
    }));
    Some(runtime)
}

/// Starts a thread that drives a new runtime until `end` resolves.
fn start_thread(
    probe: Option<Arc<HostProbe>>,
    end: impl Future<Output = ()> + Send + 'static,
) -> Option<(Handle, thread::JoinHandle<()>)> {
    let start = || -> io::Result<_> {
        // The runtime is built on its thread, because it must not be dropped inside of another one.
        let (report, started) = std::sync::mpsc::channel();
        let thread = thread::Builder::new().name("leasehold".to_owned()).spawn(move || {
            HOST.with(|host| drop(host.set(probe)));
            let runtime = Builder::new_current_thread().enable_all().build();
            match runtime {
                Ok(runtime) => {
                    let _ = report.send(Ok(runtime.handle().clone()));
                    runtime.block_on(end);
                    runtime.shutdown_timeout(BLOCKING_WORK_TIMEOUT);
                }
                Err(error) => drop(report.send(Err(error))),
            }
        })?;
        Ok((started.recv().map_err(io::Error::other)??, thread))
    };
    let warn = |error: &io::Error| {
        crate::runtime::log_limited!(
            warn,
            %error,
            "can't start a thread for leases, so they are renewed only while the program's runtime has time; \
             raise the limits for threads and open files"
        );
    };
    start().inspect_err(warn).ok()
}

/// Lives in a task of the host, and ends the library's thread when the host drops that task. It waits for the thread, so ports are
/// free when the host has shut down.
struct ThreadOwner {
    host: Id,
    running: Option<(oneshot::Sender<()>, thread::JoinHandle<()>)>,
}

impl Drop for ThreadOwner {
    fn drop(&mut self) {
        lock(&RUNTIMES).retain(|(host, _)| *host != self.host);
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
#[path = "tests/host.rs"]
mod tests;
