//! Tests of recovery planning: one atomic change, based on the newest map, with distinguishable ids.

use super::{
    super::{
        BootstrapConfig, KeyspaceSpec, MetadataCommand, OperatorSpec, Origin,
        plan::{plan, plan_bootstrap},
        recovered::RecoveryId,
    },
    *,
};
use kvorum_api::{LogPosition, Stamp};

const NOW_MS: u64 = 1_700_000_000_000;

fn apply_edits(map: &mut ClusterMap, edits: Vec<RowEdit>) {
    map.revision += edits.len() as u64;
    edits.into_iter().for_each(|edit| map.apply(edit));
}

fn apply_command(map: &mut ClusterMap, command: &MetadataCommand) {
    let plan = plan(map, command, NOW_MS, &BTreeSet::new()).unwrap();
    apply_edits(map, plan.edits);
}

/// Nodes 1 to `nodes` and one shard on three of them.
fn cluster(nodes: u64) -> (ClusterMap, ShardId) {
    let row = |id| NodeRow::of_this_build(NodeId(id), format!("n{id}:1"), format!("n{id}:2"), String::new(), 0);
    let config = BootstrapConfig {
        nodes: (1..=nodes).map(row).collect(),
        keyspaces: vec![("orders".to_owned(), KeyspaceSpec::default())],
    };
    let mut map = ClusterMap::default();
    apply_edits(&mut map, plan_bootstrap(&config, NOW_MS).unwrap().edits);
    let shard = *map.shards.keys().next().unwrap();
    apply_command(&mut map, &MetadataCommand::ShardsReady { shards: vec![shard] });
    (map, shard)
}

fn recovered_shard(shard: ShardId, source: Option<(ReplicaId, NodeId)>) -> RecoveredShard {
    let last = LogPosition { term: 3, index: 9 };
    RecoveredShard {
        shard,
        source,
        successor: ReplicaId(0),
        last,
        committed: 8,
        written_ms: NOW_MS,
        voters: 3,
        lost: 2,
    }
}

fn recovery(stamp: u64, lost: &[u64], shards: Vec<RecoveredShard>) -> Recovery {
    let id = RecoveryId { stamp: Stamp(stamp), node: NodeId(1) };
    let lost = lost.iter().copied().map(NodeId).collect();
    Recovery { row: RecoveryRow { id, lost, shards, ..RecoveryRow::default() }, ..Recovery::default() }
}

fn recover(recovery: &Recovery) -> MetadataCommand {
    MetadataCommand::Recover(Box::new(recovery.clone()))
}

/// The id and node of a shard's replica on `node`.
fn replica_address(map: &ClusterMap, shard: ShardId, node: u64) -> (ReplicaId, NodeId) {
    (map.replica_on(shard, NodeId(node)).unwrap(), NodeId(node))
}

#[test]
fn survivor_becomes_sole_successor_and_lost_nodes_are_removed() {
    let (mut map, shard) = cluster(3);
    let (source, other) = (replica_address(&map, shard, 1), replica_address(&map, shard, 2));
    let spec = OperatorSpec::Lead(NodeId(2));
    let cause = String::new();
    apply_command(&mut map, &MetadataCommand::Operate { shard, spec, origin: Origin::User, cause });
    let before = map.clone();
    let successor = metadata_successor(&map, &[NodeId(1)].into());
    let request = Recovery {
        metadata: vec![(successor, NodeId(1))],
        newest_known_map: Some(map.encode()),
        ..recovery(5, &[2, 3], vec![recovered_shard(shard, Some(source))])
    };
    apply_command(&mut map, &recover(&request));
    let row = &map.shards[&shard];
    let [replica] = row.replicas.as_slice() else { panic!("{row:?}") };
    assert_eq!(replica.node, NodeId(1));
    assert!(replica.replica >= before.counters.next_replica, "a fresh id");
    assert!(row.incarnation > before.shards[&shard].incarnation);
    assert_eq!(map.nodes.keys().copied().collect::<Vec<_>>(), [NodeId(1)]);
    assert_eq!(map.metadata, ReplicaRow::members(&[(successor, NodeId(1))]));
    assert!(map.counters.next_replica > successor);
    assert!(map.operators.values().all(|row| matches!(row.state, OperatorState::Failed(_))), "{:?}", map.operators);
    assert!(map.has_dropped(shard, other.0) && !map.has_dropped(shard, source.0), "the source has a successor");
    assert_eq!(map.successors_on(NodeId(1)), [(shard, source.0, replica.replica)]);
    let recorded = &map.recoveries[&request.row.id];
    assert_eq!((recorded.revision, recorded.at_ms), (map.revision, NOW_MS));
    let again = plan(&map, &recover(&request), NOW_MS, &BTreeSet::new()).unwrap();
    assert_eq!(again.edits, [], "the command is idempotent");
}

/// The survivor's metadata replica lags; changes that other nodes have seen were committed and must be kept.
#[test]
fn recovery_uses_newest_map_and_exceeds_its_revision() {
    let (mut behind, shard) = cluster(3);
    let mut ahead = behind.clone();
    let made = MetadataCommand::CreateKeyspace { name: "later".to_owned(), spec: KeyspaceSpec::default() };
    apply_command(&mut ahead, &made);
    ahead.revision += 40;
    let mut request = Recovery {
        metadata: vec![(metadata_successor(&ahead, &[NodeId(1)].into()), NodeId(1))],
        newest_known_map: Some(ahead.encode()),
        ..recovery(5, &[2, 3], vec![recovered_shard(shard, Some(replica_address(&behind, shard, 1)))])
    };
    request.row.revision = ahead.revision;
    apply_command(&mut behind, &recover(&request));
    assert!(behind.keyspace("later").is_some());
    assert!(behind.revision > ahead.revision, "{} and {}", behind.revision, ahead.revision);
    assert_eq!(behind.history_start(), behind.revision);
    assert!(behind.counters.next_shard > ahead.counters.next_shard);
}

/// Each side of a partition declares the other lost. Their tokens and replicas must not be confused.
#[test]
fn rival_recoveries_share_neither_incarnations_nor_ids() {
    let (map, shard) = cluster(5);
    let holders: Vec<(ReplicaId, NodeId)> = map.replicas_of(shard).iter().map(ReplicaRow::address).collect();
    let [one, .., other] = holders.as_slice() else { panic!("{holders:?}") };
    let side = |survivor: (ReplicaId, NodeId)| {
        let mut side = map.clone();
        let lost: Vec<u64> = (1..=5).filter(|node| *node != survivor.1.0).collect();
        let successor = metadata_successor(&map, &[survivor.1].into());
        let mut request = recovery(5, &lost, vec![recovered_shard(shard, Some(survivor))]);
        request.metadata = vec![(successor, survivor.1)];
        apply_command(&mut side, &recover(&request));
        side
    };
    let (one, other) = (side(*one), side(*other));
    assert_ne!(one.shards[&shard].incarnation, other.shards[&shard].incarnation);
    assert_ne!(one.shards[&shard].replicas[0].replica, other.shards[&shard].replicas[0].replica);
    assert_ne!(one.metadata[0].replica, other.metadata[0].replica);
}

#[test]
fn shard_without_survivor_restarts_empty_on_live_node() {
    let (mut map, shard) = cluster(5);
    let lost: Vec<u64> = map.replicas_of(shard).iter().map(|row| row.node.0).collect();
    apply_command(&mut map, &recover(&recovery(5, &lost, vec![recovered_shard(shard, None)])));
    let row = &map.shards[&shard];
    assert_eq!((row.stage, row.initial_members.len(), row.replicas.len()), (ShardStage::Creating, 1, 1));
    assert!(!lost.contains(&row.replicas[0].node.0));
    assert_eq!(map.successors_on(row.replicas[0].node), []);
}

#[test]
fn recovery_is_rejected_if_survivor_has_moved() {
    let (map, shard) = cluster(3);
    let request = recovery(5, &[2, 3], vec![recovered_shard(shard, Some((ReplicaId(999), NodeId(1))))]);
    let error = plan(&map, &recover(&request), NOW_MS, &BTreeSet::new()).unwrap_err();
    assert!(error.to_string().contains("not on node 1 any more"), "{error}");
}

/// An AP shard has no majority to lose.
#[test]
fn ap_shard_continues_with_remaining_replicas() {
    let (mut map, shard) = cluster(3);
    let spec = KeyspaceSpec { mode: Some(Mode::Ap), ..KeyspaceSpec::default() };
    apply_command(&mut map, &MetadataCommand::CreateKeyspace { name: "carts".to_owned(), spec });
    let carts = *map.shards.keys().find(|id| map.mode_of(**id) == Mode::Ap).unwrap();
    let (before, source) = (map.shards[&carts].clone(), replica_address(&map, shard, 1));
    apply_command(&mut map, &recover(&recovery(5, &[2, 3], vec![recovered_shard(shard, Some(source))])));
    let row = &map.shards[&carts];
    assert_eq!(row.replicas.iter().map(|replica| replica.node).collect::<Vec<_>>(), [NodeId(1)]);
    assert_eq!(row.replicas[0].replica, before.replicas.iter().find(|row| row.node == NodeId(1)).unwrap().replica);
    assert_eq!((row.epoch, row.incarnation), (before.epoch + 1, before.incarnation), "its writes are the same");
}
