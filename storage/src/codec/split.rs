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
