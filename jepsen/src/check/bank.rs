//! Checks transfers between accounts: every read sees the same total, and no account is overdrawn.
//!
//! If an `init` gives the opening balances, each balance must also lie within what the transfers that certainly or
//! possibly came before the read allow. That finds a transfer that was lost or applied twice as a whole.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::{
    history::{History, Operation, Value},
    model::{InvalidOperation, invalid_value, unknown_operation},
};
use std::{borrow::Cow, collections::BTreeMap};

/// The balance of each account; `None` for nil.
type Balances<'a> = Vec<(Cow<'a, str>, Option<i64>)>;

/// Amounts and their times. After `accumulate`, they are sorted and each amount includes the earlier ones.
#[derive(Default)]
struct Sums(Vec<(u64, i128)>);

impl Sums {
    fn accumulate(&mut self) {
        self.0.sort_unstable();
        for at in 1..self.0.len() {
            self.0[at].1 += self.0[at - 1].1;
        }
    }

    fn before(&self, time_ns: u64) -> i128 {
        self.0[..self.0.partition_point(|(at_ns, _)| *at_ns < time_ns)].last().map_or(0, |(_, sum)| *sum)
    }
}

/// The transfers into, or out of, one account.
#[derive(Default)]
struct Flow {
    /// Those that did not fail, by invocation.
    possible: Sums,
    /// Those that succeeded, by completion.
    certain: Sums,
}

#[derive(Default)]
struct Account {
    opening: i128,
    credits: Flow,
    debits: Flow,
}

impl Account {
    /// The lowest and highest balance that a read may see.
    fn bounds(&self, read: &Operation) -> (i128, i128) {
        let possible = |flow: &Flow| flow.possible.before(read.ended_ns.unwrap_or(u64::MAX).saturating_add(1));
        let certain = |flow: &Flow| flow.certain.before(read.invoked_ns);
        let low = self.opening + certain(&self.credits) - possible(&self.debits);
        (low, self.opening + possible(&self.credits) - certain(&self.debits))
    }
}

/// Checks a history of `init`, `transfer` and `read`.
pub fn check(history: &History, options: &Options) -> Result<Report, InvalidHistory> {
    let inits = || history.operations.iter().filter(|o| o.name == "init" && o.may_have_happened());
    let init = inits().next();
    if let Some(other) = inits().find(|other| init.is_some_and(|init| init.argument != other.argument)) {
        return Err(invalid_value(other, &other.argument, "what the first init has").into());
    }
    let accounts = accounts(history, init)?;
    let opening = init.map(|init| (accounts.values().map(|account| account.opening).sum(), Some(init.id)));
    let mut total: Option<(i128, Option<usize>)> = options.txn.total.map(|total| (total.into(), None)).or(opening);
    let mut notes = Vec::new();
    if init.is_none() || history.lacks_invocations {
        notes.push("without an init and invocations, balances are not compared with the transfers".to_owned());
    }
    let mut checked = 0;
    let mut found = BTreeMap::<&str, (Finding, usize)>::new();
    for read in history.operations.iter().filter(|operation| operation.name == "read" && operation.is_ok()) {
        let balances = balances(read, &read.result)?;
        let may_be_early = init.is_some() && !inits().any(|init| init.precedes(read));
        if may_be_early && balances.iter().all(|(_, balance)| balance.is_none()) {
            continue;
        }
        checked += 1;
        let mut add = |anomaly, what: String, other: Option<usize>| {
            let operations: Vec<usize> = other.into_iter().chain([read.id]).collect();
            let finding = || (Finding::new(None, format!("{anomaly}: #{} {what}", read.id), &operations), 0);
            found.entry(anomaly).or_insert_with(finding).1 += 1;
        };
        let sum = balances.iter().filter_map(|(_, balance)| balance.map(i128::from)).sum();
        let (expected, source) = *total.get_or_insert((sum, Some(read.id)));
        if sum != expected {
            add("wrong-total", format!("read a total of {sum}, not {expected}"), source);
        }
        let init = init.map(|init| init.id);
        if init.is_some() && balances.len() < accounts.len() {
            add("missing-account", format!("read {} of the {} accounts", balances.len(), accounts.len()), init);
        }
        for (name, balance) in &balances {
            let bounds = accounts.get(name.as_ref()).map(|account| account.bounds(read));
            match (balance.map(i128::from), bounds) {
                (None, _) => add("nil-balance", format!("read no balance for {name}"), None),
                (Some(balance), _) if balance < 0 && !options.txn.allows_negative_balances => {
                    add("negative-balance", format!("read {balance} for {name}"), None);
                }
                (_, None) if init.is_some() => add("unexpected-account", format!("read the account {name}"), init),
                (Some(balance), Some((low, high)))
                    if !history.lacks_invocations && !(low..=high).contains(&balance) =>
                {
                    let what = format!("read {balance} for {name}, but its transfers allow only {low} to {high}");
                    add("impossible-balance", what, init);
                }
                _ => {}
            }
        }
    }
    let anomalies = found.keys().map(|name| (*name).to_owned()).collect();
    let findings = found.into_values().map(|(finding, count)| finding.counted(count)).collect();
    let coverage = Coverage::of(history, checked, "read that was answered");
    Ok(Report { anomalies, notes, ..Report::new("bank", coverage, findings, Vec::new()) })
}

/// The accounts of `init`, with their transfers.
fn accounts(history: &History, init: Option<&Operation>) -> Result<BTreeMap<String, Account>, InvalidOperation> {
    let mut accounts = BTreeMap::new();
    for (name, balance) in init.map(|init| balances(init, &init.argument)).transpose()?.unwrap_or_default() {
        accounts.insert(name.into_owned(), Account { opening: balance.unwrap_or(0).into(), ..Account::default() });
    }
    for operation in &history.operations {
        match operation.name.as_str() {
            "transfer" if operation.may_have_happened() => {}
            "transfer" | "init" | "read" => continue,
            _ => return Err(unknown_operation(operation, "init, transfer, read")),
        }
        let field = |name| operation.argument.field(name);
        let amount = field("amount").and_then(Value::as_int).filter(|amount| *amount >= 0);
        let (Some(from), Some(to), Some(amount)) = (field("from"), field("to"), amount) else {
            return Err(invalid_value(operation, &operation.argument, "a map of from, to and an amount of 0 or more"));
        };
        if from != to {
            for (name, is_credit) in [(from, false), (to, true)] {
                let Some(account) = accounts.get_mut(&name.to_name()) else {
                    if init.is_none() {
                        continue;
                    }
                    return Err(invalid_value(operation, name, "an account of init"));
                };
                let flow = if is_credit { &mut account.credits } else { &mut account.debits };
                flow.possible.0.push((operation.invoked_ns, amount.into()));
                flow.certain.0.extend(operation.completed_ns().map(|time_ns| (time_ns, amount.into())));
            }
        }
    }
    for flow in accounts.values_mut().flat_map(|account| [&mut account.credits, &mut account.debits]) {
        flow.possible.accumulate();
        flow.certain.accumulate();
    }
    Ok(accounts)
}

/// Parses a map of balances, or a list of them by account number.
fn balances<'a>(operation: &Operation, value: &'a Value) -> Result<Balances<'a>, InvalidOperation> {
    let invalid = || invalid_value(operation, value, "a map from accounts to whole numbers");
    let entry = |name, balance: &Value| match balance {
        Value::Nil | Value::Int(_) => Ok((name, balance.as_int())),
        _ => Err(invalid()),
    };
    match value {
        Value::Map(members) => members.iter().map(|(name, balance)| entry(Cow::from(name), balance)).collect(),
        Value::List(members) => (0..).zip(members).map(|(at, b): (u64, _)| entry(at.to_string().into(), b)).collect(),
        _ => Err(invalid()),
    }
}
