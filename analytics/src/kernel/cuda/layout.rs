//! Device memory layouts of columns and group state. A kernel is generated per combination.
//!
//! **Invariant.** All chunks of a scan share a kernel; everything that differs between them is in the chunk table.

use super::{
    keys::KeyLayout,
    shape::{AggregateLayout, GroupLayout},
};
use crate::chunk::{Chunk, Column, Encoding};
use std::sync::Arc;

/// The layout of a column on the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// 64-bit patterns.
    Words,
    /// A base plus numbers of this bit width. Also used for text codes.
    Packed(u8),
    /// Codes of this bit width into a list of patterns.
    Distinct(u8),
}

impl Layout {
    pub fn of(column: &Column) -> Layout {
        match column.encoding() {
            // Runs are expanded on upload, so that a thread finds its row without a search.
            Encoding::Words(_) | Encoding::Runs { .. } => Layout::Words,
            Encoding::Packed { numbers, .. } => Layout::Packed(numbers.bits()),
            Encoding::Text { codes, .. } => Layout::Packed(codes.bits()),
            Encoding::Distinct { codes, .. } => Layout::Distinct(codes.bits()),
        }
    }

    /// As `kv_decode` in `prelude.cu` takes it.
    pub fn encoded(self) -> u64 {
        match self {
            Layout::Words => 64,
            Layout::Packed(bits) => u64::from(bits),
            Layout::Distinct(bits) => u64::from(bits) | 0x100,
        }
    }
}

/// What a generated kernel is specialized for.
pub struct Signature {
    /// Each column's layout, if it is the same in all chunks, and whether any chunk has missing values in it.
    pub columns: Vec<(Option<Layout>, bool)>,
    pub has_deleted: bool,
}

impl Signature {
    pub fn new(chunks: &[&Arc<Chunk>], indices: &[usize]) -> Signature {
        let mut columns = Vec::new();
        for index in indices {
            let mut layouts = chunks.iter().map(|chunk| Layout::of(&chunk.columns()[*index]));
            let common = layouts.next().filter(|first| layouts.all(|layout| layout == *first));
            columns.push((common, chunks.iter().any(|chunk| chunk.columns()[*index].present().is_some())));
        }
        Signature { columns, has_deleted: chunks.iter().any(|chunk| chunk.deleted().is_some()) }
    }
}

/// Where a row's values are accumulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupMemory {
    /// In each thread's own copy of the only group, which a generated kernel keeps in registers.
    Thread,
    /// In the table of groups, or in each block's copy of it if that fits shared memory.
    Table,
    /// Nowhere: there are no words, and the kernel marks the rows that pass in their chunk's bitmap.
    Bitmap,
}

/// The most words that a thread keeps; each takes two registers. `KV_THREAD_WORDS` in `interpreter.cu`.
const THREAD_WORDS_MAX: usize = 32;

/// Blocks that a multiprocessor should hold. Four are all the threads of compute capability 7.5.
pub const BLOCKS_MAX: usize = 4;

/// The shared memory that a block may use, so that [`BLOCKS_MAX`] fit a multiprocessor with this much.
pub fn shared_bytes_max(multiprocessor_bytes: usize) -> usize {
    // The driver reserves 1 KiB for each block, and a launch gets at most 48 KiB without opting in.
    (multiprocessor_bytes / BLOCKS_MAX).saturating_sub(1 << 10).min(48 << 10)
}

impl GroupMemory {
    pub fn new(keys: &KeyLayout, shape: &GroupLayout) -> GroupMemory {
        // Histogram bins are indexed at run time, which registers do not support.
        let has_bins = shape.parts.iter().any(|(part, _)| matches!(part, AggregateLayout::Bins { .. }));
        if shape.words() == 0 {
            GroupMemory::Bitmap
        } else if keys.columns.is_empty() && !has_bins && shape.words() <= THREAD_WORDS_MAX {
            GroupMemory::Thread
        } else {
            GroupMemory::Table
        }
    }

    /// Defines `KV_INTO` (combine a value into a word) and `KV_COUNT` (count a row in a word).
    pub fn macros(self) -> &'static str {
        match self {
            GroupMemory::Bitmap => "",
            GroupMemory::Thread => {
                "#define KV_INTO(op, at, value) acc[at] = kv_join(op, acc[at], value)\n\
                #define KV_COUNT(at, counts) acc[at] = (u32)acc[at] + (u32)(counts)\n"
            }
            GroupMemory::Table => {
                "#define KV_INTO(op, at, value) kv_combine(call, peers, op, slot * KV_WORDS + (at), value)\n\
                #define KV_COUNT(at, counts) kv_count(call, peers, slot * KV_WORDS + (at), counts)\n"
            }
        }
    }

    /// The CUDA source before the row loop.
    pub fn prologue(self) -> &'static str {
        match self {
            GroupMemory::Bitmap => "",
            GroupMemory::Thread => {
                "    u64 acc[KV_WORDS];\n\
                #pragma unroll\n\
                for (u32 w = 0; w < KV_WORDS; w++) acc[w] = kv_nothing(kv_op(w));\n"
            }
            GroupMemory::Table => {
                "#pragma unroll 1\n\
                for (u32 w = threadIdx.x; w < (u32)call.kept_words; w += KV_THREADS)\n\
                kept[w] = kv_nothing(kv_op(w % KV_WORDS));\n\
                __syncthreads();\n"
            }
        }
    }

    /// The head of the row loop. `next` is the thread's first row, and `row` the one it loads.
    pub fn row_loop(self) -> &'static str {
        match self {
            // Lanes exchange values, so a warp stays whole: lanes past the end load the first row and ignore it.
            GroupMemory::Table | GroupMemory::Bitmap => {
                "for (u32 next = first + threadIdx.x * KV_ROWS; next - threadIdx.x % KV_LANES * KV_ROWS < end;\n\
                next += KV_THREADS * KV_ROWS) {\n\
                u32 row = next < end ? next : first;\n"
            }
            GroupMemory::Thread => {
                "for (u32 next = first + threadIdx.x * KV_ROWS; next < end; next += KV_THREADS * KV_ROWS) {\n\
                u32 row = next;\n"
            }
        }
    }

    /// The CUDA source after the row loop, which merges the results into global memory.
    pub fn epilogue(self) -> &'static str {
        match self {
            GroupMemory::Bitmap => "",
            GroupMemory::Thread => {
                "#pragma unroll\n\
                for (u32 w = 0; w < KV_WORDS; w++) {\n\
                u64 value = kv_join_warp(kv_op(w), acc[w]);\n\
                if (threadIdx.x % KV_LANES == 0) kv_into(kv_op(w), call.out + w, value);\n\
                }\n"
            }
            GroupMemory::Table => {
                "    __syncthreads();\n\
                #pragma unroll 1\n\
                for (u32 w = threadIdx.x; w < (u32)call.kept_words; w += KV_THREADS)\n\
                kv_into(kv_op(w % KV_WORDS), call.out + w, kept[w]);\n"
            }
        }
    }
}

/// Words per chunk in the chunk table: row count and delete bitmap, then four per column (numbers, presence bitmap,
/// base or list of values, layout), one per string test and one per key column. An absent bitmap is a null pointer.
pub fn table_words(columns: usize, tests: usize, keys: usize) -> usize {
    2 + columns * 4 + tests + keys
}
