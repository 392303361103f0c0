//! Progress checker: every operation succeeds within the milliseconds that it gives as its value.
//!
//! This holds only while a majority of every shard is healthy, so an operation that overlaps a fault marked
//! `ends_majority` is not judged. Nor is an AP watch during a partition: if it has delivered a write that only the
//! cut-off replica holds, it waits for that replica, since another could deliver an older value.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::history::{Fault, History, Operation, Value};

/// The field of a fault's start record that exempts operations from their time limits.
pub const ENDS_MAJORITY: &str = "ends_majority";

fn is_exempted_by(fault: &Fault, operation: &Operation, ended_ns: u64) -> bool {
    if fault.from_ns > ended_ns || fault.until_ns.is_some_and(|until_ns| until_ns < operation.invoked_ns) {
        return false;
    }
    let is_ap_watch = operation.name == "watch" && operation.key.as_deref().is_some_and(|key| key.starts_with("ap-"));
    fault.value.field(ENDS_MAJORITY) == Some(&Value::Bool(true)) || is_ap_watch && fault.name.starts_with("partition")
}

/// Checks a history of operations with time limits.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut findings = Vec::new();
    let mut checked = 0;
    for operation in &history.operations {
        let Value::Int(limit_ms) = operation.argument else {
            let line = operation.line;
            return Err(InvalidHistory(format!("line {line}: value: write the time limit in milliseconds")));
        };
        let Some(ended_ns) = operation.ended_ns else { continue };
        if history.faults.iter().any(|fault| is_exempted_by(fault, operation, ended_ns)) {
            continue;
        }
        checked += 1;
        let name = &operation.name;
        let took_ms = (ended_ns.saturating_sub(operation.invoked_ns) / 1_000_000).cast_signed();
        let what = if !operation.is_ok() {
            format!("{name} failed after {took_ms} ms: {}", operation.error.as_deref().unwrap_or("no reason given"))
        } else if took_ms > limit_ms {
            format!("{name} took {took_ms} ms, the limit is {limit_ms} ms")
        } else {
            continue;
        };
        findings.push(Finding::new(operation.key.as_deref(), what, &[operation.id]));
    }
    Ok(Report::new("progress", Coverage::of(history, checked, "finished operation"), findings, Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    #[test]
    fn late_and_failed_operations_are_violations() {
        let findings_of = |lines: &str| reasons(check(&history(lines), &Options::default()).unwrap());
        assert!(findings_of("1-2 c1 put 5 ok\n1-3 c2 watch 5 ok").is_empty());
        assert_eq!(findings_of("0-9000000 c1 watch 5 ok"), ["watch took 9 ms, the limit is 5 ms"]);
        assert!(findings_of("1-2 c1 put 5 fail")[0].starts_with("put failed after 0 ms"));
        assert!(check(&history("1-2 c1 put - ok"), &Options::default()).is_err());
    }

    #[test]
    fn only_a_fault_that_ends_the_majority_exempts_the_operations_during_it() {
        let findings_with = |ends_majority| {
            let mut history = history("1-5 c1 put 5 fail\n20-21 c1 put 5 fail");
            let value = Value::Map([(ENDS_MAJORITY.to_owned(), Value::Bool(ends_majority))].into());
            history.faults.push(Fault { name: "clock-boot".to_owned(), value, from_ns: 4, until_ns: Some(10) });
            check(&history, &Options::default()).unwrap().findings.len()
        };
        assert_eq!((findings_with(true), findings_with(false)), (1, 2));
    }

    #[test]
    fn partition_exempts_only_ap_watches() {
        let findings_of = |keyspace: &str, fault: &str| {
            let mut history = history("1-5 c1 watch 5 fail");
            history.operations[0].key = Some(keyspace.to_owned());
            history.faults.push(Fault { name: fault.to_owned(), value: Value::Nil, from_ns: 4, until_ns: Some(10) });
            check(&history, &Options::default()).unwrap().findings.len()
        };
        assert_eq!(findings_of("ap-progress", "partition one"), 0);
        assert_eq!(findings_of("progress", "partition one"), 1);
        assert_eq!(findings_of("ap-progress", "pause one"), 1);
    }
}
