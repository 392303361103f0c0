//! What the map makes of AP keyspaces: nobody founds or leads their shards, and every change of replicas is an epoch.

use super::{
    ClusterMap, Ending, KeyspaceWish, MetadataCommand, NOBODY, OperatorWish, Origin, ShardStage,
    balance::{
        Facts, Rules,
        tests::{LONG, add_node, ask, cluster, settle},
    },
    map::Behaviour,
    plan::plan,
};
use kvorum_api::{MergeRule, Mode, NodeId, ReadLevel, ShardId, Sharding, WriteAck};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

fn ap() -> KeyspaceWish {
    KeyspaceWish { mode: Some(Mode::Ap), ..KeyspaceWish::default() }
}

fn create(wish: KeyspaceWish) -> MetadataCommand {
    MetadataCommand::CreateKeyspace { name: "carts".to_owned(), wish }
}

fn refusal(map: &ClusterMap, command: &MetadataCommand, lost: &BTreeSet<NodeId>) -> String {
    plan(map, command, 1, lost).unwrap_err().to_string()
}

/// Three nodes with four shards of CP and four of AP; a fourth node that holds nothing.
fn mixed() -> ClusterMap {
    let mut map = cluster(&[1, 2, 3], &[(4, 3)]);
    let wish = KeyspaceWish { sharding: Some(Sharding::Hash), shards: Some(4), ..ap() };
    ask(&mut map, &create(wish), &BTreeSet::new());
    add_node(&mut map, 4, 4);
    map
}

fn shards_of_ap(map: &ClusterMap) -> BTreeMap<ShardId, BTreeSet<NodeId>> {
    let rows = map.shards.values().filter(|row| map.mode_of(row.shard) == Mode::Ap);
    rows.map(|row| (row.shard, row.replicas.iter().map(|replica| replica.node).collect())).collect()
}

#[test]
fn an_ap_keyspace_is_ready_at_once_and_led_by_nobody() {
    let mut map = cluster(&[1, 2, 3], &[]);
    ask(&mut map, &create(ap()), &BTreeSet::new());
    let row = map.keyspace("carts").unwrap();
    assert_eq!((row.mode, row.read_level, row.write_ack), (Mode::Ap, ReadLevel::Session, WriteAck::Quorum));
    let shard = map.shards_of(row.id)[0];
    assert_eq!((shard.stage, shard.leader_wish, shard.replicas.len()), (ShardStage::Ready, NOBODY, 3));
    let alter = |wish| MetadataCommand::AlterKeyspace { name: "carts".to_owned(), wish };
    let wish =
        KeyspaceWish { write_ack: Some(WriteAck::One), read_level: Some(ReadLevel::Quorum), ..KeyspaceWish::default() };
    ask(&mut map, &alter(wish), &BTreeSet::new());
    let row = map.keyspace("carts").unwrap();
    assert_eq!((row.read_level, row.write_ack), (ReadLevel::Quorum, WriteAck::One));
    let said = refusal(&map, &alter(KeyspaceWish { merge: Some(MergeRule::Set), ..ap() }), &BTreeSet::new());
    assert!(said.starts_with("merge: keyspace \"carts\" has merge rule lww, which cannot be altered"), "{said}");
    let said = refusal(&map, &alter(KeyspaceWish { mode: Some(Mode::Cp), ..ap() }), &BTreeSet::new());
    assert!(said.starts_with("mode: keyspace \"carts\" has mode ap, which cannot be altered"), "{said}");
}

#[test]
fn a_merge_rule_is_for_ever_and_for_ap() {
    let mut map = cluster(&[1, 2, 3], &[]);
    ask(&mut map, &create(KeyspaceWish { merge: Some(MergeRule::Counter), ..ap() }), &BTreeSet::new());
    assert_eq!(map.keyspace("carts").unwrap().merge, MergeRule::Counter);
    let cp = KeyspaceWish { merge: Some(MergeRule::Set), ..KeyspaceWish::default() };
    let wish = MetadataCommand::CreateKeyspace { name: "other".to_owned(), wish: cp };
    let said = refusal(&map, &wish, &BTreeSet::new());
    assert!(said.starts_with("merge: a cp keyspace agrees on every write"), "{said}");
}

#[test]
fn what_ap_cannot_do_is_refused_by_name_with_what_works() {
    let map = cluster(&[1, 2, 3], &[]);
    let bounded = |ms| KeyspaceWish { read_level: Some(ReadLevel::Bounded(Duration::from_millis(ms))), ..ap() };
    for (wish, field, works) in [
        (KeyspaceWish { has_leases: Some(true), ..ap() }, "leases: ", "read at level one"),
        (KeyspaceWish { read_level: Some(ReadLevel::Linearizable), ..ap() }, "read_level: ", "one, quorum or all"),
        (KeyspaceWish { read_level: Some(ReadLevel::Local), ..ap() }, "read_level: ", "one, quorum or all"),
        (bounded(0), "read_level: ", "ask for all"),
        (bounded(1 << 33), "read_level: ", "ask for one"),
    ] {
        let said = refusal(&map, &create(wish), &BTreeSet::new());
        assert!(said.starts_with(field) && said.contains(works), "{said}");
    }
    for level in [ReadLevel::One, ReadLevel::Quorum, ReadLevel::All, ReadLevel::Session] {
        assert!(plan(&map, &create(KeyspaceWish { read_level: Some(level), ..ap() }), 1, &BTreeSet::new()).is_ok());
    }
    assert!(plan(&map, &create(bounded(200)), 1, &BTreeSet::new()).is_ok());
}

/// Rule C4: an older build would take an AP keyspace for a CP one, so there is none before every node knows them.
#[test]
fn there_is_no_ap_keyspace_before_every_node_knows_them() {
    let mut map = cluster(&[1, 2, 3], &[]);
    map.behaviour = Behaviour(1);
    map.nodes.get_mut(&NodeId(2)).unwrap().behaviour = Behaviour(1);
    let said = refusal(&map, &create(ap()), &BTreeSet::new());
    assert!(said.contains("kvctl cluster upgrade finalize"), "{said}");
    let finalize = MetadataCommand::RaiseBehaviour { behaviour: None };
    ask(&mut map, &finalize, &BTreeSet::new());
    assert!(plan(&map, &create(ap()), 1, &BTreeSet::new()).is_err(), "node 2 does not know them yet");
    map.nodes.get_mut(&NodeId(2)).unwrap().behaviour = Behaviour(2);
    ask(&mut map, &finalize, &BTreeSet::new());
    ask(&mut map, &create(ap()), &BTreeSet::new());
}

fn operate(shard: ShardId, wish: OperatorWish) -> MetadataCommand {
    MetadataCommand::Operate { shard, wish, origin: Origin::User, cause: String::new() }
}

/// Whoever counts who has a write must know of which replicas (rule C3).
#[test]
fn every_change_of_the_replicas_is_an_epoch() {
    let mut map = mixed();
    let (shard, holders) = shards_of_ap(&map).into_iter().next().unwrap();
    let from = *holders.first().unwrap();
    let said = refusal(&map, &operate(shard, OperatorWish::Lead(from)), &BTreeSet::new());
    assert!(said.contains("none leads"), "{said}");
    let epoch = map.shards[&shard].epoch;
    ask(&mut map, &operate(shard, OperatorWish::Move { from, to: NodeId(4) }), &BTreeSet::new());
    assert_eq!((map.shards[&shard].epoch, map.shards[&shard].replicas.len()), (epoch + 1, 4));
    let operator = map.operator_of(shard).unwrap().id;
    ask(&mut map, &MetadataCommand::CancelOperator { operator }, &BTreeSet::new());
    assert_eq!(map.shards[&shard].epoch, epoch + 1, "they are what they were");
    ask(&mut map, &MetadataCommand::OperatorEnded { operator, ending: Ending::Cancelled }, &BTreeSet::new());
    assert_eq!((map.shards[&shard].epoch, shards_of_ap(&map)[&shard].clone()), (epoch + 2, holders));
    let (of_cp, row) = map.shards.iter().find(|(shard, _)| map.mode_of(**shard) == Mode::Cp).unwrap();
    let (of_cp, epoch, from) = (*of_cp, row.epoch, row.replicas[0].node);
    ask(&mut map, &operate(of_cp, OperatorWish::Move { from, to: NodeId(4) }), &BTreeSet::new());
    assert_eq!(map.shards[&of_cp].epoch, epoch, "there the group itself says who its replicas are");
}

#[test]
fn a_dead_node_is_replaced_and_a_new_one_filled_in_both_modes() {
    let mut map = mixed();
    let facts = Facts { lost: BTreeMap::from([(NodeId(2), LONG)]), ..Facts::default() };
    let rules = Rules { is_on: true, ..Rules::default() };
    settle(&mut map, &facts, rules);
    let holds = |map: &ClusterMap, node| {
        let rows = map.shards.values().filter(|row| row.replicas.iter().any(|replica| replica.node == node));
        rows.map(|row| map.mode_of(row.shard)).collect::<Vec<_>>()
    };
    assert_eq!((holds(&map, NodeId(2)), holds(&map, NodeId(4)).len()), (vec![], 8));
    assert!(holds(&map, NodeId(4)).contains(&Mode::Ap));
    // Nobody wishes that a node leads what nobody leads.
    assert!(map.shards.values().all(|row| (map.mode_of(row.shard) == Mode::Ap) == (row.leader_wish == NOBODY)));
}
