//! Plan: the kernels that one scan needs, and how their output becomes aggregate states.
//!
//! Planning runs on the caller's thread, so a query that the device cannot run never waits for it.

use super::{
    Code,
    layout::{GroupMemory, Signature},
    program::Program,
    shape::{GroupLayout, ROWS_MAX},
    source::KernelGenerator,
};
use crate::{
    aggregate::{Group, Partial, check_groups},
    chunk::Chunk,
    kernel::cpu::groups::{GroupKeys, KeyColumn},
    kernel::offload::Unsupported,
    limits::Limits,
    query::{Expr, Query, QueryError, SourceLocation},
};
use std::{collections::BTreeMap, sync::Arc};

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
    pub keys: GroupKeys,
    pub key_columns: Vec<KeyColumn>,
    pub shape: GroupLayout,
    /// Groups that the output has room for.
    pub groups: usize,
    /// Words that each block keeps in shared memory.
    pub kept_words: usize,
}

/// The chunks whose columns have the same layouts, and the kernel that reads them.
pub struct Pass {
    pub chunks: Vec<Arc<Chunk>>,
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
pub struct Output {
    /// Index of the first operator that overflowed; out of range if none did.
    pub overflow: u64,
    pub words: Vec<u64>,
}

impl Plan {
    /// Plans a scan, or reports what the device has no kernel for.
    pub fn new(query: &Query, chunks: &[&Arc<Chunk>], target: Target) -> Result<Plan, Unsupported> {
        let shape = GroupLayout::new(query, chunks)?;
        if chunks.iter().map(|chunk| chunk.rows() as u64).sum::<u64>() > ROWS_MAX {
            return Err(Unsupported::TooManyRows(ROWS_MAX));
        }
        let keys = GroupKeys::new(query, chunks.iter().copied());
        let dense = keys.dense().ok_or_else(|| Unsupported::Feature("groups that are not dense".to_owned()))?;
        let groups = (!keys.is_ungrouped()).then_some(dense);
        let mut memory = GroupMemory::new(groups, &shape, target.shared_bytes_max);
        if memory == GroupMemory::Registers && target.kernels != Kernels::Generated {
            // The embedded kernel indexes words at run time.
            memory = GroupMemory::Shared;
        }
        let columns = query.columns();
        let key_columns = keys.dense_columns();
        let mut by_layout: BTreeMap<Signature, Vec<Arc<Chunk>>> = BTreeMap::new();
        for chunk in chunks {
            by_layout.entry(Signature::new(chunk, &columns)).or_default().push(Arc::clone(chunk));
        }
        let mut passes = Vec::new();
        for (signature, chunks) in by_layout {
            let layout = (&columns[..], &signature);
            let mut writer = KernelGenerator::new(query, &shape, layout, (&key_columns, memory));
            let code = match target.kernels {
                Kernels::Embedded => Code::Embedded("interpret"),
                _ => Code::Generated(writer.write()?),
            };
            passes.push(if target.kernels == Kernels::Generated {
                let KernelGenerator { constants, locations: places, tests, .. } = writer;
                Pass { chunks, code, constants, program: None, tests, places }
            } else {
                let program = Program::new(query, &shape, layout, &key_columns)?;
                let constants = program.constants(0, &shape, key_columns.len());
                let Program { words, locations: places, tests, .. } = program;
                Pass { chunks, code, constants, program: Some(words), tests, places }
            });
        }
        let groups = groups.unwrap_or(1);
        let kept_words = if memory == GroupMemory::Shared { groups * shape.words() } else { 0 };
        Ok(Plan { columns, passes, keys, key_columns, shape, groups, kept_words })
    }

    /// Every chunk, in the order of the passes.
    pub fn chunks(&self) -> Vec<&Arc<Chunk>> {
        self.passes.iter().flat_map(|pass| &pass.chunks).collect()
    }

    /// Turns the device's output into aggregate states.
    pub fn finish(&self, query: &Query, output: &Output, limits: &Limits) -> Result<Partial, QueryError> {
        if let Some(place) = usize::try_from(output.overflow).ok().and_then(|at| self.passes.first()?.places.get(at)) {
            return Err(QueryError::Overflow { place: place.clone() });
        }
        let groups: Vec<Group> = (0..)
            .zip(output.words.chunks_exact(self.shape.words()))
            .filter(|(_, words)| words[0] > 0 || self.keys.is_ungrouped())
            .map(|(group, words)| Group { key: self.keys.key(group, &[]), states: self.shape.states(query, words) })
            .collect();
        check_groups(groups.len(), limits)?;
        Ok(Partial::of_groups(groups))
    }
}
