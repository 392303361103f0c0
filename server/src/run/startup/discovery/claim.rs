//! A claim: a node's statement that its cluster has a lost member at the address which it has dialled.
//!
//! It travels as the header `kv-claim` of a probe, whose fields are separated by spaces:
//!
//! ```text
//!   1 │ cluster id │ the lost member's id │ the sender's id │ confirmed: 0 or 1 │ peer addresses, joined by commas
//! ```

use kvorum_api::{ClusterId, NodeId};
use kvorum_server_core::tls::DialKind;

pub(super) const HEADER: &str = "kv-claim";

const FORMAT: &str = "1";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub cluster: ClusterId,
    /// The member that had the address.
    pub member: NodeId,
    pub sender: NodeId,
    /// Whether the majority of the metadata group has just confirmed the sender's map.
    pub is_confirmed: bool,
    /// The peer addresses through which the cluster can be joined.
    pub peers: Vec<String>,
}

impl Claim {
    pub(super) fn encode(&self) -> String {
        let Claim { cluster, member, sender, is_confirmed, peers } = self;
        format!("{FORMAT} {cluster} {member} {sender} {} {}", u8::from(*is_confirmed), peers.join(","))
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.split(' ').collect();
        let [FORMAT, cluster, member, sender, confirmed @ ("0" | "1"), peers] = fields[..] else { return None };
        Some(Claim {
            cluster: ClusterId(u128::from_str_radix(cluster, 16).ok()?.to_be_bytes()),
            member: NodeId(member.parse().ok()?),
            sender: NodeId(sender.parse().ok()?),
            is_confirmed: confirmed == "1",
            peers: peers.split(',').map(str::to_owned).collect(),
        })
    }

    pub(super) fn dial_kind(&self) -> DialKind {
        if self.is_confirmed { DialKind::ConfirmedClaim } else { DialKind::Claim }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_golden_bytes() {
        let peers = vec!["b:7201".to_owned(), "[::1]:7202".to_owned()];
        let claim =
            Claim { cluster: ClusterId([10; 16]), member: NodeId(1), sender: NodeId(2), is_confirmed: true, peers };
        let text = "1 0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a 1 2 1 b:7201,[::1]:7202";
        assert_eq!(claim.encode(), text);
        assert_eq!(Claim::decode(text), Some(claim));
        assert_eq!(Claim::decode(&text.replacen('1', "2", 1)), None);
    }
}
