//! Address allocation: each run uses a pair of /24 subnets, one with faults and one for monitoring.
//!
//! Node n has host number n in both, and the clients have 254. The pairs come from 198.18.0.0/15, which RFC 2544
//! reserves for network tests.
//!
//! **Invariant.** An address belongs to exactly one end and one subnet.

use crate::real::network::End;
use std::net::Ipv4Addr;

/// Number of subnet pairs.
pub const COUNT: u16 = 256;

/// Prefix length of a subnet.
pub const PREFIX: u8 = 24;

/// Host number of the clients.
const CLIENTS: u8 = 254;

/// Which of the two subnets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plane {
    /// Carries node and client traffic, subject to faults.
    Faulty,
    /// Carries monitoring traffic, without faults.
    Monitoring,
}

/// A pair of subnets, by its number below [`COUNT`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subnets(pub u16);

impl Subnets {
    fn base(self, plane: Plane) -> [u8; 3] {
        let number = self.0 * 2 + u16::from(plane == Plane::Monitoring);
        [198, 18 + (number >> 8) as u8, number as u8]
    }

    pub fn address(self, plane: Plane, end: End) -> Ipv4Addr {
        let [first, second, third] = self.base(plane);
        let last = match end {
            End::Clients => CLIENTS,
            End::Node(node) => u8::try_from(node).expect("a run has a handful of nodes"),
        };
        Ipv4Addr::new(first, second, third, last)
    }

    /// The subnet and end of an address, if it belongs to this pair.
    pub fn end(self, address: Ipv4Addr) -> Option<(Plane, End)> {
        let [first, second, third, last] = address.octets();
        let planes = [Plane::Faulty, Plane::Monitoring];
        let plane = planes.into_iter().find(|plane| self.base(*plane) == [first, second, third])?;
        match last {
            0 | 255 => None,
            CLIENTS => Some((plane, End::Clients)),
            node => Some((plane, End::Node(u64::from(node)))),
        }
    }

    /// Whether no route in the output of `ip route` overlaps this pair.
    pub fn is_free(self, routes: &str) -> bool {
        let ours = u32::from(self.address(Plane::Faulty, End::Node(1))) >> 9;
        let taken = routes.split_whitespace().filter_map(network);
        // Ignore the default route.
        taken.filter(|(_, bits)| *bits > 0).all(|(address, bits)| {
            let shared = bits.min(23);
            u32::from(address) >> (32 - shared) != (ours << 9) >> (32 - shared)
        })
    }
}

/// Parses `10.1.0.0/16` or `10.1.2.3`.
fn network(word: &str) -> Option<(Ipv4Addr, u32)> {
    let (address, bits) = word.split_once('/').unwrap_or((word, "32"));
    let bits = bits.parse().ok().filter(|bits| *bits <= 32)?;
    Some((address.parse().ok()?, bits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_maps_back_to_its_end() {
        for number in [0, 3, 127, 128, COUNT - 1] {
            let subnets = Subnets(number);
            for plane in [Plane::Faulty, Plane::Monitoring] {
                for end in [End::Clients, End::Node(1), End::Node(5)] {
                    assert_eq!(subnets.end(subnets.address(plane, end)), Some((plane, end)));
                }
            }
        }
        assert_eq!(Subnets(COUNT - 1).address(Plane::Monitoring, End::Node(3)), Ipv4Addr::new(198, 19, 255, 3));
        assert_eq!(Subnets(3).end(Ipv4Addr::new(198, 18, 6, 255)), None, "the broadcast address");
        assert_eq!(Subnets(3).end(Ipv4Addr::new(198, 18, 8, 1)), None);
    }

    #[test]
    fn routed_subnets_are_not_free() {
        let routes = "default via 192.0.2.1 dev eth0\n0.0.0.0/1 via 10.8.0.1 dev tun0\n198.18.6.0/24 dev x scope link\n\
                      local 198.18.9.4 dev y\n";
        let free = |number| Subnets(number).is_free(routes);
        assert_eq!([free(2), free(3), free(4), free(5)], [true, false, false, true]);
        assert!(!Subnets(3).is_free("198.18.0.0/15 dev z"));
        assert!(Subnets(3).is_free("default via 192.0.2.1\n10.0.0.0/8 dev z"));
    }
}
