//! A deterministic byte mutator for fuzz tests.
//!
//! ```text
//!   script, four bytes per mutation:   offset u16 │ kind u8 │ value u8
//! ```
//!
//! Random bytes rarely get past a record's first field. Fuzz targets therefore use their input twice: as the bytes to
//! decode, and as a script that mutates a valid record.
//!
//! **Invariant.** A script always produces the same mutation, so an input that once broke a decoder can be kept as a
//! regression test.

use bytes::Bytes;

/// Applies the mutation script to a valid record.
#[must_use]
pub fn mutate(valid: &[u8], script: &[u8]) -> Vec<u8> {
    let mut bytes = valid.to_vec();
    for op in script.as_chunks::<4>().0 {
        let offset = usize::from(u16::from_be_bytes([op[0], op[1]]));
        let value = op[3];
        if op[2] % 8 == 7 {
            bytes.insert(offset % (bytes.len() + 1), value);
            continue;
        }
        if bytes.is_empty() {
            break;
        }
        let at = offset % bytes.len();
        match op[2] % 8 {
            0..=2 => bytes[at] ^= 1 << (value % 8),
            3 => bytes[at] = value,
            // Nudge counts and lengths slightly up or down.
            4 => bytes[at] = bytes[at].wrapping_add(value % 5).wrapping_sub(2),
            5 => drop(bytes.remove(at)),
            _ => bytes.truncate(at),
        }
    }
    bytes
}

/// The raw input, and the valid record mutated by it.
#[must_use]
pub fn raw_and_mutated(valid: &[u8], input: &[u8]) -> [Bytes; 2] {
    [Bytes::copy_from_slice(input), mutate(valid, input).into()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_selects_mutation_and_offset() {
        assert_eq!(mutate(b"abcd", &[]), b"abcd");
        assert_eq!(mutate(b"abcd", &[0, 1, 0, 0]), b"accd", "a bit");
        assert_eq!(mutate(b"abcd", &[0, 5, 3, b'x']), b"axcd", "offsets wrap");
        assert_eq!(mutate(b"abcd", &[0, 0, 4, 3]), b"bbcd", "one more");
        assert_eq!(mutate(b"abcd", &[0, 0, 5, 0, 0, 2, 6, 0]), b"bc", "one after the other");
        assert_eq!(mutate(b"", &[0, 9, 7, b'x', 0, 0, 5, 0, 0, 0, 5, 0]), b"", "nothing is left to mutate");
        assert_eq!(mutate(b"abcd", &[0, 4, 7, b'x', 1]), b"abcdx", "an incomplete mutation is ignored");
    }
}
