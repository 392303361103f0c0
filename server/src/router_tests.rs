//! Routing table tests and fixtures.

use super::*;
use futures::future::BoxFuture;
use kvorum_api::{
    KeyspaceId, Limits, MergeRule, Mode, PlacementRange, ReadError, ReadLevel, ReplicaId, Sharding, WriteAck,
    WriteError,
};
use kvorum_consensus::{
    RequestContext, WriteResult,
    metadata::{NO_NODE, NodeRow, ReplicaRow, ShardStage},
    replicator::{ReadResult, ReplicaStatus, Rows},
};
use kvorum_storage::{WriteCommand, command::ChangeImages, cp_shard::ScanRange};
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) const LOCAL_NODE: NodeId = NodeId(1);

struct UnusedReplicator;

impl Replicator for UnusedReplicator {
    fn write_many(
        &self,
        _: Vec<WriteCommand>,
        _: RequestContext,
    ) -> BoxFuture<'_, Vec<Result<WriteResult, WriteError>>> {
        unreachable!("routing never calls the replicator")
    }

    fn get(&self, _: Bytes, _: ReadLevel, _: RequestContext) -> BoxFuture<'_, Result<ReadResult, ReadError>> {
        unreachable!("routing never calls the replicator")
    }

    fn scan(&self, _: ScanRange, _: ReadLevel, _: RequestContext) -> BoxFuture<'_, Result<Box<dyn Rows>, ReadError>> {
        unreachable!("routing never calls the replicator")
    }

    fn status(&self) -> ReplicaStatus {
        unreachable!("routing never calls the replicator")
    }
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// A map with three nodes and no keyspaces.
pub(crate) fn map() -> ClusterMap {
    let mut map = ClusterMap { revision: 1, ..ClusterMap::default() };
    for node in 1..=3 {
        let (client, peer) = (format!("127.0.0.1:710{node}"), format!("127.0.0.1:720{node}"));
        let row = NodeRow::of_this_build(NodeId(node), client, peer, format!("zone-{node}"), 0);
        map.nodes.insert(row.node, row);
    }
    map
}

/// Adds a keyspace. Each range lists its nodes; the first is the preferred leader.
pub(crate) fn add(map: &mut ClusterMap, name: &str, sharding: Sharding, shards: Vec<(PlacementRange, Vec<u64>)>) {
    let id = KeyspaceId(map.keyspaces.len() as u32 + 1);
    let row = KeyspaceRow {
        id,
        name: name.to_owned(),
        mode: Mode::Cp,
        sharding,
        replicas: 1,
        read_level: ReadLevel::Linearizable,
        write_ack: WriteAck::Quorum,
        merge: MergeRule::Lww,
        interval_ms: 0,
        limits: Limits::default(),
        images: ChangeImages::Keys,
        has_leases: false,
        options: Default::default(),
        created_ms: 0,
    };
    map.keyspaces.insert(id, row);
    for (range, nodes) in shards {
        let shard = ShardId(map.shards.len() as u64 + 1);
        let initial_members: Vec<_> =
            nodes.iter().map(|node| (ReplicaId(shard.0 * 10 + node), NodeId(*node))).collect();
        let row = ShardRow {
            shard,
            keyspace: id,
            range,
            epoch: 2,
            incarnation: 0,
            preferred_leader: initial_members[0].1,
            replicas: ReplicaRow::members(&initial_members),
            initial_members,
            stage: ShardStage::Ready,
        };
        map.shards.insert(shard, row);
    }
}

/// Like [`add`], for an AP keyspace, whose shards have no leader.
pub(crate) fn add_leaderless(map: &mut ClusterMap, name: &str, shards: Vec<(PlacementRange, Vec<u64>)>) {
    add(map, name, Sharding::Range, shards);
    let row = map.keyspaces.values_mut().last().expect("just added");
    (row.mode, row.read_level) = (Mode::Ap, ReadLevel::Session);
    let id = row.id;
    map.shards.values_mut().filter(|row| row.keyspace == id).for_each(|row| row.preferred_leader = NO_NODE);
}

fn table(map: ClusterMap) -> Arc<RoutingTable> {
    let router = Router::new(LOCAL_NODE, Arc::new(|_| Some(Arc::new(UnusedReplicator))));
    router.update(&Arc::new(map));
    router.table()
}

/// A keyspace of three local shards, split at `g` and `p`.
pub(crate) fn keyspace() -> Arc<Keyspace> {
    let mut map = map();
    let ranges = PlacementRange::cut(&[bytes("g"), bytes("p")]);
    add(&mut map, "default", Sharding::Range, ranges.into_iter().map(|range| (range, vec![1])).collect());
    table(map).keyspace("default").unwrap().clone()
}

/// A hash-sharded keyspace with local shards.
pub(crate) fn hashed(shards: u32) -> Arc<Keyspace> {
    let mut map = map();
    let ranges = PlacementRange::of_hashes(shards);
    add(&mut map, "default", Sharding::Hash, ranges.into_iter().map(|range| (range, vec![1])).collect());
    table(map).keyspace("default").unwrap().clone()
}

#[test]
fn every_key_has_one_shard() {
    let keyspace = keyspace();
    for (key, shard) in [("a", 1), ("g", 2), ("gg", 2), ("ozz", 2), ("p", 3), ("zz", 3)] {
        assert_eq!(keyspace.shard_of(key.as_bytes()).row.shard, ShardId(shard), "{key}");
    }
    let hashed = hashed(8);
    for number in 0..200 {
        let placement = Sharding::Hash.placement_key(&Bytes::from(format!("key {number}")));
        assert!(hashed.shard_of(&placement).row.range.contains(&placement));
    }
}

#[test]
fn cross_shard_batch_is_rejected() {
    let keyspace = keyspace();
    let keys = |keys: &[&'static str]| keys.iter().map(|key| bytes(key)).collect::<Vec<_>>();
    assert_eq!(keyspace.shard_of_all(&keys(&["h", "i"])).unwrap().row.shard, ShardId(2));
    let refused = keyspace.shard_of_all(&keys(&["a", "z"])).err();
    assert!(matches!(refused, Some(Refused::Malformed { field: "operations", .. })));
}

#[test]
fn unknown_keyspace_error_lists_known_ones() {
    let mut map = map();
    assert_eq!(
        table(map.clone()).keyspace("x").err().unwrap().to_string(),
        "unknown keyspace \"x\": this cluster has none yet"
    );
    for number in 0..22 {
        add(&mut map, &format!("k{number:02}"), Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
    }
    let refused = table(map).keyspace("k99").err().unwrap().to_string();
    assert!(refused.contains("k00, k01") && refused.ends_with("and 2 more"), "{refused}");
}

#[test]
fn remote_shard_has_route_but_no_replicator() {
    let mut map = map();
    add(&mut map, "far", Sharding::Range, vec![(PlacementRange::all(), vec![2, 3])]);
    let table = table(map);
    let route = table.keyspace("far").unwrap().shard_of(b"k").clone();
    assert_eq!(route.replicator().err(), Some(NotLocal::Elsewhere));
    assert!(!route.is_local());
    assert_eq!(table.route_to(route.row.shard).unwrap().row, route.row);
    assert_eq!(table.keyspace_of(route.row.shard).unwrap().name, "far");
}

#[test]
fn replica_created_after_the_table_is_found() {
    let is_created = Arc::new(AtomicBool::new(false));
    let flag = is_created.clone();
    let router = Router::new(
        LOCAL_NODE,
        Arc::new(move |_| flag.load(Ordering::Relaxed).then(|| Arc::new(UnusedReplicator) as Arc<dyn Replicator>)),
    );
    let mut map = map();
    add(&mut map, "new", Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
    router.update(&Arc::new(map));
    let table = router.table();
    let route = table.keyspace("new").unwrap().shard_of(b"k");
    assert_eq!(route.replicator().err(), Some(NotLocal::NotCreatedYet));
    is_created.store(true, Ordering::Relaxed);
    assert!(route.replicator().is_ok());
}

#[test]
fn newer_map_replaces_table_and_older_is_ignored() {
    let router = Router::new(LOCAL_NODE, Arc::new(|_| Some(Arc::new(UnusedReplicator))));
    let mut newer = map();
    add(&mut newer, "orders", Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
    newer.revision = 7;
    router.update(&Arc::new(newer));
    let pinned = router.table();
    router.update(&Arc::new(ClusterMap { revision: 6, ..map() }));
    assert!(router.table().keyspace("orders").is_ok(), "an older map changes nothing");
    router.update(&Arc::new(ClusterMap { revision: 8, ..map() }));
    assert!(router.table().keyspace("orders").is_err(), "a dropped keyspace is gone");
    assert!(pinned.keyspace("orders").is_ok(), "a request keeps the table it loaded");
}
