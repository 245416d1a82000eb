//! Tells systemd about the state of the agent, as sd_notify(3) describes it. Does nothing under other service managers.

#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt as _;
use std::{
    convert::Infallible,
    ffi::{OsStr, OsString},
    io,
    os::unix::{
        ffi::OsStrExt as _,
        net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

use leasehold::Agent;

use crate::runtime;

const SERVING: &str = "serving";
const WAITING: &str = "waiting for a majority of the agents";
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// The agent accepts connections. It may still wait for others, and systemd must not end it for that.
pub(crate) fn notify_started() {
    notify(&format!("READY=1\nSTATUS={WAITING}"));
}

/// Keeps the text in `systemctl status` true, until the future is dropped.
pub(crate) async fn report_status(agent: &Agent) -> Infallible {
    let Some(socket) = socket_name() else { std::future::pending().await };

    let mut reported = WAITING;
    loop {
        let status = if agent.has_quorum() && agent.waiting_for().is_none() { SERVING } else { WAITING };
        // The next round repeats a message that was not sent.
        if status != reported && try_send_status(&socket, status).is_ok() {
            reported = status;
        }
        runtime::sleep(STATUS_INTERVAL).await;
    }
}

/// The agent shuts down.
pub(crate) fn notify_stopping() {
    notify("STOPPING=1\nSTATUS=releasing its leases");
}

fn socket_name() -> Option<OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty())
}

fn notify(state: &str) {
    let Some(socket) = socket_name() else { return };
    if let Err(error) = UnixDatagram::unbound().and_then(|sender| send(&sender, &socket, state)) {
        tracing::warn!(%error, ?socket, "can't notify systemd");
    }
}

/// A running agent must not wait for a service manager that doesn't read.
fn try_send_status(socket: &OsStr, status: &str) -> io::Result<()> {
    let sender = UnixDatagram::unbound()?;
    sender.set_nonblocking(true)?;
    send(&sender, socket, &format!("STATUS={status}"))
}

fn send(sender: &UnixDatagram, socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    sender.send_to_addr(state.as_bytes(), &address).map(drop)
}
