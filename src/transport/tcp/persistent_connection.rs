//! The connection to one address for one class of calls. It is made again when it was lost.
//!
//! The first call connects. After a failure the next attempt has to wait, and calls fail at once until then. The wait
//! doubles with each failure, up to a limit, and begins anew after a time without calls. Connecting and reading run in their own
//! task, so a dropped call doesn't disturb other calls.

use std::{
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::join;
use tokio::sync::oneshot;

use super::{
    super::{
        ConnectionClass, Method, Payload, Peer,
        call::{CallFailure, CallProgress},
        error::NotSentReason,
        request_future::RequestOutcome,
    },
    TcpContext, TcpSettings,
    client_connection::ClientConnection,
    connector::{Connected, connect},
};
use crate::{
    runtime::{Stopwatch, random_between, sleep, timeout, watch},
    types,
};

/// The state of the connection to one peer.
#[derive(Clone)]
enum ConnectionState {
    /// The next call connects.
    Idle,
    /// The same, after the wait that follows a failure.
    MayRetry {
        /// The number of failed attempts since the last success.
        failures: u32,
        since: Stopwatch,
    },
    Connecting,
    Connected(Arc<ClientConnection>),
    /// Calls fail with this reason until the wait is over.
    Failed(NotSentReason),
}

pub(super) struct PersistentConnection {
    address: String,
    class: ConnectionClass,
    state: watch::Sender<ConnectionState>,
    /// Another connection is being made, or was made a moment ago, although there is one.
    is_renewing: AtomicBool,
    /// Why the last attempt to connect has failed. `None` while there is a connection.
    last_failure: Mutex<Option<String>>,
}

impl PersistentConnection {
    pub(super) fn new(address: &str, class: ConnectionClass) -> Self {
        Self {
            address: address.to_owned(),
            class,
            state: watch::Sender::new(ConnectionState::Idle),
            is_renewing: AtomicBool::new(false),
            last_failure: Mutex::default(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(*self.state.borrow(), ConnectionState::Idle | ConnectionState::MayRetry { .. })
    }

    pub(super) fn last_failure(&self) -> Option<String> {
        self.last_failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_last_failure(&self, failure: Option<String>) {
        *self.last_failure.lock().unwrap_or_else(PoisonError::into_inner) = failure;
    }

    /// The certificate of the other side.
    #[cfg(feature = "tls")]
    pub(super) fn certificate(&self) -> Option<super::super::Certificate> {
        match &*self.state.borrow() {
            ConnectionState::Connected(connection) => connection.certificate.certificate(),
            _ => None,
        }
    }

    /// Whether this side has loaded new certificates since the present connection was made.
    fn has_new_certificates(&self) -> bool {
        matches!(&*self.state.borrow(), ConnectionState::Connected(connection)
            if connection.certificate.own_certificates_have_changed())
    }

    pub(super) async fn call(
        self: &Arc<Self>,
        shared: &Arc<TcpContext>,
        to: &Peer,
        method: Method,
        payload: &Payload<'_>,
        within: Duration,
        progress: &CallProgress,
    ) -> Result<RequestOutcome, CallFailure> {
        loop {
            let connection = self.connection(shared).await?;
            if let Err(reason) = to.check_node(connection.callee.node) {
                // The name may lead to another host by now.
                self.renew(shared);
                return Err(reason.into());
            }
            progress.set_waiting();
            let payload = payload.for_version(connection.callee.version);
            if let Some(result) = connection.call(method, payload, within, progress).await {
                return result;
            }
            // The connection was lost before the request was sent. Try the next one.
            progress.set_connecting();
        }
    }

    /// Returns the present connection, or waits for the next one.
    async fn connection(
        self: &Arc<Self>,
        shared: &Arc<TcpContext>,
    ) -> Result<Arc<ClientConnection>, NotSentReason> {
        if let ConnectionState::Connected(connection) = &*self.state.borrow()
            && !connection.is_stale(shared)
        {
            if connection.certificate.own_certificates_have_changed() {
                self.renew(shared);
            }
            return Ok(Arc::clone(connection));
        }
        let mut states = self.state.subscribe();
        loop {
            let state = states.borrow_and_update().clone();
            match state {
                ConnectionState::Connected(connection) if !connection.is_stale(shared) => {
                    return Ok(connection);
                }
                ConnectionState::Failed(reason) => return Err(reason),
                ConnectionState::Connecting => {}
                ConnectionState::Connected(_) | ConnectionState::Idle | ConnectionState::MayRetry { .. } => {
                    self.start_connecting(shared)
                }
            }
            // This can't fail: `self` owns the sender.
            let _ = states.changed().await;
        }
    }

    /// Connects in a new task, unless another call has just started one.
    fn start_connecting(self: &Arc<Self>, shared: &Arc<TcpContext>) {
        let mut failures = 0;
        let must_connect = self.state.send_if_modified(|state| {
            match state {
                ConnectionState::Connected(connection) if connection.is_stale(shared) => {}
                ConnectionState::Idle => {}
                // Rare calls limit their own rate. A long wait after each would only fail an urgent call to a peer that has returned.
                ConnectionState::MayRetry { since, .. } if since.elapsed() > shared.settings.backoff_max => {}
                ConnectionState::MayRetry { failures: previous, .. } => failures = *previous,
                _ => return false,
            }
            *state = ConnectionState::Connecting;
            true
        });
        if must_connect {
            let (this, context) = (Arc::clone(self), Arc::clone(shared));
            shared.spawn_until_shutdown(async move {
                match connect(&context, &this.address, this.class).await {
                    Ok(connected) => this.run(&context, connected, failures).await,
                    Err(reason) => {
                        tracing::debug!(address = this.address, class = ?this.class, %reason, "not connected");
                        this.state.send_if_modified(|state| {
                            // Another attempt may have connected meanwhile.
                            let has_failed = matches!(state, ConnectionState::Connecting);
                            if has_failed {
                                this.set_last_failure(Some(reason.to_string()));
                                *state = ConnectionState::Failed(reason);
                            }
                            has_failed
                        });
                        this.wait_before_retry(&context.settings, failures).await;
                    }
                }
            });
        }
    }

    /// Makes another connection, because this side has new certificates, or another node than expected was found. The
    /// present connection is used until then. It is still valid, so nothing is lost if this fails.
    fn renew(self: &Arc<Self>, shared: &Arc<TcpContext>) {
        if self.is_renewing.swap(true, Ordering::Relaxed) {
            return;
        }
        let (this, context) = (Arc::clone(self), Arc::clone(shared));
        shared.spawn_until_shutdown(async move {
            let pause = async {
                sleep(context.settings.backoff_max).await;
                this.is_renewing.store(false, Ordering::Relaxed);
            };
            match connect(&context, &this.address, this.class).await {
                Ok(connected) => drop(join(this.run(&context, connected, 0), pause).await),
                Err(reason) => {
                    if this.has_new_certificates() {
                        crate::runtime::log_limited!(warn, address = this.address, %reason, "can't connect with the new certificates yet; the old connection stays in use");
                    }
                    pause.await;
                }
            }
        });
    }

    /// See [`Transport::reconnect`](super::super::Transport::reconnect).
    pub(super) async fn replace(
        self: &Arc<Self>,
        shared: &Arc<TcpContext>,
        within: Duration,
    ) -> Result<bool, NotSentReason> {
        let old = match &*self.state.borrow() {
            ConnectionState::Connected(connection) => Some(connection.callee.clone()),
            // A load balancer also accepts connections for an agent that hangs.
            ConnectionState::Connecting => None,
            ConnectionState::Idle | ConnectionState::MayRetry { .. } | ConnectionState::Failed(_) => {
                return Ok(false);
            }
        };
        let (this, context, (sender, result)) = (Arc::clone(self), Arc::clone(shared), oneshot::channel());
        shared.spawn_until_shutdown(async move {
            let connected = timeout(within, connect(&context, &this.address, this.class)).await;
            match connected.unwrap_or(Err(NotSentReason::ConnectTimedOut { within })) {
                Ok(connected) => {
                    let is_other = old.is_some_and(|old| old != connected.callee);
                    // The first poll of `run` offers the connection to calls.
                    join(this.run(&context, connected, 0), async { drop(sender.send(Ok(is_other))) }).await;
                }
                Err(reason) => drop(sender.send(Err(reason))),
            }
        });
        result.await.unwrap_or(Err(NotSentReason::ShutDown))
    }

    /// Offers a new connection to calls, and reads responses until it ends. `failures` attempts have failed before.
    async fn run(&self, shared: &TcpContext, connected: Connected, failures: u32) {
        let (connection, reader) = ClientConnection::start(shared, connected);
        // Keep only a weak reference, because the connection is closed when the last call has released it.
        let this_connection = Arc::downgrade(&connection);
        self.set_last_failure(None);
        self.state.send_replace(ConnectionState::Connected(connection));

        let end = reader.run().await;
        let mut must_wait = false;
        self.state.send_if_modified(|state| match state {
            ConnectionState::Connected(present)
                if Weak::ptr_eq(&Arc::downgrade(present), &this_connection) =>
            {
                // A peer that accepts connections and closes them at once must not be called in a tight loop.
                must_wait = !end.has_worked;
                *state = if must_wait {
                    ConnectionState::Failed(NotSentReason::Unreachable { detail: end.reason.clone() })
                } else {
                    ConnectionState::Idle
                };
                true
            }
            // A newer connection has replaced this one.
            _ => false,
        });
        if must_wait {
            self.wait_before_retry(&shared.settings, failures).await;
        }
    }

    async fn wait_before_retry(&self, settings: &TcpSettings, failures: u32) {
        sleep(backoff(settings, failures)).await;
        self.state.send_if_modified(|state| {
            // A renewal may have connected meanwhile.
            let has_failed = matches!(state, ConnectionState::Failed(_));
            if has_failed {
                *state = ConnectionState::MayRetry {
                    failures: failures.saturating_add(1),
                    since: Stopwatch::start(),
                };
            }
            has_failed
        });
    }
}

/// The wait after a failure, if `failures` attempts have failed before it. Half of it is random.
fn backoff(settings: &TcpSettings, failures: u32) -> Duration {
    let longest = types::backoff(settings.backoff_min, failures, settings.backoff_max);
    random_between(longest / 2, longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_its_limit() {
        let settings = TcpSettings::default();
        for failures in 0..200 {
            let wait = backoff(&settings, failures);
            assert!(wait <= settings.backoff_max && wait >= settings.backoff_min / 2, "{failures}");
        }
        assert!(backoff(&settings, 0) <= settings.backoff_min);
        assert!(backoff(&settings, 30) >= settings.backoff_max / 2);
    }
}
