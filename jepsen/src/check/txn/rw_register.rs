//! Infers dependencies from reads and writes of one register.
//!
//! A read names its writer but not the order of the writes. That order is inferred in part: nil comes first, and
//! [`KeyOrder`] says what else may be assumed.
//!
//! **Invariant.** An order of versions that has a cycle is reported and yields no dependencies.

use super::{
    anomaly::{Anomaly, Order, Shape},
    cycles::shortest,
    findings::{Cause, Evidence, Findings},
    graph::{Edge, Graph, Kind},
    keys::{Access, Key},
    steps_max,
};
use crate::{
    check::{
        budget::{Limit, Reservation},
        report::Finding,
    },
    history::{Operation, Value},
};
use std::collections::BTreeMap;

/// What may be assumed about the order of each register's values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyOrder {
    /// What a transaction writes follows what it read.
    pub writes_follow_reads: bool,
    /// No client sees a key go back.
    pub is_sequential: bool,
    /// No transaction sees an older value than one that ended before it began.
    pub is_linearizable: bool,
}

struct Version<'a> {
    value: &'a Value,
    writer: Option<usize>,
    readers: Vec<usize>,
}

/// The versions that one transaction began and ended with.
#[derive(Clone, Copy)]
struct Visit<'a> {
    by: &'a Operation,
    first: usize,
    last: usize,
}

/// Checks the reads of a register and adds its dependencies to the graph.
pub fn analyze<'a>(
    key: &Key<'a>,
    assumed: KeyOrder,
    graph: &mut Graph<Cause<'a>>,
    findings: &mut Findings,
    budget: &mut Reservation,
) -> Result<(), Limit> {
    check_reads(key, findings);
    let (versions, visits) = versions(key);
    let cause = |before: usize, after: usize, evidence| Cause {
        key: key.name,
        before: versions[before].value,
        after: versions[after].value,
        evidence,
    };
    for (at, version) in versions.iter().enumerate() {
        for (writer, reader) in version.readers.iter().filter_map(|reader| Some((version.writer?, *reader))) {
            graph.link(writer, reader, Kind::WriteRead, Some(cause(at, at, Evidence::Plain)));
        }
    }
    let within_transactions = KeyOrder { writes_follow_reads: assumed.writes_follow_reads, ..KeyOrder::default() };
    for (attempt, assumed) in [assumed, within_transactions, KeyOrder::default()].into_iter().enumerate() {
        let mut order = version_order(versions.len(), &visits, assumed, budget)?;
        if let Some(component) = order.cyclic_components().first() {
            if attempt == 0
                && let Some(hops) = shortest(component, Shape::G0, Order::None, steps_max(component), budget)?.cycle
            {
                let edges: Vec<_> = hops.iter().map(|hop| &order.edges[hop.first]).collect();
                findings.add_sized(Anomaly::CyclicVersions, edges.len(), || explain_cycle(key, &versions, &edges));
            }
            continue;
        }
        for edges in order.edges.chunk_by(|a, b| a.from == b.from) {
            let next = |edge: &Edge<_>| Some((versions[edge.to].writer?, cause(edge.from, edge.to, edge.label?)));
            let version = &versions[edges[0].from];
            let next = edges.iter().filter_map(next).collect::<Vec<_>>();
            graph.link_all(version.writer.as_slice(), next.clone(), Kind::WriteWrite);
            graph.link_all(&version.readers, next, Kind::ReadWrite);
        }
        break;
    }
    Ok(())
}

fn check_reads(key: &Key, findings: &mut Findings) {
    for read in key.reads().filter(|read| !read.value.is_nil()) {
        findings.check_source(key, read.by.id, read.value);
        findings.check_final(key, read.by.id, read.value);
    }
    for accesses in key.transactions() {
        findings.check_future(key, accesses, |read, written| read == written);
        if let Some([earlier, read]) =
            accesses.windows(2).find(|pair| !pair[1].is_write && pair[0].value != pair[1].value)
        {
            let by = read.by.id;
            let did = if earlier.is_write { "wrote" } else { "read" };
            findings.add(Anomaly::Internal, key, &[by], |key| {
                format!("#{by} {did} {} in {key} and then read {}", earlier.value, read.value)
            });
        }
    }
}

/// The values that transactions found in the key or left in it, nil first, and the visits in invocation order.
fn versions<'a>(key: &Key<'a>) -> (Vec<Version<'a>>, Vec<Visit<'a>>) {
    let mut versions = vec![Version { value: &Value::Nil, writer: None, readers: Vec::new() }];
    let mut numbers = BTreeMap::from([(&Value::Nil, 0)]);
    let mut visits = Vec::new();
    for accesses in key.transactions().filter(|accesses| accesses[0].by.may_have_happened()) {
        let mut number = |access: &Access<'a>| {
            let number = *numbers.entry(access.value).or_insert(versions.len());
            if number == versions.len() {
                versions.push(Version { value: access.value, writer: None, readers: Vec::new() });
            }
            match access.is_write {
                true => versions[number].writer = Some(access.by.id),
                false => versions[number].readers.push(access.by.id),
            }
            number
        };
        let read = accesses.first().filter(|access| !access.is_write).map(&mut number);
        let written = accesses.iter().rfind(|access| access.is_write).map(&mut number);
        let ends = read.or(written).zip(written.or(read));
        visits.extend(ends.map(|(first, last)| Visit { by: accesses[0].by, first, last }));
    }
    (versions, visits)
}

fn version_order(
    versions: usize,
    visits: &[Visit],
    assumed: KeyOrder,
    budget: &mut Reservation,
) -> Result<Graph<Evidence>, Limit> {
    let mut order = Graph::new(versions);
    for version in 1..versions {
        order.link(0, version, Kind::WriteWrite, Some(Evidence::Plain));
    }
    if assumed.writes_follow_reads {
        for visit in visits.iter() {
            order.link(visit.first, visit.last, Kind::WriteWrite, Some(Evidence::Overwritten(visit.by.id)));
        }
    }
    if assumed.is_linearizable {
        link_in_time(&mut order, visits, budget)?;
    } else if assumed.is_sequential {
        let mut visits = visits.to_vec();
        visits.sort_by_key(|visit| visit.by.process);
        for visits in visits.chunk_by(|a, b| a.by.process == b.by.process) {
            link_in_time(&mut order, visits, budget)?;
        }
    }
    Ok(order)
}

/// Orders the version that each visit ends with before those that the next visits begin with.
fn link_in_time(order: &mut Graph<Evidence>, visits: &[Visit], budget: &mut Reservation) -> Result<(), Limit> {
    let mut ended: Vec<&Visit> = visits.iter().filter(|visit| visit.by.is_ok()).collect();
    ended.sort_by_key(|visit| std::cmp::Reverse(visit.by.ended_ns));
    // The ended visits that no other ended visit follows.
    let mut latest: Vec<&Visit> = Vec::new();
    for visit in visits {
        while let Some(next) = ended.pop_if(|next| next.by.precedes(visit.by)) {
            latest.retain(|earlier| !earlier.by.precedes(next.by));
            latest.push(next);
        }
        let edges = order.edges.len();
        for earlier in &latest {
            order.link(
                earlier.last,
                visit.first,
                Kind::WriteWrite,
                Some(Evidence::Earlier(earlier.by.id, visit.by.id)),
            );
        }
        budget.charge(((order.edges.len() - edges) * size_of::<Edge<Evidence>>()) as u64)?;
    }
    Ok(())
}

fn explain_cycle(key: &Key, versions: &[Version], edges: &[&Edge<Evidence>]) -> Finding {
    let mut transactions = Vec::new();
    let mut because = Vec::new();
    for edge in edges {
        let before = versions[edge.from].value;
        let after = versions[edge.to].value;
        let (witnesses, proof) = edge.label.unwrap_or(Evidence::Plain).explain(before, after);
        transactions.extend(witnesses);
        because.push(format!("{before} comes before {after}: {proof}"));
    }
    let name = key.name.to_name();
    let what = format!("{} values of {name} must each come before the next, in a cycle", edges.len());
    Finding { because, ..Finding::new(Some(&name), what, &transactions) }
}
