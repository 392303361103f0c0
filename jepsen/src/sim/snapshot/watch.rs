//! A watch of whole transactions in the simulated world: merges the shards, each followed on one replica after another.

use super::client::scan;
use crate::{
    sim::{
        feed::store::{ATTEMPTS_MAX, Replica, SimStore, context, failed},
        txn::SimCluster,
    },
    workload::{
        snapshot::{Client as _, Failure, Replay, number_of},
        txn::text,
    },
};
use bytes::Bytes;
use kvorum_api::{
    KeyFilter, ReadLevel, ShardId, Sharding, Stamp,
    ordered_watch::{Merge, MergePosition, OrderedPosition, OrderedUpdate},
};
use kvorum_consensus::changes::{
    feed::{Change, ChangeKind, WatchSpec, is_sealed},
    ordered_watch::{OrderedError, OrderedSource, OrderedWatch},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Long enough to read the initial rows.
const SNAPSHOT_KEEP: Duration = Duration::from_secs(1);

/// Share of updates after which a shard goes on at another replica.
const FAILOVER_PER_MILLE: u32 = 100;

/// One shard of the watch.
struct Follower<'a> {
    store: &'a SimStore,
    shard: ShardId,
    /// `None` = the present.
    position: Option<OrderedPosition>,
    current: Option<(Replica, Box<OrderedWatch>)>,
    /// Whether the shard has split, and all of it has been delivered.
    has_ended: bool,
}

impl<'a> Follower<'a> {
    fn new(store: &'a SimStore, shard: ShardId, position: Option<OrderedPosition>) -> Self {
        Follower { store, shard, position, current: None, has_ended: false }
    }

    /// The followers that replace this one, once it has ended and a running node knows the children.
    fn children(&self) -> Option<[Self; 2]> {
        if !self.has_ended {
            return None;
        }
        let children = self.store.map().splits.get(&self.shard)?.children;
        Some(children.map(|child| Follower::new(self.store, child, self.position)))
    }

    async fn connect(&mut self) -> Option<(Replica, Box<OrderedWatch>)> {
        let store = self.store;
        let replica = store.any_replica(self.shard, &mut store.rng()).ok()?;
        let source = OrderedSource {
            node: replica.host.clone(),
            shard: self.shard,
            replica: replica.replicator.clone(),
            barriers: Arc::default(),
        };
        let filter = KeyFilter::new(Bytes::new(), true);
        let spec = WatchSpec { filter, sharding: store.keyspace.sharding, wants_values: true };
        let position = self.position;
        let open = async {
            let has_passed = replica.replicator.read_barrier(ReadLevel::Linearizable, context()).await.is_ok();
            if !has_passed && !is_sealed(&*replica.replicator).await {
                return None;
            }
            Some(OrderedWatch::open(source, spec, position).await)
        };
        let opened = store.call(replica.node, &replica.boot, Box::pin(open)).await??;
        self.has_ended |= matches!(opened, Err(OrderedError::Split));
        Some((replica, Box::new(opened.ok()?)))
    }

    async fn present(&mut self) -> Result<OrderedPosition, Failure> {
        for _ in 0..ATTEMPTS_MAX / 2 {
            if let Some((_, watch)) = self.connect().await {
                return Ok(watch.position());
            }
        }
        Err(failed("no replica starts the watch").into())
    }

    /// `None` if there is nothing new, or the replica failed. An update that is lost leaves the position where it was.
    async fn update(&mut self, wanted: Stamp) -> Option<OrderedUpdate<Change>> {
        let (replica, mut watch) = match self.current.take() {
            Some(current) => current,
            None => self.connect().await?,
        };
        if !watch.is_ready(wanted) {
            self.current = Some((replica, watch));
            return None;
        }
        let update = self.store.call(replica.node, &replica.boot, Box::pin(watch.next(wanted))).await?;
        self.has_ended |= matches!(update, Err(OrderedError::Split));
        let update = update.ok()?;
        self.position = Some(update.position);
        if !self.store.rng().hits(FAILOVER_PER_MILLE) {
            self.current = Some((replica, watch));
        }
        Some(update)
    }
}

/// A change's key and new value; `None` if the value was not kept.
fn new_value(change: &Change, sharding: Sharding) -> Option<(String, Option<i64>)> {
    let value = change.new.as_ref().and_then(|entry| entry.value.as_deref()).map(number_of);
    let is_put = matches!(change.kind, ChangeKind::Insert | ChangeKind::Modify);
    if is_put && value.is_none() { None } else { Some((text(&sharding.key(&change.key)), value)) }
}

/// Reads the initial rows at a snapshot, and applies the transactions after it for `length`.
pub(super) async fn replay(cluster: &SimCluster, keyspace: Sharding, length: Duration) -> Result<Replay, Failure> {
    let store = cluster.store(keyspace);
    let mut followers = Vec::new();
    let mut positions = Vec::new();
    for shard in store.shards() {
        let mut follower = Follower::new(store, shard, None);
        positions.push(follower.present().await?);
        followers.push(follower);
    }
    // The check does not know how long this snapshot is kept, so a refusal is a plain error.
    let initial = async {
        let id = cluster.open(SNAPSHOT_KEEP, false).await?;
        Ok::<_, Failure>((id.stamp, scan(store, &id).await?))
    };
    let (stamp, rows) = initial.await.map_err(|failure| failed(format!("{failure:?}")))?;
    let start = MergePosition::of(&positions).after_snapshot(stamp);
    for (index, follower) in followers.iter_mut().enumerate() {
        follower.position = Some(start.shard(index));
    }
    let mut replay = Replay::new(rows);
    let mut merge = Merge::new(start);
    let until = Instant::now() + length;
    while Instant::now() < until {
        for (index, follower) in followers.iter_mut().enumerate() {
            if merge.needs_update(index)
                && let Some(update) = follower.update(merge.wanted()).await
            {
                merge.push(index, update);
            }
        }
        for index in (0..followers.len()).rev() {
            if let Some(children) = followers[index].children() {
                merge.split(index, children.len());
                followers.splice(index..=index, children);
            }
        }
        while let Some(commit) = merge.pop() {
            let changes = commit.changes.iter().map(|change| new_value(change, keyspace));
            let Some(changes) = changes.collect() else { return Ok(replay) };
            replay.apply(commit.version.stamp, changes);
        }
        sleep(store.rng().millis(1..20)).await;
    }
    Ok(replay)
}
