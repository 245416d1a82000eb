//! Connects, and acquires the lease.

use std::{convert::identity, future::pending, mem::DropGuard, sync::Arc, time::Duration};

use leasehold::{
    Client, Lease,
    diagnostics::{Diagnose as _, Diagnostic, find_other_total},
    errors::AcquireError,
    leases::{LeaseRequest, Mode, RunInfo},
    loops::Terms,
};
use tokio::sync::Notify;

use super::{
    nesting::Nesting,
    queue::report_queue,
    reporter::Reporter,
    request::{RequestedNames, mode},
    time_limit::TimeLimit,
};
use crate::{
    args::RunArgs,
    connect::{Connector, NotConnected},
    error::{CliError, NOT_ACQUIRED, UNAVAILABLE},
    outages::report_outages,
    runtime::{self, Either, never, race, select2},
};

/// How long to look for an agent before the wait is reported, for each address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two attempts to connect, in case they fail at once.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Connects to the cluster. Until an agent answers, this waits as long as it may wait for the lease.
pub(super) async fn connect(
    args: &RunArgs,
    limit: TimeLimit,
    reporter: &Reporter,
) -> Result<Client, CliError> {
    let mut is_reported = false;
    let mut connector = Connector::new(&args.connect, args.holder.as_deref())?;
    if args.no_wait {
        return connector.connect(identity).await.map_err(NotConnected::into_unavailable);
    }
    loop {
        let remaining = limit.left_to_connect();
        let within = CONNECT_TIMEOUT.saturating_mul(connector.address_count()).min(remaining);
        connector.limit_local_wait(within.min(limit.left().unwrap_or(within)));
        let attempt = connector
            .connect(|builder| builder.connect_within(within).allow_for_slow_network(remaining - within));
        // The cluster of `--local` has longer timeouts of its own.
        match limit.run(attempt).await.ok_or_else(|| no_answer(limit))? {
            Ok(client) => return Ok(client),
            Err(error) if !error.is_retryable || limit.left().is_some_and(|left| left <= RETRY_PAUSE) => {
                return Err(error.into_unavailable());
            }
            Err(NotConnected { error, .. }) => {
                if !std::mem::replace(&mut is_reported, true) {
                    reporter.outage(Diagnostic::of("waiting for the cluster").because(error));
                }
                runtime::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

fn no_answer(limit: TimeLimit) -> CliError {
    let wait = limit.wait.unwrap_or_default();
    CliError::with_exit_code(UNAVAILABLE, format!("no agent has answered within {wait:?}"))
        .help("check that it runs and is not suspended, or give a longer --wait")
}

/// Why there is no lease.
pub(super) enum NotAcquired {
    AlreadyRan(Box<RunInfo>),
    Failed(CliError),
}

/// Acquires the lease. The limit begins at the start of this program.
pub(super) async fn acquire(
    client: &Client,
    requested: &RequestedNames,
    nesting: &Nesting,
    args: &RunArgs,
    limit: TimeLimit,
    terms: &mut Terms,
    reporter: &Reporter,
) -> Result<Lease, NotAcquired> {
    let queued = Arc::new(Notify::new());
    let deadlock = nesting.deadlock(client, requested, mode(args), queued.clone(), reporter);
    let request = requested.request(client, args, &nesting.program);
    // Zero would mean another call, with a timeout of its own.
    let request = match limit.left() {
        Some(left) => request.wait_at_most(left.max(Duration::from_millis(1))),
        None => request,
    };
    let request = request.on_wait(move |_| queued.notify_one());
    let error = match select2(send(request, client, requested, args, terms, reporter), deadlock).await {
        Either::First(Ok(lease)) => return Ok(lease),
        Either::First(Err(AcquireError::AlreadyRan { run, .. })) => return Err(NotAcquired::AlreadyRan(run)),
        Either::First(Err(AcquireError::TimedOut { name, within })) => {
            AcquireError::TimedOut { name, within: limit.wait.unwrap_or(within) }
        }
        Either::First(Err(error)) => error,
        Either::Second(deadlock) => return Err(NotAcquired::Failed(deadlock)),
    };

    let mut cause = limit.run(other_total(client, &error, mode(args))).await.flatten();
    let error = explain(error, requested);
    if cause.is_none() && args.no_wait && error.exit_code() == NOT_ACQUIRED {
        cause = nesting.cause(client, requested, mode(args)).await;
    }

    Err(NotAcquired::Failed(match cause {
        // The usual remedy is to wait, which doesn't remove such a cause.
        Some(cause) => {
            CliError::with_exit_code(NOT_ACQUIRED, error.diagnostic().without_remedy()).detail(cause)
        }
        None => error,
    }))
}

/// The cause of the error, if the holders or the first waiter have another total of permits.
async fn other_total(client: &Client, error: &AcquireError, mode: Mode) -> Option<Diagnostic> {
    let (name, holder) = match (error, mode) {
        (AcquireError::Held { name, holder }, _) => (name, (**holder).clone()),
        (AcquireError::TimedOut { name, .. }, Mode::Permits { .. }) => {
            (name, client.holder(name.as_str()).await.ok()??)
        }
        _ => return None,
    };
    find_other_total(mode, &holder, client.inspect(name.as_str())).await
}

/// Sends the request, and reports its wait.
async fn send(
    request: LeaseRequest,
    client: &Client,
    requested: &RequestedNames,
    args: &RunArgs,
    terms: &mut Terms,
    reporter: &Reporter,
) -> Result<Lease, AcquireError> {
    if args.no_wait {
        return request.try_acquire().await;
    }
    // Also when this future is dropped.
    let _clear = DropGuard::new(reporter, Reporter::clear_queue_line);
    let outages = report_outages(client, |message| {
        reporter.clear_queue_line();
        reporter.outage(message);
    });
    let queue = async {
        // cron would send a mail from each host that waits for the result of another one.
        if args.cron.is_some() && !reporter.shows_changes() {
            return pending().await;
        }
        report_queue(client, requested, reporter).await
    };
    let acquire = async { if args.repeats { terms.next(&request).await } else { request.acquire().await } };
    race(acquire, identity).or(queue, never).or(outages, never).await
}

/// The library's errors speak of one name. This adds the others.
fn explain(error: AcquireError, requested: &RequestedNames) -> CliError {
    let error = CliError::from(error);
    if requested.is_plain() || error.exit_code() != NOT_ACQUIRED {
        return error;
    }
    CliError::with_exit_code(NOT_ACQUIRED, format!("can't acquire {requested}")).because(error)
}
