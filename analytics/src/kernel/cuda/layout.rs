//! Device memory layouts of columns and group state. A kernel is generated per combination.
//!
//! **Invariant.** Chunks with the same signature share a kernel; everything that differs between them is in the chunk
//! table.

use crate::chunk::{Chunk, Encoding};

/// The layout of a column on the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Layout {
    /// 64-bit patterns.
    Words,
    /// A base plus numbers of this bit width. Also used for text codes.
    Packed(u8),
    /// Codes of this bit width into a list of patterns.
    Distinct(u8),
}

/// What a kernel is specialized for: each query column's layout and whether it has missing values, and whether the
/// chunk has deleted rows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Signature {
    pub columns: Vec<(Layout, bool)>,
    pub has_deleted: bool,
}

impl Signature {
    pub fn new(chunk: &Chunk, columns: &[usize]) -> Signature {
        let layout = |index: &usize| {
            let column = &chunk.columns()[*index];
            let layout = match column.encoding() {
                // Runs are expanded on upload, so that a thread finds its row without a search.
                Encoding::Words(_) | Encoding::Runs { .. } => Layout::Words,
                Encoding::Packed { numbers, .. } => Layout::Packed(numbers.bits()),
                Encoding::Text { codes, .. } => Layout::Packed(codes.bits()),
                Encoding::Distinct { codes, .. } => Layout::Distinct(codes.bits()),
            };
            (layout, column.present().is_some())
        };
        Signature { columns: columns.iter().map(layout).collect(), has_deleted: chunk.deleted().is_some() }
    }
}

/// Where group state is stored on the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupMemory {
    Registers,
    WarpCopies,
    Shared,
    Global,
}

/// Shared memory per block, chosen so that five blocks fit in a multiprocessor's 227 KiB.
const SHARED_BYTES: usize = 43 << 10;

/// Warps per block.
const WARPS: usize = 8;

impl GroupMemory {
    /// The fastest memory that holds `groups` groups of `words` words each.
    pub fn new(groups: Option<usize>, words: usize) -> GroupMemory {
        let Some(groups) = groups else { return GroupMemory::Registers };
        let bytes = groups.saturating_mul(words * 8);
        if bytes * WARPS <= SHARED_BYTES {
            GroupMemory::WarpCopies
        } else if bytes <= SHARED_BYTES {
            GroupMemory::Shared
        } else {
            GroupMemory::Global
        }
    }

    /// The number of groups to allocate. Rounded up within the same kind of memory, so that a few more groups need no
    /// new kernel.
    pub fn capacity(groups: usize, words: usize) -> usize {
        match GroupMemory::new(Some(groups), words) {
            GroupMemory::WarpCopies => groups.next_power_of_two().min(SHARED_BYTES / WARPS / 8 / words),
            GroupMemory::Shared => groups.next_power_of_two().min(SHARED_BYTES / 8 / words),
            GroupMemory::Registers | GroupMemory::Global => groups,
        }
    }
}

impl GroupMemory {
    /// The bodies of `KV_INTO` (combine a value into a word) and `KV_AT` (increment a word at a computed index), and
    /// the number of copies in shared memory.
    pub fn macros(self) -> (&'static str, &'static str, usize) {
        match self {
            GroupMemory::Registers => ("acc[at] = kv_join(op, acc[at], value)", "(void)(at)", 0),
            GroupMemory::WarpCopies => (
                "if (in) kv_into(op, mine + group * KV_WORDS + (at), value)",
                "atomicAdd(mine + group * KV_WORDS + (at), 1ull)",
                WARPS,
            ),
            GroupMemory::Shared => (
                "if (in) kv_into(op, kept + group * KV_WORDS + (at), value)",
                "atomicAdd(kept + group * KV_WORDS + (at), 1ull)",
                1,
            ),
            GroupMemory::Global => (
                "if (in) kv_into(op, call.out + group * KV_WORDS + (at), value)",
                "atomicAdd(call.out + group * KV_WORDS + (at), 1ull)",
                0,
            ),
        }
    }

    /// The CUDA source before the row loop.
    pub fn prologue(self) -> &'static str {
        match self {
            GroupMemory::Registers => {
                "    u64 acc[KV_WORDS];\n\
                #pragma unroll\n\
                for (u32 w = 0; w < KV_WORDS; w++) acc[w] = kv_nothing(kv_op(w));\n"
            }
            GroupMemory::WarpCopies | GroupMemory::Shared => {
                "    __shared__ u64 kept[KV_COPIES * KV_GROUPS * KV_WORDS];\n\
                for (u32 w = threadIdx.x; w < KV_COPIES * KV_GROUPS * KV_WORDS; w += KV_THREADS)\n\
                kept[w] = kv_nothing(kv_op(w % KV_WORDS));\n\
                __syncthreads();\n"
            }
            GroupMemory::Global => "",
        }
    }

    /// The CUDA source after the row loop, which merges the results into global memory.
    pub fn epilogue(self) -> &'static str {
        match self {
            GroupMemory::Registers => {
                "#pragma unroll\n\
                for (u32 w = 0; w < KV_WORDS; w++) {\n\
                u64 value = kv_join_warp(kv_op(w), acc[w]);\n\
                if (threadIdx.x % KV_LANES == 0) kv_into(kv_op(w), call.out + w, value);\n\
                }\n"
            }
            GroupMemory::WarpCopies | GroupMemory::Shared => {
                "    __syncthreads();\n\
                for (u32 w = threadIdx.x; w < KV_GROUPS * KV_WORDS; w += KV_THREADS) {\n\
                u64 value = kept[w];\n\
                for (u32 copy = 1; copy < KV_COPIES; copy++)\n\
                value = kv_join(kv_op(w % KV_WORDS), value, kept[copy * KV_GROUPS * KV_WORDS + w]);\n\
                kv_into(kv_op(w % KV_WORDS), call.out + w, value);\n\
                }\n"
            }
            GroupMemory::Global => "",
        }
    }
}

/// Words per chunk in the chunk table: row count and delete bitmap, then four per column, one per string test and one
/// per key column.
pub fn table_words(columns: usize, tests: usize, keys: usize) -> usize {
    2 + columns * 4 + tests + keys
}
