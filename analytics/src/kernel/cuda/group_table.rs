//! The table of groups in device memory: its size, and how it is cleared, grown and read.
//!
//! A hash table is sized by an estimate of the groups. If the kernel finds it full, the scan is repeated with a larger
//! one, up to what the scratch space holds.
//!
//! **Invariant.** Only a small table is copied whole. A larger one is cleared and compacted on the device, and its
//! groups are downloaded only if they are within the query's limit.

use super::{
    Call, Code, DeviceError,
    engine::Engine,
    plan::{Output, Plan},
};

pub static CLEAR: Code = Code::Embedded("clear_groups");
pub static COMPACT: Code = Code::Embedded("compact_groups");

/// A table of up to 16 KiB is copied both ways, which saves two launches and a wait.
const COPIED_WORDS_MAX: usize = 2_048;

/// Kernels index the table with 32 bits.
const WORDS_MAX: usize = 1 << 31;

/// Slots for each expected group. Linear probing needs two, and the estimate may be low.
const SLOTS_PER_GROUP: usize = 4;

/// The factor by which a full table grows. It is large because each step repeats the scan.
const GROWTH: usize = 16;

/// The error word as long as nothing has failed, and `KV_FULL` of `groups.cu`.
pub const NO_ERROR: u64 = i64::MAX.cast_unsigned();
const FULL: u64 = u64::MAX;

/// The error word and the number of groups, which precede the compacted groups.
const HEADER_WORDS: usize = 2;

/// The size of a plan's table.
pub struct GroupTable<'a> {
    plan: &'a Plan,
    slots: usize,
}

impl<'a> GroupTable<'a> {
    /// The table that a scan tries first.
    pub fn new(plan: &'a Plan) -> GroupTable<'a> {
        let keys = &plan.keys;
        let hashed = (SLOTS_PER_GROUP * keys.groups_expected).min(2 * keys.groups_max);
        GroupTable { plan, slots: keys.dense.unwrap_or(hashed) }
    }

    fn words(&self) -> usize {
        self.slots * self.plan.shape.words()
    }

    /// Words that each block accumulates in shared memory: all of the table, or none.
    pub fn kept_words(&self) -> usize {
        if self.words() * 8 <= self.plan.shared_bytes_max { self.words() } else { 0 }
    }

    pub fn is_compacted(&self) -> bool {
        self.words() > COPIED_WORDS_MAX
    }

    fn compacted_words(&self, groups: usize) -> usize {
        HEADER_WORDS + groups * (1 + self.plan.shape.words())
    }

    /// The bytes that are expected to be read back.
    pub fn download_bytes(&self) -> u64 {
        let groups = self.plan.keys.groups_expected;
        let words = if self.is_compacted() { self.compacted_words(groups) } else { self.words() };
        words as u64 * 8
    }

    /// Has `scan` aggregate all rows into the table of its call, and reads at most `groups_max` groups.
    pub fn aggregate(
        mut self,
        engine: &mut Engine,
        groups_max: usize,
        scan: impl Fn(&mut Engine, Call) -> Result<(), DeviceError>,
    ) -> Result<Output, DeviceError> {
        let plan = self.plan;
        let words = plan.shape.words();
        let room = (engine.output_bytes_max() as usize / 8).min(WORDS_MAX);
        // The compacted groups need room too. There is at most one for each slot, and one for each row.
        let beside_all_groups = room.saturating_sub(self.compacted_words(plan.keys.groups_max)) / words;
        let fitting = beside_all_groups.max(room / (2 * words + 1));
        let slots_max = match plan.keys.dense {
            Some(slots) if self.is_compacted() && slots > fitting => return Ok(Output::TableFull),
            Some(slots) => slots,
            None => fitting.clamp(1, 2 * (plan.keys.groups_max.min(groups_max) + 1)),
        };
        loop {
            self.slots = self.slots.min(slots_max);
            let output = if self.is_compacted() {
                self.scan_compacted(engine, groups_max, &scan)?
            } else {
                self.scan_copied(engine, groups_max, &scan)?
            };
            if !matches!(output, Output::TableFull) || self.slots == slots_max {
                return Ok(output);
            }
            engine.free_scratch(0);
            self.slots *= GROWTH;
        }
    }

    fn scan_copied(
        &self,
        engine: &mut Engine,
        groups_max: usize,
        scan: &impl Fn(&mut Engine, Call) -> Result<(), DeviceError>,
    ) -> Result<Output, DeviceError> {
        // The error word follows the slots, so that one read fetches both.
        let mut empty = self.plan.shape.empty().repeat(self.slots);
        empty.push(NO_ERROR);
        let table = engine.upload_scratch(&empty)?;
        scan(engine, self.scan_call(table, table + self.words() as u64 * 8))?;
        let mut words = engine.read(table, empty.len())?;
        let error = words.pop().expect("the error word was read");
        let mut groups = Vec::new();
        for (slot, words) in (0_u64..).zip(words.chunks_exact(self.plan.shape.words())) {
            if words[0] > 0 {
                groups.push(slot);
                groups.extend_from_slice(words);
            }
        }
        let count = groups.len() / (1 + self.plan.shape.words());
        Ok(self.failure(error, count, groups_max).unwrap_or(Output::Groups(groups)))
    }

    fn scan_compacted(
        &self,
        engine: &mut Engine,
        groups_max: usize,
        scan: &impl Fn(&mut Engine, Call) -> Result<(), DeviceError>,
    ) -> Result<Output, DeviceError> {
        let capacity = self.slots.min(self.plan.keys.groups_max);
        let empty = engine.upload_scratch(&self.plan.shape.empty())?;
        let table = engine.allocate_scratch(self.words())?;
        let compacted = engine.allocate_scratch(self.compacted_words(capacity))?;
        engine.write(compacted, &[NO_ERROR, 0])?;
        let mut call = Call::new([empty, 0, table, compacted], &[self.plan.shape.words() as u64]);
        call.slots = self.slots as u64;
        engine.load(&CLEAR)?;
        engine.launch(&CLEAR, &call)?;
        scan(engine, self.scan_call(table, compacted))?;
        engine.load(&COMPACT)?;
        engine.launch(&COMPACT, &call)?;
        let header = engine.read(compacted, HEADER_WORDS)?;
        let count = capacity.min(header[1] as usize);
        if let Some(failure) = self.failure(header[0], count, groups_max) {
            return Ok(failure);
        }
        let mut groups = engine.read(compacted, self.compacted_words(count))?;
        groups.drain(..HEADER_WORDS);
        Ok(Output::Groups(groups))
    }

    fn scan_call(&self, table: u64, error: u64) -> Call {
        let mut call = Call::new([0, 0, table, error], &[]);
        call.slots = self.slots as u64;
        call.kept_words = self.kept_words() as u64;
        call
    }

    fn failure(&self, error: u64, groups: usize, groups_max: usize) -> Option<Output> {
        if let Some(place) = self.plan.overflow_location(error) {
            Some(Output::Overflow(place.clone()))
        } else if groups > groups_max {
            Some(Output::OverLimit(groups))
        } else if error == FULL {
            Some(Output::TableFull)
        } else {
            None
        }
    }
}
