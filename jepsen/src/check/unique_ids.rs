//! Unique id checker: no two `generate` operations may return the same id.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::history::{History, Operation, Value};
use std::collections::BTreeMap;

/// Checks a history of `generate` operations.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut owners: BTreeMap<(Option<&str>, &Value), &Operation> = BTreeMap::new();
    let mut findings = Vec::new();
    let mut checked = 0;
    for operation in &history.operations {
        if operation.name != "generate" {
            return Err(InvalidHistory(format!(
                "line {}: operation: {:?} is not generate",
                operation.line, operation.name
            )));
        }
        if !operation.is_ok() {
            continue;
        }
        checked += 1;
        let key = operation.key.as_deref();
        match owners.get(&(key, &operation.result)) {
            None => {
                owners.insert((key, &operation.result), operation);
            }
            Some(owner) => {
                let what = format!("{} was given out twice", operation.result);
                findings.push(Finding::new(key, what, &[owner.id, operation.id]));
            }
        }
    }
    Ok(Report::new("unique-ids", Coverage::of(history, checked, "id"), findings, Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    #[test]
    fn duplicate_id_is_detected() {
        let findings_of = |lines: &str| reasons(check(&history(lines), &Options::default()).unwrap());
        assert!(findings_of("1-2 c1 generate - 1\n1-3 c2 generate - 2\n4-5 c1 generate - ?").is_empty());
        assert_eq!(findings_of("1-2 c1 generate - 1\n1-3 c2 generate - 1"), ["1 was given out twice"]);
        assert_eq!(findings_of("1-2 c1 generate - ?"), ["there is nothing to judge: no id"]);
    }
}
