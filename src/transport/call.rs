//! The end of a call: by its result, a timeout or a shutdown. All transports use this.

use std::{
    future::Future,
    sync::atomic::{AtomicU8, Ordering},
    time::Duration,
};

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::{
    Peer,
    error::{CallError, NoResponseReason, NotSentReason, sanitize},
    frame_codec::REQUEST_BYTES_MAX,
    request_future::RequestOutcome,
};
use crate::{
    runtime::{Either, select2, timeout},
    types::round_to_ms,
};

/// Why a request has no outcome.
#[derive(Debug, Clone)]
pub(crate) enum CallFailure {
    /// The request had no effect.
    NotSent(NotSentReason),
    /// The request may have taken effect.
    NoResponse(NoResponseReason),
}

impl From<NotSentReason> for CallFailure {
    fn from(reason: NotSentReason) -> Self {
        Self::NotSent(reason)
    }
}

impl From<NoResponseReason> for CallFailure {
    fn from(reason: NoResponseReason) -> Self {
        Self::NoResponse(reason)
    }
}

/// The progress of a call. It decides whether a timeout or a shutdown means "not sent" or "unknown".
#[derive(Debug, Default)]
pub(crate) struct CallProgress(AtomicU8);

impl CallProgress {
    const CONNECTING: u8 = 0;
    const WAITING: u8 = 1;
    const SENT: u8 = 2;

    /// The call waits for a connection. Nothing was sent.
    pub(crate) fn set_connecting(&self) {
        self.0.store(Self::CONNECTING, Ordering::Relaxed);
    }

    /// The call has a connection, and waits until fewer calls are under way on it.
    pub(crate) fn set_waiting(&self) {
        self.0.store(Self::WAITING, Ordering::Relaxed);
    }

    /// From now on the request may take effect.
    pub(crate) fn set_sent(&self) {
        self.0.store(Self::SENT, Ordering::Relaxed);
    }

    fn timed_out(&self, within: Duration) -> CallFailure {
        let within = round_to_ms(within);
        match self.0.load(Ordering::Relaxed) {
            Self::SENT => NoResponseReason::TimedOut { within }.into(),
            Self::WAITING => NotSentReason::TooManyInFlight { within }.into(),
            _ => NotSentReason::ConnectTimedOut { within }.into(),
        }
    }

    fn shut_down(&self) -> CallFailure {
        match self.0.load(Ordering::Relaxed) {
            Self::SENT => NoResponseReason::ShutDown.into(),
            _ => NotSentReason::ShutDown.into(),
        }
    }
}

/// Refuses a request that doesn't fit into a frame.
pub(crate) fn check_size(to: &Peer, payload: &Bytes) -> Result<(), CallError> {
    if payload.len() > REQUEST_BYTES_MAX {
        return Err(CallError::TooLarge { address: to.address.clone(), bytes: payload.len() });
    }
    Ok(())
}

/// Runs a call until it ends, its time is over, or the transport shuts down. The call reports its progress.
pub(crate) async fn complete_call(
    to: &Peer,
    within: Duration,
    shutdown: &CancellationToken,
    progress: &CallProgress,
    call: impl Future<Output = Result<RequestOutcome, CallFailure>>,
) -> Result<Bytes, CallError> {
    let outcome = match select2(shutdown.cancelled(), timeout(within, call)).await {
        Either::First(()) => Err(progress.shut_down()),
        Either::Second(Ok(outcome)) => outcome,
        Either::Second(Err(_)) => Err(progress.timed_out(within)),
    };
    let address = || to.address.clone();
    match outcome {
        Ok(RequestOutcome::Response(response)) => Ok(response),
        Ok(RequestOutcome::Refused(refusal)) if refusal.is_busy() => {
            Err(CallError::NotSent { address: address(), reason: NotSentReason::Busy })
        }
        Ok(RequestOutcome::Refused(mut refusal)) => {
            refusal.text = sanitize(&refusal.text);
            Err(CallError::Refused { address: address(), refusal })
        }
        Ok(RequestOutcome::Failed(detail)) => {
            Err(CallError::Unknown { address: address(), reason: NoResponseReason::Failed { detail } })
        }
        Err(CallFailure::NoResponse(reason)) => Err(CallError::Unknown { address: address(), reason }),
        Err(CallFailure::NotSent(reason)) => Err(CallError::NotSent { address: address(), reason }),
    }
}
