//! Parses the addresses of an IPv4 packet, and the parts of its TCP header that faults need.
//!
//! Any input is safe: what is not an IPv4 packet gives `None`.

use std::net::Ipv4Addr;

const TCP: u8 = 6;

/// The RST bit of the TCP flags.
const RESET: u8 = 0x04;

/// The header fields that the switch needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketHeader {
    pub from: Ipv4Addr,
    pub to: Ipv4Addr,
    /// Whether the TCP RST flag is set.
    pub is_reset: bool,
}

impl PacketHeader {
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let header = packet.first_chunk::<20>()?;
        if header[0] >> 4 != 4 {
            return None;
        }
        let length = usize::from(header[0] & 0x0f) * 4;
        // Only the first fragment has a TCP header.
        let is_first = u16::from_be_bytes([header[6], header[7]]) & 0x1fff == 0;
        let flags = packet.get(length + 13).filter(|_| header[9] == TCP && is_first);
        Some(PacketHeader {
            from: Ipv4Addr::new(header[12], header[13], header[14], header[15]),
            to: Ipv4Addr::new(header[16], header[17], header[18], header[19]),
            is_reset: flags.is_some_and(|flags| flags & RESET != 0),
        })
    }
}

/// The ports of a TCP packet, and how much data it carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    pub from_port: u16,
    pub to_port: u16,
    pub data_bytes: usize,
}

impl Segment {
    /// `packet` must be IPv4. TCP avoids fragments, so they are not told apart.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let header = packet.first_chunk::<20>().filter(|header| header[9] == TCP)?;
        let segment = packet.get(usize::from(header[0] & 0x0f) * 4..)?;
        let tcp = segment.first_chunk::<20>()?;
        Some(Segment {
            from_port: u16::from_be_bytes([tcp[0], tcp[1]]),
            to_port: u16::from_be_bytes([tcp[2], tcp[3]]),
            data_bytes: segment.len().checked_sub(usize::from(tcp[12] >> 4) * 4)?,
        })
    }
}

/// Builds a TCP packet for tests.
#[cfg(test)]
pub fn test_packet(from: Ipv4Addr, to: Ipv4Addr, flags: u8, payload_bytes: usize) -> Vec<u8> {
    let mut packet = vec![0; 40 + payload_bytes];
    packet[0] = 0x45;
    packet[9] = TCP;
    packet[12..16].copy_from_slice(&from.octets());
    packet[16..20].copy_from_slice(&to.octets());
    packet[33] = flags;
    packet
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FROM: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
    const TO: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);

    #[test]
    fn reset_is_distinguished_from_ack_and_fragment() {
        let read = |flags| PacketHeader::parse(&test_packet(FROM, TO, flags, 10)).unwrap();
        assert_eq!(read(0x10), PacketHeader { from: FROM, to: TO, is_reset: false });
        assert!(read(0x14).is_reset);
        let mut fragment = test_packet(FROM, TO, RESET, 10);
        fragment[7] = 1;
        assert!(!PacketHeader::parse(&fragment).unwrap().is_reset, "a later fragment has payload at that offset");
        let mut other = test_packet(FROM, TO, RESET, 10);
        other[0] = 0x60;
        assert_eq!(PacketHeader::parse(&other), None);
    }

    proptest! {
            #[test]
            fn arbitrary_bytes_parse_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
    prop_assert!(Segment::parse(&bytes).is_none_or(|segment| segment.data_bytes <= bytes.len()));
                prop_assert!(PacketHeader::parse(&bytes).is_none_or(|header| header.to.octets() == bytes[16..20]));
            }
        }
}
