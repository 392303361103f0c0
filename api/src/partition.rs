//! Partition keys: the part of a key that `--keep-together` hashes.
//!
//! **Invariant.** The rule decides where stored keys are, so it never changes for a delimiter.

use crate::limits::DELIMITER_BYTES_MAX;
use std::fmt;

/// The delimiter that stands for Redis's hash tags.
pub const HASH_TAG: &[u8] = b"{}";

/// What ends the partition key of a key: 1 to [`DELIMITER_BYTES_MAX`] bytes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Delimiter {
    length: u8,
    bytes: [u8; DELIMITER_BYTES_MAX],
}

/// Where a key has its partition key.
pub(crate) struct Partition<'a> {
    /// The bytes that are hashed.
    pub(crate) hashed: &'a [u8],
    /// The start of the key that decides them. Every key with this prefix is in the same partition.
    pub(crate) prefix: &'a [u8],
}

impl Delimiter {
    /// Returns `None` if `delimiter` is empty or too long.
    #[must_use]
    pub fn new(delimiter: &[u8]) -> Option<Self> {
        if !(1..=DELIMITER_BYTES_MAX).contains(&delimiter.len()) {
            return None;
        }
        let mut bytes = [0; DELIMITER_BYTES_MAX];
        bytes[..delimiter.len()].copy_from_slice(delimiter);
        Some(Delimiter { length: delimiter.len() as u8, bytes })
    }

    /// The delimiter as `--keep-together` takes it.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }

    /// Returns `None` for a key without the delimiter or a hash tag, which is hashed whole.
    pub(crate) fn partition_of<'a>(&self, key: &'a [u8]) -> Option<Partition<'a>> {
        if self.as_bytes() == HASH_TAG {
            return hash_tag(key);
        }
        let prefix = prefix_through(key, self.as_bytes())?;
        Some(Partition { hashed: prefix, prefix })
    }
}

impl fmt::Debug for Delimiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.as_bytes().escape_ascii())
    }
}

/// Applies the rule of Redis Cluster: the tag lies between the first `{` and the next `}`, and is not empty.
fn hash_tag(key: &[u8]) -> Option<Partition<'_>> {
    let start = key.iter().position(|byte| *byte == b'{')? + 1;
    let end = start + key[start..].iter().position(|byte| *byte == b'}')?;
    if start == end { None } else { Some(Partition { hashed: &key[start..end], prefix: &key[..=end] }) }
}

fn prefix_through<'a>(key: &'a [u8], delimiter: &[u8]) -> Option<&'a [u8]> {
    let at = key.windows(delimiter.len()).position(|window| window == delimiter)?;
    Some(&key[..at + delimiter.len()])
}

/// `key` up to and including its first `delimiter`, or else all of it. `--keep-together` keeps the keys with one such
/// prefix in one shard.
#[must_use]
pub fn kept_prefix<'a>(key: &'a [u8], delimiter: &[u8]) -> &'a [u8] {
    if delimiter.is_empty() {
        return key;
    }
    prefix_through(key, delimiter).unwrap_or(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_key_ends_at_the_first_delimiter_or_is_the_hash_tag() {
        for (delimiter, key, expected) in [
            ("/", "ann/2026/1", Some(("ann/", "ann/"))),
            ("/", "/ann", Some(("/", "/"))),
            ("/", "ann", None),
            ("::", "a:b:::c", Some(("a:b::", "a:b::"))),
            // These are the examples of the Redis Cluster specification.
            ("{}", "{user1000}.following", Some(("user1000", "{user1000}"))),
            ("{}", "foo{}{bar}", None),
            ("{}", "foo{{bar}}zap", Some(("{bar", "foo{{bar}"))),
            ("{}", "foo{bar}{zap}", Some(("bar", "foo{bar}"))),
            ("{}", "a}b{c", None),
        ] {
            let found = Delimiter::new(delimiter.as_bytes()).unwrap().partition_of(key.as_bytes());
            let expected = expected.map(|(hashed, prefix)| (hashed.as_bytes(), prefix.as_bytes()));
            assert_eq!(found.map(|partition| (partition.hashed, partition.prefix)), expected, "{key}");
        }
    }

    #[test]
    fn delimiter_has_1_to_16_bytes() {
        assert_eq!(Delimiter::new(b""), None);
        assert_eq!(Delimiter::new(&[0; 17]), None);
        assert_eq!(Delimiter::new(&[0; 16]).unwrap().as_bytes(), [0; 16]);
    }
}
