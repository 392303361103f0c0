//! Call queue: gathers the pieces of a shard for one kernel call, because a GPU needs a million rows to be busy.
//!
//! What the CPU does row by row is still done piece by piece, so the caller can cancel and count memory in between.
//!
//! **Invariant.** A call fetches no more rows than a chunk has. If more pass the filter, the pieces run one at a time;
//! fetching then takes far longer than the launches.

use super::{Clock, ExecuteError, Executor, Explain, KernelChoice};
use crate::{
    aggregate::Partial,
    chunk::Chunk,
    keyspace::{BoundQuery, View},
    limits::{CHUNK_ROWS, Limits},
    query::{
        Aggregate, Function, Program, QueryError,
        rows::{DeferredColumn, RowReader},
    },
    value::{Value, ValueType},
};
use std::{collections::VecDeque, sync::Arc};

/// Pieces of one [`View`] that wait for a kernel. All its methods take the same query.
#[derive(Debug, Default)]
pub struct CallQueue {
    /// The chunks of an aggregate, with their computed columns.
    prepared: Vec<Arc<Chunk>>,
    /// The pieces of a query that returns rows.
    pieces: VecDeque<View>,
    rows: usize,
    bytes: usize,
    is_piecewise: bool,
}

impl CallQueue {
    /// The rows at which it is full. A call cannot be cancelled, and the CPU may have to run it.
    pub const ROWS_MAX: usize = 1 << 24;

    /// Whether a GPU may run this query. If not, [`Executor::execute_view`] should run each piece.
    #[must_use]
    pub fn is_worthwhile(executor: &Executor, choice: KernelChoice, bound: &BoundQuery, piece: &View) -> bool {
        let has_device = match (choice, executor.device.get()) {
            (KernelChoice::Cuda, None) => true,
            (KernelChoice::Cuda | KernelChoice::Auto, Some(Ok(_))) => {
                executor.device_stats().is_none_or(|stats| stats.lost.is_none())
            }
            _ => false,
        };
        let program = &bound.program;
        if program.selects_rows() {
            has_device && kernel_selects_alone(program, piece.key_column())
        } else {
            has_device && program.query().aggregates.iter().all(has_fixed_state)
        }
    }

    /// Adds a piece of at most [`Plan::rows_per_call`](crate::keyspace::Plan::rows_per_call) rows.
    ///
    /// # Errors
    /// A computed column fails in one of its rows.
    pub fn push(&mut self, bound: &BoundQuery, piece: &View) -> Result<(), QueryError> {
        self.rows += piece.rows();
        if bound.program.selects_rows() {
            self.pieces.push_back(piece.clone());
            return Ok(());
        }
        for chunk in piece.chunks(&bound.kinds) {
            let prepared = bound.program.prepare(&chunk)?;
            self.bytes += prepared.bytes().saturating_sub(chunk.bytes());
            self.bytes += piece.key_column().map_or(0, |key| chunk.columns()[key].bytes());
            self.prepared.push(prepared);
        }
        Ok(())
    }

    /// Bytes that it does not share with the view.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether nothing waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.prepared.is_empty() && self.pieces.is_empty()
    }

    /// Whether it should run before it takes another piece.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.rows >= Self::ROWS_MAX || (self.is_piecewise && !self.is_empty())
    }

    /// Runs the query over all pieces or over the first, and removes them.
    ///
    /// # Errors
    /// As [`Executor::execute`]. The pieces then stay.
    pub fn run(
        &mut self,
        executor: &Executor,
        bound: &BoundQuery,
        choice: KernelChoice,
        limits: &Limits,
        clock: Clock<'_>,
    ) -> Result<(Partial, Explain), ExecuteError> {
        let Some(mut view) = self.pieces.front().cloned() else {
            let output = executor.execute_partial(&self.prepared, bound.program.query(), choice, limits, clock)?;
            *self = CallQueue::default();
            return Ok(output);
        };
        if self.is_piecewise {
            let output = executor.execute_view(bound, &view, choice, limits, clock)?;
            self.pieces.pop_front();
            self.rows -= view.rows();
            return Ok(output);
        }
        self.pieces.iter().skip(1).for_each(|piece| view.append(piece));
        let few_rows = Limits { groups_max: limits.groups_max.min(CHUNK_ROWS), ..*limits };
        match executor.execute_view(bound, &view, choice, &few_rows, clock) {
            Err(ExecuteError::Query(QueryError::Limit { .. })) => {
                self.is_piecewise = true;
                self.run(executor, bound, choice, limits, clock)
            }
            Err(error) => Err(error),
            Ok(output) => {
                *self = CallQueue::default();
                Ok(output)
            }
        }
    }
}

/// Whether its state is a few words, as a device needs.
fn has_fixed_state(aggregate: &Aggregate) -> bool {
    match aggregate.function {
        Function::Count | Function::Sum | Function::Average | Function::Histogram { .. } => true,
        Function::Min | Function::Max => aggregate.argument_kind() != Some(ValueType::Text),
        _ => false,
    }
}

/// Whether there is a filter or a ranking, and the CPU has to evaluate neither of them row by row.
fn kernel_selects_alone(program: &Program, key_column: Option<usize>) -> bool {
    if key_column.is_some_and(|key| program.filters_by(key)) {
        return false;
    }
    let read = |_: usize, _: usize| Value::Missing;
    let deferred = key_column.map(|index| DeferredColumn { index, read: &read });
    let reader = RowReader { program, chunks: &[], deferred };
    let Ok(input) = reader.kernel_input() else { return false };
    input.omitted.is_empty() && (input.scan.filter.is_some() || input.scan.top.is_some())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{
        aggregate::Merger,
        kernel::Cpu,
        keyspace::{Plan, Table},
        query::{Bindings, Statement},
    };
    use std::time::Duration;

    /// Runs a statement on the executor's device, with one piece for each segment, and compares the result with the
    /// CPU's. Returns how often the queue ran; 0 if it does not take this statement.
    pub(crate) fn run_queued(executor: &Executor, table: &Table, sql: &str) -> usize {
        let plan = Plan::new(Statement::parse_with(sql, &[], &Bindings::default()).unwrap(), &[], None).unwrap();
        let view = table.view(&plan).unwrap();
        let bound = plan.bind_types(&plan.types(&view.profile(), &[])).unwrap();
        assert!(!CallQueue::is_worthwhile(executor, KernelChoice::Cpu, &bound, &view));
        if !CallQueue::is_worthwhile(executor, KernelChoice::Cuda, &bound, &view) {
            return 0;
        }
        let limits = Limits::default();
        let clock = Duration::default;
        let (expected, _) = executor.execute_view(&bound, &view, KernelChoice::Cpu, &limits, &clock).unwrap();
        let mut queue = CallQueue::default();
        for piece in view.split(1) {
            queue.push(&bound, &piece).unwrap();
        }
        let mut merger = Merger::default();
        let mut runs = 0;
        while !queue.is_empty() {
            let (partial, explain) = queue.run(executor, &bound, KernelChoice::Cuda, &limits, &clock).unwrap();
            assert!(explain.fallbacks.is_empty(), "{sql}: {explain:?}");
            merger.push(partial, &limits).unwrap();
            runs += 1;
        }
        let found = merger.finish(&limits).unwrap().unwrap();
        assert!(bound.program.finish(&found).unwrap() == bound.program.finish(&expected).unwrap(), "{sql}");
        runs
    }

    #[test]
    fn shard_takes_one_call_unless_memory_or_time_would_grow_with_it() {
        // Nine segments.
        let mut table = Table::new(None, 0);
        for n in 0..CHUNK_ROWS + 100 {
            table.put(n.to_string().as_bytes(), format!(r#"{{"n":{n}}}"#).as_bytes(), None);
        }
        table.settle(0);
        let executor = Executor::new(Cpu::new(1), Ok(Arc::new(Cpu::new(1))));
        for (sql, runs) in [
            ("select sum(n)", 1),
            ("select n % 3, sum(n) filter (where n > 5) group by n % 3", 1),
            ("select n where n % 100 = 0", 1),
            ("select n order by n desc limit 5", 1),
            ("select n where n > 5", 9),
            ("select n", 0),
            ("select n order by n % 7 limit 5", 0),
            ("select n where _key like '%7'", 0),
            ("select median(n)", 0),
        ] {
            assert_eq!(run_queued(&executor, &table, sql), runs, "{sql}");
        }
        assert_eq!(run_queued(&Executor::new(Cpu::new(1), Err("no GPU".to_owned())), &table, "select sum(n)"), 0);
    }
}
