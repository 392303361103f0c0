//! Checks the isolation of transactions by cycles in their dependency graph, after Adya and Elle.
//!
//! - `keys` indexes the steps; `list_append` and `rw_register` infer dependencies from each key's.
//! - `graph` and `cycles` find the shortest cycle of each class that `anomaly` forbids; `findings` words it.
//! - `long_fork` compares reads directly.
//!
//! **Invariant.** Every edge holds in every execution that could have produced the history. A failed transaction has no
//! edges. An indeterminate one has outgoing edges only if one of its writes was read, which proves that it committed.

mod anomaly;
mod cycles;
mod findings;
mod graph;
mod keys;
mod list_append;
mod long_fork;
mod rw_register;

pub use anomaly::{Forbidden, UnknownName};
pub use rw_register::KeyOrder;

use super::{
    budget::{Limit, SearchBudget},
    coverage::Coverage,
    linearizable::undecided,
    report::{InvalidHistory, Options, Report},
};
use crate::history::{Function, History, Operation};
use anomaly::{Anomaly, Order, Shape};
use findings::{Cause, Findings};
use graph::{Component, Edge, Graph, Kind};
use keys::Key;

/// Elle's name for a history in which no transaction depends on another.
const EMPTY_GRAPH: &str = "empty-transaction-graph";

/// The memory of an edge, with what the searches need for it.
const EDGE_BYTES: usize = 2 * size_of::<Edge<Cause>>();

/// What the checks of transactions require and assume.
#[derive(Clone, Copy, Debug, Default)]
pub struct TxnOptions {
    /// `list-append` and `rw-register`: the anomalies that are violations.
    pub forbidden: Forbidden,
    /// `rw-register`: the assumptions. Strict serializability implies all of them.
    pub key_order: KeyOrder,
    /// `bank`: the sum of all balances, if the history has no `init`.
    pub total: Option<i64>,
    /// `bank`: whether an account may be overdrawn.
    pub allows_negative_balances: bool,
}

/// Checks transactions that read and append to lists.
pub fn list_append(history: &History, options: &Options) -> Result<Report, InvalidHistory> {
    let keys = keys::index(history, Function::Append)?;
    Ok(Analysis::new(history, &keys, None, options.txn.forbidden).report("list-append", options))
}

/// Checks transactions that read and write registers.
pub fn rw_register(history: &History, options: &Options) -> Result<Report, InvalidHistory> {
    let keys = keys::index(history, Function::Write)?;
    let TxnOptions { forbidden, mut key_order, .. } = options.txn;
    if forbidden.union(Forbidden::default()) == forbidden {
        key_order = KeyOrder { writes_follow_reads: true, is_linearizable: true, ..key_order };
    }
    key_order.is_linearizable &= !history.lacks_invocations;
    let mut report = Analysis::new(history, &keys, Some(key_order), forbidden).report("rw-register", options);
    if key_order == KeyOrder::default() {
        let advice = "--wfr-keys, --sequential-keys and --linearizable-keys find more";
        report.notes.push(format!("nothing is assumed about the order of a key's writes; {advice}"));
    }
    Ok(report)
}

/// Checks for long forks and whatever else snapshot isolation forbids, on registers that are written once.
pub fn long_fork(history: &History, options: &Options) -> Result<Report, InvalidHistory> {
    let keys = keys::index(history, Function::Write)?;
    let fork = long_fork::find(&keys)?;
    let forbidden = Forbidden::by_model("snapshot-isolation").unwrap_or_default();
    let mut analysis = Analysis::new(history, &keys, Some(KeyOrder::default()), forbidden);
    let limit = analysis.run(options).err().map(|limit| undecided(None, limit, options));
    let coverage = analysis.coverage();
    let (mut anomalies, mut findings) = analysis.findings.finish();
    if let Some(fork) = fork {
        anomalies.insert(0, "long-fork".to_owned());
        findings.insert(0, fork);
    }
    Ok(Report { anomalies, ..Report::new("long-fork", coverage, findings, limit.into_iter().collect()) })
}

/// How long to look for a shorter cycle, or for one more class, in a component.
fn steps_max(component: &Component) -> usize {
    100_000 + 50 * component.links.len()
}

struct Analysis<'a> {
    history: &'a History,
    keys: &'a [Key<'a>],
    /// The assumptions about registers; `None` if the keys are lists.
    registers: Option<KeyOrder>,
    graph: Graph<Cause<'a>>,
    findings: Findings,
}

impl<'a> Analysis<'a> {
    fn new(history: &'a History, keys: &'a [Key<'a>], registers: Option<KeyOrder>, mut forbidden: Forbidden) -> Self {
        // Jepsen's tests may set registers outside the history, and Elle accepts reads of such values.
        if forbidden.contains(Anomaly::G1a) && !(registers.is_some() && history.is_foreign) {
            forbidden = forbidden.with(Anomaly::GarbageRead);
        }
        let graph = Graph::new(history.operations.len());
        Analysis { history, keys, registers, graph, findings: Findings::new(forbidden) }
    }

    fn report(mut self, model: &str, options: &Options) -> Report {
        let mut limits = Vec::from_iter(self.run(options).err().map(|limit| undecided(None, limit, options)));
        let is_empty = limits.is_empty() && self.graph.is_empty() && !self.history.operations.is_empty();
        if is_empty {
            limits.push(format!("{EMPTY_GRAPH}: no transaction is known to depend on another"));
        }
        let coverage = self.coverage();
        let notes = self.notes();
        let (mut anomalies, findings) = self.findings.finish();
        anomalies.extend(is_empty.then(|| EMPTY_GRAPH.to_owned()));
        Report { anomalies, notes, ..Report::new(model, coverage, findings, limits) }
    }

    fn run(&mut self, options: &Options) -> Result<(), Limit> {
        let budget = SearchBudget::new(options.memory_bytes_max, options.time_max);
        let mut memory = budget.reserve();
        for key in self.keys {
            let edges = self.graph.edges.len();
            self.findings.check_lost_updates(key);
            match self.registers {
                None => list_append::analyze(key, &mut self.graph, &mut self.findings),
                Some(assumed) => {
                    rw_register::analyze(key, assumed, &mut self.graph, &mut self.findings, &mut budget.reserve())?;
                }
            }
            memory.charge(((self.graph.edges.len() - edges) * EDGE_BYTES) as u64)?;
        }
        let edges = self.graph.edges.len();
        self.link_in_time();
        memory.charge(((self.graph.edges.len() - edges) * EDGE_BYTES) as u64)?;
        let components = self.graph.cyclic_components();
        // Only a history without any other violation is worth a search that may take quadratic time.
        if !self.search(&components, steps_max, &budget)? && self.findings.is_empty() {
            self.search(&components, |_| usize::MAX, &budget)?;
        }
        Ok(())
    }

    fn needs(&self, order: Order) -> bool {
        Shape::ALL.into_iter().any(|shape| self.findings.forbidden.order(shape) == Some(order))
    }

    fn link_in_time(&mut self) {
        let mut possible: Vec<&Operation> = self.history.operations.iter().filter(|o| o.may_have_happened()).collect();
        let spans = |operations: &[&Operation]| -> Vec<_> {
            operations.iter().map(|operation| (operation.id, operation.invoked_ns, operation.completed_ns())).collect()
        };
        if self.needs(Order::RealTime) && !self.history.lacks_invocations {
            self.graph.link_in_time(&spans(&possible), Kind::RealTime);
        }
        if self.needs(Order::Process) {
            possible.sort_by_key(|operation| operation.process);
            for own in possible.chunk_by(|a, b| a.process == b.process) {
                self.graph.link_in_time(&spans(own), Kind::Process);
            }
        }
    }

    /// Looks for each forbidden shape in each component, and returns whether the search was exhaustive.
    fn search(
        &mut self,
        components: &[Component],
        steps_max: fn(&Component) -> usize,
        budget: &SearchBudget,
    ) -> Result<bool, Limit> {
        let mut is_exhaustive = true;
        let forbidden = Shape::ALL.map(|shape| Some(shape).zip(self.findings.forbidden.order(shape)));
        for component in components {
            let mut without_order: Vec<Shape> = Vec::new();
            let plain = forbidden.iter().flatten().map(|(shape, _)| (*shape, Order::None));
            let ordered = forbidden.into_iter().flatten().filter(|(_, order)| *order != Order::None);
            for (shape, order) in plain.chain(ordered) {
                // A variant says nothing new where the dependencies on data suffice.
                if order != Order::None && without_order.iter().any(|found| shape.includes(*found)) {
                    continue;
                }
                let found = cycles::shortest(component, shape, order, steps_max(component), &mut budget.reserve())?;
                is_exhaustive &= found.is_exhaustive;
                if let Some(hops) = found.cycle {
                    self.findings.add_cycle(&self.graph, &hops, shape, self.registers.is_none());
                    if order == Order::None {
                        without_order.push(shape);
                    }
                }
            }
        }
        Ok(is_exhaustive)
    }

    fn coverage(&self) -> Coverage {
        let reads = self.keys.iter().map(|key| key.reads().count()).sum();
        let mut coverage = Coverage::of(self.history, reads, "read in a committed transaction");
        let overlap = |pair: &[keys::Access]| {
            pair[0].by.id != pair[1].by.id && pair[0].by.ended_ns.is_some_and(|end| end > pair[1].by.invoked_ns)
        };
        coverage.keys = self.keys.len();
        coverage.keys_with_overlap = self.keys.iter().filter(|key| key.accesses.windows(2).any(overlap)).count();
        coverage
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.history.lacks_invocations && self.needs(Order::RealTime) {
            notes.push("the history has no invocations, so real-time order is not checked".to_owned());
        }
        let Findings { unwritten_reads, forbidden, .. } = self.findings;
        if unwritten_reads > 0 && !forbidden.contains(Anomaly::GarbageRead) {
            notes.push(format!(
                "reads of values that no transaction wrote: {unwritten_reads}; adding garbage-read to --anomalies \
                 makes them violations"
            ));
        }
        notes
    }
}
