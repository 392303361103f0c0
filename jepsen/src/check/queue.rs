//! Queue checker: no acknowledged element is lost, none is delivered twice, and none is made up.
//!
//! A `pop` removes elements. A `move` delivers one, and keeps it in a second list. The last `read` has what is left in
//! both lists. A pop of unknown outcome excuses as many missing elements as it asked for; a move excuses none.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::{
    history::{History, Operation, Outcome, Value},
    model::{InvalidOperation, invalid_value, unknown_operation},
};
use std::collections::{BTreeMap, BTreeSet};

/// Checks a history of `push`, `pop`, `move` and `read`, with one queue for each key.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut queues: BTreeMap<Option<&str>, Queue<'_>> = BTreeMap::new();
    for operation in &history.operations {
        queues.entry(operation.key.as_deref()).or_default().add(operation)?;
    }
    let mut findings = Vec::new();
    let mut checked = 0;
    for queue in queues.values() {
        let delivered = queue.check_deliveries(&mut findings)?;
        if let Some(read) = queue.last_read {
            checked += queue.check_remainder(read, &delivered, &mut findings)?;
        }
    }
    let coverage = Coverage::of(history, checked, "acknowledged push before a read");
    Ok(Report::new("queue", coverage, findings, Vec::new()))
}

/// The operation that pushed or delivered each element.
type ByElement<'a> = BTreeMap<&'a Value, &'a Operation>;

#[derive(Default)]
struct Queue<'a> {
    /// Without the pushes that failed.
    pushes: ByElement<'a>,
    /// The pops and moves that succeeded.
    deliveries: Vec<&'a Operation>,
    /// How many elements the pops of unknown outcome may have removed.
    excused: usize,
    last_read: Option<&'a Operation>,
}

fn elements<'a>(operation: &Operation, value: &'a Value) -> Result<&'a [Value], InvalidOperation> {
    value.as_list().ok_or_else(|| invalid_value(operation, value, "a list of elements"))
}

fn finding(operation: &Operation, what: String, other: Option<&Operation>) -> Finding {
    let other = other.unwrap_or(operation);
    Finding::new(operation.key.as_deref(), what, &[other.id, operation.id])
}

impl<'a> Queue<'a> {
    fn add(&mut self, operation: &'a Operation) -> Result<(), InvalidOperation> {
        let argument = &operation.argument;
        match operation.name.as_str() {
            "push" if operation.may_have_happened() => {
                for element in elements(operation, argument)? {
                    if self.pushes.insert(element, operation).is_some() {
                        return Err(invalid_value(operation, element, "a unique element"));
                    }
                }
            }
            "pop" | "move" if operation.is_ok() => self.deliveries.push(operation),
            "pop" if operation.outcome == Outcome::Unknown => {
                let count = argument.as_int().and_then(|count| usize::try_from(count).ok());
                let count = count.ok_or_else(|| invalid_value(operation, argument, "a number of elements"))?;
                self.excused = self.excused.saturating_add(count);
            }
            "read" if operation.is_ok() => self.last_read = Some(operation),
            "push" | "pop" | "move" | "read" => {}
            _ => return Err(unknown_operation(operation, "push, pop, move, read")),
        }
        Ok(())
    }

    fn check_deliveries(&self, findings: &mut Vec<Finding>) -> Result<ByElement<'a>, InvalidOperation> {
        let mut delivered = ByElement::new();
        for delivery in self.deliveries.iter().copied() {
            for element in elements(delivery, &delivery.result)? {
                if !self.pushes.contains_key(element) {
                    findings.push(finding(delivery, format!("{element} was delivered but not pushed"), None));
                }
                if let Some(earlier) = delivered.insert(element, delivery) {
                    findings.push(finding(delivery, format!("{element} was delivered twice"), Some(earlier)));
                }
            }
        }
        Ok(delivered)
    }

    /// Returns the number of elements that had to be accounted for.
    fn check_remainder(
        &self,
        read: &Operation,
        delivered: &ByElement<'_>,
        findings: &mut Vec<Finding>,
    ) -> Result<usize, InvalidOperation> {
        let pop_of = |element: &Value| delivered.get(element).copied().filter(|delivery| delivery.name == "pop");
        let mut left = BTreeSet::new();
        for element in elements(read, &read.result)? {
            if !self.pushes.contains_key(element) {
                findings.push(finding(read, format!("{element} is stored but was not pushed"), None));
            }
            if !left.insert(element) {
                findings.push(finding(read, format!("{element} is stored twice"), None));
            }
            if let Some(pop) = pop_of(element).filter(|pop| pop.precedes(read)) {
                findings.push(finding(read, format!("{element} is still stored after its pop"), Some(pop)));
            }
        }
        let mut checked = 0;
        let mut missing = Vec::new();
        for (&element, &push) in &self.pushes {
            if push.precedes(read) {
                checked += 1;
                if !left.contains(element) && pop_of(element).is_none() {
                    missing.push(element);
                }
            }
        }
        if missing.len() > self.excused {
            let first = missing[0];
            let what = format!(
                "acknowledged elements are lost: {} missing, such as {first}, and at most {} taken by unknown pops",
                missing.len(),
                self.excused
            );
            findings.push(finding(read, what, self.pushes.get(first).copied()));
        }
        Ok(checked)
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    /// 1 and 2 are acknowledged, 3 is unknown and 4 has failed. Then come `middle`, and a read of `left`.
    fn findings_of(middle: &str, left: &str) -> Vec<String> {
        let pushes = "1-2 c1 push:q [1,2] ok\n3-4 c2 push:q [3] ?\n5-6 c1 push:q [4] fail";
        let lines = format!("{pushes}\n{middle}\n20-21 c1 read:q - {left}");
        reasons(check(&history(&lines), &Options::default()).unwrap())
    }

    #[test]
    fn unknown_push_may_or_may_not_be_stored() {
        assert!(findings_of("7-8 c1 pop:q 1 [1]", "[2]").is_empty());
        assert!(findings_of("7-8 c1 pop:q 1 [1]", "[2,3]").is_empty());
        assert!(findings_of("7-8 c1 move:q 1 [1]", "[2,1]").is_empty());
    }

    #[test]
    fn only_an_unknown_pop_excuses_a_missing_element() {
        assert!(findings_of("7-8 c3 pop:q 1 ?", "[2]").is_empty());
        assert!(findings_of("7-8 c3 pop:q 1 ?", "[]")[0].contains("lost: 2 missing"));
        for middle in ["7-8 c3 pop:q 1 fail", "7-8 c3 pop:other 1 ?", "7-8 c3 move:q 1 ?", "7-8 c3 move:q 1 [1]"] {
            assert!(findings_of(middle, "[2]")[0].contains("lost: 1 missing, such as 1"), "{middle}");
        }
    }

    #[test]
    fn repeated_and_refused_elements_are_violations() {
        assert_eq!(findings_of("7-8 c1 pop:q 1 [1]\n9-10 c3 pop:q 1 [1]", "[2]"), ["1 was delivered twice"]);
        assert_eq!(findings_of("7-8 c1 pop:q 1 [1]", "[1,2]"), ["1 is still stored after its pop"]);
        assert_eq!(findings_of("", "[1,2,2]"), ["2 is stored twice"]);
        assert_eq!(findings_of("7-8 c1 pop:q 1 [4]", "[1,2]"), ["4 was delivered but not pushed"]);
        assert_eq!(findings_of("", "[1,2,4]"), ["4 is stored but was not pushed"]);
    }
}
