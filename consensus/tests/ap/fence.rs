//! Tests of read-only and closed replicas.

use super::{fixture::ApCluster, write_order::start};
use crate::support::{BEGIN_MS, context, wait_until};
use kvorum_api::{Effect, ReadLevel, Retry, Stamp, WriteAck};
use kvorum_consensus::Replicator as _;
use kvorum_storage::{
    cp_shard::ScanRange,
    fence::{Fence, FenceLevel},
};
use std::time::Duration;
use tokio::time::sleep;

const CLOSED: Fence = Fence::new(2, FenceLevel::Closed);
const DELAY: Duration = Duration::from_millis(100);

async fn set_in_map(cluster: &ApCluster, fence: Fence) {
    cluster.change(|map| map.keyspaces.values_mut().for_each(|row| row.options.convert.fence = fence)).await;
}

#[tokio::test(start_paused = true)]
async fn closed_replica_stays_closed_after_power_loss_until_a_later_epoch() {
    for interval_ms in [0, 1_000] {
        let mut cluster = ApCluster::empty();
        cluster.map.lock().keyspaces.values_mut().for_each(|keyspace| keyspace.interval_ms = interval_ms);
        cluster.start_all().await;
        sleep(Duration::from_secs(1)).await;
        cluster.replica(1).raise_fence(CLOSED, Stamp(0)).await.unwrap();
        cluster.crash(1).await;
        cluster.start(1).await;
        let replica = cluster.replica(1);
        assert!(cluster.put(1, "k", "refused", WriteAck::One).await.unwrap_err().is_paused());
        let level = ReadLevel::One;
        let errors = [
            cluster.get(1, "k", level).await.err(),
            replica.get_many(vec!["k".into()], level, context(5_000)).await.into_per_key().remove(0).err(),
            replica.scan(ScanRange::default(), level, context(5_000)).await.err(),
            replica.read_barrier(level, context(5_000)).await.err(),
            replica.check_feed().err(),
        ];
        for error in errors {
            assert!(error.unwrap().is_paused());
        }
        // Replication and repair go on, and do not spread the fence.
        cluster.put(2, "k", "v", WriteAck::Quorum).await.unwrap();
        cluster.wait_converged().await;
        wait_until("the replica is repaired", || replica.complete_vector().is_some()).await;
        assert!(replica.subscribe().await.is_ok());
        assert_eq!(cluster.replica(2).fence(), Fence::default());

        set_in_map(&cluster, CLOSED.next(FenceLevel::Open)).await;
        replica.raise_fence(CLOSED, Stamp(0)).await.unwrap();
        assert_eq!(cluster.get(1, "k", level).await.unwrap().as_deref(), Some("v"));
        cluster.put(1, "k", "open", WriteAck::One).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn requests_that_are_under_way_meet_the_fence() {
    let cluster = start().await;
    cluster.network.delay(1, 2, DELAY);
    cluster.network.delay(1, 3, DELAY);
    let close = async {
        sleep(DELAY / 2).await;
        cluster.replica(1).raise_fence(CLOSED, Stamp(0)).await.unwrap();
    };
    let write = cluster.put(1, "k", "v", WriteAck::Quorum);
    let (written, read, ()) = tokio::join!(write, cluster.get(1, "k", ReadLevel::Quorum), close);
    assert!(written.unwrap_err().is_paused());
    assert!(read.unwrap_err().is_paused());
    assert!(cluster.entries(1).is_empty());
}

#[tokio::test(start_paused = true)]
async fn replicas_follow_the_fence_of_the_map_also_at_their_start() {
    let mut cluster = start().await;
    cluster.put(1, "k", "v", WriteAck::All).await.unwrap();
    cluster.crash(3).await;
    let read_only = Fence::new(1, FenceLevel::ReadOnly);
    set_in_map(&cluster, read_only).await;
    cluster.start(3).await;
    for id in [3, 2, 1] {
        let error = cluster.put(id, "k", "refused", WriteAck::One).await.unwrap_err();
        assert_eq!((error.effect(), error.retry()), (Effect::None, Retry::Never), "{error}");
        assert_eq!(cluster.get(id, "k", ReadLevel::One).await.unwrap().as_deref(), Some("v"));
        wait_until("the fence is logged", || cluster.replica(id).fence() == read_only).await;
    }
}

#[tokio::test(start_paused = true)]
async fn versions_exceed_the_floor_after_power_loss() {
    let mut cluster = start().await;
    let floor = Stamp::from_ms(BEGIN_MS + 3_600_000);
    cluster.replica(1).raise_fence(CLOSED.next(FenceLevel::Open), floor).await.unwrap();
    cluster.crash(1).await;
    cluster.start(1).await;
    sleep(Duration::from_secs(2)).await;
    let written = cluster.put(1, "k", "v", WriteAck::One).await.unwrap();
    assert!(written.receipt.version.unwrap().stamp > floor);
}
