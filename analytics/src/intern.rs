//! Interning: maps repeated values to small dense ids.
//!
//! The hash table uses open addressing over a power-of-two number of slots and is at most half full. Ids are assigned
//! in order of first occurrence, so the same rows always give the same ids.
//!
//! **Invariant.** Two keys have the same id if and only if they are equal. Ids are 0, 1, 2, … without gaps.

use xxhash_rust::xxh3::xxh3_64;

const EMPTY: u32 = u32::MAX;

/// Mixes the bits of a word so that every input bit moves every output bit (the finalizer of SplitMix64).
#[must_use]
#[inline]
pub fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    word ^ (word >> 31)
}

/// The hash of a text.
#[must_use]
pub fn text_hash(text: &str) -> u64 {
    xxh3_64(text.as_bytes())
}

/// Hash table of ids. The interner stores the keys.
#[derive(Debug)]
struct Slots(Vec<u32>);

impl Default for Slots {
    fn default() -> Self {
        Slots(vec![EMPTY; 64])
    }
}

impl Slots {
    /// The id of a key, or the free slot where it would be inserted.
    #[inline(always)]
    fn find(&self, hash: u64, is_key: impl Fn(u32) -> bool) -> Result<u32, usize> {
        let mask = self.0.len() - 1;
        let mut slot = hash as usize & mask;
        loop {
            match self.0[slot] {
                EMPTY => return Err(slot),
                id if is_key(id) => return Ok(id),
                _ => slot = (slot + 1) & mask,
            }
        }
    }

    /// Puts the next id into a free slot. `hash_of` returns the hash of an id's key, including the new one's.
    fn insert(&mut self, slot: usize, id: u32, hash_of: impl Fn(u32) -> u64) {
        self.0[slot] = id;
        let count = id as usize + 1;
        if count * 2 > self.0.len() {
            let slots = self.0.len() * 2;
            self.0.clear();
            self.0.resize(slots, EMPTY);
            for id in 0..=id {
                let free = self.find(hash_of(id), |_| false).expect_err("the table has a free slot");
                self.0[free] = id;
            }
        }
    }
}

/// Interns pairs of words.
#[derive(Debug, Default)]
pub struct WordInterner {
    slots: Slots,
    keys: Vec<(u64, u64)>,
}

impl WordInterner {
    /// The number of distinct keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether no key has been interned.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// All keys, indexed by id.
    #[must_use]
    pub fn keys(&self) -> &[(u64, u64)] {
        &self.keys
    }

    /// Returns the id of a pair, assigning the next one if it is new.
    #[inline]
    pub fn intern(&mut self, left: u64, right: u64) -> u32 {
        let found = self.slots.find(hash(left, right), |id| self.keys[id as usize] == (left, right));
        found.unwrap_or_else(|slot| self.insert(slot, (left, right)))
    }

    fn insert(&mut self, slot: usize, key: (u64, u64)) -> u32 {
        let id = u32::try_from(self.keys.len()).expect("fewer distinct keys than rows of a query");
        self.keys.push(key);
        self.slots.insert(slot, id, |id| {
            let (left, right) = self.keys[id as usize];
            hash(left, right)
        });
        id
    }
}

#[inline]
fn hash(left: u64, right: u64) -> u64 {
    mix(left ^ right.wrapping_mul(0x9E37_79B9_7F4A_7C15))
}

/// A list of strings stored in one contiguous buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Texts {
    text: String,
    ends: Vec<usize>,
}

impl Texts {
    /// Appends a string.
    pub fn push(&mut self, text: &str) {
        self.text.push_str(text);
        self.ends.push(self.text.len());
    }

    /// The number of strings.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether the list is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The string at `index`.
    #[must_use]
    pub fn get(&self, index: usize) -> &str {
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        &self.text[start..self.ends[index]]
    }

    /// Every text, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &str> + ExactSizeIterator {
        (0..self.len()).map(|index| self.get(index))
    }

    /// Releases unused capacity.
    pub fn shrink(&mut self) {
        self.text.shrink_to_fit();
        self.ends.shrink_to_fit();
    }

    /// Memory used, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.text.len() + self.ends.len() * size_of::<usize>()
    }
}

/// Interns strings.
#[derive(Debug, Default)]
pub struct TextInterner {
    slots: Slots,
    texts: Texts,
}

impl TextInterner {
    /// The interned strings, indexed by id.
    #[must_use]
    pub fn texts(&self) -> &Texts {
        &self.texts
    }

    /// The id of a string, if it has been interned.
    #[must_use]
    pub fn find(&self, text: &str) -> Option<u32> {
        self.slots.find(text_hash(text), |id| self.texts.get(id as usize) == text).ok()
    }

    /// Returns the id of a string, assigning the next one if it is new.
    pub fn intern(&mut self, text: &str) -> u32 {
        let found = self.slots.find(text_hash(text), |id| self.texts.get(id as usize) == text);
        found.unwrap_or_else(|slot| {
            let id = u32::try_from(self.texts.len()).expect("fewer distinct texts than rows of a query");
            self.texts.push(text);
            self.slots.insert(slot, id, |id| text_hash(self.texts.get(id as usize)));
            id
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn ids_are_assigned_in_order_of_first_occurrence(words in proptest::collection::vec(0_u64..300, 0..2_000)) {
            let mut pairs = WordInterner::default();
            let mut texts = TextInterner::default();
            let mut known = BTreeMap::new();
            for word in words {
                let next = known.len() as u32;
                let id = *known.entry(word).or_insert(next);
                prop_assert_eq!(pairs.intern(word / 7, word % 7), id);
                prop_assert_eq!(texts.intern(&word.to_string()), id);
                prop_assert_eq!(texts.texts().get(id as usize), word.to_string());
                prop_assert_eq!(texts.find(&word.to_string()), Some(id));
            }
            prop_assert_eq!(pairs.len(), known.len());
            prop_assert_eq!(texts.texts().len(), known.len());
            prop_assert_eq!(texts.find("never seen"), None);
        }
    }
}
