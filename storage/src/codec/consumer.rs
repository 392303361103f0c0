//! Binary encoding of the consumer table and its commands.
//!
//! ```text
//!   table      │ 1 │ count │ (id │ run │ policy │ position │ waits │ cause?) … │
//!   command    id │ run │ action                       position   next seq │ scan key?
//!   action     1 open │ start │ policy    2 ack │ position    3 mark lost │ cause
//!              4 release    5 close    6 set start │ seq    7 set policy │ policy
//! ```

use super::field::{self, DecodeResult};
use crate::{
    consumer::{
        ConsumerAction, ConsumerCommand, ConsumerPosition, ConsumerRow, ConsumerTable, FullPolicy, LossCause, StartAt,
    },
    record, tagged,
};
use bytes::Bytes;

/// The format of the table this build writes.
const FORMAT: u8 = 1;

record!(ConsumerPosition { next_seq, scan });
record!(ConsumerRow { run, when_full, position, waits_for_parent, lost });
record!(ConsumerCommand { id, run, action });

tagged!(StartAt { 1 => Now {}, 2 => Begin {}, 3 => Initial {} });
tagged!(FullPolicy { 1 => Lose {}, 2 => Refuse {} });
tagged!(LossCause { 1 => BacklogFull {}, 2 => ChangesMissing {}, 3 => ParentLost {} });
tagged!(ConsumerAction {
    1 => Open { start, when_full },
    2 => Ack { 0: position },
    3 => MarkLost { 0: cause },
    4 => Release {},
    5 => Close {},
    6 => SetStart { 0: seq },
    7 => SetPolicy { 0: policy },
});

pub(crate) fn encode_table(table: &ConsumerTable) -> Bytes {
    field::encode(FORMAT, table)
}

pub(crate) fn decode_table(bytes: Bytes) -> DecodeResult<ConsumerTable> {
    field::decode("consumer table", bytes, FORMAT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Command, codec::command::assert_golden_command, golden::golden, mutate::raw_and_mutated, txn::TxnOutcome,
    };

    fn position() -> ConsumerPosition {
        ConsumerPosition { next_seq: 4, scan: Some("k".into()) }
    }

    fn table() -> ConsumerTable {
        let row = ConsumerRow {
            run: 2,
            when_full: FullPolicy::Refuse,
            position: position(),
            waits_for_parent: true,
            lost: Some(LossCause::ParentLost),
        };
        ConsumerTable::from([(1, row)])
    }

    #[test]
    fn table_golden_bytes() {
        let bytes = golden("1 u32:1  u64:1 u64:2 2  u64:4 1 text:k  1  1 3");
        assert_eq!(encode_table(&table()), bytes);
        assert_eq!(decode_table(bytes).unwrap(), table());
    }

    #[test]
    fn command_golden_bytes() {
        let open = |start, when_full| ConsumerAction::Open { start, when_full };
        let actions = [
            (open(StartAt::Now, FullPolicy::Lose), "1 1 1"),
            (open(StartAt::Begin, FullPolicy::Refuse), "1 2 2"),
            (open(StartAt::Initial, FullPolicy::Lose), "1 3 1"),
            (ConsumerAction::Ack(position()), "2 u64:4 1 text:k"),
            (ConsumerAction::MarkLost(LossCause::BacklogFull), "3 1"),
            (ConsumerAction::MarkLost(LossCause::ChangesMissing), "3 2"),
            (ConsumerAction::Release, "4"),
            (ConsumerAction::Close, "5"),
            (ConsumerAction::SetStart(4), "6 u64:4"),
            (ConsumerAction::SetPolicy(FullPolicy::Refuse), "7 2"),
        ];
        for (action, words) in actions {
            let command = Command::Consumer(ConsumerCommand { id: 1, run: 2, action });
            assert_golden_command(&command, &format!("15 u64:1 u64:2 {words}"));
        }
        assert_eq!(field::encode(1, &TxnOutcome::KeepsOnlyKeys), golden("1 11"));
    }

    #[test]
    fn fuzz_tables_are_rejected_or_round_trip() {
        let valid = encode_table(&table());
        bolero::check!().with_iterations(2_000).with_max_len(80).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&valid, input) {
                if let Ok(table) = decode_table(bytes) {
                    assert_eq!(decode_table(encode_table(&table)).unwrap(), table);
                }
            }
        });
    }
}
