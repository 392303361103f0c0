//! Writes JSON rows, and counts and sums them by group.

use super::{GroupTotals, Store, map, point_of, retry_finally, write};
use crate::{
    history::Value,
    workload::{Call, Caller, Workload},
};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::RngExt as _;
use tokio::time::Instant;

/// What the query computes.
pub const AGGREGATES: &str = "count(), sum(v)";
/// Leaves out the rows of other workloads.
pub const FILTER: &str = "v > 0";
/// The column that holds a row's group.
pub const GROUP_BY: &str = "g";

const GROUPS: u32 = 6;
/// Few, because the check tries every combination of their possible values.
const ROWS_PER_GROUP: u32 = 4;

/// The aggregate workload.
pub struct Aggregates<S>(pub S);

impl<S: Store> Aggregates<S> {
    /// Returns whether it was answered.
    async fn query(&self, caller: &mut Caller) -> bool {
        let query = self.0.aggregate(caller);
        let made = async {
            let GroupTotals { groups, receipts, is_across_shards } = query.await?;
            let groups =
                groups.into_iter().map(|(name, count, sum)| (name, Value::List(vec![count.into(), sum.into()])));
            let shards = receipts.iter().map(|receipt| (format!("s{}", receipt.shard.0), point_of(receipt)));
            let answer = map([
                ("groups", Value::Map(groups.collect())),
                ("shards", Value::Map(shards.collect())),
                ("across_shards", Value::Bool(is_across_shards)),
            ]);
            Ok((answer, None))
        };
        caller.record_with(Call { operation: "aggregate", ..Call::default() }, made).await.is_some()
    }

    async fn write(&self, caller: &mut Caller) {
        let group = format!("aggregate/{}", caller.rng.random_range(0..GROUPS));
        let key = format!("{group}/{}", caller.rng.random_range(0..ROWS_PER_GROUP));
        write(&self.0, caller, &key, |value| format!(r#"{{"g":"{group}","v":{value}}}"#)).await;
    }
}

impl<S: Store> Workload for Aggregates<S> {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.0.prepare(caller))
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if caller.rng.random_ratio(2, 3) {
                self.write(caller).await;
            } else {
                self.query(caller).await;
            }
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let began = Instant::now();
            while !self.query(caller).await {
                // A query fails while no row has its columns.
                self.write(caller).await;
                retry_finally(began, "the aggregate").await?;
            }
            Ok(())
        })
    }
}
