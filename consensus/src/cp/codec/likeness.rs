//! What a leader asks to find out whether its followers have become the same, and what it is told.

use super::{DecodeError, Reader, begin};
use bytes::{BufMut, Bytes};

/// An entry, and the rolling hash of a replica that has applied everything up to it.
pub type Behind = (u64, u128);

/// What came of comparing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// None of these entries is known any more, or yet.
    Unknown,
    /// The same behind every one that both know.
    Alike,
    /// Not the same behind this entry, nor behind any later one.
    Differs(u64),
}

/// Have you got the same behind these entries?
#[must_use]
pub fn encode_question(behind: &[Behind]) -> Bytes {
    let mut out = begin(4 + 24 * behind.len());
    out.put_u32(behind.len() as u32);
    for (index, hash) in behind {
        out.put_u64(*index);
        out.put_u128(*hash);
    }
    out.freeze()
}

/// The reverse of [`encode_question`].
///
/// # Errors
/// Other bytes.
pub fn decode_question(bytes: Bytes) -> Result<Vec<Behind>, DecodeError> {
    let mut reader = Reader::open(bytes, "question for likeness")?;
    let count = reader.count(24)?;
    let behind = (0..count).map(|_| {
        let (index, high, low) = (reader.u64()?, reader.u64()?, reader.u64()?);
        Ok((index, u128::from(high) << 64 | u128::from(low)))
    });
    let behind = behind.collect::<Result<Vec<_>, _>>()?;
    reader.end()?;
    Ok(behind)
}

/// What was found.
#[must_use]
pub fn encode_verdict(verdict: Verdict) -> Bytes {
    let mut out = begin(9);
    match verdict {
        Verdict::Unknown => out.put_u8(0),
        Verdict::Alike => out.put_u8(1),
        Verdict::Differs(index) => {
            out.put_u8(2);
            out.put_u64(index);
        }
    }
    out.freeze()
}

/// The reverse of [`encode_verdict`].
///
/// # Errors
/// Other bytes.
pub fn decode_verdict(bytes: Bytes) -> Result<Verdict, DecodeError> {
    let what = "likeness";
    let mut reader = Reader::open(bytes, what)?;
    let verdict = match reader.u8()? {
        0 => Verdict::Unknown,
        1 => Verdict::Alike,
        2 => Verdict::Differs(reader.u64()?),
        found => return Err(DecodeError::Unknown { what, found: u64::from(found) }),
    };
    reader.end()?;
    Ok(verdict)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::spoil::raw_and_mutated;
    use proptest::prelude::*;

    #[test]
    fn version_1_is_what_it_was() {
        let question = [&[1, 0, 0, 0, 1][..], &[0, 0, 0, 0, 0, 0, 0, 5], &[0; 15], &[6]].concat();
        assert_eq!(encode_question(&[(5, 6)]), question);
        assert_eq!(encode_verdict(Verdict::Unknown), [1_u8, 0].as_slice());
        assert_eq!(encode_verdict(Verdict::Alike), [1_u8, 1].as_slice());
        assert_eq!(encode_verdict(Verdict::Differs(7)), [1_u8, 2, 0, 0, 0, 0, 0, 0, 0, 7].as_slice());
    }

    proptest! {
        #[test]
        fn any_question_comes_back(behind in proptest::collection::vec(any::<Behind>(), 0..9)) {
            prop_assert_eq!(decode_question(encode_question(&behind)), Ok(behind));
        }
    }

    #[test]
    fn fuzz_any_bytes_are_refused_or_read_as_exactly_what_they_say() {
        let sound = [encode_question(&[(5, 6), (7, 8)]), encode_verdict(Verdict::Differs(7))];
        bolero::check!().with_iterations(1_000).with_max_len(60).for_each(|input: &[u8]| {
            for bytes in sound.iter().flat_map(|sound| raw_and_mutated(sound, input)) {
                if let Ok(behind) = decode_question(bytes.clone()) {
                    assert_eq!(encode_question(&behind), bytes);
                }
                if let Ok(verdict) = decode_verdict(bytes.clone()) {
                    assert_eq!(encode_verdict(verdict), bytes);
                }
            }
        });
    }
}
