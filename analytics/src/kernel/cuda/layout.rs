//! Device memory layouts of columns and group state. A kernel is generated per combination.
//!
//! **Invariant.** Chunks with the same signature share a kernel; everything that differs between them is in the chunk
//! table.

use super::shape::{AggregateLayout, GroupLayout};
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
    Shared,
    Global,
}

/// The most words that a thread keeps in registers; each takes two.
const REGISTER_WORDS_MAX: usize = 32;

/// Blocks that a multiprocessor should hold. Four are all the threads of compute capability 7.5.
pub const BLOCKS_MAX: usize = 4;

/// The shared memory that a block may use, so that [`BLOCKS_MAX`] fit a multiprocessor with this much.
pub fn shared_bytes_max(multiprocessor_bytes: usize) -> usize {
    // The driver reserves 1 KiB for each block, and a launch gets at most 48 KiB without opting in.
    (multiprocessor_bytes / BLOCKS_MAX).saturating_sub(1 << 10).min(48 << 10)
}

impl GroupMemory {
    /// The fastest memory that holds `groups` groups. A query without keys has `None`.
    pub fn new(groups: Option<usize>, shape: &GroupLayout, shared_bytes_max: usize) -> GroupMemory {
        // Histogram bins are indexed at run time, which registers do not support.
        let has_bins = shape.parts.iter().any(|(part, _)| matches!(part, AggregateLayout::Bins { .. }));
        if groups.is_none() && !has_bins && shape.words() <= REGISTER_WORDS_MAX {
            GroupMemory::Registers
        } else if groups.unwrap_or(1).saturating_mul(shape.words() * 8) <= shared_bytes_max {
            GroupMemory::Shared
        } else {
            GroupMemory::Global
        }
    }

    /// Defines `KV_INTO` (combine a value into a word), `KV_COUNT` (count a row in a word) and `KV_AT` (increment a
    /// word at a computed index).
    pub fn macros(self) -> &'static str {
        match self {
            GroupMemory::Registers => {
                "#define KV_INTO(op, at, value) acc[at] = kv_join(op, acc[at], value)\n\
                #define KV_COUNT(at, counts) acc[at] = (u32)acc[at] + (u32)(counts)\n"
            }
            GroupMemory::Shared => {
                "#define KV_INTO(op, at, value) kv_into_shared(peers, op, kept + group * KV_WORDS + (at), value)\n\
                #define KV_COUNT(at, counts) kv_count_shared(peers, kept + group * KV_WORDS + (at), counts)\n\
                #define KV_AT(at) atomicAdd((u32*)(kept + group * KV_WORDS + (at)), 1u)\n"
            }
            GroupMemory::Global => {
                "#define KV_INTO(op, at, value) if (in) kv_into(op, call.out + group * KV_WORDS + (at), value)\n\
                #define KV_COUNT(at, counts) if (counts) KV_AT(at)\n\
                #define KV_AT(at) atomicAdd(call.out + group * KV_WORDS + (at), 1ull)\n"
            }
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
            GroupMemory::Shared => {
                "    extern __shared__ u64 kept[];\n\
                #pragma unroll 1\n\
                for (u32 w = threadIdx.x; w < (u32)call.kept_words; w += KV_THREADS)\n\
                kept[w] = kv_nothing(kv_op(w % KV_WORDS));\n\
                __syncthreads();\n"
            }
            GroupMemory::Global => "",
        }
    }

    /// The head of the row loop. `next` is the thread's first row, and `row` the one it loads.
    pub fn row_loop(self) -> &'static str {
        match self {
            // Lanes exchange values, so a warp stays whole: lanes past the end load the first row and ignore it.
            GroupMemory::Shared => {
                "for (u64 next = first + threadIdx.x; next - threadIdx.x % KV_LANES < end; next += KV_THREADS) {\n\
                u64 row = next < end ? next : first;\n"
            }
            GroupMemory::Registers | GroupMemory::Global => {
                "for (u64 next = first + threadIdx.x * KV_ROWS; next < end; next += KV_THREADS * KV_ROWS) {\n\
                u64 row = next;\n"
            }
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
            GroupMemory::Shared => {
                "    __syncthreads();\n\
                #pragma unroll 1\n\
                for (u32 w = threadIdx.x; w < (u32)call.kept_words; w += KV_THREADS)\n\
                kv_into(kv_op(w % KV_WORDS), call.out + w, kept[w]);\n"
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
