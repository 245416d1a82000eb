//! Reports when the cluster can't serve. Otherwise a long outage would look like a quiet cluster, or like a long queue.

use std::{convert::Infallible, time::Duration};

use leasehold::{Client, diagnostics::Diagnostic, errors::ReadError};

use crate::{
    error::{NO_MAJORITY, SEE_STATUS},
    runtime,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long any agent may take to answer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Any name will do, held or not.
const PROBED_NAME: &str = "leasehold";

/// Reports once that the cluster can't serve, and once that it can again.
pub(crate) async fn report_outages(client: &Client, report: impl Fn(Diagnostic)) -> Infallible {
    let mut is_reported = false;
    loop {
        // Only a majority can answer the read, and it tries for longer than an election takes. This client may have no
        // permission to read the name, but then an agent has answered.
        let is_down = matches!(client.holder(PROBED_NAME).await, Err(ReadError::Unavailable { .. }));
        if is_down != is_reported {
            is_reported = is_down;
            let waiting = Diagnostic::of("waiting for the cluster");
            report(if is_down {
                waiting.because(find_cause(client).await)
            } else {
                Diagnostic::of("the cluster answers again")
            });
        }
        runtime::sleep(CHECK_INTERVAL).await;
    }
}

async fn find_cause(client: &Client) -> Diagnostic {
    if let Some(expiry) = client.expired_credentials() {
        return Diagnostic::of(expiry);
    }
    match runtime::timeout(STATUS_TIMEOUT, client.status()).await {
        Some(Ok(status)) if status.has_quorum => Diagnostic::of("it has a majority, but answers slowly")
            .help("`leasehold status` names the parts that are slow"),
        Some(Ok(_)) => Diagnostic::of(NO_MAJORITY).help(SEE_STATUS),
        _ => Diagnostic::of("no agent answers"),
    }
}
