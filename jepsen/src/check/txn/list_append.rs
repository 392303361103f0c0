//! Infers dependencies from reads and appends on one list.
//!
//! Elements are unique and never removed, so the longest read gives the order of the appends in it, and all other
//! appends come after those.

use super::{
    anomaly::Anomaly,
    findings::{Cause, Evidence, Findings},
    graph::{Graph, Kind},
    keys::{Access, Key},
};
use crate::history::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Checks the reads of a list and adds its dependencies to the graph.
pub fn analyze<'a>(key: &Key<'a>, graph: &mut Graph<Cause<'a>>, findings: &mut Findings) {
    for accesses in key.transactions().filter(|accesses| accesses[0].by.is_ok()) {
        check_internal(key, accesses, findings);
        findings.check_future(key, accesses, |list, element| elements(list).contains(element));
    }
    let Some(longest) = key.reads().rev().max_by_key(|read| elements(read.value).len()) else { return };
    let witness = longest.by.id;
    let order = elements(longest.value);
    check_elements(key, longest, findings);
    for read in key.reads() {
        let reader = read.by.id;
        let list = elements(read.value);
        if let Some(last) = list.last() {
            findings.check_final(key, reader, last);
        }
        if let Some((seen, other)) = list.iter().zip(order).find(|(seen, other)| seen != other) {
            check_elements(key, read, findings);
            findings.add(Anomaly::IncompatibleOrder, key, &[reader, witness], |key| {
                format!("#{reader} read {seen} at the place in {key} where #{witness} read {other}")
            });
        }
    }
    link(key, longest, graph);
}

fn elements(list: &Value) -> &[Value] {
    list.as_list().unwrap_or_default()
}

/// Checks that each read of a transaction is its previous read plus its appends since.
fn check_internal(key: &Key, accesses: &[Access], findings: &mut Findings) {
    let mut known: Option<&[Value]> = None;
    let mut appended: Vec<&Value> = Vec::new();
    for Access { by, is_write, value } in accesses {
        if *is_write {
            appended.push(value);
            continue;
        }
        let list = elements(value);
        let (start, end) = list.split_at(list.len().saturating_sub(appended.len()));
        if !end.iter().eq(appended.drain(..)) || known.is_some_and(|known| known != start) {
            findings.add(Anomaly::Internal, key, &[by.id], |key| {
                format!("#{} read {value} in {key}, which contradicts its own earlier steps", by.id)
            });
        }
        known = Some(list);
    }
}

/// Checks that a list consists of committed appends, each once, and each transaction's in their order.
fn check_elements(key: &Key, read: &Access, findings: &mut Findings) {
    let reader = read.by.id;
    let mut seen = BTreeSet::new();
    let mut failed = None;
    for element in elements(read.value) {
        if !seen.insert(element) {
            let what = |key: &str| format!("#{reader} read {element} twice in {key}");
            findings.add(Anomaly::DuplicateElements, key, &[reader], what);
            continue;
        }
        findings.check_source(key, reader, element);
        let Some(write) = key.writes.get(element) else { continue };
        let writer = write.by.id;
        if !write.by.may_have_happened() {
            failed = Some((element, writer));
        } else if let Some((dirty, failed)) = failed.take_if(|_| write.by.is_ok()) {
            findings.add(Anomaly::DirtyUpdate, key, &[reader, writer, failed], |key| {
                format!("#{writer} appended {element} to {key} after {dirty}, whose writer #{failed} failed")
            });
        }
        if let Some(previous) = write.previous.filter(|previous| !seen.contains(previous)) {
            findings.add(Anomaly::IncompatibleOrder, key, &[reader, writer], |key| {
                format!(
                    "#{reader} read {element} in {key} without {previous} before it, which #{writer} appended first"
                )
            });
        }
    }
}

fn link<'a>(key: &Key<'a>, longest: &Access<'a>, graph: &mut Graph<Cause<'a>>) {
    let writer = |element| key.writes.get(element).filter(|write| write.by.may_have_happened()).map(|w| w.by.id);
    let cause = |before, after, evidence| Cause { key: key.name, before, after, evidence };
    let mut readers: BTreeMap<&Value, Vec<usize>> = BTreeMap::new();
    for read in key.reads() {
        let last = elements(read.value).last().unwrap_or(&Value::Nil);
        readers.entry(last).or_default().push(read.by.id);
        if let Some(writer) = writer(last) {
            graph.link(writer, read.by.id, Kind::WriteRead, Some(cause(last, last, Evidence::Plain)));
        }
    }
    let mut follow = |before: &'a Value, next: Vec<(usize, &'a Value)>, evidence| {
        if let Some(earlier) = writer(before) {
            for (later, after) in &next {
                graph.link(earlier, *later, Kind::WriteWrite, Some(cause(before, after, evidence)));
            }
        }
        // That a read lacks an element shows by itself that the append came later.
        let missed = next.into_iter().map(|(later, after)| (later, cause(before, after, Evidence::Plain))).collect();
        graph.link_all(readers.get(before).map_or(&[], Vec::as_slice), missed, Kind::ReadWrite);
    };
    let mut before = &Value::Nil;
    let mut listed = BTreeSet::new();
    for element in elements(longest.value) {
        if let Some(later) = writer(element)
            && listed.insert(element)
        {
            follow(before, vec![(later, element)], Evidence::Listed(longest.by.id));
            before = element;
        }
    }
    let unlisted = key.writes.keys().filter(|element| !listed.contains(*element));
    let unlisted = unlisted.filter_map(|element| Some((writer(element)?, *element))).collect();
    follow(before, unlisted, Evidence::Unlisted(longest.by.id));
}
