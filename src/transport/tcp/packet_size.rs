//! Keeps packets so small that every network carries them.
//!
//! A tunnel or an overlay network with a wrong MTU drops large packets, and often tells nobody. Small messages pass, so the cluster
//! looks healthy, until the first large one blocks its connection. A log entry is sent again on each new connection, and would stop
//! all grants. Linux finds such a path only with `net.ipv4.tcp_mtu_probing`, which is off by default. Other systems are left alone.
//!
//! Each side names its largest segment when a connection opens, and both use the smaller one. So this also protects the way
//! from a proxy.
//!
//! Rejected: smaller packets after a connection has stalled. The stall costs an election, and a short command never gets that far.
//! The price is small: most messages fit into one such packet, and a large one takes a tenth more bytes. The group `packets` of
//! the benchmarks measures it.

use std::net::IpAddr;

/// The data in a packet of 576 bytes, which every host of IPv4 must accept (RFC 9293, 3.7.1). With IPv6, the packet has 596 bytes.
#[cfg(target_os = "linux")]
const SEGMENT_BYTES_MAX: u32 = 536;

/// Limits the packets of a socket that will connect to this host, or that listens on it. Loopback needs no limit.
#[cfg(target_os = "linux")]
pub(crate) fn limit_packet_size(socket: &impl std::os::fd::AsFd, host: IpAddr) {
    if !host.to_canonical().is_loopback()
        && let Err(error) = socket2::SockRef::from(socket).set_tcp_mss(SEGMENT_BYTES_MAX)
    {
        tracing::debug!(%error, "can't limit the size of packets; a wrong MTU would block this connection");
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn limit_packet_size<S>(_: &S, _: IpAddr) {}
