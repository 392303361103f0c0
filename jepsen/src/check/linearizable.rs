//! Linearizability checker: checks each key separately, in parallel, and stops at the first violation.
//!
//! A register whose written values are all distinct is decided by the zone algorithm in O(n log n). Everything else is
//! decided by search. Reads at a weaker level are skipped here; `receipts` and `sessions` check them.
//!
//! **Invariant.** An undecided key makes the verdict unknown, unless another key has a violation.

use super::{
    budget::{Limit, SearchBudget},
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
    search::{SearchResult, TimedCall, search},
    shrink::{Counterexample, shrink},
    unique_writes,
};
use crate::{
    history::{History, Operation, Outcome},
    model::{Model, RegisterModel},
};
use kvorum_api::ReadLevel;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

/// The algorithm used for registers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Method {
    /// The zone algorithm if all values are distinct, otherwise search.
    #[default]
    Fastest,
    /// By search only.
    Search,
}

/// The calls of one key, in invocation order.
pub struct KeyHistory<C> {
    /// The key. Operations without one are grouped together.
    pub key: Option<String>,
    /// The calls on the key.
    pub calls: Vec<TimedCall<C>>,
}

/// The result for one key.
enum Decision {
    Linearizable,
    Violation(Finding),
    Undecided(Limit),
}

/// Checks a history of registers.
pub fn register(name: &str, history: &History, method: Method, options: &Options) -> Result<Report, InvalidHistory> {
    let model = RegisterModel::default();
    let parts = split(&model, history)?;
    let decide = |part: &KeyHistory<_>, budget: &SearchBudget| {
        if method == Method::Search {
            return decide_by_search(&model, history, part, budget, options);
        }
        match unique_writes::decide(&model.initial, &part.calls) {
            None => decide_by_search(&model, history, part, budget, options),
            Some(Ok(())) => Decision::Linearizable,
            Some(Err(conflict)) => {
                budget.cancel();
                let calls = conflict.calls.iter().map(|at| part.calls[*at].clone()).collect();
                let counterexample = Counterexample {
                    key: part.key.as_deref(),
                    starts: [model.initial()].into(),
                    calls,
                    key_operations: part.calls.len(),
                    history,
                };
                let mut finding = shrink(&model, counterexample, options);
                finding.because.push(conflict.because);
                Decision::Violation(finding)
            }
        }
    };
    Ok(check_keys(name, &model, history, &parts, options, decide))
}

/// Checks a history against `model`, with one object per key.
pub fn linearizable<M: Model>(
    name: &str,
    model: &M,
    history: &History,
    options: &Options,
) -> Result<Report, InvalidHistory> {
    let parts = split(model, history)?;
    let decide =
        |part: &KeyHistory<M::Call>, budget: &SearchBudget| decide_by_search(model, history, part, budget, options);
    Ok(check_keys(name, model, history, &parts, options, decide))
}

/// Splits a history by key, longest first so that the threads finish at about the same time.
pub fn split<M: Model>(model: &M, history: &History) -> Result<Vec<KeyHistory<M::Call>>, InvalidHistory> {
    let mut parts: BTreeMap<Option<&str>, Vec<TimedCall<M::Call>>> = BTreeMap::new();
    for operation in &history.operations {
        if !must_be_linearizable(operation) {
            continue;
        }
        if let Some(call) = model.call(operation)? {
            let until_ns = if operation.outcome == Outcome::Ok { operation.ended_ns } else { None };
            let timed = TimedCall { operation: operation.id, call, from_ns: operation.invoked_ns, until_ns };
            parts.entry(operation.key.as_deref()).or_default().push(timed);
        }
    }
    let part = |(key, calls): (Option<&str>, Vec<_>)| KeyHistory { key: key.map(str::to_owned), calls };
    let mut parts: Vec<KeyHistory<M::Call>> = parts.into_iter().map(part).collect();
    parts.sort_by_key(|part| std::cmp::Reverse(part.calls.len()));
    Ok(parts)
}

fn must_be_linearizable(operation: &Operation) -> bool {
    matches!(operation.level, None | Some(ReadLevel::Linearizable))
}

fn decide_by_search<M: Model>(
    model: &M,
    history: &History,
    part: &KeyHistory<M::Call>,
    budget: &SearchBudget,
    options: &Options,
) -> Decision {
    match search(model, [model.initial()].into(), &part.calls, budget, u64::MAX) {
        SearchResult::Order => Decision::Linearizable,
        SearchResult::GaveUp(limit) => Decision::Undecided(limit),
        SearchResult::NoOrder(stuck) => {
            budget.cancel();
            // Calls that began after the furthest point that any order reaches are irrelevant.
            let end_ns = part.calls[stuck.call].until_ns.unwrap_or(history.end_ns);
            let reached = part.calls[stuck.first..].iter().filter(|call| call.from_ns <= end_ns);
            let calls = reached
                .map(|call| TimedCall {
                    until_ns: call.until_ns.filter(|until_ns| *until_ns <= end_ns),
                    ..call.clone()
                })
                .collect();
            let counterexample = Counterexample {
                key: part.key.as_deref(),
                starts: stuck.before,
                calls,
                key_operations: part.calls.len(),
                history,
            };
            Decision::Violation(shrink(model, counterexample, options))
        }
    }
}

/// Decides the keys in parallel until one has a violation.
fn check_keys<M: Model>(
    name: &str,
    model: &M,
    history: &History,
    parts: &[KeyHistory<M::Call>],
    options: &Options,
    decide: impl Fn(&KeyHistory<M::Call>, &SearchBudget) -> Decision + Sync,
) -> Report {
    let budget = SearchBudget::new(options.memory_bytes_max, options.time_max);
    let next = AtomicUsize::new(0);
    let decisions: Mutex<(Vec<Finding>, Vec<String>)> = Mutex::default();
    let work = || {
        while let Some(part) = parts.get(next.fetch_add(1, Ordering::Relaxed)) {
            match decide(part, &budget) {
                Decision::Linearizable | Decision::Undecided(Limit::Cancelled) => {}
                Decision::Violation(finding) => {
                    decisions.lock().0.push(finding);
                    next.store(parts.len(), Ordering::Relaxed);
                    budget.cancel();
                }
                Decision::Undecided(limit) => decisions.lock().1.push(undecided(part.key.as_deref(), limit, options)),
            }
        }
    };
    let threads = options.threads.clamp(1, parts.len().max(1));
    if threads == 1 {
        work();
    } else {
        thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(work);
            }
        });
    }
    let completed_reads = |part: &KeyHistory<M::Call>| {
        part.calls.iter().filter(|timed| timed.until_ns.is_some() && model.is_read(&timed.call)).count()
    };
    let checked = parts.iter().map(completed_reads).sum::<usize>() + observing_writes(history);
    let (findings, limits) = decisions.into_inner();
    Report::new(name, Coverage::of(history, checked, "read that was answered"), findings, limits)
}

/// The number of writes whose result reveals the state: a CAS, an acquire, or an increment that returns the new value.
fn observing_writes(history: &History) -> usize {
    let observes = |operation: &&Operation| {
        let name = operation.name.as_str();
        operation.is_ok() && (name == "cas" || name == "acquire" || (name == "increment" && !operation.result.is_nil()))
    };
    history.operations.iter().filter(observes).count()
}

/// Why a key, or the whole history, has no verdict.
pub fn undecided(key: Option<&str>, limit: Limit, options: &Options) -> String {
    let key = key.map_or("the history".to_owned(), |key| format!("key {key:?}"));
    match limit {
        Limit::Memory => format!("{key} needs more memory than the {} bytes allowed", options.memory_bytes_max),
        Limit::Time => format!("{key} needs more time than allowed"),
        Limit::Tries | Limit::Cancelled => format!("{key} was not decided"),
    }
}
