//! Runs a statement over the columns of a file, within a memory limit.

use super::Dataset;
use crate::{
    aggregate::{Merger, Partial, State, limits_for_memory},
    chunk::Chunk,
    executor::{Clock, ExecuteError, Executor, Explain, KernelChoice},
    keyspace::ColumnType,
    limits::{CHUNK_ROWS, Limits},
    logical::LogicalType,
    query::{
        CompileOptions, Program, Query, QueryError, Statement, Usage,
        references::{self, Reference},
    },
    result::ResultSet,
    schema::COLUMNS_MAX,
    value::ValueType,
};
use std::sync::Arc;

/// Chunks of one kernel call if its memory grows with the rows. It does not depend on the threads, so neither do sums.
const CHUNKS_PER_CALL: usize = 4;

/// Groups or rows that a statement may have whatever its memory limit, if their empty states fit into these bytes.
const FREE_GROUPS_MAX: usize = 1 << 20;
const FREE_GROUP_BYTES_MAX: usize = 1 << 30;

/// The memory limit of a statement.
#[derive(Clone, Copy)]
struct Memory {
    bytes_max: usize,
    /// Whether an aggregate keeps every value, so that few groups do not bound the bytes.
    keeps_values: bool,
}

impl Memory {
    fn limits(self, query: &Query) -> Limits {
        let state_bytes: usize = query.aggregates.iter().map(|it| State::new(it).bytes()).sum();
        let free = FREE_GROUPS_MAX.min(FREE_GROUP_BYTES_MAX / state_bytes);
        let limits = limits_for_memory(query, self.bytes_max);
        Limits { groups_max: limits.groups_max.max(free), ..limits }
    }

    fn check_groups(self, merger: &Merger) -> Result<(), QueryError> {
        let is_limited = self.keeps_values || merger.groups_min() > FREE_GROUPS_MAX;
        if is_limited && merger.bytes() > self.bytes_max { Err(self.exceeded()) } else { Ok(()) }
    }

    fn check_result(self, groups: usize, bytes: usize) -> Result<(), QueryError> {
        if groups > FREE_GROUPS_MAX && bytes > self.bytes_max { Err(self.exceeded()) } else { Ok(()) }
    }

    /// Names the limit from which that of the kernels was derived.
    fn explain(self, error: ExecuteError) -> ExecuteError {
        match error {
            ExecuteError::Query(QueryError::Limit { limit: "groups_max", .. }) => self.exceeded().into(),
            error => error,
        }
    }

    fn exceeded(self) -> QueryError {
        QueryError::Limit { what: "the bytes", limit: "memory_max", limit_value: self.bytes_max }
    }
}

/// The result of a statement.
#[derive(Debug)]
#[non_exhaustive]
pub struct Outcome {
    /// The rows.
    pub answer: ResultSet,
    /// How it was computed.
    pub explain: Explain,
}

impl Dataset {
    /// Type-checks `statement`, and adds what the schema makes it change or drop to the [warnings](Dataset::warnings).
    ///
    /// # Errors
    /// It does not fit the columns; if one of them is text because of some cell, the message names that. Or it would
    /// change or drop a value.
    pub fn check(&mut self, statement: &Statement) -> Result<(), QueryError> {
        let references = self.references(statement)?;
        let types = self.types(statement)?;
        let program = self.compile(statement, &types);
        let mut causes = Vec::new();
        for (column, reference) in &references {
            let conversions = program.iter().flat_map(Program::conversions).filter(|it| it.0 == *column);
            let conversions: Vec<LogicalType> = conversions.map(|it| it.1).collect();
            if conversions.contains(&LogicalType::Text)
                && let Some(message) = self.text_order_problem(*column)
            {
                return Err(QueryError::Mismatch { message, place: reference.place.clone() });
            }
            if program.as_ref().is_ok_and(|program| program.rows_wanted() > 0) {
                self.check_uses(*column, types[*column], &conversions, reference.is_only_tried)?;
            }
            let is_typed = reference.usage >= Usage::Condition || reference.expected == Some(ValueType::Timestamp);
            if program.is_err() && is_typed && types[*column].logical == LogicalType::Text {
                causes.extend(self.cause_of_text(&self.schema.fields()[*column].name));
            }
        }
        match program {
            Err(QueryError::Mismatch { message, place }) if message.contains("text") && !causes.is_empty() => {
                Err(QueryError::Mismatch { message: format!("{message}; {}", causes.join("; ")), place })
            }
            outcome => outcome.map(drop),
        }
    }

    /// The columns that a statement reads, each with its index.
    fn references(&self, statement: &Statement) -> Result<Vec<(usize, Reference)>, QueryError> {
        let mut references = references::collect(statement, COLUMNS_MAX)?;
        references.retain(|reference| reference.is_needed(|name| self.schema.find(name).is_none()));
        Ok(references.into_iter().filter_map(|it| Some((self.schema.find(&it.name)?, it))).collect())
    }

    /// The type of each column in a statement. Those that it does not read are untyped.
    fn types(&self, statement: &Statement) -> Result<Vec<ColumnType>, QueryError> {
        // Names that differ in case may mean one column.
        let mut is_only_computed: Vec<Option<bool>> = vec![None; self.schema.len()];
        for (column, reference) in self.references(statement)? {
            *is_only_computed[column].get_or_insert(true) &= reference.is_only_computed;
        }
        let column_type = |(column, is_only_computed): (usize, Option<bool>)| match is_only_computed {
            Some(is_only_computed) => self.column_type(column, is_only_computed),
            None => ColumnType::untyped(false),
        };
        Ok(is_only_computed.into_iter().enumerate().map(column_type).collect())
    }

    fn compile(&self, statement: &Statement, types: &[ColumnType]) -> Result<Program, QueryError> {
        let readings: Vec<_> = types.iter().map(|column| column.readings).collect();
        statement.compile_with(
            &self.typed_schema(types.iter().map(|column| column.logical)),
            &readings,
            CompileOptions::default(),
        )
    }

    /// Answers a statement that [`Dataset::check`] accepted. Its exact distinct counts and quantiles must fit into
    /// `memory_max` bytes, and so must more than 1,048,576 groups or rows.
    ///
    /// # Errors
    /// An expression fails in some row, or the query exceeds a limit.
    pub fn run(
        &self,
        statement: &Statement,
        (executor, choice): (&Executor, KernelChoice),
        memory_max: usize,
        clock: Clock<'_>,
    ) -> Result<Outcome, ExecuteError> {
        let types = self.types(statement)?;
        let rows = self.typed_chunks(&types);
        let program = self.compile(statement, &types)?;
        let keeps_values = statement.is_approximable() || statement.joins_values();
        let memory = Memory { bytes_max: memory_max, keeps_values };
        let fetches_few = program.selects_rows() && program.rows_wanted() <= CHUNK_ROWS;
        let chunks = if statement.grows_with_rows() && !fetches_few { CHUNKS_PER_CALL } else { usize::MAX };
        let (partial, mut explain) = Dataset::scan(rows.chunks(chunks), &program, executor, choice, memory, clock)
            .map_err(|error| memory.explain(error))?;
        let started = clock();
        let answer = program.finish_within(&partial, |bytes| memory.check_result(partial.len(), bytes))?;
        explain.stages.push(("finish", clock().saturating_sub(started)));
        Ok(Outcome { answer, explain })
    }

    fn scan(
        batches: std::slice::Chunks<'_, Arc<Chunk>>,
        program: &Program,
        executor: &Executor,
        choice: KernelChoice,
        memory: Memory,
        clock: Clock<'_>,
    ) -> Result<(Partial, Explain), ExecuteError> {
        let limits = memory.limits(program.query());
        let mut merger = Merger::default();
        let mut total: Option<Explain> = None;
        let is_empty = batches.len() == 0;
        for batch in batches.chain(is_empty.then_some(&[][..])) {
            let (partial, mut explain) = executor.execute_program(program, batch, choice, &limits, clock)?;
            merger.push(partial, &limits)?;
            memory.check_groups(&merger)?;
            if let Some(Explain { cost, stages, fallbacks, .. }) = total {
                explain.cost.include(cost);
                explain.fallbacks.extend(fallbacks);
                explain.fallbacks.sort();
                explain.fallbacks.dedup();
                explain.stages.iter_mut().zip(stages).for_each(|(stage, earlier)| stage.1 += earlier.1);
            }
            total = Some(explain);
        }
        Ok(merger.finish(&limits)?.zip(total).expect("there is at least one batch"))
    }
}
