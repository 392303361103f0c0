//! Call queue: gathers the pieces of a shard for one kernel call, because a GPU needs a million rows to be busy.
//!
//! **Invariant.** The CPU computes, scans or fetches no more than a piece in one call, so the caller can cancel and
//! count memory in between. If the GPU is not chosen, fails, or selects more, the pieces run one at a time.

use super::{Clock, ExecuteError, Executor, Explain, KernelChoice, Work, with_reader};
use crate::{
    aggregate::{Partial, check_groups},
    chunk::{Chunk, Selection},
    keyspace::{BoundQuery, View},
    limits::{CHUNK_ROWS, Limits},
    query::{
        Aggregate, Function, QueryError,
        rows::{KernelInput, cpu_steps, is_top_n},
    },
    value::ValueType,
};
use std::{collections::VecDeque, sync::Arc};

/// Pieces of one [`View`] that wait for a kernel. All its methods take the same query.
#[derive(Debug, Default)]
pub struct CallQueue {
    /// The pieces of an aggregate, with their computed columns.
    prepared: VecDeque<Vec<Arc<Chunk>>>,
    /// The pieces of a query that returns rows.
    pieces: VecDeque<View>,
    rows: usize,
    bytes: usize,
    /// Set while the pieces run one at a time, with this choice.
    piecewise: Option<KernelChoice>,
}

impl CallQueue {
    /// The rows at which it is full. A call to the GPU cannot be cancelled.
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
            let is_selective = program.query().filter.is_some() || is_top_n(program);
            has_device && is_selective && cpu_steps(program, piece.key_column()).is_empty()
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
        let mut chunks = Vec::new();
        for chunk in piece.chunks(&bound.kinds) {
            let prepared = bound.program.prepare(&chunk)?;
            self.bytes += prepared.bytes().saturating_sub(chunk.bytes());
            self.bytes += piece.key_column().map_or(0, |key| chunk.columns()[key].bytes());
            chunks.push(prepared);
        }
        self.prepared.push_back(chunks);
        Ok(())
    }

    /// Bytes that it does not share with the view, at most.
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
        self.rows >= Self::ROWS_MAX || self.piecewise.is_some()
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
        let mut fallbacks = Vec::new();
        if self.piecewise.is_none() {
            match self.run_joined(executor, bound, choice, limits, clock) {
                Ok((Some(partial), explain)) => {
                    *self = CallQueue::default();
                    return Ok((partial, explain));
                }
                Ok((None, explain)) => {
                    fallbacks = explain.fallbacks;
                    self.piecewise = Some(KernelChoice::Cpu);
                }
                Err(ExecuteError::Query(QueryError::Limit { .. })) => {
                    self.piecewise = Some(choice);
                }
                Err(error) => return Err(error),
            }
        }
        let choice = self.piecewise.unwrap_or(choice);
        let (partial, mut explain) = match self.pieces.front() {
            Some(view) => executor.execute_view(bound, view, choice, limits, clock)?,
            None => {
                let chunks = self.prepared.front().map(Vec::as_slice).unwrap_or_default();
                executor.execute_partial(chunks, bound.program.query(), choice, limits, clock)?
            }
        };
        explain.fallbacks.extend(fallbacks);
        self.pieces.pop_front();
        self.prepared.pop_front();
        if self.is_empty() {
            *self = CallQueue::default();
        }
        Ok((partial, explain))
    }

    /// Offers all pieces to the GPU. There is no partial if it is not chosen or fails.
    fn run_joined(
        &self,
        executor: &Executor,
        bound: &BoundQuery,
        choice: KernelChoice,
        limits: &Limits,
        clock: Clock<'_>,
    ) -> Result<(Option<Partial>, Explain), ExecuteError> {
        let Some(mut view) = self.pieces.front().cloned() else {
            let query = bound.program.query();
            let chunks: Vec<Arc<Chunk>> = self.prepared.iter().flatten().cloned().collect();
            let work = Work { query, rows: None, chunks: &chunks };
            return executor.memory.run(self.rows, |bytes| {
                executor.run_on_device(work, choice, clock, |kernel| kernel.scan_within(query, &chunks, limits, bytes))
            });
        };
        self.pieces.iter().skip(1).for_each(|piece| view.append(piece));
        with_reader(bound, &view, |reader| {
            let KernelInput { scan, chunks } = reader.kernel_input()?;
            let query = scan.as_query();
            let work = Work { query: &query, rows: Some(&scan), chunks: &chunks };
            let (selections, explain) =
                executor.run_on_device(work, choice, clock, |kernel| kernel.select_rows(&scan, &chunks))?;
            let Some(selections) = selections else { return Ok((None, explain)) };
            // Ties count too: the CPU breaks them row by row.
            let selected: u64 = selections.iter().map(Selection::count).sum();
            check_groups(selected as usize, &Limits { groups_max: CHUNK_ROWS, ..*limits })?;
            let partial =
                executor.memory.run(self.rows, |bytes| Ok(reader.fetch(selections.clone(), limits, bytes)?))?;
            Ok((Some(partial), explain))
        })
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

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{
        aggregate::Merger,
        kernel::{Cost, Cpu, Kernel, RowScan, ScanError},
        keyspace::{Plan, Table},
        query::{Bindings, Query, Statement},
    };
    use std::time::Duration;

    /// The CPU's kernel under the name of a device. It has so much to upload that the cost model never chooses it.
    struct Device;

    impl Kernel for Device {
        fn name(&self) -> &'static str {
            "cuda"
        }

        fn bytes_to_move(&self, _: &Query, _: &[Arc<Chunk>]) -> u64 {
            1 << 40
        }

        fn scan(&self, query: &Query, chunks: &[Arc<Chunk>], limits: &Limits) -> Result<(Partial, Cost), ScanError> {
            Cpu::new(1).scan(query, chunks, limits)
        }

        fn select_rows(&self, scan: &RowScan, chunks: &[Arc<Chunk>]) -> Result<(Vec<Selection>, Cost), ScanError> {
            Cpu::new(1).select_rows(scan, chunks)
        }
    }

    /// Runs a statement on the executor's device, with one piece for each segment, and compares the result with the
    /// CPU's. Returns how often the queue ran; 0 if it does not take this statement.
    pub(crate) fn run_queued(executor: &Executor, table: &Table, sql: &str) -> usize {
        run_with(KernelChoice::Cuda, executor, table, sql)
    }

    fn run_with(choice: KernelChoice, executor: &Executor, table: &Table, sql: &str) -> usize {
        let plan = Plan::new(Statement::parse(sql, &[], &Bindings::default()).unwrap(), &[], None).unwrap();
        let view = table.view(&plan).unwrap();
        let bound = plan.bind_types(&plan.types(&view.profile(), &[])).unwrap();
        assert!(!CallQueue::is_worthwhile(executor, KernelChoice::Cpu, &bound, &view));
        if !CallQueue::is_worthwhile(executor, choice, &bound, &view) {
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
            let (partial, explain) = queue.run(executor, &bound, choice, &limits, &clock).unwrap();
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
            table.put(n.to_string().as_bytes(), format!(r#"{{"n":{n},"same":1}}"#).as_bytes(), None);
        }
        table.settle(0);
        let executor = Executor::new(Cpu::new(1), Ok(Arc::new(Device)));
        for (sql, runs) in [
            ("select sum(n)", 1),
            ("select n % 3, sum(n) filter (where n > 5) group by n % 3", 1),
            ("select n where n % 100 = 0", 1),
            ("select n order by n desc limit 5", 1),
            ("select n where n > 5", 9),
            ("select n order by same limit 5", 9),
            ("select n", 0),
            ("select n order by n % 7 limit 5", 0),
            ("select n where _key like '%7'", 0),
            ("select median(n)", 0),
        ] {
            assert_eq!(run_queued(&executor, &table, sql), runs, "{sql}");
        }
        for sql in ["select sum(n)", "select n order by n desc limit 5"] {
            assert_eq!(run_with(KernelChoice::Auto, &executor, &table, sql), 9, "the CPU takes pieces: {sql}");
        }
        assert_eq!(run_queued(&Executor::new(Cpu::new(1), Err("no GPU".to_owned())), &table, "select sum(n)"), 0);
    }
}
