//! Layout of the control page shared by the harness and the shim: 64-bit words in native byte order.
//!
//! ```text
//!   0 magic   1 recording   2 process   3 starts     8.. faults, four words each     40.. clock     64.. counters
//! ```
//!
//! This file is compiled into both sides, so that they cannot disagree.
//!
//! **Invariant.** A fault's first word is written last, so a reader that sees it sees the other three. The harness
//! writes faults (the shim only decrements `remaining`), and the shim writes counters.

/// The first word. Without it the shim does nothing.
pub const MAGIC: u64 = 0x4b76_6f72_756d_0001;

pub const PAGE_BYTES: u64 = 4096;

/// Environment variable with the directory of the control page, the undo log and the held files.
pub const HOME_VARIABLE: &str = "KVORUM_SHIM_HOME";

/// Environment variable with the data directory: an absolute path without symbolic links.
pub const DATA_VARIABLE: &str = "KVORUM_SHIM_DATA";

/// The control page's file name.
pub const CONTROL: &str = "control";
/// The undo log of unsynced changes.
pub const LOG: &str = "log";
/// The directory of files that were removed or replaced.
pub const HELD: &str = "held";

/// The remaining count of a fault that lasts until it is cleared.
pub const FOR_EVER: u64 = u64::MAX;

/// Offsets of single words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub enum Word {
    /// [`MAGIC`].
    Magic = 0,
    /// 1 if unsynced changes are recorded.
    Recording = 1,
    /// The id of the process that loaded the shim.
    Process = 2,
    /// How many times the shim was loaded.
    Starts = 3,
    /// Added to the wall clock, in signed nanoseconds.
    ClockOffset = 40,
    /// Added on top during every other period, nanoseconds, signed.
    StrobeHeight = 41,
    /// The strobe period in nanoseconds; 0 disables it.
    StrobePeriod = 42,
}

/// Injectable disk faults. The value is the offset of the fault's first word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub enum Fault {
    /// Each sync is delayed by the parameter, in nanoseconds.
    SlowSync = 8,
    /// A sync fails with EIO, and what it should have covered is never synced.
    FailSync = 12,
    /// A write fails with EIO and writes nothing.
    FailWrite = 16,
    /// Creating or growing a file fails with ENOSPC. Overwriting still works.
    DiskFull = 20,
}

/// Offset, within a fault, of the mask of parts it applies to.
pub const PARTS: u64 = 1;
/// Offset of the number of times it still fires.
pub const REMAINING: u64 = 2;
/// Offset of its parameter.
pub const PARAMETER: u64 = 3;

/// A part of the data directory, as a bit in a fault's mask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub enum Part {
    /// `journal/`.
    Journal = 1,
    /// `engine/`.
    Engine = 2,
    /// Everything else.
    Other = 4,
}

/// Every part.
pub const ALL_PARTS: u64 = 7;

impl Part {
    /// Classifies a path relative to the data directory.
    pub fn of(path: &[u8]) -> Part {
        match path.split(|byte| *byte == b'/').find(|name| !name.is_empty()) {
            Some(b"journal") => Part::Journal,
            Some(b"engine") => Part::Engine,
            _ => Part::Other,
        }
    }
}

/// Counters written by the shim. The value is the word's offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub enum Counter {
    /// Syncs of the journal; the next two follow [`Part`].
    SyncsJournal = 64,
    /// Syncs of the engine.
    SyncsEngine = 65,
    /// Other syncs.
    SyncsOther = 66,
    /// Writes to the journal; the next two follow [`Part`].
    WritesJournal = 67,
    /// Writes to the engine.
    WritesEngine = 68,
    /// Other writes.
    WritesOther = 69,
    /// Bytes passed to writes.
    WrittenBytes = 70,
    /// Syncs delayed by a fault.
    SyncsDelayed = 71,
    /// Syncs failed by a fault.
    SyncsFailed = 72,
    /// Writes failed by a fault.
    WritesRefused = 73,
    /// Calls failed with ENOSPC by a fault.
    RoomRefused = 74,
    /// Wall-clock reads that were shifted.
    ClockReads = 75,
    /// Records in the log.
    Records = 76,
    /// Records that could not be written. The log is unusable after one.
    RecordFailures = 77,
    /// Calls that change files in a way that cannot be undone.
    Unmodelled = 78,
    /// The kind of the first such call, as an [`Unmodelled`].
    UnmodelledKind = 79,
}

impl Counter {
    /// The offset of `part`'s counter, among the three that start at `first`.
    pub fn word_of(first: Counter, part: Part) -> u64 {
        first as u64
            + match part {
                Part::Journal => 0,
                Part::Engine => 1,
                Part::Other => 2,
            }
    }
}

/// Kinds of file change that cannot be undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub enum Unmodelled {
    /// A shared mapping that may be written to.
    Mapping = 1,
    /// A file opened for buffered writing by the C library.
    Stream = 2,
    /// A file that is synced by every write.
    SyncedWrites = 3,
    /// A file without a name.
    Nameless = 4,
    /// Holes, collapsed or exchanged ranges.
    Holes = 5,
    /// Two names exchanged.
    Exchange = 6,
    /// A file truncated by path.
    TruncateByName = 7,
    /// A path with `..` in it.
    Path = 8,
    /// A symbolic link.
    Link = 9,
}

impl Unmodelled {
    /// A description of `kind` for messages.
    pub fn name(kind: u64) -> &'static str {
        const NAMES: [&str; 10] = [
            "nothing",
            "a shared writable mapping",
            "a stream of the C library",
            "a file synced by every write",
            "a file without a name",
            "a hole in a file",
            "exchanged names",
            "a file cut by its name",
            "a path with .. in it",
            "a symbolic link",
        ];
        usize::try_from(kind).ok().and_then(|kind| NAMES.get(kind)).copied().unwrap_or("something newer")
    }
}
