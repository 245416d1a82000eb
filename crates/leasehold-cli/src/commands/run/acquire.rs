//! Acquires the lease, and reports the position in the queue during the wait.

use std::{
    convert::{Infallible, identity},
    future::pending,
    time::Duration,
};

use leasehold::{
    AcquireError, Client, Clock as _, Lease, LeaseRequest, Mode, Moment, Name, ReadError, SystemClock,
};

use super::reporter::{QueueReport, Reporter};
use crate::{
    args::RunArgs,
    connect::{Connector, NotConnected},
    error::{CliError, UNAVAILABLE},
    outages::report_outages,
    runtime::{self, Either, select2},
};

/// How long to look for an agent before the wait is reported, for each address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two attempts to connect, in case they fail at once.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Without `--json`, the queue is reported only if the wait takes longer than this.
const SHOW_QUEUE_AFTER: Duration = Duration::from_secs(1);
/// Query the queue at least this often, in case a query failed and no change follows.
const QUEUE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

fn request(client: &Client, name: &Name, args: &RunArgs) -> LeaseRequest {
    let mode = match args.permits {
        Some(of) => Mode::Permits { of },
        None if args.shared => Mode::Shared,
        None => Mode::Exclusive,
    };
    // The next holder must not get a revoked lease before the command is gone, so only `run` releases it.
    let mut request = client.lease(name.as_str()).mode(mode).manual_release();
    if let Some(ttl) = args.ttl {
        request = request.ttl(ttl);
    }
    if let Some(delay) = args.lock_delay {
        request = request.lock_delay(delay);
    }
    if let Some(period) = args.once_per {
        request = request.once_per(period);
    }
    if args.retry_failed {
        request = request.retry_failed();
    }
    if let Some(text) = &args.metadata {
        request = request.metadata(text.clone());
    }
    match args.wait {
        Some(wait) if !args.no_wait => request.wait_at_most(wait),
        _ => request,
    }
}

/// Connects to the cluster. Until an agent answers, this waits as long as it may wait for the lease.
pub(super) async fn connect(args: &mut RunArgs, reporter: &Reporter) -> Result<Client, CliError> {
    let start = SystemClock.now();
    let mut is_reported = false;
    let connector = Connector::new(&args.connect, args.holder.as_deref())?;
    if args.no_wait {
        return connector.connect(identity).await.map_err(connect_error);
    }
    loop {
        let elapsed = SystemClock.now().since(start);
        let remaining = args.wait.map_or(Duration::MAX, |wait| wait.saturating_sub(elapsed));
        let within = CONNECT_TIMEOUT.saturating_mul(connector.address_count()).min(remaining);
        match connector.connect(|builder| builder.connect_within(within)).await {
            Ok(client) => {
                // In whole seconds, because an error shows the rest.
                let elapsed = Duration::from_secs(SystemClock.now().since(start).as_secs());
                args.wait = args.wait.map(|wait| wait.saturating_sub(elapsed));
                return Ok(client);
            }
            Err(error)
                if !error.is_retryable
                    || args.wait.is_some_and(|wait| SystemClock.now().since(start) >= wait) =>
            {
                return Err(connect_error(error));
            }
            Err(NotConnected { error, .. }) => {
                if !std::mem::replace(&mut is_reported, true) {
                    reporter.note(&format!("waiting for the cluster: {}", error.message()));
                }
                runtime::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

fn connect_error(NotConnected { error, is_retryable }: NotConnected) -> CliError {
    if is_retryable { CliError::with_exit_code(UNAVAILABLE, error.message()) } else { error }
}

/// Acquires the lease. `started` is the start of this program: with `--once-per`, the tick of the schedule.
pub(super) async fn acquire(
    client: &Client,
    name: &Name,
    args: &RunArgs,
    started: Moment,
    reporter: &Reporter,
) -> Result<Lease, AcquireError> {
    let request = request(client, name, args).late_by(SystemClock.now().since(started));
    if args.no_wait {
        return request.try_acquire().await;
    }
    // Also when this future is dropped.
    let _clear = ClearQueueLine(reporter);
    let outages = report_outages(client, |message| {
        reporter.clear_queue_line();
        reporter.note(message);
    });
    let queue = async {
        // cron would send a mail from each host that waits for the result of another one.
        if args.once_per.is_some() && !reporter.shows_changes() {
            return pending().await;
        }
        report_queue(client, name, reporter).await
    };
    let reports = select2(queue, outages);
    match select2(request.acquire(), reports).await {
        Either::First(result) => result,
        Either::Second(Either::First(never) | Either::Second(never)) => match never {},
    }
}

struct ClearQueueLine<'a>(&'a Reporter);

impl Drop for ClearQueueLine<'_> {
    fn drop(&mut self) {
        self.0.clear_queue_line();
    }
}

/// Reports the position in the queue whenever it changes.
async fn report_queue(client: &Client, name: &Name, reporter: &Reporter) -> Infallible {
    if !reporter.is_json() {
        runtime::sleep(SHOW_QUEUE_AFTER).await;
    }
    let mut reported = None;
    let mut changes = client.watch(name.as_str()).await.ok();
    loop {
        if let Ok(Some(report)) = query_queue(client, name).await {
            reporter.queued(&report, reported.as_ref());
            reported = Some(report);
        }
        if reported.is_some() && !reporter.shows_changes() {
            return pending().await;
        }
        match &mut changes {
            Some(changes) => drop(runtime::timeout(QUEUE_CHECK_INTERVAL, changes.next()).await),
            None => runtime::sleep(QUEUE_CHECK_INTERVAL).await,
        }
    }
}

/// `None` if this client is not in the queue.
async fn query_queue(client: &Client, name: &Name) -> Result<Option<QueueReport>, ReadError> {
    let report = client.inspect(name.as_str()).await?;
    let Some(own) = report.waiters.iter().find(|waiter| waiter.node == client.node()) else {
        return Ok(None);
    };
    let (position, waiters) = (own.position, report.waiter_count);
    Ok(Some(QueueReport { position, waiters, holder: report.holders.into_iter().next() }))
}
