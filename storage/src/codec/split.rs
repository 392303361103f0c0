//! Binary encoding of split plans, and of what a split leaves in a shard's state.
//!
//! ```text
//!   plan      operator │ key │ child │ child          child     shard │ epoch │ term │ index │ membership
//!   sealed    plan │ index │ last seq                 rebuild   placement key? │ page key?
//!   refusal   1 cancelled    2 key outside    3 invalid children
//! ```

use super::{
    Reader, Writer,
    field::{DecodeResult, Field},
};
use crate::{
    record,
    split::{ChildPlan, Rebuild, Sealed, SplitPlan, SplitRefusal},
    tagged,
};

impl Field for [ChildPlan; 2] {
    fn put(&self, writer: &mut Writer) {
        self[0].put(writer);
        self[1].put(writer);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok([ChildPlan::get(reader)?, ChildPlan::get(reader)?])
    }
}

record!(ChildPlan { shard, epoch, position, membership });
record!(SplitPlan { operator, key, children });
record!(Sealed { plan, index, last_seq });
record!(Rebuild { unindexed, uncounted_page });

tagged!(SplitRefusal { 1 => Cancelled {}, 2 => KeyOutside {}, 3 => InvalidChildren {} });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Command,
        codec::{
            command::assert_golden_command,
            field::{decode, encode},
        },
        golden::golden,
        mutate::raw_and_mutated,
        split::SplitCommand,
        txn::TxnOutcome,
    };
    use kvorum_api::{LogPosition, OperatorId, ShardId};
    use std::{fmt::Debug, sync::Arc};

    const PLAN: &str = "u64:1 text:k  u64:2 u64:4 u64:5 u64:6 text:m  u64:3 u64:4 u64:5 u64:6 text:m";

    fn plan() -> SplitPlan {
        let position = LogPosition { term: 5, index: 6 };
        let child = |shard| ChildPlan { shard: ShardId(shard), epoch: 4, position, membership: "m".into() };
        SplitPlan { operator: OperatorId(1), key: "k".into(), children: [child(2), child(3)] }
    }

    fn sealed() -> TxnOutcome {
        TxnOutcome::Sealed(Arc::new(Sealed { plan: plan(), index: 7, last_seq: 8 }))
    }

    fn check<T: Field + Debug + PartialEq>(value: T, words: &str) {
        let bytes = golden(&format!("1 {words}"));
        assert_eq!(encode(1, &value), bytes);
        assert_eq!(decode::<T, _>("", bytes, 1).unwrap(), value);
    }

    #[test]
    fn golden_bytes() {
        assert_golden_command(&Command::Split(SplitCommand::Seal(plan()).into()), &format!("13 {PLAN}"));
        assert_golden_command(
            &Command::Split(SplitCommand::CancelSplit { operator: OperatorId(1) }.into()),
            "14 u64:1",
        );
        check(sealed(), &format!("9 {PLAN} u64:7 u64:8"));
        check(TxnOutcome::SplitRefused(SplitRefusal::Cancelled), "10 1");
        check(TxnOutcome::SplitRefused(SplitRefusal::KeyOutside), "10 2");
        check(TxnOutcome::SplitRefused(SplitRefusal::InvalidChildren), "10 3");
    }

    #[test]
    fn fuzz_outcomes_are_rejected_or_round_trip() {
        let valid = encode(1, &sealed());
        bolero::check!().with_iterations(2_000).with_max_len(120).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&valid, input) {
                if let Ok(outcome) = decode::<TxnOutcome, _>("", bytes.clone(), 1) {
                    assert_eq!(encode(1, &outcome), bytes);
                }
            }
        });
    }
}
