//! Writes JSON rows, and counts and sums those that a query finds through an index.
//!
//! The query asks for two terms. A row that leaves them is recorded as deleted, whether it is deleted, gets another
//! term or loses the field. So the check of aggregates judges exactly which rows each lookup found.

use super::{map, next_value, point_of, retry_finally};
use crate::{
    history::Value,
    workload::{Call, CallError, Caller, Workload},
};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_api::ReadLevel;
use kvorum_client::{admin::KeyspaceSpec, query};
use rand::RngExt as _;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// The name of its keyspace.
pub const INDEXED: &str = "indexed";

const FIELD: &str = "t";
const FILTER: &str = "t IN (1, 2)";

const SHARDS: u32 = 3;
const GROUPS: u32 = 12;
/// Few, because the check tries every combination of their possible values.
const ROWS_PER_GROUP: u32 = 4;

const CREATE_TIMEOUT: Duration = Duration::from_secs(30);

/// After this many queries the index is dropped and created again.
const QUERIES_PER_INDEX: u64 = 60;

/// The index workload.
#[derive(Default)]
pub struct IndexLookups {
    queries: AtomicU64,
}

/// Whether every shard answered from its index; `None` if the query failed.
async fn look_up(caller: &mut Caller) -> Option<bool> {
    let lookup = caller.keyspace(INDEXED).aggregate("count(), sum(v)").filter(FILTER).group_by("g");
    let lookup = lookup.level(ReadLevel::Linearizable).timeout(caller.deadline());
    let mut is_from_index = false;
    let made = async {
        let answer = lookup.await?;
        is_from_index = answer.shards.iter().all(|shard| shard.source == "index");
        let groups = answer.rows.iter().map(|row| group_of(row));
        // The rows of a snapshot are older than the receipts' positions.
        let shards = if answer.scope.snapshot.is_some() { &[] } else { &answer.shards[..] };
        let shards = shards.iter().map(|shard| (format!("s{}", shard.receipt.shard.0), point_of(&shard.receipt)));
        let result = map([
            ("groups", Value::Map(groups.collect())),
            ("shards", Value::Map(shards.collect())),
            ("across_shards", Value::Bool(answer.scope.across_shards)),
        ]);
        Ok::<_, CallError>((result, None))
    };
    caller.record_with(Call { operation: "aggregate", ..Call::default() }, made).await?;
    Some(is_from_index)
}

/// A row of another shape becomes a group that the check does not know.
fn group_of(row: &[query::Value]) -> (String, Value) {
    if let [name, count, sum] = row
        && let (Some(name), Some(count), Some(sum)) = (name.as_str(), count.as_i64(), sum.as_i64())
    {
        return (name.to_owned(), Value::List(vec![Value::Int(count), Value::Int(sum)]));
    }
    (format!("{row:?}"), Value::List(vec![Value::Int(1), Value::Int(0)]))
}

async fn write_row(caller: &mut Caller) {
    let group = format!("index/{}", caller.rng.random_range(0..GROUPS));
    let key = format!("{group}/{}", caller.rng.random_range(0..ROWS_PER_GROUP));
    let value = next_value(caller);
    let row = |term: &str, value: i64| Some(format!(r#"{{"g":"{group}","t":{term},"v":{value}}}"#));
    let stored = match (value, caller.rng.random_range(0..4)) {
        (Some(value), 0 | 1) => row("1", value),
        (Some(value), _) => row("2", value),
        (None, 0) => row("3", 1),
        (None, 1) => row("null", 1),
        (None, _) => None,
    };
    let call =
        Call::write(if value.is_some() { "write" } else { "delete" }, &key, value.map_or(Value::Nil, Value::Int));
    let keyspace = caller.keyspace(INDEXED);
    let target = key.clone();
    let made = async move {
        let written = match stored {
            Some(row) => keyspace.put(target, row).await?,
            None => keyspace.delete(target).await?,
        };
        let mut point = point_of(&written.receipt);
        if let (Value::Map(fields), true) = (&mut point, written.repeated) {
            fields.insert("repeated".to_owned(), Value::Bool(true));
        }
        Ok::<_, CallError>((point, Some(written.receipt)))
    };
    caller.record_with(call, made).await;
}

impl Workload for IndexLookups {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let admin = caller.admin().with_timeout(CREATE_TIMEOUT);
            let spec = KeyspaceSpec { shard_by: "hash".to_owned(), shards: SHARDS, ..KeyspaceSpec::default() };
            admin.create_keyspace_from(INDEXED, caller.settings(spec)).await?;
            admin.create_index(INDEXED, FIELD, "i64").await?;
            // Waits until every shard serves.
            caller.keyspace(INDEXED).aggregate("count()").timeout(CREATE_TIMEOUT).await?;
            Ok(())
        })
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if caller.rng.random_ratio(2, 3) {
                return Box::pin(write_row(caller)).await;
            }
            // A fault may make any of these changes fail, so the creation is repeated.
            let admin = caller.admin();
            match (self.queries.fetch_add(1, Ordering::Relaxed) + 1) % QUERIES_PER_INDEX {
                0 => drop(admin.drop_index(INDEXED, FIELD).await),
                2 | 10 | 30 => drop(admin.create_index(INDEXED, FIELD, "i64").await),
                _ => {}
            }
            Box::pin(look_up(caller)).await;
        })
    }

    /// Ends only once the index has answered on every shard, so that scans alone cannot pass.
    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let began = Instant::now();
            let admin = caller.admin();
            while Box::pin(look_up(caller)).await != Some(true) {
                drop(admin.create_index(INDEXED, FIELD, "i64").await);
                retry_finally(began, "a lookup through the index").await?;
            }
            Ok(())
        })
    }
}
