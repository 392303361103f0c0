//! Progress checker: every operation succeeds within the milliseconds that it gives as its value.
//!
//! This holds only for histories during which a majority of every shard was healthy.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::history::{History, Value};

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
}
