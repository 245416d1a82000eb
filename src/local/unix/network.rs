//! A server in another network: a sandbox can share the directory, and have a loopback interface of its own.
//!
//! A client can't reach such a server, and must not start a second one. So it asks the server to end, by a shared lock on
//! `waiting.lock`, and then starts the next one in its own network. `server.rs` says when the server does so.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpStream},
    os::unix::fs::MetadataExt as _,
    time::Duration,
};

use super::{
    directory::{Directory, Endpoint},
    launcher::PAUSE,
};
use crate::{
    local::LocalError,
    runtime::{self, file_system::is_granted},
};

/// A port on the loopback interface answers at once, unless its process is overloaded.
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);

/// The id of this thread's network namespace. `None` without `/proc`.
pub(super) fn own_network() -> Option<u64> {
    std::fs::metadata("/proc/thread-self/ns/net").ok().map(|namespace| namespace.ino())
}

/// Whether this process can't reach the port of the server.
pub(super) fn is_elsewhere(endpoint: &Endpoint) -> bool {
    if let (Some(other), Some(own)) = (endpoint.network, own_network()) {
        return other != own;
    }
    // A process without `/proc` can't name its network.
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, endpoint.port));
    cfg!(target_os = "linux")
        && TcpStream::connect_timeout(&address, PROBE_TIMEOUT)
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Asks a server in another network to end, and waits until it has. Cancel-safe.
pub(super) async fn wait_for_end(directory: &Directory) -> Result<(), LocalError> {
    let fault = |error| directory.fault(error);
    let waiting = directory.waiting_lock().map_err(fault)?;
    let Some(Endpoint { port, .. }) = directory.endpoint().filter(|now| now.port != 0 && is_elsewhere(now))
    else {
        return Ok(());
    };
    while directory.has_server().map_err(fault)? && directory.endpoint().is_some_and(|now| now.port == port) {
        // It fails while the server looks at it.
        is_granted(waiting.try_lock_shared()).map_err(fault)?;
        runtime::sleep(PAUSE).await;
    }
    Ok(())
}
