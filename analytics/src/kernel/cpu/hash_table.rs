//! The hash table of the CPU's hash aggregation: numbers 64-bit words, a batch at a time.
//!
//! It probes linearly over slots of four bytes, and keeps the words in an array of their own. A batch takes two loops.
//! The first reads each word's home slot. It has no branch that depends on the data, so its cache misses overlap. The
//! second compares the words, and probes on for the few that are new or have collided.
//!
//! **Invariant.** Words are numbered 1, 2, … in order of first occurrence. At most half of the slots are used.

/// A table that fits into the processor's cache has more slots for each word, so that fewer collide.
const CACHED_SLOTS_PER_WORD: usize = 8;
const CACHED_SLOTS_MAX: usize = 1 << 17;

#[derive(Debug, Default)]
pub struct HashTable {
    /// Numbers of words; 0 = free. The length is a power of two.
    slots: Vec<u32>,
    words: Vec<u64>,
}

impl HashTable {
    /// The number of distinct words.
    pub fn count(&self) -> usize {
        self.words.len()
    }

    /// The word of a number; `None` for 0.
    #[inline]
    pub fn word(&self, number: u32) -> Option<u64> {
        self.words.get((number as usize).wrapping_sub(1)).copied()
    }

    /// Writes the number of each word that `mask` selects with 0xFF, and 0 for the others.
    pub fn number(&mut self, words: &[u64], mask: &[u8], out: &mut [u32]) {
        if mask.iter().fold(0xFF, |all, mask| all & mask) != 0 {
            return self.number_all(words, out);
        }
        let mut rows = vec![0; mask.len()];
        let mut count = 0;
        for (row, mask) in mask.iter().enumerate() {
            rows[count] = row;
            count += usize::from(*mask != 0);
        }
        let selected: Vec<u64> = rows[..count].iter().map(|row| words[*row]).collect();
        let mut numbers = vec![0; count];
        self.number_all(&selected, &mut numbers);
        out.fill(0);
        for (row, number) in rows.into_iter().zip(numbers) {
            out[row] = number;
        }
    }

    fn number_all(&mut self, words: &[u64], out: &mut [u32]) {
        self.reserve(words.len());
        for (number, word) in out.iter_mut().zip(words) {
            *number = self.slots[home(*word, self.slots.len())];
        }
        for (number, word) in out.iter_mut().zip(words) {
            if self.word(*number) != Some(*word) {
                *number = self.find_or_insert(*word);
            }
        }
    }

    #[inline]
    fn find_or_insert(&mut self, word: u64) -> u32 {
        let mut slot = home(word, self.slots.len());
        while let Some(found) = self.word(self.slots[slot]) {
            if found == word {
                return self.slots[slot];
            }
            slot = (slot + 1) & (self.slots.len() - 1);
        }
        self.words.push(word);
        self.slots[slot] = u32::try_from(self.words.len()).expect("groups_max is below 2^32");
        self.slots[slot]
    }

    /// Makes room for `more` new words.
    fn reserve(&mut self, more: usize) {
        let cached = (self.words.len() * CACHED_SLOTS_PER_WORD).min(CACHED_SLOTS_MAX);
        let slots = cached.max(2 * (self.words.len() + more)).next_power_of_two();
        if slots <= self.slots.len() {
            return;
        }
        self.slots = vec![0; slots];
        for (number, word) in (1..).zip(&self.words) {
            let mut slot = home(*word, slots);
            while self.slots[slot] != 0 {
                slot = (slot + 1) & (slots - 1);
            }
            self.slots[slot] = number;
        }
    }
}

/// The first slot to probe. With one multiplication alone, ids of some strides would form long runs.
#[inline(always)]
fn home(word: u64, slots: usize) -> usize {
    let product = u128::from(word).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let folded = (product >> 64) as u64 ^ product as u64;
    (folded.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as usize & slots.wrapping_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::intern::{WordInterner, mix};

    #[test]
    fn selected_words_are_numbered_in_order_of_first_occurrence() {
        for distinct in [1, 300, 1_000_000] {
            let mut table = HashTable::default();
            let mut expected = WordInterner::default();
            for batch in 0..90 {
                let rows = 0..batch * 50;
                let words: Vec<u64> = rows.clone().map(|row| mix((batch << 32) + row) % distinct).collect();
                // No rows, half of them, or all.
                let mask: Vec<u8> = rows.map(|row| if mix(row) % 2 < batch % 3 { 0xFF } else { 0 }).collect();
                let mut numbers = vec![7; words.len()];
                table.number(&words, &mask, &mut numbers);
                for ((word, mask), number) in words.into_iter().zip(mask).zip(numbers) {
                    assert_eq!(number, if mask == 0 { 0 } else { expected.intern(word, 0) + 1 });
                    assert_eq!(table.word(number), (mask != 0).then_some(word));
                }
            }
            assert_eq!(table.count(), expected.len());
        }
    }

    #[test]
    fn ids_of_any_stride_form_short_runs() {
        let powers = (0..51).map(|bits| 1_u64 << bits);
        for stride in powers.chain([1_000, 832_040, 86_400_000_000, (1 << 32) + 1]) {
            let words: Vec<u64> = (0..8_192).map(|id| id * stride).collect();
            let mut table = HashTable::default();
            table.number_all(&words, &mut vec![0; words.len()]);
            let longest = table.slots.split(|number| *number == 0).map(<[u32]>::len).max().unwrap();
            assert!(longest < 100, "a run of {longest} slots for the stride {stride}");
        }
    }
}
