//! Admission control: divides the working memory of kernel calls among the threads that make them.
//!
//! A call's need is not known in advance, and reserving for the worst case would serialize or refuse small queries. So
//! a call first runs within one thread's share. If that is too little, it runs again, alone and with all of the memory.
//!
//! **Invariant.** The limits of the running calls add up to at most `bytes`, apart from calls over a few rows. A call
//! never fails because of another one.

use super::{ExecuteError, Executor};
use crate::query::QueryError;
use std::sync::{PoisonError, RwLock};

#[derive(Debug)]
pub(super) struct WorkingMemory {
    bytes: usize,
    threads: usize,
    /// A reader holds one share, and the writer all of them.
    shares: RwLock<()>,
}

impl WorkingMemory {
    pub fn new(bytes: usize, threads: usize) -> WorkingMemory {
        WorkingMemory { bytes, threads, shares: RwLock::new(()) }
    }

    pub fn unlimited() -> WorkingMemory {
        WorkingMemory::new(usize::MAX, 1)
    }

    /// Runs a call over `rows` rows, and passes it the bytes that it may use.
    pub fn run<T>(&self, rows: usize, call: impl Fn(usize) -> Result<T, ExecuteError>) -> Result<T, ExecuteError> {
        if self.threads <= 1 || rows <= Executor::LIGHT_ROWS_MAX {
            return call(self.bytes);
        }
        let share = self.shares.read().unwrap_or_else(PoisonError::into_inner);
        match call(self.bytes / self.threads) {
            Err(ExecuteError::Query(QueryError::Limit { limit: "memory_max" | "groups_max", .. })) => drop(share),
            outcome => return outcome,
        }
        let _all = self.shares.write().unwrap_or_else(PoisonError::into_inner);
        call(self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        aggregate::Meter,
        executor::KernelChoice,
        kernel::Cpu,
        keyspace::{Plan, Table},
        limits::Limits,
        query::{Bindings, Statement},
    };
    use std::{
        sync::atomic::{AtomicUsize, Ordering::SeqCst},
        time::Duration,
    };

    #[test]
    fn concurrent_calls_stay_within_the_memory_and_fail_only_by_their_own_need() {
        let memory = WorkingMemory::new(400, 4);
        let granted = AtomicUsize::new(0);
        let call = |need: usize, bytes: usize| -> Result<(), ExecuteError> {
            assert!(granted.fetch_add(bytes, SeqCst) + bytes <= 400);
            std::thread::yield_now();
            granted.fetch_sub(bytes, SeqCst);
            Ok(Meter::new(&Limits::default(), bytes).check(need)?)
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for need in [100, 101, 400, 401].repeat(10) {
                        assert_eq!(memory.run(1_000, |bytes| call(need, bytes)).is_ok(), need <= 400);
                    }
                });
            }
        });
    }

    #[test]
    fn a_call_counts_its_groups_texts_and_growing_states() {
        let mut table = Table::new(None, 0);
        let pad = "x".repeat(500);
        for n in 0..1_000_u64 {
            let row = format!(r#"{{"id":{},"pad":"{pad}"}}"#, n * 1_000_003);
            table.put(n.to_string().as_bytes(), row.as_bytes(), None);
        }
        table.settle(0);
        for (sql, too_little) in [
            ("select id, count(*) group by id", 50_000),
            ("select median(id)", 50_000),
            ("select id, pad, count(*) group by id, pad", 400_000),
            ("select id, max(pad) group by id", 400_000),
            ("select id, pad", 400_000),
        ] {
            let plan = Plan::new(Statement::parse(sql, &[], &Bindings::default()).unwrap(), &[], None).unwrap();
            let view = table.view(&plan).unwrap();
            let bound = plan.bind_types(&plan.types(&view.profile(), &[])).unwrap();
            let run = |bytes: usize| {
                let executor = Executor::new(Cpu::new(1), Err("no GPU".to_owned())).with_memory(bytes, 4);
                executor.execute_view(&bound, &view, KernelChoice::Cpu, &Limits::default(), &Duration::default)
            };
            assert!(run(too_little).is_err_and(|error| error.to_string().contains("memory_max")), "{sql}");
            assert!(run(4 * too_little).unwrap().0 == run(usize::MAX).unwrap().0, "{sql}");
        }
    }
}
