//! Network devices. Each host has one end of a veth pair. The other end is a *port*, whose frames this process reads and writes.
//!
//! A TUN device would be simpler, but many systems have none, or let only root open it. The few requests are written out here,
//! so that the program `ip` isn't needed; linux/rtnetlink.h and linux/if_link.h define their numbers.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    net::Ipv4Addr,
    os::fd::{AsRawFd as _, OwnedFd},
};

use nix::{ifaddrs::getifaddrs, net::if_::if_nametoindex};
use rustix::net::{AddressFamily, SocketFlags, SocketType, eth, socket_with, sockopt};

use super::{failed_to, network::ROUTER};

/// The device of each host.
const DEVICE: &str = "eth0";
/// All hosts have this address, and use no ARP. So frames pass unchanged, and no host is told that another one is unreachable.
const MAC_ADDRESS: [u8; 6] = [2, 0, 0, 0, 0, 1];
const PREFIX_BITS: u8 = 24;
/// The kernel may grant less.
const PORT_BUFFER_BYTES: usize = 4 << 20;

const RTM_NEWLINK: u16 = 16;
const RTM_NEWADDR: u16 = 20;
const RTM_NEWROUTE: u16 = 24;
const NLM_F_REQUEST_AND_ACK: u16 = 0x5;
const NLM_F_CREATE: u16 = 0x400;
const HEADER_BYTES: usize = 16;
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_LINKINFO: u16 = 18;
const IFLA_NET_NS_FD: u16 = 28;
const IFLA_GSO_MAX_SEGS: u16 = 40;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const VETH_INFO_PEER: u16 = 1;
const IFA_LOCAL: u16 = 2;
const RTA_GATEWAY: u16 = 5;
const RT_TABLE_MAIN: u8 = 254;
const RTPROT_STATIC: u8 = 4;
const RTN_UNICAST: u8 = 1;
const IFF_UP: u32 = 0x1;
const IFF_NOARP: u32 = 0x80;
const AF_INET: u8 = 2;

/// Gives this thread's network namespace its devices, its address and a default route. The port appears in the namespace `switch`.
pub(super) fn connect_host(address: Ipv4Addr, port: &str, switch: &File) -> io::Result<()> {
    let peer = [link(port, 0), attribute(IFLA_NET_NS_FD, &switch.as_raw_fd().to_ne_bytes())].concat();
    let veth =
        [attribute(IFLA_INFO_KIND, b"veth"), attribute(IFLA_INFO_DATA, &attribute(VETH_INFO_PEER, &peer))];
    let device = [
        link(DEVICE, 0),
        attribute(IFLA_ADDRESS, &MAC_ADDRESS),
        // Otherwise the kernel passes several packets on as one frame, which is too large for a port.
        attribute(IFLA_GSO_MAX_SEGS, &1_u32.to_ne_bytes()),
        attribute(IFLA_LINKINFO, &veth.concat()),
    ];
    request(RTM_NEWLINK, NLM_F_CREATE, &device.concat())
        .map_err(failed_to("create a network device; it needs the kernel module veth"))?;
    request(RTM_NEWLINK, 0, &link("lo", IFF_UP))?;
    request(RTM_NEWLINK, 0, &link(DEVICE, IFF_UP | IFF_NOARP))?;
    let index = if_nametoindex(DEVICE)?.to_ne_bytes();
    let body = [&[AF_INET, PREFIX_BITS, 0, 0][..], &index, &attribute(IFA_LOCAL, &address.octets())].concat();
    request(RTM_NEWADDR, NLM_F_CREATE, &body)?;
    let route = [AF_INET, 0, 0, 0, RT_TABLE_MAIN, RTPROT_STATIC, 0, RTN_UNICAST, 0, 0, 0, 0];
    request(RTM_NEWROUTE, NLM_F_CREATE, &[&route[..], &attribute(RTA_GATEWAY, &ROUTER.octets())].concat())
        .map_err(failed_to("add a default route"))
}

/// A socket that receives the IPv4 frames of the host at this port, and sends frames to that host. It never blocks.
pub(super) fn open_port(port: &str) -> io::Result<OwnedFd> {
    request(RTM_NEWLINK, 0, &link(port, IFF_UP))?;
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, Some(eth::IP))
        .map_err(failed_to("open a packet socket; it needs the kernel module af_packet"))?;
    let address = getifaddrs()?
        .filter(|device| device.interface_name == port)
        .find_map(|device| device.address?.as_link_addr().copied())
        .ok_or_else(|| io::Error::other(format!("the network device {port} has disappeared")))?;
    nix::sys::socket::bind(socket.as_raw_fd(), &address)?;
    sockopt::set_socket_recv_buffer_size(&socket, PORT_BUFFER_BYTES)?;
    Ok(socket)
}

/// Names a device, and turns these flags on.
fn link(name: &str, flags: u32) -> Vec<u8> {
    let name = attribute(IFLA_IFNAME, format!("{name}\0").as_bytes());
    [&[0; 8][..], &flags.to_ne_bytes(), &flags.to_ne_bytes(), &name].concat()
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = (4 + value.len()) as u16;
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Sends a request to the kernel, for this thread's network namespace.
fn request(kind: u16, flags: u16, body: &[u8]) -> io::Result<()> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    let mut socket = File::from(socket);
    let (length, flags) = ((HEADER_BYTES + body.len()) as u32, flags | NLM_F_REQUEST_AND_ACK);
    let header = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8]].concat();
    socket.write_all(&[&header, body].concat())?;
    let mut answer = [0; HEADER_BYTES + 4];
    socket.read_exact(&mut answer)?;
    let [.., a, b, c, d] = answer;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(-error)),
    }
}
