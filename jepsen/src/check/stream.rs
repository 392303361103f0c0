//! Stream checker: no entry is lost, repeated or made up, ids rise in real-time order, and a consumer group delivers
//! each entry as new exactly once.
//!
//! A stream is never trimmed, and has one group, which starts before its first entry. An entry that a delivery of
//! unknown outcome took is not lost while it is pending. Such a delivery explains as many entries as it asked for.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::{
    history::{History, Operation, Outcome, Value},
    model::{InvalidOperation, invalid_value, unknown_operation},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Bound,
};

/// Checks a history of `xadd`, `xread`, `xreadgroup`, `xack` and `xpending`, with one stream for each key.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut streams: BTreeMap<Option<&str>, Stream<'_>> = BTreeMap::new();
    for operation in &history.operations {
        streams.entry(operation.key.as_deref()).or_default().add(operation)?;
    }
    let mut findings = Vec::new();
    let mut checked = 0;
    for stream in streams.values() {
        let entries = stream.check_entries(&mut findings);
        check_id_order(&entries, &mut findings);
        for read in stream.replies_to("xread") {
            checked += check_read(read, &entries, &mut findings)?;
        }
        let delivered = stream.check_deliveries(&mut findings);
        stream.check_delivery_order(&entries, &delivered, &mut findings);
        stream.check_ack_counts(&delivered, &mut findings)?;
        stream.check_pending(&entries, &delivered, &mut findings)?;
    }
    let coverage = Coverage::of(history, checked, "acknowledged entry before a read");
    Ok(Report::new("stream", coverage, findings, Vec::new()))
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Id {
    ms: u64,
    sequence: u64,
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.sequence)
    }
}

/// The entries that one operation showed to exist.
struct Reply<'a> {
    operation: &'a Operation,
    entries: Vec<(Id, &'a Value)>,
}

struct Entry<'a> {
    add: &'a Operation,
    /// The first operation to end that showed it.
    witness: &'a Operation,
}

type Entries<'a> = BTreeMap<Id, Entry<'a>>;

#[derive(Default)]
struct Stream<'a> {
    /// Without those that failed.
    adds: BTreeMap<&'a Value, &'a Operation>,
    replies: Vec<Reply<'a>>,
    /// Without those that failed.
    acks: BTreeMap<Id, Vec<&'a Operation>>,
    /// How many entries the deliveries of unknown outcome may have taken.
    excused: usize,
    last_pending: Option<&'a Operation>,
}

fn id_of(operation: &Operation, value: &Value) -> Result<Id, InvalidOperation> {
    let parse = |text: &str| {
        let (ms, sequence) = text.split_once('-')?;
        Some(Id { ms: ms.parse().ok()?, sequence: sequence.parse().ok()? })
    };
    value.as_text().and_then(parse).ok_or_else(|| invalid_value(operation, value, "an id such as \"17-0\""))
}

fn ids_of(operation: &Operation, value: &Value) -> Result<BTreeSet<Id>, InvalidOperation> {
    let ids = value.as_list().ok_or_else(|| invalid_value(operation, value, "a list of ids"))?;
    ids.iter().map(|id| id_of(operation, id)).collect()
}

fn entries_of(operation: &Operation) -> Result<Vec<(Id, &Value)>, InvalidOperation> {
    let invalid = || invalid_value(operation, &operation.result, "a list of entries [id value]");
    let mut entries = Vec::new();
    for entry in operation.result.as_list().ok_or_else(invalid)? {
        let Some([id, value]) = entry.as_list() else { return Err(invalid()) };
        entries.push((id_of(operation, id)?, value));
    }
    Ok(entries)
}

fn finding(operation: &Operation, what: String, other: &Operation) -> Finding {
    Finding::new(operation.key.as_deref(), what, &[other.id, operation.id])
}

impl<'a> Stream<'a> {
    fn add(&mut self, operation: &'a Operation) -> Result<(), InvalidOperation> {
        let argument = &operation.argument;
        match operation.name.as_str() {
            "xadd" if operation.may_have_happened() => {
                if self.adds.insert(argument, operation).is_some() {
                    return Err(invalid_value(operation, argument, "a unique value"));
                }
                if operation.is_ok() {
                    let entries = vec![(id_of(operation, &operation.result)?, argument)];
                    self.replies.push(Reply { operation, entries });
                }
            }
            "xread" | "xreadgroup" if operation.is_ok() => {
                self.replies.push(Reply { operation, entries: entries_of(operation)? });
            }
            "xreadgroup" if operation.outcome == Outcome::Unknown => {
                let count = argument.as_int().and_then(|count| usize::try_from(count).ok());
                let count = count.ok_or_else(|| invalid_value(operation, argument, "a number of entries"))?;
                self.excused = self.excused.saturating_add(count);
            }
            "xack" if operation.may_have_happened() => {
                for id in ids_of(operation, argument)? {
                    self.acks.entry(id).or_default().push(operation);
                }
            }
            "xpending" if operation.is_ok() => self.last_pending = Some(operation),
            "xadd" | "xread" | "xreadgroup" | "xack" | "xpending" => {}
            _ => return Err(unknown_operation(operation, "xadd, xread, xreadgroup, xack, xpending")),
        }
        Ok(())
    }

    fn replies_to(&self, name: &'static str) -> impl Iterator<Item = &Reply<'a>> {
        self.replies.iter().filter(move |reply| reply.operation.name == name)
    }

    /// Checks that all replies agree on one id for each added value.
    fn check_entries(&self, findings: &mut Vec<Finding>) -> Entries<'a> {
        let mut entries = Entries::new();
        let mut ids = BTreeMap::new();
        for reply in &self.replies {
            let witness = reply.operation;
            if !reply.entries.is_sorted_by(|a, b| a.0 < b.0) {
                findings.push(finding(witness, "the ids of one reply do not rise".to_owned(), witness));
            }
            for &(id, value) in &reply.entries {
                let Some(&add) = self.adds.get(value) else {
                    findings.push(finding(witness, format!("{value} is stored but was not added"), witness));
                    continue;
                };
                let (first_id, first) = *ids.entry(value).or_insert((id, witness));
                if first_id != id {
                    findings.push(finding(witness, format!("{value} has two ids, {first_id} and {id}"), first));
                    continue;
                }
                let entry = entries.entry(id).or_insert(Entry { add, witness });
                if entry.add.id != add.id {
                    findings.push(finding(witness, format!("two values have the id {id}"), entry.witness));
                } else if witness.ended_ns < entry.witness.ended_ns {
                    entry.witness = witness;
                }
            }
        }
        entries
    }

    fn check_deliveries(&self, findings: &mut Vec<Finding>) -> BTreeMap<Id, &'a Operation> {
        let mut delivered = BTreeMap::new();
        for reply in self.replies_to("xreadgroup") {
            for (id, _) in &reply.entries {
                if let Some(earlier) = delivered.insert(*id, reply.operation) {
                    findings.push(finding(reply.operation, format!("{id} was delivered as new twice"), earlier));
                }
            }
        }
        delivered
    }

    /// Checks that no entry is new after the group has delivered a higher id, or has had nothing to deliver.
    fn check_delivery_order(
        &self,
        entries: &Entries<'_>,
        delivered: &BTreeMap<Id, &Operation>,
        findings: &mut Vec<Finding>,
    ) {
        let replies: Vec<_> = self.replies_to("xreadgroup").collect();
        for (id, entry) in entries {
            let Some(delivery) = delivered.get(id) else { continue };
            let has_skipped = |reply: &Reply<'_>| match reply.entries.last() {
                Some((last, _)) => last > id,
                None => entry.witness.precedes(reply.operation),
            };
            if let Some(reply) = replies.iter().find(|it| it.operation.precedes(delivery) && has_skipped(it)) {
                findings.push(finding(delivery, format!("{id} was new after the group passed it"), reply.operation));
            }
        }
    }

    /// Checks that the only acknowledgement of delivered entries finds them pending. Otherwise it would hide a loss.
    fn check_ack_counts(
        &self,
        delivered: &BTreeMap<Id, &Operation>,
        findings: &mut Vec<Finding>,
    ) -> Result<(), InvalidOperation> {
        let acks: BTreeMap<_, &Operation> = self.acks.values().flatten().map(|ack| (ack.id, *ack)).collect();
        for ack in acks.into_values().filter(|ack| ack.is_ok()) {
            let Some(count) = ack.result.as_int().and_then(|count| usize::try_from(count).ok()) else { continue };
            let mut ids = ids_of(ack, &ack.argument)?;
            ids.retain(|id| self.acks[id].len() == 1 && delivered.get(id).is_some_and(|it| it.precedes(ack)));
            if count < ids.len() {
                findings.push(finding(ack, format!("only {count} of {} delivered ids were pending", ids.len()), ack));
            }
        }
        Ok(())
    }

    /// Checks that each entry which the group has passed is pending until it is acknowledged.
    fn check_pending(
        &self,
        entries: &Entries<'_>,
        delivered: &BTreeMap<Id, &Operation>,
        findings: &mut Vec<Finding>,
    ) -> Result<(), InvalidOperation> {
        let Some(listing) = self.last_pending else { return Ok(()) };
        let pending = ids_of(listing, &listing.result)?;
        let mut highest = None;
        let mut last_empty = None;
        for reply in self.replies_to("xreadgroup").filter(|reply| reply.operation.precedes(listing)) {
            match reply.entries.last() {
                Some((id, _)) => highest = highest.max(Some(id)),
                None => last_empty = Some(reply.operation),
            }
        }
        for (id, entry) in entries {
            let is_passed = Some(id) <= highest || last_empty.is_some_and(|empty| entry.witness.precedes(empty));
            match self.acks.get(id).and_then(|acks| acks.last()) {
                None if is_passed && !pending.contains(id) => {
                    let what = format!("the group lost {id}: it is neither new, pending nor acknowledged");
                    findings.push(finding(listing, what, entry.witness));
                }
                Some(ack) if ack.precedes(listing) && pending.contains(id) => {
                    findings.push(finding(listing, format!("{id} is pending after its acknowledgement"), ack));
                }
                _ => {}
            }
        }
        let unseen = pending.iter().filter(|id| !delivered.contains_key(*id)).count();
        if unseen > self.excused {
            let what = format!("{unseen} entries went to no client, and unknown deliveries explain {}", self.excused);
            findings.push(finding(listing, what, listing));
        }
        Ok(())
    }
}

/// Checks that no add began after a higher id had been seen.
fn check_id_order(entries: &Entries<'_>, findings: &mut Vec<Finding>) {
    let mut earliest_higher: Option<&Operation> = None;
    for (id, entry) in entries.iter().rev() {
        if let Some(higher) = earliest_higher.filter(|higher| higher.precedes(entry.add)) {
            findings.push(finding(entry.add, format!("{id} was added after a higher id"), higher));
        }
        if earliest_higher.is_none_or(|higher| entry.witness.ended_ns < higher.ended_ns) {
            earliest_higher = Some(entry.witness);
        }
    }
}

/// Checks that a read has no gap, and every entry that was seen before it began. Returns how many it had to have.
fn check_read(read: &Reply<'_>, entries: &Entries<'_>, findings: &mut Vec<Finding>) -> Result<usize, InvalidOperation> {
    let operation = read.operation;
    let after = id_of(operation, &operation.argument)?;
    let found: BTreeSet<Id> = read.entries.iter().map(|(id, _)| *id).collect();
    if let Some(id) = found.first().filter(|id| **id <= after) {
        findings.push(finding(operation, format!("a read after {after} repeats {id}"), operation));
    }
    let mut checked = 0;
    for (id, entry) in entries.range((Bound::Excluded(after), Bound::Unbounded)) {
        if Some(id) <= found.last() || entry.witness.precedes(operation) {
            checked += 1;
            if !found.contains(id) {
                findings.push(finding(operation, format!("{id} is missing in a read"), entry.witness));
                break;
            }
        }
    }
    Ok(checked)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    /// 1 and 2 are acknowledged and read, 3 is unknown and 4 has failed.
    const START: &str = "1-2 c1 xadd:s 1 '9-0'; 3-4 c1 xadd:s 2 '10-0'; 5-6 c2 xadd:s 3 ?; 5-6 c1 xadd:s 4 fail;
        7-8 c1 xread:s '0-0' [['9-0',1],['10-0',2]]";

    fn findings_of(rest: &str) -> Vec<String> {
        let lines = format!("{START};{rest}").replace(';', "\n").replace('\'', "\"");
        reasons(check(&history(&lines), &Options::default()).unwrap())
    }

    fn read(entries: &str) -> Vec<String> {
        findings_of(&format!("10-11 c1 xread:s '9-0' [{entries}]"))
    }

    fn group(middle: &str, pending: &str) -> Vec<String> {
        findings_of(&format!("{middle}; 30-31 c1 xpending:s - [{pending}]"))
    }

    #[test]
    fn unknown_add_may_be_stored_but_not_vanish() {
        assert!(read("['10-0',2]").is_empty());
        assert!(read("['10-0',2],['10-1',3]").is_empty());
        let vanished = "10-11 c1 xread:s '10-0' [['10-1',3]]; 12-13 c1 xread:s '10-0' []";
        assert_eq!(findings_of(vanished), ["10-1 is missing in a read"]);
    }

    #[test]
    fn lost_repeated_and_refused_entries_are_violations() {
        assert_eq!(read(""), ["10-0 is missing in a read"]);
        assert_eq!(read("['10-0',2],['10-1',3],['10-2',3]"), ["3 has two ids, 10-1 and 10-2"]);
        assert_eq!(read("['10-0',2],['10-1',4]"), ["4 is stored but was not added"]);
        assert_eq!(read("['9-0',1],['10-0',2]"), ["a read after 9-0 repeats 9-0"]);
        assert_eq!(read("['10-0',3]"), ["two values have the id 10-0"]);
        assert_eq!(read("['10-1',3],['10-0',2]"), ["the ids of one reply do not rise"]);
    }

    #[test]
    fn only_concurrent_adds_may_get_ids_in_either_order() {
        let adds = |times: &str| findings_of(&format!("10-12 c1 xadd:s 5 '12-0'; {times} c3 xadd:s 6 '11-0'"));
        assert!(adds("11-14").is_empty());
        assert_eq!(adds("13-14"), ["11-0 was added after a higher id"]);
    }

    #[test]
    fn delivered_entry_is_pending_until_it_is_acknowledged() {
        let first = "10-11 c1 xreadgroup:s 1 [['9-0',1]]";
        assert!(group(first, "'9-0'").is_empty());
        assert!(group(first, "")[0].starts_with("the group lost 9-0"));
        let acked =
            |outcome: &str, pending: &str| group(&format!("{first}; 12-13 c3 xack:s ['9-0'] {outcome}"), pending);
        assert!(acked("ok", "").is_empty() && acked("?", "").is_empty() && acked("?", "'9-0'").is_empty());
        assert_eq!(acked("ok", "'9-0'"), ["9-0 is pending after its acknowledgement"]);
        assert!(acked("1", "").is_empty());
        assert_eq!(acked("0", ""), ["only 0 of 1 delivered ids were pending"]);
        assert!(acked("?; 14-15 c1 xack:s ['9-0'] 0", "").is_empty());
        let twice = format!("{first}; 12-13 c3 xreadgroup:s 1 [['9-0',1]]");
        assert_eq!(group(&twice, "'9-0'"), ["9-0 was delivered as new twice"]);
    }

    #[test]
    fn only_a_concurrent_or_timed_out_delivery_may_skip_a_new_entry() {
        let after = |times: &str, reply: &str| {
            findings_of(&format!("{times} c3 xreadgroup:s 1 {reply}; 12-14 c1 xreadgroup:s 1 [['9-0',1]]"))
        };
        for reply in ["[]", "[['10-0',2]]"] {
            assert_eq!(after("10-11", reply), ["9-0 was new after the group passed it"]);
            assert!(after("10-13", reply).is_empty());
        }
        assert!(after("10-11", "fail").is_empty());
    }

    #[test]
    fn only_an_unknown_delivery_excuses_a_skipped_entry() {
        let skip = |outcome: &str| format!("10-11 c3 xreadgroup:s 1 {outcome}; 12-13 c1 xreadgroup:s 1 [['10-0',2]]");
        assert!(group(&skip("?"), "'9-0','10-0'").is_empty());
        assert!(group(&skip("?"), "'10-0'")[0].starts_with("the group lost 9-0"));
        assert!(group(&skip("fail"), "'9-0','10-0'")[0].starts_with("1 entries went to no client"));
        assert!(group("10-11 c1 xreadgroup:s 1 []", "")[0].starts_with("the group lost 9-0"));
    }
}
