//! Plan: the kernels that one scan needs, and how their output becomes aggregate states.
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
    kernel::{RowScan, ScanError, offload::Unsupported},
    limits::Limits,
    query::{Expr, Query, QueryError, SourceLocation},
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
    pub passes: Vec<Pass>,
    pub keys: KeyLayout,
    pub shape: GroupLayout,
    /// Shared memory that a block may use.
    pub shared_bytes_max: usize,
}

/// The chunks whose columns have the same layouts, and the kernel that reads them.
pub struct Pass {
    pub chunks: Vec<Arc<Chunk>>,
    pub signature: Signature,
    pub code: Code,
    pub constants: Vec<u64>,
    /// Steps for the embedded kernel. Their device address replaces the first constant.
    pub program: Option<Vec<u64>>,
    /// Text tests, in the order in which the kernel numbers them.
    pub tests: Vec<Expr>,
    /// Operators that may overflow; the same in every pass.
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
        let mut passes = Vec::new();
        for (signature, chunks) in Signature::partition(chunks, &columns) {
            let layout = (&columns[..], &signature);
            let mut writer = KernelGenerator::new(query, &shape, layout, &keys);
            let code = match target.kernels {
                Kernels::Embedded => Code::Embedded("interpret"),
                _ => Code::Generated(writer.write()?),
            };
            passes.push(if target.kernels == Kernels::Generated {
                let KernelGenerator { constants, locations: places, tests, .. } = writer;
                Pass { chunks, signature, code, constants, program: None, tests, places }
            } else {
                let program = Program::new(query, &shape, layout, &keys)?;
                let constants = program.constants(0, &shape, &keys);
                let Program { words, locations: places, tests, .. } = program;
                Pass { chunks, signature, code, constants, program: Some(words), tests, places }
            });
        }
        Ok(Plan { columns, passes, keys, shape, shared_bytes_max: target.shared_bytes_max })
    }

    /// Every chunk, in the order of the passes.
    pub fn chunks(&self) -> Vec<&Arc<Chunk>> {
        self.passes.iter().flat_map(|pass| &pass.chunks).collect()
    }

    /// The operator that a kernel's error word names, if any.
    pub fn overflow_location(&self, error: u64) -> Option<&SourceLocation> {
        self.passes.first()?.places.get(usize::try_from(error).ok()?)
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
