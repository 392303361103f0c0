//! Binary encoding of history commands, their outcomes and their rows.
//!
//! ```text
//!   command   1 keep │ stamp? │ keep │ name?    2 at least │ stamp │ hold?    3 renew │ hold │ owner │ keep
//!             4 release │ hold │ owner    5 reset
//!   name      id │ owner │ keyspaces
//!   history   floor │ cause │ count │ (end │ bytes) … │ count │ (from │ until) …             in the shard's state
//!
//!   holds row    │ 1 │ count │ (name │ stamp │ expires │ confirmed) … │ count │ (stamp │ expires) … │
//!   index row    │ 1 │ count │ key of an undo row … │
//!   undo row     the entry that was replaced, or │ 1 │ alone for an absent key
//! ```

use super::field::{self, DecodeResult};
use crate::{
    cp_shard::{KeyVersion, KeyVersions},
    entry::Entry,
    history::{
        FloorCause, History, HistoryCommand, HistoryGrant, HistoryRefusal, HistorySettings, HoldName, Moment,
        NamedHold,
        holds::{Holds, TransientHold},
        state::{Bucket, ClockError},
    },
    keys, record, tagged,
};
use bytes::Bytes;
use std::sync::Arc;

/// The format of the rows this build writes.
const FORMAT: u8 = 1;

record!(HistorySettings { keep_ms, bytes_max, changed_ms });
record!(Moment { stamp, hold });
record!(HoldName { id, owner, keyspaces });
record!(NamedHold { name, stamp, expires_ms, is_confirmed });
record!(TransientHold { stamp, expires_ms });
record!(Holds { named, transient });
record!(Bucket { end, bytes });
record!(ClockError { from_ms, until_ms });
record!(History { floor, floor_cause, buckets, clock_errors } skip { holds: Arc::default() });
record!(HistoryGrant { stamp, held, expires_ms });
record!(KeyVersion { entry, from, until });
record!(KeyVersions { versions, next, floor });

tagged!(FloorCause { 1 => Start {}, 2 => Age {}, 3 => Bytes {}, 4 => Load {}, 5 => Recovery {} });
tagged!(HistoryCommand {
    1 => Keep { at, keep_ms, name },
    2 => AtLeast { stamp, hold },
    3 => Renew { hold, owner, keep_ms },
    4 => Release { hold, owner },
    5 => Reset {},
    6 => EndTransient {},
});
tagged!(HistoryRefusal {
    1 => NoHold {},
    2 => NotRecorded {},
    3 => BelowFloor { floor, cause },
    4 => ClockError { from_ms, until_ms },
    5 => NotReached {},
    6 => Future {},
    7 => TooManyHolds {},
    8 => TooManyHoldsOfOwner {},
});

pub(crate) fn encode_holds(holds: &Holds) -> Bytes {
    field::encode(FORMAT, holds)
}

pub(crate) fn decode_holds(bytes: Bytes) -> DecodeResult<Holds> {
    field::decode("holds", bytes, FORMAT)
}

/// Encodes the keys of the undo rows of one log entry.
pub(crate) fn encode_undo_index(undo_keys: &Vec<Bytes>) -> Bytes {
    let capacity = 4 + undo_keys.iter().map(|key| 4 + key.len()).sum::<usize>();
    field::encode_with_capacity(FORMAT, capacity, undo_keys)
}

pub(crate) fn decode_undo_index(bytes: Bytes) -> DecodeResult<Vec<Bytes>> {
    field::decode("undo index", bytes, FORMAT)
}

/// Encodes what a write replaced.
pub(crate) fn encode_undo(replaced: Option<&Entry>) -> Bytes {
    match replaced {
        Some(entry) => entry.encode(),
        None => Bytes::from_static(keys::MARKER),
    }
}

pub(crate) fn decode_undo(bytes: Bytes) -> DecodeResult<Option<Entry>> {
    if bytes == keys::MARKER { Ok(None) } else { Entry::decode(bytes).map(Some) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Command,
        codec::{command::assert_golden_command, field::Field},
        golden::golden,
        mutate::raw_and_mutated,
        txn::TxnOutcome,
    };
    use kvorum_api::{KeyspaceId, Stamp, Version};
    use std::fmt::Debug;

    fn name() -> HoldName {
        HoldName { id: 7, owner: Some("al".into()), keyspaces: vec![KeyspaceId(2)] }
    }

    fn commands() -> Vec<(HistoryCommand, &'static str)> {
        vec![
            (HistoryCommand::Keep { at: None, keep_ms: 9, name: None }, "11 1 0 u64:9 0"),
            (
                HistoryCommand::Keep { at: Some(Stamp(8)), keep_ms: 9, name: Some(name()) },
                "11 1 1 u64:8 u64:9 1 u64:7 text:al u32:1 u32:2",
            ),
            (HistoryCommand::AtLeast { stamp: Stamp(8), hold: Some(7) }, "11 2 u64:8 1 u64:7"),
            (HistoryCommand::Renew { hold: 7, owner: None, keep_ms: 9 }, "11 3 u64:7 u32:0 u64:9"),
            (HistoryCommand::Release { hold: 7, owner: Some("al".into()) }, "11 4 u64:7 text:al"),
            (HistoryCommand::Reset, "11 5"),
            (HistoryCommand::EndTransient, "11 6"),
        ]
    }

    fn outcomes() -> Vec<(TxnOutcome, &'static str)> {
        let below = |cause| Err(HistoryRefusal::BelowFloor { floor: Stamp(8), cause });
        let outcomes = [
            (Ok(HistoryGrant { stamp: Stamp(8), held: Stamp(7), expires_ms: 9 }), "8 0 u64:8 u64:7 u64:9"),
            (Err(HistoryRefusal::NoHold), "8 1 1"),
            (Err(HistoryRefusal::NotRecorded), "8 1 2"),
            (below(FloorCause::Start), "8 1 3 u64:8 1"),
            (below(FloorCause::Age), "8 1 3 u64:8 2"),
            (below(FloorCause::Bytes), "8 1 3 u64:8 3"),
            (below(FloorCause::Load), "8 1 3 u64:8 4"),
            (below(FloorCause::Recovery), "8 1 3 u64:8 5"),
            (Err(HistoryRefusal::ClockError { from_ms: 1, until_ms: 2 }), "8 1 4 u64:1 u64:2"),
            (Err(HistoryRefusal::NotReached), "8 1 5"),
            (Err(HistoryRefusal::Future), "8 1 6"),
            (Err(HistoryRefusal::TooManyHolds), "8 1 7"),
            (Err(HistoryRefusal::TooManyHoldsOfOwner), "8 1 8"),
        ];
        outcomes.into_iter().map(|(outcome, words)| (TxnOutcome::History(outcome), words)).collect()
    }

    fn holds() -> Holds {
        Holds {
            named: vec![NamedHold { name: name(), stamp: Stamp(8), expires_ms: 9, is_confirmed: true }],
            transient: vec![TransientHold { stamp: Stamp(3), expires_ms: 4 }],
        }
    }

    fn entry() -> Entry {
        let version = Version { stamp: Stamp(5), ..Version::default() };
        Entry::plain(version, Some("v".into()), None)
    }

    fn assert_golden<T: Field + PartialEq + Debug>(value: &T, words: &str) {
        let bytes = golden(&format!("1 {words}"));
        assert_eq!(field::encode(FORMAT, value), bytes, "{value:?}");
        assert_eq!(&field::decode::<T, _>("", bytes, FORMAT).unwrap(), value);
    }

    #[test]
    fn commands_and_outcomes_golden_bytes() {
        for (command, words) in commands() {
            assert_golden_command(&Command::History(command), words);
        }
        for (outcome, words) in outcomes() {
            assert_golden(&outcome, words);
        }
        assert_golden(&Moment { stamp: Stamp(8), hold: Some(7) }, "u64:8 1 u64:7");
        let versions = vec![KeyVersion { entry: None, from: None, until: Some(Stamp(8)) }];
        assert_golden(&KeyVersions { versions, next: None, floor: Some(Stamp(7)) }, "u32:1 0 0 1 u64:8 0 1 u64:7");
    }

    #[test]
    fn rows_golden_bytes() {
        let row = golden("1 u32:1 u64:7 text:al u32:1 u32:2 u64:8 u64:9 1 u32:1 u64:3 u64:4");
        assert_eq!(encode_holds(&holds()), row);
        assert_eq!(decode_holds(row).unwrap(), holds());
        assert_eq!(encode_undo_index(&vec!["a".into(), "bc".into()]), golden("1 u32:2 text:a text:bc"));
        for (replaced, words) in [(None, "1"), (Some(entry()), "1 1 u64:5 u64:0 u64:0 118")] {
            assert_eq!(encode_undo(replaced.as_ref()), golden(words));
            assert_eq!(decode_undo(golden(words)).unwrap(), replaced);
        }
    }

    fn assert_refused_or_round_trips<T: Field>(valid: &T, input: &[u8]) {
        for bytes in raw_and_mutated(&field::encode(FORMAT, valid), input) {
            if let Ok(read) = field::decode::<T, _>("", bytes.clone(), FORMAT) {
                assert_eq!(field::encode(FORMAT, &read), bytes);
            }
        }
    }

    #[test]
    fn fuzz_history_records_are_refused_or_round_trip() {
        bolero::check!().with_iterations(2_000).with_max_len(80).for_each(|input: &[u8]| {
            assert_refused_or_round_trips(&Vec::from_iter(commands().into_iter().map(|it| it.0)), input);
            assert_refused_or_round_trips(&Vec::from_iter(outcomes().into_iter().map(|it| it.0)), input);
            assert_refused_or_round_trips(&holds(), input);
            assert_refused_or_round_trips(&vec![Bytes::from("key")], input);
            for bytes in raw_and_mutated(&entry().encode(), input) {
                if let Ok(replaced) = decode_undo(bytes.clone()) {
                    assert_eq!(encode_undo(replaced.as_ref()), bytes);
                }
            }
        });
    }
}
