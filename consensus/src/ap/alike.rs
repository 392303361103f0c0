//! Alike: whether replicas have the same under several keys, asked and said at once.
//!
//! ```text
//!   alike      │ 1 │ epoch 8 │ keys and imprints, as in `versions`; the imprint of nothing is 0 │
//!   answer     │ 1 │ word │ the places of those that differ, as in `versions` │
//! ```
//!
//! **Invariant.** Decoding never panics and never allocates more than the input announces with bytes of its own.
//!
//! **Deliberately absent.** What another replica has instead: that is asked key by key.

use super::{
    message::{Word, decode_places, decode_versions, encode_places, encode_versions},
    replica::LeaderlessReplica,
};
use crate::cp::codec::{DecodeError, Reader, begin};
use bytes::{BufMut, Bytes};
use kvorum_api::Version;
use kvorum_storage::{Entry, EntryDigest};

/// Have you got the same under these keys?
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AskAlike {
    /// The asker's epoch: who is behind it waits for its map before it answers.
    pub(super) epoch: u64,
    /// Placement keys, and what the asker has there.
    pub(super) has: Vec<(Bytes, EntryDigest)>,
}

/// Where a replica has something else.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Differing {
    pub(super) word: Word,
    /// Places in the list of the question.
    pub(super) places: Vec<usize>,
}

/// What tells an entry from every other one, and from none.
pub(super) fn imprint_of(entry: Option<&Entry>) -> EntryDigest {
    entry.map_or(EntryDigest { version: Version::default(), context_hash: 0 }, Entry::digest)
}

impl AskAlike {
    pub(super) fn encode(&self) -> Bytes {
        let versions = encode_versions(&self.has);
        let mut out = begin(8 + versions.len());
        out.put_u64(self.epoch);
        out.put_slice(&versions);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "a question for several keys")?;
        Ok(AskAlike { epoch: reader.u64()?, has: decode_versions(reader.rest())? })
    }
}

impl Differing {
    pub(super) fn encode(&self) -> Bytes {
        let places = encode_places(&self.places);
        let mut out = begin(Word::BYTES + places.len());
        self.word.put_into(&mut out);
        out.put_slice(&places);
        out.freeze()
    }

    /// Of an answer to a question for so many keys.
    pub(super) fn decode(bytes: Bytes, asked: usize) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "where a replica differs")?;
        let word = Word::read(&mut reader)?;
        Ok(Differing { word, places: decode_places(reader.rest(), asked)? })
    }
}

impl LeaderlessReplica {
    /// Says under which keys this copy has something else.
    pub(super) async fn answer_alike(&self, payload: Bytes) -> Result<Bytes, String> {
        let AskAlike { epoch, has } = AskAlike::decode(payload).map_err(|error| error.to_string())?;
        if !self.is_ready() {
            return Err(format!("replica {} is still being made", self.id()));
        }
        let (keys, theirs): (Vec<Bytes>, Vec<EntryDigest>) = has.into_iter().unzip();
        let entries = self.look_up_all(keys).await.map_err(|error| error.to_string())?;
        let pairs = entries.iter().zip(theirs).enumerate();
        let differing = pairs.filter(|(_, (entry, theirs))| imprint_of(entry.as_ref()) != *theirs);
        let places = differing.map(|(place, _)| place).collect();
        Ok(Differing { word: self.word(epoch).await, places }.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Stamp;

    #[test]
    fn what_is_said_is_heard_and_stays_what_it_was() {
        let imprint = EntryDigest { version: Version { stamp: Stamp(7), ..Version::default() }, context_hash: 0 };
        let asked = AskAlike { epoch: 5, has: vec![("k".into(), imprint)] };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1,  0, 0, 0, 0, 0, 0, 0, 5,  1,  0, 0, 0, 1,  0, 0, 0, 1, b'k',
            0, 0, 0, 0, 0, 0, 0, 7,  0, 0, 0, 0, 0, 0, 0, 0,  0, 0, 0, 0, 0, 0, 0, 0,
        ];
        assert_eq!(asked.encode(), fixture);
        assert_eq!(AskAlike::decode(asked.encode()), Ok(asked));
        let told = Differing { word: Word { epoch: 5, has_turned: true }, places: vec![2] };
        let fixture: &[u8] = &[1, 0, 0, 0, 0, 0, 0, 0, 5, 1, 1, 0, 0, 0, 1, 0, 0, 0, 2];
        assert_eq!(told.encode(), fixture);
        assert_eq!(Differing::decode(told.encode(), 3), Ok(told.clone()));
        assert!(Differing::decode(told.encode(), 2).is_err(), "a place beyond the list");
    }

    #[test]
    fn fuzz_any_bytes_are_refused_or_read_as_what_they_say() {
        bolero::check!().with_iterations(2_000).with_max_len(120).for_each(|input: &[u8]| {
            let bytes = Bytes::copy_from_slice(input);
            if let Ok(asked) = AskAlike::decode(bytes.clone()) {
                assert_eq!(AskAlike::decode(asked.encode()), Ok(asked));
            }
            if let Ok(told) = Differing::decode(bytes, 9) {
                assert_eq!(Differing::decode(told.encode(), 9), Ok(told));
            }
        });
    }
}
