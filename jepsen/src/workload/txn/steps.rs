//! The steps of a workload's transaction, and the ways to run them: interactive, one-shot, or as a plain call.
//!
//! **Invariant.** Whichever way is drawn, the steps take effect atomically, so the checks need not know it.

use super::{Client, Key, Op, Outcome, Range, Rows};
use kvorum_api::Sharding;
use rand::{RngExt as _, rngs::SmallRng};
use std::collections::BTreeMap;

/// One step of a transaction.
#[derive(Clone, Debug)]
pub enum Step {
    Get(Key),
    /// Reads ascending keys of one keyspace with one scan.
    Scan(Vec<Key>),
    Put(Key, i64),
    /// Adds an element to a comma-separated list.
    Append(Key, i64),
    /// Changes a balance. If that would overdraw it the transaction ends, so a withdrawal must be its first write.
    Add(Key, i64),
}

/// The value of each key that a get or a scan names, in the order of the steps.
pub type Reads = Vec<Option<String>>;

/// One attempt at an interactive transaction. Reads see its own writes.
pub trait Attempt: Send {
    /// Why a read failed.
    type Error;

    /// Reads a key.
    fn get(&mut self, key: &Key) -> impl Future<Output = Result<Option<String>, Self::Error>> + Send;

    /// Reads a range.
    fn scan(&mut self, range: Range) -> impl Future<Output = Result<Rows, Self::Error>> + Send;

    /// Buffers a write.
    fn put(&mut self, key: &Key, value: String);
}

impl Step {
    /// The keys whose values it returns.
    pub(super) fn reads(&self) -> &[Key] {
        match self {
            Step::Get(key) => std::slice::from_ref(key),
            Step::Scan(keys) => keys,
            Step::Put(..) | Step::Append(..) | Step::Add(..) => &[],
        }
    }

    pub(super) fn is_write(&self) -> bool {
        self.reads().is_empty()
    }

    /// What an append or an addition makes of `old`; `None` for an overdraft.
    fn updated(&self, old: Option<&str>) -> Option<String> {
        match (self, old) {
            (Step::Append(_, element), None) => Some(element.to_string()),
            (Step::Append(_, element), Some(list)) => Some(format!("{list},{element}")),
            (Step::Add(_, amount), Some(old)) => {
                Some(old.parse::<i64>().ok()? + amount).filter(|new| *new >= 0).map(|new| new.to_string())
            }
            _ => None,
        }
    }
}

fn range_of(keys: &[Key]) -> Range {
    Range { keyspace: keys[0].keyspace, start: keys[0].name.clone(), end: format!("{}\0", keys[keys.len() - 1].name) }
}

/// The body of an interactive transaction. `None` if it met an overdraft.
pub async fn run_steps<A: Attempt>(steps: &[Step], attempt: &mut A) -> Result<Option<Reads>, A::Error> {
    let mut reads = Reads::new();
    for step in steps {
        match step {
            Step::Get(key) => reads.push(attempt.get(key).await?),
            Step::Scan(keys) => {
                let mut rows = attempt.scan(range_of(keys)).await?;
                reads.extend(keys.iter().map(|key| rows.remove(&key.name)));
            }
            Step::Put(key, value) => attempt.put(key, value.to_string()),
            Step::Append(key, _) | Step::Add(key, _) => {
                let Some(new) = step.updated(attempt.get(key).await?.as_deref()) else { return Ok(None) };
                attempt.put(key, new);
            }
        }
    }
    Ok(Some(reads))
}

/// How steps are run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Interactive,
    OneShot,
    Plain,
}

impl Way {
    /// A random way among those that can run these steps.
    pub(super) fn draw(steps: &[Step], rng: &mut SmallRng) -> Way {
        let is_in_one_shard = |step: &Step| match step.reads() {
            [first, .., last] => first.keyspace == Sharding::Range && first.name[..1] == last.name[..1],
            _ => true,
        };
        let scans = steps.iter().any(|step| matches!(step, Step::Scan(_)));
        let writes = steps.iter().any(Step::is_write);
        match steps {
            [step] if is_in_one_shard(step) && rng.random_ratio(2, 3) => Way::Plain,
            _ if scans && writes || rng.random_ratio(1, if writes { 2 } else { 6 }) => Way::Interactive,
            _ => Way::OneShot,
        }
    }

    pub(super) async fn run(self, client: &impl Client, steps: &[Step]) -> Outcome<Reads> {
        if self == Way::Interactive {
            return client.transact(steps).await;
        }
        let Some(ops) = operations(client, steps).await? else { return Ok(None) };
        let results = match self {
            Way::Plain => client.plain(&ops[0]).await?.map(|rows| vec![rows]),
            _ => client.execute(&ops).await?,
        };
        let Some(results) = results else { return Ok(None) };
        let mut reads = Reads::new();
        for (step, rows) in steps.iter().zip(results) {
            reads.extend(step.reads().iter().map(|key| rows.get(&key.name).cloned()));
        }
        Ok(Some(reads))
    }
}

/// One operation per step. An update is a swap of what a plain get returned.
async fn operations(client: &impl Client, steps: &[Step]) -> Outcome<Vec<Op>> {
    let mut ops = Vec::new();
    let mut written = BTreeMap::new();
    for step in steps {
        ops.push(match step {
            Step::Get(key) => Op::Get(key.clone()),
            Step::Scan(keys) => Op::Scan(range_of(keys)),
            Step::Put(key, value) => Op::Put(key.clone(), value.to_string()),
            Step::Add(key, amount) if *amount >= 0 => Op::Increment(key.clone(), *amount),
            Step::Append(key, _) | Step::Add(key, _) => {
                let old = match written.remove(&key.name) {
                    Some(own) => Some(own),
                    None => client.plain(&Op::Get(key.clone())).await?.and_then(|mut rows| rows.remove(&key.name)),
                };
                let Some(new) = step.updated(old.as_deref()) else { return Ok(None) };
                written.insert(&key.name, new.clone());
                Op::Swap(key.clone(), old, new)
            }
        });
    }
    Ok(Some(ops))
}

/// The keys of a group that a scan may cover. A scan across the shards of the range keyspace conflicts with every other
/// workload, so it is rare: otherwise all transactions would wait in one queue.
fn scannable<'a>(keys: &'a [Key], rng: &mut SmallRng) -> &'a [Key] {
    if keys[0].keyspace == Sharding::Range && rng.random_ratio(14, 15) { &keys[..2] } else { keys }
}

/// A scan of at least two of a group's keys in one keyspace.
pub(super) fn random_scan(group: &[Key], rng: &mut SmallRng) -> Step {
    let (range, hash) = group.split_at(group.len() / 2);
    let keys = scannable(if rng.random_ratio(2, 3) { range } else { hash }, rng);
    let first = rng.random_range(0..keys.len() - 1);
    Step::Scan(keys[first..=rng.random_range(first + 1..keys.len())].to_vec())
}

/// Steps that read a whole group, with gets and scans.
pub(super) fn read_all(group: &[Key], rng: &mut SmallRng) -> Vec<Step> {
    let mut steps = Vec::new();
    for keys in group.chunks(group.len() / 2) {
        let scanned = if rng.random_ratio(1, 3) { scannable(keys, rng) } else { &[] };
        steps.extend((!scanned.is_empty()).then(|| Step::Scan(scanned.to_vec())));
        steps.extend(keys[scanned.len()..].iter().cloned().map(Step::Get));
    }
    steps
}
