//! Checks locks for mutual exclusion, and their fencing tokens.
//!
//! Without tokens, a lock must be a linearizable mutex. With tokens, they give the order of the holders: they must be
//! unique and grow in real time, and no holder may start while an earlier one certainly still holds the lock.
//!
//! **Invariant.** A holder counts only until its release is invoked or its lease may have expired. One that merely
//! believes that it holds the lock is no violation: that is what the token is for.

use super::{
    coverage::Coverage,
    linearizable::linearizable,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::{
    history::{History, Operation, Value},
    model::{InvalidOperation, MutexModel, invalid_value, unknown_operation},
};
use std::collections::BTreeMap;

struct Holder<'a> {
    acquire: &'a Operation,
    /// The earliest time at which its lease may expire, and the operation that proves it.
    lease: (u64, usize),
    /// Its first release that did not fail.
    release: Option<&'a Operation>,
}

impl Holder<'_> {
    fn holds_until_ns(&self) -> u64 {
        self.lease.0.min(self.release.map_or(u64::MAX, |release| release.invoked_ns))
    }
}

/// The holders by lock and token.
type Holders<'a> = BTreeMap<(Option<&'a str>, i64), Holder<'a>>;

/// Checks a history of `acquire`, `renew` and `release`.
pub fn check(history: &History, options: &Options) -> Result<Report, InvalidHistory> {
    let acquires = || history.operations.iter().filter(|operation| operation.name == "acquire" && operation.is_ok());
    let has_tokens = acquires().any(|acquire| token(&acquire.result).is_some());
    if !has_tokens && history.operations.iter().all(|operation| operation.name != "renew") {
        return linearizable("mutex", &MutexModel, history, options);
    }
    let mut found = BTreeMap::<&str, (Finding, usize)>::new();
    let mut add = |anomaly, lock, what: String, operations: &[usize]| {
        found.entry(anomaly).or_insert_with(|| (Finding::new(lock, format!("{anomaly}: {what}"), operations), 0)).1 +=
            1;
    };
    let mut holders = Holders::new();
    for acquire in acquires() {
        let lock = acquire.key.as_deref();
        let token = required_token(acquire, &acquire.result)?;
        let lease = (lease_end_ns(acquire, &acquire.result)?.unwrap_or(u64::MAX), acquire.id);
        if let Some(other) = holders.insert((lock, token), Holder { acquire, lease, release: None }) {
            let a = other.acquire.id;
            let b = acquire.id;
            add("duplicate-token", lock, format!("#{a} and #{b} both got the token {token}"), &[a, b]);
        }
    }
    add_renewals_and_releases(history, &mut holders)?;
    let holders = Vec::from_iter(&holders);
    let mut checked = 0;
    for holders in holders.chunk_by(|(a, _), (b, _)| a.0 == b.0) {
        // Of the holders with smaller tokens, the one that began last and the one that holds longest.
        let mut newest = holders[0];
        let mut longest = holders[0];
        for next @ ((lock, token), holder) in &holders[1..] {
            let id = holder.acquire.id;
            if holder.acquire.precedes(newest.1.acquire) {
                let later = newest.1.acquire.id;
                let smaller = newest.0.1;
                let what = format!("#{later} began after #{id} got the token {token}, and got the smaller {smaller}");
                add("token-order", *lock, what, &[id, later]);
            } else if holder.acquire.ended_ns.is_some_and(|ended_ns| ended_ns < longest.1.holds_until_ns()) {
                let ((_, smaller), Holder { acquire, lease, release }) = longest;
                let what = format!(
                    "#{id} got the token {token} before the holder of {smaller} released the lock or could have lost it"
                );
                let proof: Vec<usize> = [id, acquire.id, lease.1].into_iter().chain(release.map(|r| r.id)).collect();
                add("two-holders", *lock, what, &proof);
            }
            newest = std::cmp::max_by_key(newest, *next, |(_, holder)| holder.acquire.invoked_ns);
            longest = std::cmp::max_by_key(longest, *next, |(_, holder)| holder.holds_until_ns());
            checked += 1;
        }
    }
    let anomalies = found.keys().map(|name| (*name).to_owned()).collect();
    let findings = found.into_values().map(|(finding, count)| finding.counted(count)).collect();
    let coverage = Coverage::of(history, checked, "lock that was acquired twice");
    Ok(Report { anomalies, ..Report::new("mutex", coverage, findings, Vec::new()) })
}

fn add_renewals_and_releases<'a>(history: &'a History, holders: &mut Holders<'a>) -> Result<(), InvalidOperation> {
    // A release without a token ends the last acquisition of its session.
    let mut last_tokens = BTreeMap::new();
    for operation in &history.operations {
        let lock = operation.key.as_deref();
        let argument = &operation.argument;
        match operation.name.as_str() {
            "acquire" if operation.is_ok() => {
                last_tokens.insert((lock, operation.session_name()), required_token(operation, &operation.result)?);
            }
            "renew" if operation.is_ok() => {
                let end_ns = lease_end_ns(operation, argument)?.unwrap_or(operation.invoked_ns);
                if let Some(holder) = holders.get_mut(&(lock, required_token(operation, argument)?)) {
                    holder.lease = holder.lease.max((end_ns, operation.id));
                }
            }
            "release" if operation.may_have_happened() => {
                let token = token(argument).or_else(|| last_tokens.get(&(lock, operation.session_name())).copied());
                if let Some(holder) = token.and_then(|token| holders.get_mut(&(lock, token))) {
                    holder.release.get_or_insert(operation);
                }
            }
            "acquire" | "renew" | "release" => {}
            _ => return Err(unknown_operation(operation, "acquire, renew, release")),
        }
    }
    Ok(())
}

fn token(value: &Value) -> Option<i64> {
    value.field("token").unwrap_or(value).as_int()
}

fn required_token(operation: &Operation, value: &Value) -> Result<i64, InvalidOperation> {
    token(value).ok_or_else(|| invalid_value(operation, value, "a token, or a map of token and lease_ms"))
}

/// The end of the lease that `value` claims, which counts from the operation's invocation.
fn lease_end_ns(operation: &Operation, value: &Value) -> Result<Option<u64>, InvalidOperation> {
    let Some(lease) = value.field("lease_ms").or(value.field("lease-ms")) else { return Ok(None) };
    let lease_ms = lease.as_int().and_then(|ms| u64::try_from(ms).ok());
    let lease_ms = lease_ms.ok_or_else(|| invalid_value(operation, lease, "a lease_ms of 0 or more"))?;
    Ok(Some(operation.invoked_ns.saturating_add(lease_ms.saturating_mul(1_000_000))))
}
