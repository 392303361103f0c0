//! Stretches: what replicas say to each other when a scan asks more than one of them.
//!
//! ```text
//!   stretch    │ 1 │ epoch 8 │ reverse? │ one portion, as in `digest` │
//!   answer     │ 1 │ word │ differs? { start │ end? │ versions, as in `versions` } │
//! ```
//!
//! Whoever has the same rows says so in some bytes. Whoever has others names them all, or as many as one answer has
//! room for, and then says where it stopped.
//!
//! **Invariant.** Decoding never panics and never allocates more than the input announces with bytes of its own.

use super::{
    message::{Seen, Word, decode_seen, decode_versions, encode_seen, encode_versions},
    replica::LeaderlessReplica,
};
use crate::cp::codec::{DecodeError, Reader, begin, put_bytes, put_option};
use bytes::{BufMut, Bytes};
use kvorum_api::PlacementRange;
use kvorum_storage::{EntryDigest, StorageError};

/// Rows that one answer names, at most.
const NAMED_MAX: usize = 4_096;

/// Have you got the same rows here?
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AskStretch {
    /// The asker's epoch: who is behind it waits for its map before it answers.
    pub(super) epoch: u64,
    /// From which end rows are named if not all fit.
    pub(super) reverse: bool,
    /// What the asker has.
    pub(super) seen: Seen,
}

/// What a replica has there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stretched {
    pub(super) word: Word,
    /// `None` = the same. Else its keys and imprints, which are all there are in that range.
    pub(super) differs: Option<(PlacementRange, Vec<(Bytes, EntryDigest)>)>,
}

impl AskStretch {
    const WHAT: &'static str = "a question for a stretch of rows";

    pub(super) fn encode(&self) -> Bytes {
        let mut out = begin(9 + 64);
        out.put_u64(self.epoch);
        out.put_u8(u8::from(self.reverse));
        out.put_slice(&encode_seen(std::slice::from_ref(&self.seen)));
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, Self::WHAT)?;
        let (epoch, reverse) = (reader.u64()?, reader.bool()?);
        match <[Seen; 1]>::try_from(decode_seen(reader.rest())?) {
            Ok([seen]) => Ok(AskStretch { epoch, reverse, seen }),
            Err(_) => Err(DecodeError::Invalid { what: Self::WHAT, why: "it is about one".to_owned() }),
        }
    }
}

impl Stretched {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = begin(Word::BYTES + 1);
        self.word.put_into(&mut out);
        put_option(&mut out, self.differs.as_ref(), |out, (range, versions)| {
            put_bytes(out, &range.start);
            put_option(out, range.end.as_ref(), |out, end| put_bytes(out, end));
            put_bytes(out, &encode_versions(versions));
        });
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "what a replica has in a stretch")?;
        let word = Word::read(&mut reader)?;
        let differs = reader.option(|reader| {
            let range = PlacementRange { start: reader.bytes()?, end: reader.option(Reader::bytes)? };
            Ok((range, decode_versions(reader.bytes()?)?))
        })?;
        reader.end()?;
        Ok(Stretched { word, differs })
    }
}

impl LeaderlessReplica {
    /// Says whether this copy has the same rows, or which it has.
    pub(super) async fn answer_stretch(&self, payload: Bytes) -> Result<Bytes, String> {
        let AskStretch { epoch, reverse, seen } = AskStretch::decode(payload).map_err(|error| error.to_string())?;
        if !self.is_ready() {
            return Err(format!("replica {} is still being made", self.id));
        }
        let shard = self.shard.clone();
        let differs = self.shared.env.blocking.run(move || {
            // One row more is enough to differ.
            if shard.digest(&seen.range, seen.rows.saturating_add(1))? == (seen.rows, seen.digest) {
                return Ok::<_, StorageError>(None);
            }
            let stretch = shard.scan_page(&seen.range, reverse, NAMED_MAX)?;
            let versions = stretch.rows.into_iter().map(|(key, entry)| (key, entry.digest()));
            Ok(Some((stretch.range, versions.collect())))
        });
        let differs = differs.await.map_err(|error| error.to_string())?;
        Ok(Stretched { word: self.word(epoch).await, differs }.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Version;

    #[test]
    fn what_is_said_is_heard_and_stays_what_it_was() {
        let range = PlacementRange { start: "b".into(), end: Some("d".into()) };
        let seen = Seen { range: range.clone(), rows: 2, digest: 3 };
        let asked = AskStretch { epoch: 5, reverse: true, seen };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1,  0, 0, 0, 0, 0, 0, 0, 5,  1,
            1,  0, 0, 0, 1,  0, 0, 0, 1, b'b',  1, 0, 0, 0, 1, b'd',  0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
        ];
        assert_eq!(asked.encode(), fixture);
        assert_eq!(AskStretch::decode(asked.encode()), Ok(asked));
        let word = Word { epoch: 5, has_turned: true };
        let same = Stretched { word, differs: None };
        assert_eq!(same.encode(), &[1, 0, 0, 0, 0, 0, 0, 0, 5, 1, 0][..]);
        assert_eq!(Stretched::decode(same.encode()), Ok(same));
        let versions = vec![(Bytes::from_static(b"c"), EntryDigest { version: Version::default(), context_hash: 7 })];
        let other = Stretched { word, differs: Some((range, versions)) };
        assert_eq!(Stretched::decode(other.encode()), Ok(other));
    }

    #[test]
    fn fuzz_any_bytes_are_refused_or_read_as_what_they_say() {
        bolero::check!().with_iterations(2_000).with_max_len(160).for_each(|input: &[u8]| {
            let bytes = Bytes::copy_from_slice(input);
            if let Ok(asked) = AskStretch::decode(bytes.clone()) {
                assert_eq!(AskStretch::decode(asked.encode()), Ok(asked));
            }
            if let Ok(told) = Stretched::decode(bytes) {
                assert_eq!(Stretched::decode(told.encode()), Ok(told));
            }
        });
    }
}
