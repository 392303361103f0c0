//! What a `ClientHello` shows of a node that expects a member of its cluster at this address.
//!
//! A node that has lost its disk may have lost the cluster key with it, and then no handshake succeeds. The protocols
//! that the other end offers by ALPN are all that it can learn. They prove nothing about the sender.

use super::Protocol;
use rustls::server::ClientHello;
use std::{net::IpAddr, time::Duration};
use tokio::time::Instant;

/// For this long, a dial is not replaced by a weaker one. Its sender repeats it sooner.
const REMEMBERED_FOR: Duration = Duration::from_secs(5);

/// Why another node has dialled this address, from the weakest evidence to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DialKind {
    /// It sends messages to a member.
    Lane,
    /// Its copy of the cluster map has a lost member here.
    Claim,
    /// The majority of its metadata group has just confirmed that.
    ConfirmedClaim,
}

impl DialKind {
    /// The protocol that announces it. A claim also offers gRPC, which is the one that the server selects.
    pub(super) fn alpn(self) -> &'static [u8] {
        match self {
            DialKind::Lane => Protocol::Lane.alpn(),
            DialKind::Claim => b"kvorum-claim",
            DialKind::ConfirmedClaim => b"kvorum-confirmed-claim",
        }
    }

    pub(super) fn of(hello: &ClientHello<'_>) -> Option<Self> {
        let is_offered = |kind: &DialKind| hello.alpn().into_iter().flatten().any(|protocol| protocol == kind.alpn());
        [DialKind::ConfirmedClaim, DialKind::Claim, DialKind::Lane].into_iter().find(is_offered)
    }
}

/// One connection of such a node.
#[derive(Clone, Copy, Debug)]
pub struct Dial {
    pub kind: DialKind,
    pub from: IpAddr,
    pub at: Instant,
}

impl Dial {
    pub(super) fn replaces(&self, earlier: &Dial) -> bool {
        self.kind >= earlier.kind || self.at.duration_since(earlier.at) > REMEMBERED_FOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_names_golden_bytes() {
        assert_eq!(DialKind::Claim.alpn(), b"kvorum-claim");
        assert_eq!(DialKind::ConfirmedClaim.alpn(), b"kvorum-confirmed-claim");
    }
}
