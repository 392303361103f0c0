//! Collects the forbidden anomalies of a history, keeps the smallest example of each, and words it.

use super::{
    anomaly::{Anomaly, Forbidden, Order, Shape},
    cycles::Hop,
    graph::{Graph, Kind},
    keys::{Access, Key},
};
use crate::{check::report::Finding, history::Value};
use std::collections::BTreeMap;

/// How one value of a key is known to precede another. The numbers are transactions.
#[derive(Clone, Copy)]
pub enum Evidence {
    /// It needs no explanation: one value was read, or the first is the initial state.
    Plain,
    /// This transaction read a list with both.
    Listed(usize),
    /// This transaction read a list with only the first.
    Unlisted(usize),
    /// This transaction read the first and wrote the second.
    Overwritten(usize),
    /// One transaction had the first and ended before another, which had the second, began.
    Earlier(usize, usize),
}

impl Evidence {
    /// The transactions that prove it, and how.
    pub fn explain(self, before: &Value, after: &Value) -> (Vec<usize>, String) {
        match self {
            Evidence::Plain => (vec![], "every key starts absent".to_owned()),
            Evidence::Listed(by) => (vec![by], format!("#{by} read {before} before {after}")),
            Evidence::Unlisted(by) => (vec![by], format!("#{by} read up to {before}, without {after}")),
            Evidence::Overwritten(by) => (vec![by], format!("#{by} read {before} and then wrote {after}")),
            Evidence::Earlier(a, b) => {
                (vec![a, b], format!("#{a} read or wrote {before} and ended before #{b}, which has {after}, began"))
            }
        }
    }
}

/// The reason for a dependency on data. For lists, a value is the last element.
#[derive(Clone, Copy)]
pub struct Cause<'a> {
    pub key: &'a Value,
    /// What the earlier transaction read or wrote.
    pub before: &'a Value,
    /// What the later one read or wrote.
    pub after: &'a Value,
    pub evidence: Evidence,
}

struct Example {
    finding: Finding,
    size: usize,
    count: usize,
}

/// The anomalies found so far.
pub struct Findings {
    pub forbidden: Forbidden,
    /// Reads of values that no transaction wrote, whether or not that is forbidden.
    pub unwritten_reads: usize,
    examples: BTreeMap<Anomaly, Example>,
}

impl Findings {
    pub fn new(forbidden: Forbidden) -> Self {
        Findings { forbidden, unwritten_reads: 0, examples: BTreeMap::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.examples.is_empty()
    }

    /// Counts an anomaly if it is forbidden, and keeps it if it is the smallest of its kind.
    pub fn add_sized(&mut self, anomaly: Anomaly, size: usize, finding: impl FnOnce() -> Finding) {
        if self.forbidden.contains(anomaly) {
            let new = || Example { finding: Finding::default(), size: usize::MAX, count: 0 };
            let example = self.examples.entry(anomaly).or_insert_with(new);
            example.count += 1;
            if size < example.size {
                example.finding = finding();
                example.size = size;
            }
        }
    }

    /// Adds an anomaly on one key. `what` gets the key's name.
    pub fn add(&mut self, anomaly: Anomaly, key: &Key, transactions: &[usize], what: impl FnOnce(&str) -> String) {
        self.add_sized(anomaly, transactions.len(), || {
            let name = key.name.to_name();
            Finding::new(Some(&name), what(&name), transactions)
        });
    }

    /// Checks that a transaction that may have committed wrote a value that `reader` saw.
    pub fn check_source(&mut self, key: &Key, reader: usize, value: &Value) {
        match key.writes.get(value).map(|write| write.by) {
            None => {
                self.unwritten_reads += 1;
                let what = |key: &str| format!("#{reader} read {value} in {key}, which no transaction wrote");
                self.add(Anomaly::GarbageRead, key, &[reader], what);
            }
            Some(writer) if !writer.may_have_happened() => {
                let what = |key: &str| format!("#{reader} read {value} in {key}, but its writer #{} failed", writer.id);
                self.add(Anomaly::G1a, key, &[reader, writer.id], what);
            }
            Some(_) => {}
        }
    }

    /// Checks that the last value that `reader` saw is not from the middle of another transaction.
    pub fn check_final(&mut self, key: &Key, reader: usize, value: &Value) {
        if let Some(write) = key.writes.get(value).filter(|write| !write.is_final && write.by.id != reader) {
            let writer = write.by.id;
            self.add(Anomaly::G1b, key, &[reader, writer], |key| {
                format!("#{reader} read {key} in the middle of #{writer}, after its write of {value} but not the next")
            });
        }
    }

    /// Checks that no read of a transaction `shows` a value that it writes later.
    pub fn check_future(&mut self, key: &Key, accesses: &[Access], shows: fn(&Value, &Value) -> bool) {
        for (at, Access { by, value, .. }) in accesses.iter().enumerate().filter(|(_, access)| access.is_write) {
            let has_it = |earlier: &&Access| match earlier.is_write {
                true => earlier.value == *value,
                false => shows(earlier.value, value),
            };
            if accesses[..at].iter().find(has_it).is_some_and(|earlier| !earlier.is_write) {
                let what = |key: &str| format!("#{} read {value} in {key} before it wrote that itself", by.id);
                self.add(Anomaly::FutureRead, key, &[by.id], what);
            }
        }
    }

    /// Checks that no two transactions read the same state of a key and then wrote it.
    pub fn check_lost_updates(&mut self, key: &Key) {
        let mut updaters = BTreeMap::new();
        for accesses in key.transactions() {
            let Access { by, is_write, value } = accesses[0];
            if !is_write
                && accesses.iter().any(|access| access.is_write)
                && let Some(other) = updaters.insert(value, by.id)
            {
                self.add(Anomaly::LostUpdate, key, &[other, by.id], |key| {
                    format!("#{other} and #{} both read the same state of {key}, and both changed it", by.id)
                });
            }
        }
    }

    /// Adds a cycle of transactions, with one sentence for each dependency.
    pub fn add_cycle(&mut self, graph: &Graph<Cause>, hops: &[Hop], shape: Shape, has_lists: bool) {
        let order = hops.iter().map(|hop| match graph.edges[hop.first].kind {
            Kind::Process => Order::Process,
            Kind::RealTime => Order::RealTime,
            Kind::WriteWrite | Kind::WriteRead | Kind::ReadWrite | Kind::Relay => Order::None,
        });
        self.add_sized(Anomaly::Cycle(shape, order.max().unwrap_or(Order::None)), hops.len(), || {
            let mut transactions = Vec::new();
            let mut because = Vec::new();
            for hop in hops {
                let first = &graph.edges[hop.first];
                let last = &graph.edges[hop.last];
                let a = first.from;
                let b = last.to;
                let reason = match last.label {
                    Some(cause) => dependency(first.kind, a, b, cause, has_lists, &mut transactions),
                    None if first.kind == Kind::Process => "one client ran them in this order".to_owned(),
                    None => format!("#{a} ended before #{b} began"),
                };
                because.push(format!("#{a} comes before #{b}: {reason}"));
                transactions.push(a);
            }
            let what = format!("{} transactions must each come before the next, in a cycle", hops.len());
            Finding { because, ..Finding::new(None, what, &transactions) }
        });
    }

    /// The names of the anomalies, and one finding for each.
    pub fn finish(self) -> (Vec<String>, Vec<Finding>) {
        let named = |(anomaly, Example { finding, count, .. }): (Anomaly, Example)| {
            (anomaly.to_string(), Finding { what: format!("{anomaly}: {}", finding.what), ..finding }.counted(count))
        };
        self.examples.into_iter().map(named).unzip()
    }
}

/// Words a dependency on data, and adds the transactions that prove it to `witnesses`.
fn dependency(kind: Kind, a: usize, b: usize, cause: Cause, has_lists: bool, witnesses: &mut Vec<usize>) -> String {
    let Cause { before, after, evidence, .. } = cause;
    let key = cause.key.to_name();
    let wrote = if has_lists { "appended" } else { "wrote" };
    let up_to = if has_lists { "up to" } else { "as" };
    let fact = match kind {
        Kind::WriteWrite => format!("#{a} {wrote} {before} to {key}, and #{b} {wrote} {after} later"),
        Kind::WriteRead => format!("#{b} read {key} {up_to} {after}, which #{a} {wrote}"),
        _ if before.is_nil() => format!("#{a} found nothing in {key}, so it missed that #{b} {wrote} {after}"),
        _ => format!("#{a} read {key} {up_to} {before}, so it missed that #{b} {wrote} {after}"),
    };
    let (proving, proof) = evidence.explain(before, after);
    witnesses.extend(&proving);
    if proving.is_empty() { fact } else { format!("{fact} ({proof})") }
}
