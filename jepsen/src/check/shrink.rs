//! Shrinks a linearizability violation to a small counterexample, removing whole clients first and then ever smaller
//! runs of operations.
//!
//! Removing must not create a violation. A removed read is dropped. A removed write becomes indeterminate, and is
//! dropped only if no remaining call could depend on it.
//!
//! **Invariant.** The result is still not linearizable: the same search refuses it on weaker evidence.

use super::{
    budget::SearchBudget,
    report::{Finding, Options, Role, Row},
    search::{Explanation, SearchResult, TimedCall, explain, search},
};
use crate::{history::History, model::Model};
use std::collections::BTreeSet;

/// A non-linearizable set of calls on one key.
pub struct Counterexample<'a, M: Model> {
    /// The key they touch.
    pub key: Option<&'a str>,
    /// The object's possible states before the calls.
    pub starts: BTreeSet<M::State>,
    /// In invocation order.
    pub calls: Vec<TimedCall<M::Call>>,
    /// The total number of operations on the key.
    pub key_operations: usize,
    /// The history that the calls belong to.
    pub history: &'a History,
}

/// The most configurations per removal attempt. An attempt that needs more fails, which only makes the result longer.
const TRIES_PER_ATTEMPT_MAX: u64 = 10_000;

/// The most states listed per operation.
const STATES_NAMED_MAX: usize = 6;

/// Removes as many calls as `options` allow and describes the rest as a finding.
pub fn shrink<M: Model>(model: &M, counterexample: Counterexample<'_, M>, options: &Options) -> Finding {
    let budget = SearchBudget::new(options.memory_bytes_max, None);
    let kept = vec![true; counterexample.calls.len()];
    let mut shrinker =
        Shrinker { model, counterexample: &counterexample, kept, budget, tries_max: options.shrink_tries_max };
    shrinker.remove_clients();
    shrinker.remove_chunks();
    shrinker.finding()
}

struct Shrinker<'a, M: Model> {
    model: &'a M,
    counterexample: &'a Counterexample<'a, M>,
    kept: Vec<bool>,
    budget: SearchBudget,
    tries_max: u64,
}

impl<M: Model> Shrinker<'_, M> {
    fn remove_clients(&mut self) {
        let process = |timed: &TimedCall<M::Call>| self.counterexample.history.operations[timed.operation].process;
        let processes: Vec<u64> = self.counterexample.calls.iter().map(process).collect();
        for client in processes.iter().copied().collect::<BTreeSet<u64>>() {
            self.try_remove(|at| processes[at] == client);
        }
    }

    /// Tries removing halves, quarters and so on down to single calls, until no single call can be removed.
    fn remove_chunks(&mut self) {
        let calls = self.kept.len();
        let mut chunk = calls.div_ceil(2);
        while chunk > 0 {
            let mut has_removed = false;
            let mut begin = 0;
            while begin < calls {
                has_removed |= self.try_remove(|at| at >= begin && at < begin + chunk);
                begin += chunk;
            }
            if chunk == 1 && has_removed {
                continue;
            }
            chunk /= 2;
        }
    }

    fn try_remove(&mut self, chunk: impl Fn(usize) -> bool) -> bool {
        let is_removed = |at: usize| self.kept[at] && chunk(at);
        if self.budget.tried() >= self.tries_max || !(0..self.kept.len()).any(is_removed) {
            return false;
        }
        let remaining = (0..self.kept.len()).map(|at| self.kept[at] && !chunk(at)).collect();
        let before = std::mem::replace(&mut self.kept, remaining);
        let calls = self.calls();
        let starts = self.counterexample.starts.clone();
        let fails =
            matches!(search(self.model, starts, &calls, &self.budget, TRIES_PER_ATTEMPT_MAX), SearchResult::NoOrder(_));
        if !fails {
            self.kept = before;
        }
        fails
    }

    /// The remaining calls: the kept ones unchanged, and as indeterminate the removed writes that those may depend on.
    fn calls(&self) -> Vec<TimedCall<M::Call>> {
        let all = &self.counterexample.calls;
        let mut remaining = self.kept.clone();
        let mut needed: Vec<M::Call> =
            all.iter().zip(&remaining).filter(|(_, kept)| **kept).map(|(c, _)| c.call.clone()).collect();
        loop {
            let explains = |(at, timed): (usize, &TimedCall<M::Call>)| {
                !remaining[at] && !self.model.is_read(&timed.call) && self.model.may_explain(&timed.call, &needed)
            };
            let more: Vec<usize> = (0..all.len()).filter(|at| explains((*at, &all[*at]))).collect();
            if more.is_empty() {
                break;
            }
            for at in more {
                remaining[at] = true;
                needed.push(all[at].call.clone());
            }
        }
        let open = |at: usize| TimedCall { until_ns: all[at].until_ns.filter(|_| self.kept[at]), ..all[at].clone() };
        (0..all.len()).filter(|at| remaining[*at]).map(open).collect()
    }

    fn finding(&self) -> Finding {
        let calls = self.calls();
        let explanation = explain(self.model, &self.counterexample.starts, &calls, &self.budget, self.tries_max);
        let row = |(at, timed): (usize, &TimedCall<M::Call>)| Row {
            operation: timed.operation,
            role: if timed.until_ns.is_some() { Role::Fact } else { Role::Source },
            states: explanation.as_ref().map_or_else(Vec::new, |explanation| self.names(&explanation.after[at])),
        };
        let rows: Vec<Row> = calls.iter().enumerate().map(row).collect();
        let facts = rows.iter().filter(|row| row.role == Role::Fact).count();
        let on = self.counterexample.key.map_or(String::new(), |key| format!(" on {key}"));
        let what = format!("no order explains {facts} of the {} operations{on}", self.counterexample.key_operations);
        Finding {
            key: self.counterexample.key.map(str::to_owned),
            what,
            before: self.names(&self.counterexample.starts),
            rows,
            because: explanation
                .map_or_else(Vec::new, |explanation| vec![self.describe_longest_order(&calls, &explanation)]),
        }
    }

    fn names(&self, states: &BTreeSet<M::State>) -> Vec<String> {
        let mut names: Vec<String> =
            states.iter().take(STATES_NAMED_MAX).map(|state| self.model.describe(state)).collect();
        if states.len() > STATES_NAMED_MAX {
            names.push("…".to_owned());
        }
        names
    }

    /// Describes the order that gets furthest, naming operations by their index in the history.
    fn describe_longest_order(&self, calls: &[TimedCall<M::Call>], explanation: &Explanation<M::State>) -> String {
        let step = |(at, state): &(usize, M::State)| {
            format!("#{} leaves {}", calls[*at].operation, self.model.describe(state))
        };
        let steps: Vec<String> = explanation.longest.iter().map(step).collect();
        let steps = if steps.is_empty() { "nothing can come first".to_owned() } else { steps.join(", ") };
        let last = self.names(&explanation.last).join(" or ");
        let stuck = calls[explanation.stuck].operation;
        format!("the order that gets furthest: {steps}; then #{stuck} must have happened, and there is only {last}")
    }
}
