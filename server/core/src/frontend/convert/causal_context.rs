//! Causal context tokens: the version vector returned by a read of siblings, which a later write passes back to replace
//! them.
//!
//! ```text
//!   │ 1 │ keyspace (4) │ checksum (8) │ version vector │
//! ```
//!
//! **Invariant.** A context is valid for one key only. The checksum binds it to that key and detects corruption: a
//! context that covers more than was read would delete siblings that no client has seen.

use super::malformed;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use kvorum_api::{KeyspaceId, Refused, VersionVector};
use sha2::{Digest as _, Sha256};

const FORMAT: u8 = 1;

fn checksum(keyspace: KeyspaceId, key: &[u8], seen: &[u8]) -> u64 {
    let length = (key.len() as u64).to_be_bytes();
    let digest = Sha256::new().chain_update(keyspace.0.to_be_bytes()).chain_update(length).chain_update(key);
    digest.chain_update(seen).finalize().as_slice().get_u64()
}

/// Encodes the context of a read of the placement key `key`.
#[must_use]
pub fn encode(keyspace: KeyspaceId, key: &[u8], seen: &VersionVector) -> Bytes {
    let mut encoded = BytesMut::with_capacity(seen.encoded_bytes());
    seen.encode_into(&mut encoded);
    let mut context = BytesMut::with_capacity(1 + 4 + 8 + encoded.len());
    context.put_u8(FORMAT);
    context.put_u32(keyspace.0);
    context.put_u64(checksum(keyspace, key, &encoded));
    context.put(encoded);
    context.freeze()
}

/// The reverse of [`encode`], for a write of `key`.
///
/// # Errors
/// The context is malformed or belongs to another key or keyspace.
pub fn decode(mut context: Bytes, keyspace: KeyspaceId, key: &[u8]) -> Result<VersionVector, Refused> {
    const FIX: &str = "read the key again, and write with the context of that response";
    let refuse = |problem: &str| malformed("context", format!("{problem}: {FIX}"));
    if context.len() < 1 + 4 + 8 || context.get_u8() != FORMAT {
        return Err(refuse("has an unknown format"));
    }
    let context_keyspace = KeyspaceId(context.get_u32());
    if context_keyspace != keyspace {
        return Err(refuse(&format!("belongs to keyspace id {context_keyspace}, but this is keyspace id {keyspace}")));
    }
    if context.get_u64() != checksum(keyspace, key, &context) {
        return Err(refuse("belongs to another key, or is corrupt"));
    }
    match VersionVector::decode_from(&mut context) {
        Some(seen) if context.is_empty() => Ok(seen),
        _ => Err(refuse("has an unknown format")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, NodeId, StartCount};

    #[test]
    fn context_round_trips_and_is_bound_to_its_key() {
        let mut seen = VersionVector::new();
        seen.add_run(Actor { node: NodeId(1), start: StartCount(2) }, 1, 3);
        let context = encode(KeyspaceId(7), b"k", &seen);
        assert_eq!(decode(context.clone(), KeyspaceId(7), b"k").unwrap(), seen);
        assert_eq!(
            decode(encode(KeyspaceId(7), b"", &VersionVector::new()), KeyspaceId(7), b"").unwrap(),
            VersionVector::new()
        );
        let message =
            |context: Bytes, keyspace, key| decode(context, KeyspaceId(keyspace), key).unwrap_err().to_string();
        assert!(message(context.clone(), 8, b"k").contains("belongs to keyspace id 7, but this is keyspace id 8"));
        assert!(message(context.clone(), 7, b"j").contains("belongs to another key"));
        assert!(message("".into(), 7, b"k").contains("read the key again"));
        for at in 5..context.len() {
            let mut changed = context.to_vec();
            changed[at] ^= 1;
            assert!(message(changed.into(), 7, b"k").contains("is corrupt"), "byte {at}");
        }
    }
}
