//! Ethernet frames that contain an IPv4 packet.

use std::net::Ipv4Addr;

const ETHERNET_HEADER_BYTES: usize = 14;
const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// A segment of TCP, or a datagram of UDP.
#[derive(Debug, Clone, Copy)]
pub(super) struct Segment {
    pub(super) from_port: u16,
    pub(super) to_port: u16,
    pub(super) has_data: bool,
    /// Whether it calls a server: the first segment of a connection, or any datagram.
    pub(super) is_opening: bool,
    /// Whether its sender closes or resets the connection.
    pub(super) is_closing: bool,
}

/// The fixed part of the IP header, and the payload. `None` for the later fragments of a packet.
fn split(frame: &[u8]) -> Option<(&[u8; 20], &[u8])> {
    let packet = frame.get(ETHERNET_HEADER_BYTES..)?;
    let header = packet.first_chunk::<20>().filter(|header| header[6] & 0x1f == 0 && header[7] == 0)?;
    let end = usize::from(u16::from_be_bytes([header[2], header[3]]));
    Some((header, packet.get(usize::from(header[0] & 0xf) * 4..end)?))
}

pub(super) fn segment(frame: &[u8]) -> Option<Segment> {
    let (header, payload) = split(frame)?;
    let (header_bytes, is_opening) = match header[9] {
        TCP => (usize::from(payload.get(12)? >> 4) * 4, payload.get(13)? & (SYN | ACK) == SYN),
        UDP => (8, true),
        _ => return None,
    };
    let port = |at: usize| Some(u16::from_be_bytes(*payload.get(at..)?.first_chunk()?));
    Some(Segment {
        from_port: port(0)?,
        to_port: port(2)?,
        has_data: payload.len() > header_bytes,
        is_opening,
        is_closing: header[9] == TCP && payload.get(13)? & (FIN | RST) != 0,
    })
}

/// The frames that reset the TCP connection in place of this frame: for its receiver, and for its sender.
pub(super) fn resets(frame: &[u8]) -> Option<[Vec<u8>; 2]> {
    let (header, payload) = split(frame).filter(|(header, _)| header[9] == TCP)?;
    let tcp = payload.first_chunk::<12>()?;
    let rest = [0, 0, 0, 0, 5 << 4, RST, 0, 0, 0, 0, 0, 0];
    Some([
        build(frame, TCP, [&header[12..16], &header[16..]], &[&tcp[..8], &rest].concat()),
        build(
            frame,
            TCP,
            [&header[16..], &header[12..16]],
            &[&tcp[2..4], &tcp[..2], &tcp[8..], &rest].concat(),
        ),
    ])
}

/// A router's answer to this frame: "network unreachable".
pub(super) fn refusal(frame: &[u8], router: Ipv4Addr) -> Option<Vec<u8>> {
    const QUOTED_BYTES: usize = 68;
    let (header, _) = split(frame)?;
    let mut message = vec![3, 0, 0, 0, 0, 0, 0, 0];
    message.extend(frame[ETHERNET_HEADER_BYTES..].iter().take(QUOTED_BYTES));
    let sum = checksum(sum_of_words(&message));
    message[2..4].copy_from_slice(&sum);
    Some(build(frame, ICMP, [&router.octets(), &header[12..16]], &message))
}

/// A frame with the Ethernet header of another one. That header is the same in both directions.
fn build(model: &[u8], protocol: u8, [from, to]: [&[u8]; 2], payload: &[u8]) -> Vec<u8> {
    let [high, low] = (20 + payload.len() as u16).to_be_bytes();
    let mut header = [&[0x45, 0, high, low, 0, 0, 0x40, 0, 64, protocol, 0, 0], from, to].concat();
    let sum = checksum(sum_of_words(&header));
    header[10..12].copy_from_slice(&sum);
    let mut frame = [&model[..ETHERNET_HEADER_BYTES], &header, payload].concat();
    complete_checksum(&mut frame);
    frame
}

pub(super) fn destination(frame: &[u8]) -> Option<Ipv4Addr> {
    let octets = frame.get(ETHERNET_HEADER_BYTES + 16..)?.first_chunk::<4>()?;
    Some(Ipv4Addr::from(*octets))
}

/// Computes the checksum of TCP or UDP, which the sender leaves to its device. Any other frame stays as it is.
pub(super) fn complete_checksum(frame: &mut [u8]) {
    let Some(packet) = frame.get_mut(ETHERNET_HEADER_BYTES..) else { return };
    let Some(&header) = packet.first_chunk::<20>() else { return };
    let start = usize::from(header[0] & 0xf) * 4;
    let end = usize::from(u16::from_be_bytes([header[2], header[3]]));
    // The sender computes the checksum itself before it splits a packet.
    let is_fragment = u16::from_be_bytes([header[6], header[7]]) & 0x3fff != 0;
    let protocol = header[9];
    let field = match protocol {
        TCP if !is_fragment => 16..18,
        UDP if !is_fragment => 6..8,
        _ => return,
    };
    let Some(segment) = packet.get_mut(start..end).filter(|segment| segment.len() >= field.end) else {
        return;
    };
    segment[field.clone()].fill(0);
    let sum =
        sum_of_words(&header[12..]) + u64::from(protocol) + segment.len() as u64 + sum_of_words(segment);
    segment[field].copy_from_slice(&checksum(sum));
}

fn checksum(mut sum: u64) -> [u8; 2] {
    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }
    // In UDP, zero means that there is no checksum. Both values are the same in the sum.
    (if sum == 0xffff { 0xffff } else { !(sum as u16) }).to_be_bytes()
}

fn sum_of_words(bytes: &[u8]) -> u64 {
    bytes.chunks(2).map(|word| u64::from(word[0]) << 8 | u64::from(*word.get(1).unwrap_or(&0))).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three bytes of UDP from 10.78.0.1 to 10.78.0.2, with the checksum 0xabcd.
    fn datagram() -> Vec<u8> {
        let ip = [0x45, 0, 0, 31, 0, 0, 0x40, 0, 64, UDP, 0, 0, 10, 78, 0, 1, 10, 78, 0, 2];
        [&[0; ETHERNET_HEADER_BYTES][..], &ip, &[0, 1, 0, 2, 0, 11, 0xab, 0xcd], b"abc"].concat()
    }

    #[test]
    fn checksum_covers_the_addresses_and_an_odd_last_byte() {
        let mut frame = datagram();
        complete_checksum(&mut frame);
        // The words add up to 0x149f (addresses) + 0x1c (protocol, length) + 0xe (header) + 0xc462 (data).
        assert_eq!(frame[40..42], (!0xd92b_u16).to_be_bytes());
        assert_eq!(destination(&frame), Some(Ipv4Addr::new(10, 78, 0, 2)));
    }

    #[test]
    fn fragments_and_truncated_frames_stay_as_they_are() {
        let mut fragment = datagram();
        fragment[20] = 0x20;
        let truncated = (0..datagram().len()).map(|length| datagram()[..length].to_vec());
        for frame in truncated.chain([fragment]) {
            let mut completed = frame.clone();
            complete_checksum(&mut completed);
            assert_eq!(completed, frame);
        }
    }
}
