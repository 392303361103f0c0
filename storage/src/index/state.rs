//! The stored state of one index on one replica, and the keyed hash of its terms.
//!
//! ```text
//!   │ 1 │ id u64 │ field │ type │ extractor version u32 │ hash key u128 │ position? │ stage │ counts (3 × 8) │
//!   stage: 1 clearing, 2 building │ next placement key, 3 ready
//! ```
//!
//! The hash is SipHash-2-4. Its key is in this value, so that no one who sees only the keys of index rows can test a
//! guessed term, and no writer can choose terms that collide.

use super::{IndexCounts, IndexSpec, Indexing};
use crate::{message, record, tagged};
use bytes::Bytes;
use kvorum_api::{LogPosition, ShardId};
use std::{hash::Hasher as _, sync::Arc};

const FORMAT: u8 = 1;

/// Everything that determines the index row of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Definition {
    pub(crate) spec: IndexSpec,
    pub(crate) extractor_version: u32,
    hash_key: u128,
}

impl Definition {
    pub(crate) fn hash(&self, term: &[u8]) -> u64 {
        sip_hash(self.hash_key, term)
    }
}

/// Which of the shard's rows an index covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// None, and index rows of an earlier build may be left.
    Clearing,
    /// Those below this placement key.
    Building(Bytes),
    /// All.
    Ready,
}

impl Stage {
    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        match self {
            Stage::Clearing => false,
            Stage::Building(next) => key < &next[..],
            Stage::Ready => true,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IndexState {
    pub(crate) definition: Arc<Definition>,
    /// The applied position when this was written. If the shard is at another, it was changed without this index.
    pub(crate) position: Option<LogPosition>,
    pub(crate) stage: Stage,
    pub(crate) counts: IndexCounts,
}

record!(Definition { spec, extractor_version, hash_key });
tagged!(Stage { 1 => Clearing {}, 2 => Building { 0: next }, 3 => Ready {} });
record!(IndexState { definition, position, stage, counts });
message!(IndexState, FORMAT, "index state");

impl IndexState {
    /// An index that is not built yet, with a hash key of its own.
    pub(crate) fn new(shard: ShardId, spec: &IndexSpec, indexing: &Indexing) -> Self {
        let half = |number: u64| {
            let input = [shard.0, spec.id, number].map(u64::to_be_bytes);
            u128::from(sip_hash(indexing.secret, input.as_flattened()))
        };
        let hash_key = (half(0) << 64) | half(1);
        let definition = Definition { spec: spec.clone(), extractor_version: indexing.extractor_version, hash_key };
        IndexState {
            definition: Arc::new(definition),
            position: None,
            stage: Stage::Clearing,
            counts: IndexCounts::default(),
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.definition.spec.id
    }

    /// Has the index built again from the start.
    pub(crate) fn restart(&mut self) {
        self.stage = Stage::Clearing;
        self.counts = IndexCounts::default();
    }
}

#[expect(deprecated, reason = "its replacement takes no key, and may change its algorithm")]
fn sip_hash(key: u128, bytes: &[u8]) -> u64 {
    let mut hasher = std::hash::SipHasher::new_with_keys(key as u64, (key >> 64) as u64);
    hasher.write(bytes);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{golden::golden, mutate::raw_and_mutated};

    fn state(stage: Stage) -> IndexState {
        let spec = IndexSpec { id: 2, field: "email".to_owned(), kind: "text".to_owned() };
        IndexState {
            definition: Arc::new(Definition { spec, extractor_version: 3, hash_key: 4 }),
            position: Some(LogPosition { term: 5, index: 6 }),
            stage,
            counts: IndexCounts { rows: 9, indexed: 8, other_type: 1 },
        }
    }

    #[test]
    fn format_1_golden_bytes() {
        for (stage, words) in [(Stage::Clearing, "1"), (Stage::Building("k".into()), "2 text:k"), (Stage::Ready, "3")] {
            let head = "1 u64:2 text:email text:text u32:3 u128:4 1 u64:5 u64:6";
            let bytes = golden(&format!("{head} {words} u64:9 u64:8 u64:1"));
            assert_eq!(state(stage.clone()).encode(), bytes);
            assert_eq!(IndexState::decode(bytes), Ok(state(stage)));
        }
    }

    /// The test vector of SipHash-2-4: the key and the input count up from 0.
    #[test]
    fn hash_is_sip_hash_2_4() {
        let input: Vec<u8> = (0..15).collect();
        assert_eq!(sip_hash(0x0f0e_0d0c_0b0a_0908_0706_0504_0302_0100, &input), 0xa129_ca61_49be_45e5);
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = state(Stage::Building("k".into())).encode();
        bolero::check!().with_iterations(2_000).with_max_len(120).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&valid, input) {
                if let Ok(read) = IndexState::decode(bytes.clone()) {
                    assert_eq!(read.encode(), bytes);
                }
            }
        });
    }
}
