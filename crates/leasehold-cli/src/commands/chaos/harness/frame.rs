//! Ethernet frames that contain an IPv4 packet.

use std::net::Ipv4Addr;

const ETHERNET_HEADER_BYTES: usize = 14;
const TCP: u8 = 6;
const UDP: u8 = 17;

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
    let mut sum =
        sum_of_words(&header[12..]) + u64::from(protocol) + segment.len() as u64 + sum_of_words(segment);
    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }
    // In UDP, zero means that there is no checksum. Both values are the same in the sum.
    let checksum = if sum == 0xffff { 0xffff } else { !(sum as u16) };
    segment[field].copy_from_slice(&checksum.to_be_bytes());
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
