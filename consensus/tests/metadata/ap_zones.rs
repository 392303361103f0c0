//! Tests of `local_quorum` beside a real metadata group: zones that are cut apart, and replaced replicas.

use super::{ap_membership::carts, commands::run_command};
use crate::support::{Setup, TestCluster, context, put, wait_until};
use kvorum_api::{Effect, NodeId, ReadError, ReadLevel, Retry, ShardId, WriteAck};
use kvorum_consensus::{
    Replicator as _, RequestContext,
    metadata::{MetadataCommand, NodeState, OperatorSpec, OperatorState, Origin},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const EU: [u64; 3] = [1, 2, 3];

/// Longer than a node takes to count as lost.
const SILENCE: Duration = Duration::from_secs(6);

/// A shard with three replicas in `eu`, and three in `us`, which has all other nodes.
async fn start(nodes: u64, has_balancer: bool) -> (TestCluster, ShardId) {
    let configure = |cluster: &mut TestCluster| {
        cluster.limits.balance.is_enabled = has_balancer;
        cluster.limits.balance.replace_after = 5 * SILENCE;
        for row in &mut cluster.bootstrap.nodes {
            row.zone = String::from(if EU.contains(&row.node.0) { "eu" } else { "us" });
        }
    };
    let cluster = Box::pin(TestCluster::bootstrapped_with(Setup::Metadata(nodes), configure)).await;
    sleep(SILENCE).await;
    let mut spec = carts(6);
    spec.options.zone_replicas = Some(vec![("eu".to_owned(), 3), ("us".to_owned(), 3)]);
    let create = MetadataCommand::CreateKeyspace { name: "carts".to_owned(), spec };
    let made = run_command(&cluster.nodes[&1], create).await.expect("the zones can hold it");
    cluster.wait_for_revision(made.revision).await;
    let shard = cluster.nodes[&1].map().shards_of(made.keyspace.expect("it was made"))[0].shard;
    cluster.put_with_retry(1, shard, "first", WriteAck::All).await;
    (cluster, shard)
}

async fn has_in_zone(cluster: &TestCluster, id: u64, shard: ShardId, key: &str) -> Result<bool, ReadError> {
    let replica = cluster.ap_replica(id, shard).expect("the node holds the shard");
    let in_zone = RequestContext { is_local_quorum: true, ..context(5_000) };
    let found = replica.get(key.to_owned().into(), ReadLevel::Quorum, in_zone).await?;
    Ok(found.entry.is_some())
}

/// The cut outlasts `replace_after`, and a node restarts on each side. No majority can confirm its data directory, so
/// it sends its callers to the rest of its zone until the cut heals.
#[tokio::test(start_paused = true)]
async fn both_halves_of_a_long_cut_serve_without_waiting() {
    let (mut cluster, shard) = start(6, true).await;
    cluster.network.split(&EU);
    for round in 0..12 {
        let pairs = if round <= 7 { [(1, 2), (2, 3), (4, 5), (5, 6)] } else { [(1, 3), (3, 1), (4, 6), (6, 4)] };
        for (writer, reader) in pairs {
            let key = format!("{round} at {writer}");
            let began = Instant::now();
            assert!(cluster.put_through(writer, shard, &key, WriteAck::LocalQuorum).await, "{key}");
            assert!(has_in_zone(&cluster, reader, shard, &key).await.unwrap(), "{key}");
            assert!(began.elapsed() < Duration::from_millis(200), "{key}: {:?}", began.elapsed());
        }
        if round == 7 {
            for id in [2, 5] {
                cluster.crash(id).await;
                cluster.start(id).await;
            }
        }
        sleep(SILENCE).await;
    }
    for id in [2, 5] {
        let read = has_in_zone(&cluster, id, shard, "first").await.unwrap_err();
        assert_eq!(read.retry(), Retry::Elsewhere, "{read}");
        assert!(read.to_string().contains("has not met a majority"), "{read}");
        let replica = cluster.ap_replica(id, shard).unwrap();
        let in_zone = RequestContext { ack: WriteAck::LocalQuorum, ..context(5_000) };
        let write = replica.write(put("refused", "v", None), in_zone).await.unwrap_err();
        assert_eq!((write.effect(), write.retry()), (Effect::None, Retry::Elsewhere), "{write}");
    }
    cluster.network.heal();
    for (id, missed) in [(2, "11 at 1"), (5, "11 at 4")] {
        cluster.put_with_retry(id, shard, "healed", WriteAck::LocalQuorum).await;
        assert!(has_in_zone(&cluster, id, shard, missed).await.unwrap(), "{missed}");
    }
}

/// Only two replicas have a write. One is lost, and the other is cut off, while a majority of all six is ready.
#[tokio::test(start_paused = true)]
async fn replacement_does_not_count_before_it_has_the_writes_of_its_zone() {
    for is_forgotten in [false, true] {
        let (mut cluster, shard) = start(8, false).await;
        let holders = cluster.ap_holders(shard);
        let (held, spare): (Vec<u64>, Vec<u64>) = (4..=8).partition(|id| holders.contains(id));
        let [lost, cut_off, stale] = <[u64; 3]>::try_from(held).unwrap();
        let joining = spare[0];
        cluster.network.split(&[lost, cut_off]);
        assert!(cluster.put_through(lost, shard, "k", WriteAck::LocalQuorum).await);
        cluster.crash(lost).await;
        sleep(2 * SILENCE).await;

        let replace = OperatorSpec::Move { from: NodeId(lost), to: NodeId(joining) };
        let operator = cluster.start_operator(shard, replace, Origin::Repair).await;
        let fix = format!("kvctl node forget {cut_off}");
        let is_blocked = || cluster.nodes[&joining].operator_blocked_reason(shard).is_some_and(|it| it.contains(&fix));
        wait_until("the replacement waits for its zone", is_blocked).await;
        assert!(has_in_zone(&cluster, stale, shard, "k").await.is_err());

        if is_forgotten {
            let forget = MetadataCommand::SetNodeState { node: NodeId(cut_off), state: NodeState::Forgetting };
            run_command(&cluster.nodes[&1], forget).await.unwrap();
        } else {
            cluster.network.heal();
        }
        cluster.wait_for_operator(operator, OperatorState::Done).await;
        assert_eq!(cluster.has(joining, shard, "k", ReadLevel::One).await, !is_forgotten);
    }
}
