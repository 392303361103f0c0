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
    pub fn new(query: &Query, chunks: &[&Arc<Chunk>], has_compiler: bool) -> Result<Plan, Unsupported> {
        let shape = GroupLayout::new(query, chunks)?;
        if chunks.iter().map(|chunk| chunk.rows() as u64).sum::<u64>() > ROWS_MAX {
            return Err(Unsupported::TooManyRows(ROWS_MAX));
        }
        let keys = GroupKeys::new(query, chunks.iter().copied());
        let dense = keys.dense().ok_or_else(|| Unsupported::Feature("groups that are not dense".to_owned()))?;
        let groups = (!keys.is_ungrouped()).then(|| GroupMemory::capacity(dense, shape.words()));
        let columns = query.columns();
        let key_columns = keys.dense_columns();
        let mut by_layout: BTreeMap<Signature, Vec<Arc<Chunk>>> = BTreeMap::new();
        for chunk in chunks {
            by_layout.entry(Signature::new(chunk, &columns)).or_default().push(Arc::clone(chunk));
        }
        let mut passes = Vec::new();
        for (signature, chunks) in by_layout {
            let layout = (&columns[..], &signature);
            passes.push(if has_compiler {
                let mut writer = KernelGenerator::new(query, &shape, layout, (&key_columns, groups));
                let code = Code::Generated(writer.write()?);
                let KernelGenerator { constants, locations: places, tests, .. } = writer;
                Pass { chunks, code, constants, program: None, tests, places }
            } else {
                let program = Program::new(query, &shape, layout, &key_columns)?;
                let constants = program.constants(0, &shape, dense, key_columns.len());
                let Program { words, locations: places, tests, .. } = program;
                Pass { chunks, code: Code::Embedded("interpret"), constants, program: Some(words), tests, places }
            });
        }
        Ok(Plan { columns, passes, keys, key_columns, shape, groups: groups.unwrap_or(1) })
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
