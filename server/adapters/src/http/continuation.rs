//! The continuation of a paged scan, which holds all that the next page needs.
//!
//! ```text
//!   of the present   checksum, 4 bytes │ last key
//!   at a moment      checksum, 4 bytes │ held until, 8 bytes │ snapshot id │ space │ last key
//! ```
//!
//! **Invariant.** The checksum ties it to its scan, because in another it would silently skip keys. The two forms have
//! different checksums, so a node that knows only the first refuses the second instead of reading the present.

use super::token;
use bytes::Bytes;
use kvorum_api::SnapshotId;
use kvorum_server_core::frontend::ScanRequest;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Continuation {
    pub after: Bytes,
    pub snapshot: Option<SnapshotId>,
    /// Until when an earlier page has kept the snapshot, in Unix milliseconds.
    pub held_until_ms: u64,
}

fn checksum(scan: &ScanRequest, rest: &[u8], has_snapshot: bool) -> [u8; 4] {
    // Nodes of every release must agree on this text.
    let fields = (Some(&scan.header.keyspace), &scan.range.start[..], &scan.range.end[..], scan.reverse, rest);
    let sum = crc32fast::hash(format!("{fields:?}").as_bytes());
    u32::to_be_bytes(if has_snapshot { !sum } else { sum })
}

impl Continuation {
    pub fn encode(&self, scan: &ScanRequest) -> String {
        let mut rest = Vec::new();
        if let Some(snapshot) = &self.snapshot {
            rest.extend(self.held_until_ms.to_be_bytes());
            rest.extend(format!("{snapshot} ").bytes());
        }
        rest.extend_from_slice(&self.after);
        token::encode(&[&checksum(scan, &rest, self.snapshot.is_some())[..], &rest[..]].concat())
    }

    /// `None` if it is damaged or of another scan.
    pub fn decode(bytes: &Bytes, scan: &ScanRequest) -> Option<Self> {
        let (sum, rest) = bytes.split_first_chunk::<4>()?;
        if *sum == checksum(scan, rest, false) {
            return Some(Continuation { after: bytes.slice_ref(rest), snapshot: None, held_until_ms: 0 });
        }
        if *sum != checksum(scan, rest, true) {
            return None;
        }
        let (held_until_ms, rest) = rest.split_first_chunk::<8>()?;
        let space = rest.iter().position(|byte| *byte == b' ')?;
        Some(Continuation {
            after: bytes.slice_ref(&rest[space + 1..]),
            snapshot: Some(str::from_utf8(&rest[..space]).ok()?.parse().ok()?),
            held_until_ms: u64::from_be_bytes(*held_until_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{ClusterId, KeyspaceId, Stamp};

    #[test]
    fn fuzz_continuations_round_trip_only_in_their_own_scan() {
        bolero::check!().with_iterations(500).with_max_len(32).for_each(|input: &[u8]| {
            let scan = ScanRequest::default();
            let reversed = ScanRequest { reverse: true, ..ScanRequest::default() };
            let id = SnapshotId::new(ClusterId([1; 16]), Stamp(7), None, vec![KeyspaceId(1)]);
            let after = Bytes::copy_from_slice(input);
            drop(Continuation::decode(&after, &scan));
            for (snapshot, held_until_ms) in [(None, 0), (Some(id.clone()), 0x20)] {
                let continuation = Continuation { after: after.clone(), snapshot, held_until_ms };
                let bytes = token::decode(&continuation.encode(&scan)).unwrap();
                assert_eq!(Continuation::decode(&bytes, &reversed), None);
                assert_eq!(Continuation::decode(&bytes, &scan), Some(continuation));
            }
        });
    }
}
