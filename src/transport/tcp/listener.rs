//! Opens the ports of an agent.

use std::{io, net::SocketAddr};

use tokio::net::TcpListener;

/// The connections that may wait to be accepted. The system reduces it to its own maximum (`net.core.somaxconn` on Linux).
///
/// When an agent dies, all its clients come to the next one. Beyond the backlog, the system drops their first packet and sends
/// it again after a second, also for the members that are electing a leader. `TcpListener::bind` has a backlog of 128.
const BACKLOG: u32 = 65_535;

/// Listens on the first of these addresses that can be bound. The error is that of the last one.
pub(crate) fn listen(addresses: &[SocketAddr]) -> io::Result<TcpListener> {
    let none = Err(io::ErrorKind::AddrNotAvailable.into());
    addresses.iter().fold(none, |earlier, address| earlier.or_else(|_| listen_on(*address)))
}

fn listen_on(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = super::network::new_socket(address)?;
    // A restarted agent gets its port back at once. On Windows, this would let other programs take the port.
    #[cfg(not(windows))]
    socket.set_reuseaddr(true)?;
    // `[::]` means all interfaces, whatever the system's default is. A system that can't do that accepts only IPv6.
    if address.is_ipv6() {
        let _ = socket2::SockRef::from(&socket).set_only_v6(false);
    }
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
