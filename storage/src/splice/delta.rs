//! Delta encoding: states a byte string as new bytes and ranges of a base.
//!
//! Only [`expand`] is part of the format. Any choice of pieces that gives the target is valid.

use bytes::Bytes;

/// The shortest range that is copied. A piece takes 12 bytes besides its literal.
const BLOCK_BYTES: usize = 16;

/// New bytes, and then a range of the base.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    pub literal: Bytes,
    pub start: u32,
    pub length: u32,
}

/// The pieces of `target`, in linear time. `base` has less than 4 GiB.
///
/// A hash table holds the aligned blocks of the base. A window slides over the target, and where it equals a block,
/// the match is extended both ways. If elements resemble each other, that may be the wrong one. The match then ends at
/// the byte that tells them apart, so the search continues with the first window that includes this byte.
pub fn diff(base: &[u8], target: &[u8]) -> Vec<Piece> {
    let (blocks, _) = base.as_chunks::<BLOCK_BYTES>();
    let bits = (blocks.len() + 1).ilog2() + 2;
    let mut table = vec![0u32; 1 << bits];
    // Of equal blocks the first stays, since a run of equal elements is longest from there.
    for (index, block) in blocks.iter().enumerate().rev() {
        table[slot(block, bits)] = index as u32;
    }
    let mut pieces = Vec::new();
    let mut covered = 0;
    let mut at = 0;
    while let Some(window) = target[at..].first_chunk::<BLOCK_BYTES>() {
        let index = table[slot(window, bits)] as usize;
        if blocks.get(index) == Some(window) {
            let found = index * BLOCK_BYTES;
            let end = at + common_prefix(&base[found..], &target[at..]);
            let mut from = at.max(covered);
            let mut start = found + from - at;
            while from > covered && start > 0 && target[from - 1] == base[start - 1] {
                from -= 1;
                start -= 1;
            }
            if end - from >= BLOCK_BYTES {
                let literal = Bytes::copy_from_slice(&target[covered..from]);
                pieces.push(Piece { literal, start: start as u32, length: (end - from) as u32 });
                covered = end;
                at = end - BLOCK_BYTES;
            }
        }
        at += 1;
    }
    if covered < target.len() {
        pieces.push(Piece { literal: Bytes::copy_from_slice(&target[covered..]), start: 0, length: 0 });
    }
    pieces
}

/// The size of what [`expand`] returns.
pub fn expanded_bytes(pieces: &[Piece]) -> usize {
    pieces.iter().map(|piece| piece.literal.len() + piece.length as usize).sum()
}

/// `None` if a range is outside the base. The caller bounds [`expanded_bytes`] first.
pub fn expand(base: &[u8], pieces: &[Piece]) -> Option<Vec<u8>> {
    let mut target = Vec::with_capacity(expanded_bytes(pieces));
    for piece in pieces {
        target.extend_from_slice(&piece.literal);
        target.extend_from_slice(base.get(piece.start as usize..)?.get(..piece.length as usize)?);
    }
    Some(target)
}

/// Multiplicative hashing.
fn slot(block: &[u8; BLOCK_BYTES], bits: u32) -> usize {
    (u128::from_le_bytes(*block).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835) >> (128 - bits)) as usize
}

fn common_prefix(left: &[u8], right: &[u8]) -> usize {
    let blocks = left.as_chunks::<BLOCK_BYTES>().0.iter().zip(right.as_chunks::<BLOCK_BYTES>().0);
    let whole = blocks.take_while(|(a, b)| a == b).count() * BLOCK_BYTES;
    whole + left[whole..].iter().zip(&right[whole..]).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn push_and_pop_cost_one_element_even_among_similar_ones() {
        for width in [8, 29, 100, 125] {
            for step in [0, 1, 7_919, 0x0012_3456_789a_bcdf_u64] {
                let list = |first: u64| {
                    let elements: Vec<_> = (first..first + 140).map(|it| format!("{:0width$}", it * step)).collect();
                    format!("{elements:?}").into_bytes()
                };
                for (base, target) in [(list(5), list(6)), (list(6), list(5))] {
                    let pieces = diff(&base, &target);
                    let bytes: usize = pieces.iter().map(|piece| 12 + piece.literal.len()).sum();
                    assert!(bytes <= width + 250, "{bytes} bytes at width {width} and step {step}");
                    assert_eq!(expand(&base, &pieces), Some(target));
                }
            }
        }
    }

    #[test]
    fn fuzz_pieces_expand_to_their_target() {
        bolero::check!().with_iterations(2_000).with_max_len(80).for_each(|input: &[u8]| {
            // Runs of few letters give many partial matches.
            let runs: Vec<u8> = input.iter().flat_map(|byte| vec![byte % 3; usize::from(byte / 8)]).collect();
            let (base, target) = runs.split_at(runs.len() / 2);
            assert_eq!(expand(base, &diff(base, target)).as_deref(), Some(target));
        });
    }
}
