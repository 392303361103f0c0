//! The task that moves shares of a keyspace's bound and history limit to the shards that need them.
//!
//! A node divides a limit when one of its shards requests room, and the metadata leader when the limit is
//! overcommitted. The command is a compare-and-set, so several nodes may try at once, and a failover loses no state.
//!
//! **Invariant.** No message is sent without a request or an overcommitted limit.

pub(super) mod report;

use super::Node;
use crate::{
    metadata::{
        ClusterMap, KeyspaceRow, MetadataCommand,
        shares::{
            SharedLimit,
            divide::{divide, spread},
        },
    },
    shared::demand::{Demand, Limit},
};
use kvorum_api::{KeyspaceId, ShardId};
use kvorum_storage::cp_shard::fill::ShardFill;
use report::Reports;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::sleep;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between rounds while the shards apply a change, which they are given [`APPLY_MS_MAX`] for.
const FOLLOW_UP_DELAY: Duration = Duration::from_millis(20);
const APPLY_MS_MAX: u64 = 2_000;

/// A new or lower limit is divided without the shards that have not applied it after this time.
const ABSENCE_MS_MAX: u64 = 30_000;

/// A shard that evicts or trims has less than this fraction of its share free in between.
const SLACK_DIVISOR: u64 = 8;

/// The limits to divide, each with the requests of this node's shards.
type Work = BTreeMap<(KeyspaceId, Limit), Vec<(ShardId, Demand)>>;

enum Decision {
    Change(Box<MetadataCommand>),
    /// A shard splits, counts, is silent or lacks the last change.
    Wait {
        is_recent: bool,
    },
    Keep,
}

/// Takes one step for each limit that needs it.
pub(super) async fn run_round(node: &Node) {
    let map = node.map();
    if map.is_below_minimum_version() {
        return;
    }
    let work = find_work(node, &map);
    if work.is_empty() {
        return;
    }
    let keyspaces: BTreeSet<KeyspaceId> = work.keys().map(|key| key.0).collect();
    let reports = report::collect(node, &map, &keyspaces).await;
    let demands = &node.context.demands;
    let mut follows_up = false;
    for ((keyspace, limit), requests) in work {
        let row = &map.keyspaces[&keyspace];
        let mut decision = decide(&map, row, limit, &reports, node.context.env.clock.now_ms());
        if let Decision::Change(command) = &decision {
            let result = Box::pin(node.metadata.command(MetadataCommand::clone(command), COMMAND_TIMEOUT)).await;
            if let Err(error) = result {
                tracing::debug!(keyspace = %row.name, ?limit, %error, "could not change the shares");
                decision = Decision::Wait { is_recent: false };
            }
        }
        follows_up |= matches!(decision, Decision::Change(_) | Decision::Wait { is_recent: true });
        for (shard, demand) in requests {
            let fill = reports.get(&shard).map(|report| report.fill(limit)).unwrap_or_default();
            match decision {
                Decision::Change(_) => demands.set_denied(shard, limit, false),
                Decision::Wait { .. } if demand.is_denied() => demands.set_denied(shard, limit, true),
                Decision::Keep => demands.set_denied(shard, limit, lacks_room(&fill, demand.is_denied())),
                Decision::Wait { .. } => {}
            }
        }
    }
    if follows_up {
        sleep(FOLLOW_UP_DELAY).await;
        demands.division_work.notify_one();
    }
}

/// Most writes of a full cache fit in what the last eviction has freed. Its denial must outlast those, or its writes
/// would wait again and again.
fn lacks_room(fill: &ShardFill, was_denied: bool) -> bool {
    let slack = if was_denied { fill.share / SLACK_DIVISOR } else { 0 };
    fill.used.saturating_add(fill.wanted) > fill.share - slack
}

/// Also denies the requests of shards whose keyspace is dropped or has no such limit.
fn find_work(node: &Node, map: &ClusterMap) -> Work {
    let mut work = Work::new();
    for ((shard, limit), demand) in node.context.demands.current() {
        let row = map.shards.get(&shard).and_then(|shard| map.keyspaces.get(&shard.keyspace));
        match row.filter(|row| !row.is_dropped() && SharedLimit::of(map, row, limit).bytes > 0) {
            Some(row) => work.entry((row.id, limit)).or_default().push((shard, demand)),
            None => node.context.demands.set_denied(shard, limit, true),
        }
    }
    for row in map.keyspaces.values().filter(|row| !row.is_dropped()) {
        for limit in Limit::ALL {
            if SharedLimit::of(map, row, limit).is_overcommitted() && node.metadata.is_leader() {
                work.entry((row.id, limit)).or_default();
            }
        }
    }
    work
}

fn decide(map: &ClusterMap, row: &KeyspaceRow, limit: Limit, reports: &Reports, now_ms: u64) -> Decision {
    let shared = SharedLimit::of(map, row, limit);
    let is_recent = now_ms.abs_diff(shared.changed_ms) < APPLY_MS_MAX;
    // The children of a split limit their own growth, so that division can wait for every shard.
    let has_split = map.splits.values().any(|split| split.keyspace == row.id && split.sealed_ms >= shared.changed_ms);
    let is_overdue =
        shared.is_overcommitted() && !has_split && now_ms.saturating_sub(shared.changed_ms) > ABSENCE_MS_MAX;
    let shards = map.shards_of(row.id);
    let shares: Vec<u64> = shards.iter().map(|shard| shared.share_of(shard)).collect();
    let proportional = spread(shared.bytes, &shares);
    let mut fills = Vec::with_capacity(shards.len());
    for (at, shard) in shards.iter().enumerate() {
        let fill = match reports.get(&shard.shard).map(|report| report.fill(limit)) {
            Some(fill) if fill.changed_ms == shared.changed_ms => fill,
            // Its count under the previous limit is better than a guess.
            Some(fill) if is_overdue && fill.share > 0 && !fill.is_counting => fill,
            _ if is_overdue => ShardFill { used: proportional[at], ..ShardFill::default() },
            _ => return Decision::Wait { is_recent },
        };
        let is_shrinking = is_recent && fill.used > fill.share && fill.ages.is_some();
        if fill.is_counting || is_shrinking || shard.children.is_some() {
            return Decision::Wait { is_recent };
        }
        fills.push(ShardFill { share: shares[at], ..fill });
    }
    let Some(shares) = divide(shared.bytes, &fills) else { return Decision::Keep };
    Decision::Change(Box::new(shared.command(shards.iter().map(|shard| shard.shard).zip(shares).collect())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denial_lasts_between_evictions_and_ends_with_room() {
        let fill = |used, wanted| ShardFill { share: 6_400, used, wanted, ..ShardFill::default() };
        assert!(!lacks_room(&fill(6_300, 1), false));
        assert!(lacks_room(&fill(6_390, 20), false));
        assert!(lacks_room(&fill(6_300, 1), true));
        assert!(!lacks_room(&fill(5_000, 1), true));
    }
}
