//! Starts splits, and keeps the routing map: the map as it will be once the seals seen on this node are reported.
//!
//! **Invariant.** The routing map is never older than the map. A keyspace's first split begins only after every node
//! with one of its replicas has confirmed the notice.

use super::MetadataService;
use crate::metadata::{
    ClusterMap, KeyspaceRow, MetadataCommand, MetadataReply, SplitCommand, SplitNotice, SplitRequest, check_split,
    plan::split::notice_not_received,
};
use kvorum_api::{AdminError, NodeId, ShardId};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};

/// The time that the balancer's round gives the confirmation of one notice.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// The children of each parent that is sealed on this node, until the map shows the split.
pub(super) type Seals = BTreeMap<ShardId, [ShardId; 2]>;

impl MetadataService {
    /// Plans a split, and returns its operator. A keyspace that has never split is first allowed to.
    ///
    /// # Errors
    /// The reason why the shard cannot be split, or `Unavailable` with its effect.
    pub async fn split_shard(&self, request: SplitRequest, time_limit: Duration) -> Result<MetadataReply, AdminError> {
        let deadline = Instant::now() + time_limit;
        let left = || deadline.saturating_duration_since(Instant::now());
        // A command without effect brings this node's map up to date.
        self.command(MetadataCommand::ShardsReady { shards: Vec::new() }, left()).await?;
        let map = self.map();
        check_split(&map, request.shard, request.at.as_ref(), &self.lost())?;
        let keyspace = map.shards[&request.shard].keyspace;
        if map.keyspaces[&keyspace].options.layout.notice != SplitNotice::Known {
            self.command(MetadataCommand::Split(SplitCommand::Allow(keyspace)), left()).await?;
            let map = self.map();
            if let Some(row) = map.keyspaces.get(&keyspace) {
                self.confirm_notice(&map, row, deadline).await?;
            }
        }
        self.command(MetadataCommand::Split(SplitCommand::Begin(request)), left()).await
    }

    /// Confirms the notices that were given by altering a keyspace. Returns why some cannot be confirmed yet.
    pub(super) async fn confirm_notices(&self, map: &ClusterMap) -> Vec<String> {
        let mut blocked = Vec::new();
        for row in map.keyspaces.values().filter(|row| !row.is_dropped()) {
            if let Err(why) = self.confirm_notice(map, row, Instant::now() + CONFIRM_TIMEOUT).await {
                blocked.push(why.to_string());
            }
        }
        blocked
    }

    /// Does nothing unless the keyspace has a notice that is not confirmed.
    async fn confirm_notice(&self, map: &ClusterMap, row: &KeyspaceRow, deadline: Instant) -> Result<(), AdminError> {
        let SplitNotice::Given(serial) = row.options.layout.notice else { return Ok(()) };
        let left = || deadline.saturating_duration_since(Instant::now());
        let holders = map.nodes_of(row.id);
        let mut silent: Vec<NodeId> = holders.intersection(&self.lost()).copied().collect();
        if silent.is_empty() {
            silent = self.behind_among(holders.into_iter().collect(), map.revision, left()).await;
        }
        if !silent.is_empty() {
            return Err(notice_not_received(row, &silent));
        }
        let confirm = SplitCommand::Confirm { keyspace: row.id, serial };
        self.command(MetadataCommand::Split(confirm), left()).await.map(drop)
    }

    /// Notes that this node has applied the seal of `parent`, so that it routes to the children at once.
    pub fn note_sealed(&self, parent: ShardId, children: [ShardId; 2]) {
        let mut seals = self.seals.lock();
        let map = self.map();
        if !map.was_split(parent) && seals.insert(parent, children) != Some(children) {
            self.routing.send_replace(with_seals(map, &mut seals));
        }
    }

    /// The map by which requests are routed. It can change while its revision does not.
    pub fn routing_map(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.routing.borrow())
    }

    /// The routing map, as it changes.
    pub fn watch_routing(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.routing.subscribe()
    }
}

/// The map after these seals. Forgets those that it shows already, and those of purged shards.
pub(super) fn with_seals(mut map: Arc<ClusterMap>, seals: &mut Seals) -> Arc<ClusterMap> {
    seals.retain(|parent, _| match map.shards.get(parent) {
        Some(row) => row.is_serving(),
        None => *parent >= map.counters.next_shard,
    });
    for (parent, children) in seals.iter() {
        // An old map may show an earlier plan, which was cancelled.
        let is_planned = map.shards.get(parent).is_some_and(|row| row.children == Some(*children));
        if is_planned && let Some(sealed) = map.after_seal(*parent) {
            map = Arc::new(sealed);
        }
    }
    map
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{
        OperatorResult, SplitMode,
        plan::split_tests::{FIRST, KEYSPACE, begin, cluster_with, end, run, with_mode},
    };

    #[test]
    fn seal_changes_routing_only_in_a_map_with_its_own_plan() {
        let mut map = cluster_with(&[0], with_mode(SplitMode::Manual));
        let mut seals = Seals::from([(FIRST, [ShardId(4), ShardId(5)])]);
        let mut routed = |map: &ClusterMap| with_seals(Arc::new(map.clone()), &mut seals).shard_count(KEYSPACE);
        assert_eq!(routed(&map), 1);
        run(&mut map, &begin(FIRST, b"c"));
        assert_eq!(routed(&map), 1, "that plan has other children");
        end(&mut map, FIRST, OperatorResult::Cancelled);
        run(&mut map, &begin(FIRST, b"m"));
        assert_eq!(routed(&map), 2);
        end(&mut map, FIRST, OperatorResult::Done);
        assert_eq!(routed(&map), 2);
        assert!(seals.is_empty());
    }
}
