//! Tests of a shard with three replicas in each of two zones.

use super::fixture::ApCluster;
use crate::support::{Machine, SHARD, context, node_row, text_of, wait_until};
use kvorum_api::{NodeId, ReadError, ReadLevel, ReplicaId, WriteAck};
use kvorum_consensus::{
    Replicator as _, RequestContext,
    metadata::{NodeRow, ReplicaRow},
    net::peers::MessageKind,
};
use kvorum_storage::cp_shard::ScanRange;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const EU: [u64; 3] = [1, 2, 3];
const US: [u64; 3] = [4, 5, 6];

async fn start() -> ApCluster {
    let mut cluster = ApCluster::empty();
    cluster.machines.extend(US.map(|id| (id, Machine::default())));
    {
        let mut map = cluster.map.lock();
        for id in 1..=6 {
            let zone = if EU.contains(&id) { "eu" } else { "us" };
            map.nodes.insert(NodeId(id), NodeRow { zone: zone.to_owned(), ..node_row(id) });
        }
        let shard = map.shards.get_mut(&SHARD).expect("the only shard");
        shard.initial_members.extend(US.map(|id| (ReplicaId(10 + id), NodeId(id))));
        shard.replicas = ReplicaRow::members(&shard.initial_members);
    }
    cluster.start_all().await;
    sleep(Duration::from_secs(2)).await;
    cluster
}

fn in_zone() -> RequestContext {
    RequestContext { is_local_quorum: true, ..context(5_000) }
}

/// Reads the only key at `local_quorum`, in every way.
async fn assert_reads(cluster: &ApCluster, id: u64, value: &str) {
    let replica = cluster.replica(id);
    let level = ReadLevel::Quorum;
    let many = replica.get_many(vec!["k".into()], level, in_zone()).await.into_per_key().remove(0);
    for found in [many, replica.get("k".into(), level, in_zone()).await] {
        assert_eq!(text_of(found.expect("the zone answers")).as_deref(), Some(value));
    }
    let mut scan = replica.scan(ScanRange::default(), level, in_zone()).await.expect("the zone answers");
    let rows = scan.next(usize::MAX, usize::MAX).await.expect("the zone answers");
    assert_eq!(rows[0].entry.value.as_deref(), Some(value.as_bytes()));
    replica.read_barrier(level, in_zone()).await.expect("the zone answers");
    assert!(replica.confirm_local_reads(level, in_zone()).await);
}

#[tokio::test(start_paused = true)]
async fn cut_zones_read_their_own_writes_and_agree_afterwards() {
    let cluster = start().await;
    cluster.network.split(&EU);
    for round in 0..6 {
        for [writer, reader, _] in [EU, US] {
            let value = format!("{round} at {writer}");
            cluster.put(writer, "k", &value, WriteAck::LocalQuorum).await.unwrap();
            assert_reads(&cluster, reader, &value).await;
            sleep(Duration::from_secs(5)).await;
        }
    }
    assert!(matches!(cluster.get(1, "k", ReadLevel::Quorum).await, Err(ReadError::NoQuorum { .. })));
    let lag = cluster.replica(1).zone_lag();
    assert!(lag["eu"].is_zero() && lag["us"] > Duration::from_secs(55), "{lag:?}");

    cluster.network.heal();
    cluster.wait_converged().await;
    assert_reads(&cluster, 3, "5 at 4").await;
    wait_until("no zone lags", || cluster.replica(1).zone_lag().values().all(Duration::is_zero)).await;
}

#[tokio::test(start_paused = true)]
async fn local_quorum_waits_for_no_other_zone() {
    let cluster = start().await;
    let distance = Duration::from_millis(400);
    for near in EU {
        for far in US {
            cluster.network.delay(near, far, distance);
        }
    }
    let local = async {
        let began = Instant::now();
        for value in ["a", "b", "c", "d", "e"] {
            cluster.put(1, "k", value, WriteAck::LocalQuorum).await.unwrap();
            assert_reads(&cluster, 2, value).await;
        }
        assert!(began.elapsed() < distance, "{:?}", began.elapsed());
    };
    let (global, ()) = tokio::join!(cluster.put(1, "k", "everywhere", WriteAck::All), local);
    global.unwrap();
}

#[tokio::test(start_paused = true)]
async fn local_quorum_read_repairs_its_zone_and_asks_no_other() {
    let cluster = start().await;
    cluster.network.cut_pair(1, 3);
    cluster.put(1, "k", "v", WriteAck::LocalQuorum).await.unwrap();
    assert!(cluster.entries(3).is_empty());
    assert_reads(&cluster, 3, "v").await;
    assert_eq!(cluster.entries(3).len(), 1);

    cluster.network.cut_pair(2, 3);
    let arrived = cluster.network.arrived(MessageKind::Read);
    let error = cluster.read(3, "k", ReadLevel::Quorum, in_zone()).await.unwrap_err();
    assert!(error.to_string().contains("in this zone, 1 of 3"), "{error}");
    assert_eq!(cluster.network.arrived(MessageKind::Read), arrived);
    assert_eq!(cluster.get(3, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("v"));
}
