//! Receipt checker: a read must be as fresh as its receipt claims, and at least as strong as requested.
//!
//! A read that claims to be within 100 ms must reflect every write acknowledged more than 100 ms before it began. A
//! claim of `linearizable` is a bound of zero. The write that a read observed is identified by its version, or else by
//! its value if only one write wrote that.
//!
//! **Invariant.** Only acknowledged writes must be visible.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
    versions::{is_read, version},
};
use crate::history::{History, Operation, Rank, Receipt, Value};
use kvorum_api::ReadLevel;
use std::collections::BTreeMap;

const MILLISECOND_NS: u64 = 1_000_000;

/// Checks every receipt of a history.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut keys: BTreeMap<Option<&str>, Vec<&Operation>> = BTreeMap::new();
    for operation in &history.operations {
        keys.entry(operation.key.as_deref()).or_default().push(operation);
    }
    let mut findings = Vec::new();
    let mut checked = 0;
    for (key, operations) in keys {
        let writes = Writes::of(&operations);
        for read in operations.iter().filter(|operation| is_read(operation) && operation.is_ok()) {
            let Some(receipt) = &read.receipt else { continue };
            checked += 1;
            if let Some(what) = weaker_than_requested(read, receipt) {
                findings.push(Finding::new(key, what, &[read.id]));
            }
            // A requested bound counts from the start of the call, whatever the receipt claims for a later moment.
            let promised = [(requested_ms(read), "asked for"), (claimed_ms(receipt), "said")];
            let promised = promised.into_iter().filter_map(|(within_ms, word)| Some((within_ms?, word))).min();
            let Some((within_ms, word)) = promised else { continue };
            if let Some(missed) = writes.missed(read, within_ms.saturating_mul(MILLISECOND_NS)) {
                let what = format!("older than {word}, within {within_ms} ms: {read} misses {missed}");
                findings.push(Finding::new(key, what, &[missed.id, read.id]));
            }
        }
    }
    Ok(Report::new("receipts", Coverage::of(history, checked, "read with a receipt"), findings, Vec::new()))
}

/// The staleness bound that the receipt claims.
fn claimed_ms(receipt: &Receipt) -> Option<u64> {
    if receipt.level == Some(ReadLevel::Linearizable) { Some(0) } else { receipt.within_ms }
}

/// The staleness bound that the read requested.
fn requested_ms(read: &Operation) -> Option<u64> {
    match read.level? {
        ReadLevel::Bounded(bound) => Some(u64::try_from(bound.as_millis()).unwrap_or(u64::MAX)),
        ReadLevel::Linearizable => Some(0),
        ReadLevel::Session | ReadLevel::Quorum | ReadLevel::All | ReadLevel::Local | ReadLevel::One => None,
    }
}

/// Describes how a receipt is weaker than the requested level, if it is. The claimed staleness counts from the last
/// attempt, which may be as late as the response, so the call's duration is added to the bound.
fn weaker_than_requested(read: &Operation, receipt: &Receipt) -> Option<String> {
    let delivered = receipt.level.map_or("nothing".to_owned(), |level| level.to_string());
    let is_weaker = match read.level? {
        ReadLevel::Bounded(bound) => {
            let bound_ms = u64::try_from(bound.as_millis()).unwrap_or(u64::MAX);
            let took_ns = read.ended_ns.unwrap_or(read.invoked_ns) - read.invoked_ns;
            let bound_ms = bound_ms.saturating_add(took_ns.div_ceil(MILLISECOND_NS));
            claimed_ms(receipt).is_none_or(|within_ms| within_ms > bound_ms)
        }
        ReadLevel::Linearizable => receipt.level != Some(ReadLevel::Linearizable),
        ReadLevel::Session => !matches!(receipt.level, Some(ReadLevel::Session | ReadLevel::Linearizable)),
        ReadLevel::Quorum => !matches!(receipt.level, Some(ReadLevel::Quorum | ReadLevel::All)),
        ReadLevel::All => receipt.level != Some(ReadLevel::All),
        ReadLevel::Local | ReadLevel::One => false,
    };
    let within = receipt.within_ms.map_or("of unknown age".to_owned(), |within_ms| format!("within {within_ms} ms"));
    let requested = read.level?;
    is_weaker.then(|| format!("weaker than asked: {read} asked for {requested}, got {delivered} {within}"))
}

/// The acknowledged writes of one key.
struct Writes<'a> {
    /// By acknowledgement time: the write with the highest version so far.
    by_version: Vec<(u64, &'a Rank, &'a Operation)>,
    /// By acknowledgement time: the write with the latest invocation so far.
    by_invocation: Vec<(u64, &'a Operation)>,
    /// The write of each value; `None` if several writes have that value.
    unique_writer: BTreeMap<&'a Value, Option<&'a Operation>>,
    /// Whether an absent result may be due to a delete.
    has_deletes: bool,
}

impl<'a> Writes<'a> {
    fn of(operations: &[&'a Operation]) -> Self {
        let is_write = |operation: &&&Operation| !is_read(operation) && operation.result != Value::Bool(false);
        let mut acknowledged: Vec<&Operation> =
            operations.iter().filter(is_write).filter(|operation| operation.is_ok()).copied().collect();
        acknowledged.sort_by_key(|operation| operation.ended_ns);
        let has_deletes =
            operations.iter().any(|operation| operation.name == "delete" && operation.may_have_happened());
        let mut writes =
            Writes { by_version: Vec::new(), by_invocation: Vec::new(), unique_writer: BTreeMap::new(), has_deletes };
        for write in acknowledged {
            let Some(ended_ns) = write.ended_ns else { continue };
            if let Some(version) = version(write)
                && writes.by_version.last().is_none_or(|(_, known, _)| version > *known)
            {
                writes.by_version.push((ended_ns, version, write));
            }
            if writes.by_invocation.last().is_none_or(|(_, known)| write.invoked_ns > known.invoked_ns) {
                writes.by_invocation.push((ended_ns, write));
            }
        }
        for write in operations.iter().filter(is_write).filter(|operation| operation.may_have_happened()) {
            let value = match write.name.as_str() {
                "write" | "put" => Some(&write.argument),
                "cas" => write.argument.as_list().and_then(<[Value]>::last),
                _ => None,
            };
            if let Some(value) = value {
                writes
                    .unique_writer
                    .entry(value)
                    .and_modify(|unique_writer| *unique_writer = None)
                    .or_insert(Some(*write));
            }
        }
        writes
    }

    /// An acknowledged write that the read should have seen.
    fn missed(&self, read: &Operation, within_ns: u64) -> Option<&'a Operation> {
        let cutoff_ns = read.invoked_ns.saturating_sub(within_ns);
        if let Some(at) = self.by_version.partition_point(|(ended_ns, ..)| *ended_ns < cutoff_ns).checked_sub(1) {
            let (_, newest, write) = self.by_version[at];
            let is_comparable = version(read).is_some() || (read.result.is_nil() && !self.has_deletes);
            return (is_comparable && version(read) < Some(newest)).then_some(write);
        }
        let at = self.by_invocation.partition_point(|(ended_ns, _)| *ended_ns < cutoff_ns).checked_sub(1)?;
        let (_, last) = self.by_invocation[at];
        let is_overwritten = match self.unique_writer.get(&read.result) {
            Some(Some(observed)) => observed.precedes(last),
            // The key is absent only before the first write.
            None => read.result.is_nil() && !self.has_deletes,
            Some(None) => false,
        };
        is_overwritten.then_some(last)
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    const WRITES: &str = "1-2 c1 write:x 1 ok version=5\n3-4 c1 write:x 2 ok version=6\n";

    fn findings_of(lines: &str) -> String {
        reasons(check(&history(lines), &Options::default()).unwrap()).join("\n")
    }

    fn read(at_ms: u64, rest: &str) -> String {
        format!("{}-{} c2 read:x{rest}", at_ms * MILLISECOND_NS, at_ms * MILLISECOND_NS + 1)
    }

    #[test]
    fn read_staler_than_claimed_is_detected() {
        assert_eq!(findings_of(&format!("{WRITES}{}", read(50, " - 1 version=5 within=50"))), "");
        assert!(
            findings_of(&format!("{WRITES}{}", read(50, " - 1 version=5 within=49")))
                .contains("older than said, within 49 ms")
        );
        assert!(findings_of(&format!("{WRITES}{}", read(50, " - null within=49"))).contains("older than said"));
        assert!(
            findings_of(&format!("{WRITES}{}", read(50, " - 1 version=5 level=linearizable"))).contains("within 0 ms")
        );
        assert_eq!(findings_of(&format!("{WRITES}{}", read(50, " - 1 version=5 level=local"))), "", "claims nothing");
    }

    #[test]
    fn unique_values_identify_writes_without_versions() {
        let plain = WRITES.replace(" version=5", "").replace(" version=6", "");
        assert_eq!(findings_of(&format!("{plain}{}", read(50, " - 2 within=10"))), "");
        assert!(findings_of(&format!("{plain}{}", read(50, " - 1 within=10"))).contains("misses write 2 on x"));
        assert!(findings_of(&format!("{plain}{}", read(50, " - null within=10"))).contains("misses write 2 on x"));
        assert_eq!(findings_of(&format!("{plain}5-6 c1 delete:x - ok\n{}", read(50, " - null within=10"))), "");
    }

    #[test]
    fn slow_bounded_read_is_bounded_from_its_start() {
        let took_5_ms = |rest: &str| {
            findings_of(&format!("{WRITES}{}-{} c2 read:x{rest}", 50 * MILLISECOND_NS, 55 * MILLISECOND_NS))
        };
        assert_eq!(took_5_ms("@bounded(20ms) - 2 version=6 within=25 level=bounded(20ms)"), "");
        assert!(took_5_ms("@bounded(20ms) - 2 version=6 within=26").contains("weaker than asked"));
        assert!(took_5_ms("@bounded(20ms) - 1 version=5 within=25").contains("older than asked for, within 20 ms"));
    }

    #[test]
    fn read_weaker_than_requested_is_detected() {
        let requested = |level: &str, got: &str| {
            findings_of(&format!("{WRITES}{}", read(50, &format!("@{level} - 2 version=6 {got}"))))
        };
        assert_eq!(requested("bounded(20ms)", "within=20 level=bounded(20ms)"), "");
        assert!(requested("bounded(20ms)", "within=22").contains("weaker than asked"));
        assert!(requested("bounded(20ms)", "level=local").contains("of unknown age"));
        assert!(requested("linearizable", "level=session").contains("got session"));
        assert_eq!(requested("session", "level=linearizable"), "");
        assert!(requested("session", "level=local").contains("weaker than asked"));
        assert_eq!(requested("local", "level=local"), "");
    }
}
