//! Tests of a CP replica whose rebuild fails, so that it restarts its Raft instance on the log that it had.

use super::commands::{hash, run_command};
use crate::support::{Setup, TestCluster, context, put, wait_until};
use kvorum_consensus::{Replicator as _, metadata::MetadataCommand, net::peers::MessageKind};
use kvorum_storage::{ColumnFamily, keys::data_key};

/// The follower with the stalled disk is the only one that is up, so no write can be on two disks.
#[tokio::test(start_paused = true)]
async fn restarted_follower_acknowledges_no_entry_before_its_sync() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let command = MetadataCommand::CreateKeyspace { name: "orders".to_owned(), spec: hash(1) };
    let made = run_command(&cluster.nodes[&1], command).await.unwrap();
    cluster.wait_for_revision(made.revision).await;
    let keyspace = made.keyspace.unwrap();
    let shard = cluster.nodes[&1].map().shards_of(keyspace)[0].shard;
    wait_until("the shard is held", || cluster.nodes.values().all(|node| node.replica(shard).is_some())).await;
    cluster.put_anywhere(shard, "m", "v").await;
    let leader = cluster.wait_for_leader(shard).await;
    let follower = leader % 3 + 1;
    cluster.crash(follower % 3 + 1).await;
    cluster.put(leader, shard, "x", "old").await.unwrap();

    cluster.network.lose_requests(MessageKind::FetchRows, u32::MAX);
    let machine = &cluster.machines[&follower];
    machine.journal.stall(true);
    let replica = cluster.replica(leader, shard);
    let index = cluster.status(follower, shard).last_log_index;
    let damage = async {
        wait_until("the entry is queued", || cluster.status(follower, shard).last_log_index > index).await;
        machine.engine.damage(ColumnFamily::Data, &data_key(keyspace, b"m"), &data_key(keyspace, b"n"));
    };
    let (written, ()) = tokio::join!(replica.write(put("x", "new", None), context(10_000)), damage);
    assert!(cluster.network.departed(MessageKind::FetchRows) > 0, "the test needs a rebuild");
    assert!(written.is_err(), "the write was acknowledged from one disk");

    machine.journal.stall(false);
    cluster.journals[&follower].run();
    cluster.network.lose_requests(MessageKind::FetchRows, 0);
    cluster.put_anywhere(shard, "x", "later").await;
    wait_until("the replica is rebuilt", || !machine.engine.is_damaged() && cluster.is_converged(shard)).await;
}
