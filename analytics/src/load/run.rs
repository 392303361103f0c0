//! Runs a statement over the columns of a file, within a memory limit.

use super::Dataset;
use crate::{
    aggregate::{Merger, Partial, State},
    executor::{Clock, ExecuteError, Executor, Explain, KernelChoice},
    keyspace::Usage,
    limits::Limits,
    query::{CompileOptions, Program, QueryError, Statement, references},
    result::ResultSet,
    schema::COLUMNS_MAX,
    value::ValueType,
};

/// Chunks of one kernel call if its memory grows with the rows. It does not depend on the threads, so neither do sums.
const CHUNKS_PER_CALL: usize = 4;

/// Bytes that the empty states of all groups may take: large histograms lower the limit on groups.
const GROUP_BYTES_MAX: usize = 1 << 30;

/// The result of a statement.
#[derive(Debug)]
#[non_exhaustive]
pub struct Outcome {
    /// The rows.
    pub answer: ResultSet,
    /// How it was computed.
    pub explain: Explain,
    /// The aggregates that come from sketches because their exact values did not fit into memory.
    pub estimates: Vec<String>,
}

impl Dataset {
    /// Adapts the columns to their use in `statement` and type-checks it.
    ///
    /// # Errors
    /// It does not fit the columns; if one of them is text because of some cell, the message names that.
    pub fn check(&mut self, statement: &Statement) -> Result<(), QueryError> {
        let mut causes = Vec::new();
        for reference in references::collect(statement, COLUMNS_MAX)? {
            let Some(column) = self.store.schema().find(&reference.name) else { continue };
            self.adapt(column, reference.usage, reference.expected);
            if reference.is_sort_key && reference.usage != Usage::Order {
                self.warn_of_text_order(column);
            }
            let field = &self.store.schema().fields()[column];
            let is_typed = reference.usage >= Usage::Condition || reference.expected == Some(ValueType::Timestamp);
            causes.extend(self.cause_of_text(&field.name).filter(|_| is_typed && field.kind == ValueType::Text));
        }
        match statement.compile(self.store.schema(), CompileOptions::default()) {
            Err(QueryError::Mismatch { message, place }) if message.contains("text") && !causes.is_empty() => {
                Err(QueryError::Mismatch { message: format!("{message}; {}", causes.join("; ")), place })
            }
            outcome => outcome.map(drop),
        }
    }

    /// Answers a statement that [`Dataset::check`] accepted. If its exact aggregates need more than `memory_max` bytes,
    /// sketches answer.
    ///
    /// # Errors
    /// An expression fails in some row, or the query exceeds a limit even with sketches.
    pub fn run(
        &self,
        statement: &Statement,
        (executor, choice): (&Executor, KernelChoice),
        memory_max: usize,
        clock: Clock<'_>,
    ) -> Result<Outcome, ExecuteError> {
        let attempt = |is_approximate| {
            let options = CompileOptions { is_approximate, ..CompileOptions::default() };
            let program = statement.compile(self.store.schema(), options)?;
            // Sketches and plain aggregates are bounded by the limit on groups.
            let is_bounded = is_approximate || !statement.is_approximable();
            let memory_max = if is_bounded { usize::MAX } else { memory_max };
            let chunks = if statement.grows_with_rows() { CHUNKS_PER_CALL } else { usize::MAX };
            let (partial, mut explain) = self.scan(&program, (executor, choice), (chunks, memory_max), clock)?;
            let started = clock();
            let answer = program.finish(&partial)?;
            explain.stages.push(("finish", clock().saturating_sub(started)));
            Ok(Outcome { answer, explain, estimates: if is_approximate { program.approximable() } else { Vec::new() } })
        };
        match attempt(false) {
            Err(ExecuteError::Query(QueryError::Limit { limit: "memory_max", .. })) => attempt(true),
            outcome => outcome,
        }
    }

    fn scan(
        &self,
        program: &Program,
        (executor, choice): (&Executor, KernelChoice),
        (chunks_per_call, memory_max): (usize, usize),
        clock: Clock<'_>,
    ) -> Result<(Partial, Explain), ExecuteError> {
        let group_bytes: usize = program.query().aggregates.iter().map(|it| State::new(it).bytes()).sum();
        let groups_max = Limits::default().groups_max.min(GROUP_BYTES_MAX / group_bytes);
        let chunks = self.store.chunks();
        let limits = Limits { groups_max, top_values_max: usize::MAX, ..Limits::default() };
        let mut merger = Merger::default();
        let mut total: Option<Explain> = None;
        for batch in chunks.chunks(chunks_per_call).chain(chunks.is_empty().then_some(&[][..])) {
            let prepared = batch.iter().map(|chunk| program.prepare(chunk)).collect::<Result<Vec<_>, _>>()?;
            let (partial, mut explain) =
                executor.execute_partial(&prepared, program.query(), choice, &limits, clock)?;
            merger.push(partial, &limits)?;
            if merger.bytes() > memory_max {
                return Err(
                    QueryError::Limit { what: "the bytes", limit: "memory_max", limit_value: memory_max }.into()
                );
            }
            if let Some(Explain { cost, stages, .. }) = total {
                explain.cost.rows += cost.rows;
                explain.cost.bytes += cost.bytes;
                explain.cost.chunks_read += cost.chunks_read;
                explain.cost.chunks_skipped += cost.chunks_skipped;
                explain.stages.iter_mut().zip(stages).for_each(|(stage, earlier)| stage.1 += earlier.1);
            }
            total = Some(explain);
        }
        Ok(merger.finish(&limits)?.zip(total).expect("there is at least one batch"))
    }
}
