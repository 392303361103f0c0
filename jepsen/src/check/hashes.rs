//! Replica consistency checker: replicas at the same log position of a shard must have the same rolling hash.
//!
//! The key of a `hash` operation names the shard, its result is the hash, and its receipt has the position and the
//! node. Positions are compared only within one shard.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::history::{History, Operation, Rank};
use std::collections::BTreeMap;

/// Checks every hash of a history.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut known: BTreeMap<(Option<&str>, &Rank), &Operation> = BTreeMap::new();
    let mut findings = Vec::new();
    let mut compared = 0;
    let is_hash = |operation: &&Operation| operation.name == "hash" && operation.is_ok();
    for operation in history.operations.iter().filter(is_hash) {
        let receipt = operation.receipt.as_ref();
        let Some(position) = receipt.and_then(|receipt| receipt.position.as_ref()) else {
            return Err(InvalidHistory(format!(
                "line {}: receipt: a hash without a position cannot be compared",
                operation.line
            )));
        };
        let shard = operation.key.as_deref();
        let Some(other) = known.get(&(shard, position)) else {
            known.insert((shard, position), operation);
            continue;
        };
        compared += 1;
        if other.result != operation.result {
            let one = node(other);
            let two = node(operation);
            let what = format!(
                "replicas differ at position {position}: {} on {one}, {} on {two}",
                other.result, operation.result
            );
            findings.push(Finding::new(shard, what, &[other.id, operation.id]));
        }
    }
    Ok(Report::new("hashes", Coverage::of(history, compared, "two hashes at one position"), findings, Vec::new()))
}

fn node(operation: &Operation) -> &str {
    operation.receipt.as_ref().and_then(|receipt| receipt.node.as_deref()).unwrap_or("an unnamed node")
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    #[test]
    fn diverging_replicas_are_detected() {
        let findings_of = |lines: &str| reasons(check(&history(lines), &Options::default()).unwrap());
        let one = "1-2 c1 hash:s - 77 position=2.9 node=n1";
        assert_eq!(findings_of(one), ["there is nothing to judge: no two hashes at one position"]);
        assert!(findings_of(&format!("{one}\n3-4 c1 hash:s - 77 position=2.9 node=n2")).is_empty());
        let differs = format!("{one}\n3-4 c1 hash:s - 78 position=2.9 node=n2");
        assert_eq!(findings_of(&differs), ["replicas differ at position 2.9: 77 on n1, 78 on n2"]);
        assert!(
            findings_of(&format!("{one}\n3-4 c1 hash:t - 78 position=2.9 node=n2"))[0].contains("nothing to judge")
        );
    }
}
