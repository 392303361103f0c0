//! Tests of unsafe recovery after the permanent loss of a majority.

use super::commands::{create, hash, run_command, small};
use crate::support::{Setup, TestCluster, context, put, wait_until};
use kvorum_api::{AdminError, NodeId, ReadError, ReadLevel, SessionToken, ShardId, ShardPosition};
use kvorum_consensus::{
    Node, Replicator as _, RequestContext,
    metadata::{
        ClusterMap, KeyspaceSpec, METADATA_SHARD, MetadataCommand, OperatorSpec, OperatorState, Origin, RecoveryId,
        ShardStage, scheduler::BalanceConfig,
    },
    node::SizeLimits,
    recovery::ShardRecoverability,
    replicator::Role,
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// The required time without contact, and a wait slightly longer than that.
const RECOVER_AFTER: Duration = Duration::from_secs(5);
const SILENCE: Duration = Duration::from_secs(6);

fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

async fn recover(node: &Node, lost: &[u64]) -> Result<RecoveryId, AdminError> {
    node.recover(&nodes(lost), false, Duration::from_secs(20)).await
}

/// A cluster with one single-shard keyspace per name, each containing the key `k`.
async fn cluster_with_keyspaces(initial_members: u64, keyspaces: &[&str]) -> (TestCluster, Vec<ShardId>) {
    let balance = BalanceConfig { is_enabled: true, ..BalanceConfig::default() };
    let limits = SizeLimits { recover_after: RECOVER_AFTER, balance, ..SizeLimits::default() };
    let cluster =
        TestCluster::bootstrapped_with(Setup::Metadata(initial_members), |cluster| cluster.limits = limits).await;
    let mut shards = Vec::new();
    for name in keyspaces {
        let made = run_command(&cluster.nodes[&1], create(name, 1)).await.expect("it can be made");
        cluster.wait_for_revision(made.revision).await;
        shards.push(cluster.nodes[&1].map().shards_of(made.keyspace.expect("it was made"))[0].shard);
    }
    for shard in &shards {
        write(&cluster, *shard, "k", "v").await;
    }
    let is_ready = |node: &Node| node.map().shards.values().all(|row| row.stage == ShardStage::Ready);
    wait_until("all is ready", || cluster.nodes.values().all(|node| is_ready(node))).await;
    (cluster, shards)
}

async fn write(cluster: &TestCluster, shard: ShardId, key: &str, value: &str) {
    for _ in 0..1_000 {
        for node in cluster.nodes.values() {
            let Some(replica) = node.replica(shard) else { continue };
            if replica.write(put(key, value, None), context(500)).await.is_ok() {
                return;
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
    panic!("no replica of shard {shard} accepted {key}");
}

async fn read(node: &Node, shard: ShardId, key: &str) -> Option<String> {
    let replica = node.replica(shard)?;
    let found = replica.get(key.to_owned().into(), ReadLevel::Linearizable, context(1_000)).await.ok()?;
    Some(String::from_utf8(found.entry?.value?.to_vec()).expect("text"))
}

/// Waits until a linearizable read finds the key.
async fn wait_readable(cluster: &TestCluster, shard: ShardId, key: &str) {
    for _ in 0..600 {
        for node in cluster.nodes.values() {
            if read(node, shard, key).await.is_some() {
                return;
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
    panic!("{key} of shard {shard} is nowhere");
}

#[tokio::test(start_paused = true)]
async fn sole_survivor_keeps_its_data_and_new_nodes_restore_replication() {
    let (mut cluster, shards) = cluster_with_keyspaces(3, &["orders", "carts"]).await;
    let token = {
        let replica = cluster.nodes[&1].replica(shards[0]).expect("three of three");
        let config = cluster.nodes[&1].map().shards[&shards[0]].clone();
        let position = replica.shard().state().applied.position.expect("it has applied");
        let seen = ShardPosition { incarnation: config.incarnation, position };
        SessionToken { keyspace: config.keyspace, shards: [(shards[0], seen)].into(), ..SessionToken::default() }
    };
    cluster.crash(2).await;
    cluster.crash(3).await;
    let survivor = Arc::clone(&cluster.nodes[&1]);
    let before = survivor.map();
    sleep(SILENCE).await;
    let plan = survivor.plan_recovery(&nodes(&[2, 3])).await.expect("both are known");
    assert_eq!(plan.blockers, Vec::<String>::new());
    assert!(
        plan.assessments
            .iter()
            .all(|assessment| assessment.recoverability == ShardRecoverability::MajorityLost(NodeId(1))),
        "{plan:?}"
    );
    assert_eq!(plan.assessments.len(), 3, "two shards and the metadata");
    assert_eq!(survivor.map(), before, "planning changes nothing");
    let id = recover(&survivor, &[2, 3]).await.expect("the only survivor recovers");
    for shard in &shards {
        wait_readable(&cluster, *shard, "k").await;
        write(&cluster, *shard, "later", "w").await;
    }
    let map = survivor.map();
    assert_eq!(map.recoveries[&id].shards.len(), 3);
    assert_eq!(map.nodes.keys().copied().collect::<Vec<_>>(), [NodeId(1)]);
    let request_context = RequestContext { session: Some(token), ..context(1_000) };
    let refused =
        survivor.replica(shards[0]).unwrap().get("k".into(), ReadLevel::Session, request_context).await.unwrap_err();
    assert!(refused.to_string().contains("recovered from a minority of replicas"), "{refused}");
    assert!(matches!(refused, ReadError::Refused(_)), "{refused:?}");

    // A lost node that returns is refused and never counted as a voter.
    let returned = cluster.start(2).await;
    wait_until("it is rejected", || returned.status().refused.is_some()).await;
    assert!(returned.status().refused.unwrap().contains("forgotten"));
    cluster.crash(2).await;

    for directory in [7, 8] {
        cluster.add_node(directory).await;
    }
    wait_until("three replicas of everything", || {
        let map = survivor.map();
        let is_fully_replicated =
            |shard: &ShardId| map.replicas_of(*shard).iter().filter(|row| row.is_member()).count() == 3;
        shards.iter().chain([&METADATA_SHARD]).all(is_fully_replicated)
            && map.operators.values().all(|row| !row.is_open())
    })
    .await;
    cluster.crash(1).await;
    for shard in &shards {
        write(&cluster, *shard, "last", "x").await;
        wait_readable(&cluster, *shard, "later").await;
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_is_rejected_unless_nodes_are_really_lost() {
    let (mut cluster, shards) = cluster_with_keyspaces(3, &["orders"]).await;
    let survivor = Arc::clone(&cluster.nodes[&1]);
    let why = async |lost: &[u64]| recover(&survivor, lost).await.expect_err("it must be refused").to_string();
    assert!(why(&[9]).await.contains("there is no node 9"));
    assert!(why(&[]).await.contains("name the nodes"));
    assert!(why(&[1, 2]).await.contains("node 1, which received this request"));
    assert!(why(&[2, 3]).await.contains("stop it permanently first"), "both live");
    cluster.crash(3).await;
    sleep(SILENCE).await;
    assert!(why(&[2, 3]).await.contains("declare node 2 lost"), "one lives");
    let one_of_three = why(&[3]).await;
    assert!(one_of_three.contains("no shard has lost its majority"), "{one_of_three}");
    cluster.crash(2).await;
    sleep(RECOVER_AFTER / 2).await;
    assert!(why(&[2, 3]).await.contains("must be for 5 s"), "not long enough");
    sleep(SILENCE).await;
    assert!(why(&[2]).await.contains("node 3 is not declared lost and does not answer"));
    // No node was fenced, so node 2 may return.
    cluster.start(2).await;
    write(&cluster, shards[0], "later", "w").await;
    assert!(survivor.map().recoveries.is_empty());
}

/// Two of five nodes are lost. Shards with two replicas on them continue from the third; the others are unchanged.
#[tokio::test(start_paused = true)]
async fn only_shards_that_lost_their_majority_are_recovered() {
    let (mut cluster, shards) = cluster_with_keyspaces(5, &["a", "b", "c", "d", "e", "f", "g", "h"]).await;
    let before = cluster.nodes[&1].map();
    let losses = |shard: &ShardId| before.replicas_of(*shard).iter().filter(|row| row.node.0 > 3).count();
    let expected: BTreeSet<ShardId> = shards.iter().copied().filter(|shard| losses(shard) == 2).collect();
    assert!(!expected.is_empty() && expected.len() < shards.len(), "the placement spreads them: {expected:?}");
    cluster.crash(4).await;
    cluster.crash(5).await;
    sleep(SILENCE).await;
    let coordinator = Arc::clone(&cluster.nodes[&2]);
    let id = recover(&coordinator, &[4, 5]).await.expect("three of five survive");
    let map = coordinator.map();
    let recorded: BTreeSet<ShardId> = map.recoveries[&id].shards.iter().map(|recovered| recovered.shard).collect();
    assert_eq!(recorded, expected);
    for shard in &shards {
        let is_new = map.shards[shard].incarnation > before.shards[shard].incarnation;
        assert_eq!(is_new, expected.contains(shard), "shard {shard}");
        write(&cluster, *shard, "later", "w").await;
    }
    wait_until("three replicas of everything, and the lost are forgotten", || {
        let map = coordinator.map();
        shards.iter().all(|shard| map.replicas_of(*shard).iter().filter(|row| row.node.0 <= 3).count() == 3)
            && map.nodes.len() == 3
    })
    .await;
    for shard in &shards {
        wait_readable(&cluster, *shard, "k").await;
    }
}

/// Entries beyond the survivor's commit index may have been acknowledged.
#[tokio::test(start_paused = true)]
async fn uncommitted_log_entries_are_kept() {
    let (mut cluster, shards) = cluster_with_keyspaces(3, &["orders"]).await;
    wait_until("a leader", || cluster.leader_of(shards[0]).is_some()).await;
    let survivor = cluster.leader_of(shards[0]).expect("just seen");
    let others: Vec<u64> = (1..=3).filter(|id| *id != survivor).collect();
    for id in &others {
        cluster.crash(*id).await;
    }
    let replica = cluster.nodes[&survivor].replica(shards[0]).expect("it leads");
    let written = replica.write(put("undecided", "u", None), context(500)).await;
    assert!(written.is_err(), "the write has no majority");
    sleep(SILENCE).await;
    recover(&cluster.nodes[&survivor], &others).await.expect("the only survivor recovers");
    wait_readable(&cluster, shards[0], "undecided").await;
}

/// As when the client disconnects: the call is dropped at each of the points where it waits.
#[tokio::test(start_paused = true)]
async fn cancelled_recovery_is_finished_by_repeating_it() {
    for polls_max in 1..=12 {
        let (mut cluster, shards) = cluster_with_keyspaces(3, &["orders"]).await;
        cluster.crash(2).await;
        cluster.crash(3).await;
        sleep(SILENCE).await;
        let mut call = Box::pin(recover(&cluster.nodes[&1], &[2, 3]));
        for _ in 0..polls_max {
            if futures::poll!(&mut call).is_ready() {
                break;
            }
            sleep(Duration::from_millis(1)).await;
        }
        drop(call);
        sleep(Duration::from_secs(1)).await;
        if let Err(error) = recover(&cluster.nodes[&1], &[2, 3]).await {
            assert!(error.to_string().contains("there is nothing to recover"), "after {polls_max} polls: {error}");
        }
        wait_readable(&cluster, shards[0], "k").await;
    }
}

/// Cuts the power after varying numbers of disk writes, from fencing to the last takeover. The node restarts with the
/// newest or the old map, and the same command finishes the recovery.
#[tokio::test(start_paused = true)]
async fn interrupted_recovery_is_finished_by_repeating_it() {
    let mut interrupted = 0;
    // The first writes are those of the fence and of the new metadata group.
    for writes in (0..14).chain((14..).step_by(3)) {
        let (mut cluster, shards) = cluster_with_keyspaces(3, &["orders"]).await;
        let before = ClusterMap::clone(&cluster.nodes[&1].map());
        cluster.crash(2).await;
        cluster.crash(3).await;
        sleep(SILENCE).await;
        cluster.machines[&1].journal.fail_after_operations(writes);
        let begun = timeout(Duration::from_secs(5), recover(&cluster.nodes[&1], &[2, 3])).await;
        let is_recorded = matches!(begun, Ok(Ok(_)));
        let is_read =
            is_recorded && timeout(Duration::from_secs(5), wait_readable(&cluster, shards[0], "k")).await.is_ok();
        let is_done = is_read && !cluster.machines[&1].journal.is_out_of_power();
        interrupted += u32::from(!is_done);
        cluster.crash(1).await;
        if writes % 2 == 1 {
            cluster.saved_maps.insert(1, before);
        }
        let survivor = cluster.start(1).await;
        sleep(SILENCE).await;
        if let Err(error) = recover(&survivor, &[2, 3]).await {
            assert!(error.to_string().contains("there is nothing to recover"), "after {writes} writes: {error}");
        }
        wait_readable(&cluster, shards[0], "k").await;
        write(&cluster, shards[0], "later", "w").await;
        let map = survivor.map();
        assert_eq!(map.nodes.len(), 1, "after {writes} writes");
        let recorded = map.recoveries.values().flat_map(|row| &row.shards).map(|recovered| recovered.shard);
        assert_eq!(recorded.collect::<BTreeSet<_>>(), [METADATA_SHARD, shards[0]].into(), "after {writes} writes");
        run_command(&survivor, small("more")).await.expect("the metadata decides again");
        if is_done {
            break;
        }
    }
    assert!(interrupted > 5, "{interrupted} writes: a recovery has more");
}

#[tokio::test(start_paused = true)]
async fn concurrent_recoveries_yield_one_group() {
    let (mut cluster, _) = cluster_with_keyspaces(5, &[]).await;
    let spec = KeyspaceSpec { replicas: Some(5), ..hash(1) };
    let made = MetadataCommand::CreateKeyspace { name: "wide".to_owned(), spec };
    let made = run_command(&cluster.nodes[&1], made).await.expect("it can be made");
    cluster.wait_for_revision(made.revision).await;
    let shard = cluster.nodes[&1].map().shards_of(made.keyspace.expect("it was made"))[0].shard;
    write(&cluster, shard, "k", "v").await;
    for id in [3, 4, 5] {
        cluster.crash(id).await;
    }
    sleep(SILENCE).await;
    // A survivor that cannot reach the other one does nothing.
    cluster.network.split(&[1]);
    sleep(Duration::from_secs(5)).await;
    for id in [1, 2] {
        let refused = recover(&cluster.nodes[&id], &[3, 4, 5]).await.expect_err("the other one may be alive");
        assert!(refused.to_string().contains("is not declared lost and does not answer"), "{refused}");
    }
    cluster.network.heal();
    wait_until("they hear each other", || cluster.nodes[&1].liveness().is_alive(NodeId(2))).await;
    wait_until("they hear each other", || cluster.nodes[&2].liveness().is_alive(NodeId(1))).await;
    let one = Arc::clone(&cluster.nodes[&1]);
    let other = Arc::clone(&cluster.nodes[&2]);
    let both = tokio::join!(recover(&one, &[3, 4, 5]), recover(&other, &[3, 4, 5]));
    assert!(both.0.is_ok() || both.1.is_ok(), "{both:?}");
    wait_until("both nodes hold both groups", || {
        [METADATA_SHARD, shard].iter().all(|shard| one.map().replicas_of(*shard).len() == 2 - usize::from(shard.0 == 0))
    })
    .await;
    write(&cluster, shard, "later", "w").await;
    for group in [METADATA_SHARD, shard] {
        let leads = |node: &Node| node.replica(group).is_some_and(|replica| replica.status().role == Role::Leader);
        assert!(!(leads(&one) && leads(&other)), "two groups {group}");
    }
    wait_until("one map", || one.map().revision == other.map().revision).await;
    assert_eq!(one.map(), other.map());
}

/// The lost nodes were only partitioned and form a majority of the old groups. They are refused when they reach a
/// survivor, and no survivor follows them.
#[tokio::test(start_paused = true)]
async fn returning_old_majority_is_rejected() {
    let (mut cluster, shards) = cluster_with_keyspaces(5, &["orders"]).await;
    cluster.network.split(&[1, 2]);
    for id in [3, 4, 5] {
        cluster.detach(id);
    }
    sleep(SILENCE).await;
    let survivor = Arc::clone(&cluster.nodes[&1]);
    let plan = survivor.plan_recovery(&nodes(&[3, 4, 5])).await.expect("all are known");
    let is_left = plan.assessments.iter().any(|assessment| {
        assessment.shard == shards[0] && assessment.recoverability != ShardRecoverability::NoSurvivor
    });
    recover(&survivor, &[3, 4, 5]).await.expect("both survivors take part");
    cluster.network.heal();
    let detached = std::mem::take(&mut cluster.detached);
    wait_until("they are rejected", || detached.values().all(|node| node.status().refused.is_some())).await;
    if is_left {
        write(&cluster, shards[0], "later", "w").await;
    }
    run_command(&survivor, small("more")).await.expect("the metadata decides");
    assert!(cluster.nodes.values().all(|node| node.status().refused.is_none()));
    for node in detached.values() {
        node.stop().await;
    }
}

/// The move belonged to the old group, so it must not stay open.
#[tokio::test(start_paused = true)]
async fn recovery_ends_open_operator_of_shard() {
    for after_ms in [0, 100, 300, 600] {
        let (mut cluster, shards) = cluster_with_keyspaces(4, &["orders"]).await;
        let map = cluster.nodes[&1].map();
        let holders: Vec<u64> = map.replicas_of(shards[0]).iter().map(|row| row.node.0).collect();
        let free = (1..=4).find(|id| !holders.contains(id)).expect("three of four hold it");
        // The metadata is on the first three.
        let survivor = *holders.iter().min().expect("three");
        let from = NodeId(*holders.iter().max().expect("three"));
        let spec = OperatorSpec::Move { from, to: NodeId(free) };
        let command =
            MetadataCommand::Operate { shard: shards[0], spec, origin: Origin::User, cause: "a test".to_owned() };
        let operator =
            run_command(&cluster.nodes[&1], command).await.expect("it can be done").operator.expect("it is one");
        sleep(Duration::from_millis(after_ms)).await;
        let lost: Vec<u64> = (1..=4).filter(|id| *id != survivor).collect();
        for id in &lost {
            cluster.crash(*id).await;
        }
        sleep(SILENCE).await;
        let node = Arc::clone(&cluster.nodes[&survivor]);
        recover(&node, &lost).await.expect("the only survivor recovers");
        wait_readable(&cluster, shards[0], "k").await;
        let state = node.map().operators.get(&operator).map(|row| row.state.clone());
        assert!(!matches!(state, Some(OperatorState::Running | OperatorState::Cancelling)), "{state:?}");
        write(&cluster, shards[0], "later", "w").await;
    }
}

#[tokio::test(start_paused = true)]
async fn shard_without_survivor_restarts_empty_only_on_request() {
    let (mut cluster, _) = cluster_with_keyspaces(3, &[]).await;
    let made = run_command(&cluster.nodes[&1], small("single")).await.expect("it can be made");
    cluster.wait_for_revision(made.revision).await;
    let row = cluster.nodes[&1].map().shards_of(made.keyspace.expect("it was made"))[0].clone();
    write(&cluster, row.shard, "k", "v").await;
    let holder = row.replicas[0].node.0;
    cluster.crash(holder).await;
    sleep(SILENCE).await;
    let survivor = Arc::clone(cluster.nodes.values().next().expect("two of three"));
    let refused = recover(&survivor, &[holder]).await.expect_err("there is nothing to recover from");
    assert!(refused.to_string().contains("--begin-empty"), "{refused}");
    survivor.recover(&nodes(&[holder]), true, Duration::from_secs(20)).await.expect("it may begin empty");
    write(&cluster, row.shard, "later", "w").await;
    let holder = survivor.map().replicas_of(row.shard)[0].node.0;
    wait_readable(&cluster, row.shard, "later").await;
    assert_eq!(read(&cluster.nodes[&holder], row.shard, "k").await, None);
}
