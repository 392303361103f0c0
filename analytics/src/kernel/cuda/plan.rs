//! Plan: the kernel that one scan needs, and how its output becomes aggregate states.
//!
//! Planning runs on the caller's thread, so a query that the device cannot run never waits for it.

use super::{
    Code,
    keys::KeyLayout,
    layout::Signature,
    program::Program,
    shape::{GroupLayout, ROWS_MAX},
    source::KernelGenerator,
};
use crate::{
    aggregate::{Partial, PartialBuilder, check_groups},
    chunk::Chunk,
    expr::{Expr, Query, QueryError, SourceLocation},
    kernel::{RowScan, ScanError, offload::Unsupported},
    limits::{CHUNK_ROWS, Limits},
};
use std::sync::Arc;

/// What planning needs to know about a device.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    pub kernels: Kernels,
    /// Shared memory that a block may use.
    pub shared_bytes_max: usize,
}

/// Where a device's scan kernels come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kernels {
    Embedded,
    Generated,
    /// An emulator without NVRTC: each generated source is loaded and cached, but the embedded kernel does its work.
    #[cfg(any(test, feature = "suite"))]
    Substituted,
}

/// One scan, ready for the device.
pub struct Plan {
    /// The columns that the query reads.
    pub columns: Vec<usize>,
    pub chunks: Vec<Arc<Chunk>>,
    pub keys: KeyLayout,
    pub shape: GroupLayout,
    /// Shared memory that a block may use.
    pub shared_bytes_max: usize,
    pub code: Code,
    pub constants: Vec<u64>,
    /// Steps for the embedded kernel. Their device address replaces the first constant.
    pub program: Option<Vec<u64>>,
    /// Text tests, in the order in which the kernel numbers them.
    pub tests: Vec<Expr>,
    /// Operators that may overflow.
    places: Vec<SourceLocation>,
}

/// What the kernels of a plan wrote.
pub enum Output {
    /// The slot and the words of each group that has rows, in any order.
    Groups(Vec<u64>),
    /// The first operator that overflowed.
    Overflow(SourceLocation),
    /// There are at least this many groups, which is more than the query may have.
    OverLimit(usize),
    /// The groups do not fit the device.
    TableFull,
}

impl Plan {
    /// Plans a scan, or reports what the device has no kernel for.
    pub fn new(query: &Query, chunks: &[&Arc<Chunk>], target: Target) -> Result<Plan, Unsupported> {
        let mut shape = GroupLayout::new(query, chunks)?;
        let keys = KeyLayout::new(&query.groups, chunks)?;
        shape.append_key(keys.hashed_words);
        Plan::with_layout(query, query.columns(), chunks, target, keys, shape)
    }

    /// Plans the filter of a row scan, which writes bitmaps. The chunk table has the sort column too.
    pub fn of_filter(scan: &RowScan, chunks: &[&Arc<Chunk>], target: Target) -> Result<Plan, Unsupported> {
        let query = Query { filter: scan.filter.clone(), groups: Vec::new(), aggregates: Vec::new() };
        let mut columns = query.columns();
        if let Some(top) = scan.top
            && !columns.contains(&top.column)
        {
            columns.push(top.column);
        }
        let shape = GroupLayout { parts: Vec::new(), ops: Vec::new() };
        Plan::with_layout(&query, columns, chunks, target, KeyLayout::new(&[], chunks)?, shape)
    }

    fn with_layout(
        query: &Query,
        columns: Vec<usize>,
        chunks: &[&Arc<Chunk>],
        target: Target,
        keys: KeyLayout,
        shape: GroupLayout,
    ) -> Result<Plan, Unsupported> {
        if chunks.iter().map(|chunk| chunk.rows() as u64).sum::<u64>() > ROWS_MAX {
            return Err(Unsupported::TooManyRows(ROWS_MAX));
        }
        if chunks.iter().any(|chunk| chunk.rows() > CHUNK_ROWS) {
            return Err(Unsupported::Feature(format!("a chunk of more than {CHUNK_ROWS} rows")));
        }
        // A sort column may follow the query's own. It is left out, so that one kernel serves every order.
        let signature = Signature::new(chunks, &query.columns());
        let mut writer = KernelGenerator::new(query, &shape, (&columns[..], &signature), &keys);
        let code = match target.kernels {
            Kernels::Embedded => Code::Embedded("interpret"),
            _ => Code::Generated(writer.write()?),
        };
        let (constants, program, tests, places) = if target.kernels == Kernels::Generated {
            (writer.constants, None, writer.tests, writer.locations)
        } else {
            let program = Program::new(query, &shape, &columns, &keys)?;
            (program.constants(0, &shape, &keys), Some(program.words), program.tests, program.locations)
        };
        let chunks = chunks.iter().copied().cloned().collect();
        let shared_bytes_max = target.shared_bytes_max;
        Ok(Plan { columns, chunks, keys, shape, shared_bytes_max, code, constants, program, tests, places })
    }

    pub fn chunks(&self) -> Vec<&Arc<Chunk>> {
        self.chunks.iter().collect()
    }

    /// The operator that a kernel's error word names, if any.
    pub fn overflow_location(&self, error: u64) -> Option<&SourceLocation> {
        self.places.get(usize::try_from(error).ok()?)
    }

    /// Turns the device's output into aggregate states.
    pub fn finish(&self, query: &Query, output: Output, limits: &Limits) -> Result<Partial, ScanError> {
        let words = match output {
            Output::Groups(words) if words.is_empty() => return Ok(Partial::new(query)),
            Output::Groups(words) => words,
            Output::Overflow(place) => return Err(QueryError::Overflow { place }.into()),
            Output::OverLimit(groups) => {
                return Err(check_groups(groups, limits).expect_err("the groups exceed the limit").into());
            }
            Output::TableFull => {
                return Err(ScanError::Unable("the groups do not fit into the GPU memory budget".to_owned()));
            }
        };
        let mut groups = PartialBuilder::default();
        for group in words.chunks_exact(1 + self.shape.words()) {
            let Some(key) = self.keys.decode(group[0], &group[1..]) else {
                return Err(ScanError::Unable("the GPU returned a group key that no row has".to_owned()));
            };
            let states = self.shape.states(query, &group[1..]);
            if let Some(index) = self.shape.inaccurate_sum(&states) {
                let name = &query.aggregates[index].name;
                return Err(ScanError::Unable(format!("{name} is too small beside the largest value of its column")));
            }
            groups.push(key, states);
        }
        Ok(groups.finish())
    }
}
