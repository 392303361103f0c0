//! A cluster with the data of an older release raises itself to the minimum feature version, and serves only then.

use crate::{
    cluster::{
        Cluster, Kvd,
        calls::{self, refusal},
        first_data_replica, http,
        program::kvctl,
        wait_until, wait_until_settled,
    },
    compatibility::{
        FIRST, FOURTH, SECOND, THIRD, assert_at_minimum_version, assert_first_is_whole, assert_second_is_whole,
        assert_third_is_whole, prepare_released_data, read, start_on_released_data,
    },
    released_version_6,
    resp::Redis,
};
use kvorum_api::{ClusterId, feature::FEATURE_VERSION_MIN};
use kvorum_consensus::metadata::ClusterMap;
use kvorum_server_core::datadir::map_file::MapFile;
use kvorum_storage::cp_shard::FEATURE_VERSION;
use std::{fs, future::ready};

/// Kills all nodes as soon as one has stored a map that meets the condition, and starts them again.
async fn kill_when(cluster: &mut Cluster, what: &str, is_met: fn(&ClusterMap) -> bool) {
    let id = ClusterId::parse(fs::read_to_string(cluster.root().join("cluster.id")).unwrap().trim()).unwrap();
    let has_stored = |node: &Kvd| MapFile::new(&node.data(), id).load().is_some_and(|map| is_met(&map));
    wait_until(what, || ready(cluster.nodes.iter().any(has_stored).then_some(()))).await;
    cluster.nodes.iter_mut().for_each(Kvd::kill);
    cluster.nodes.iter_mut().for_each(Kvd::start);
}

/// Starts on an archive, and kills the nodes twice: while they announce their build, and right after the raise, while
/// the shards log the new version.
async fn start_with_kills(release: &str) -> Cluster {
    let mut cluster = start_on_released_data(release);
    let has_announcement = |map: &ClusterMap| map.nodes.values().any(|row| row.feature_version.0 == FEATURE_VERSION);
    kill_when(&mut cluster, "an announcement", has_announcement).await;
    kill_when(&mut cluster, "the raise", |map| map.feature_version.0 >= FEATURE_VERSION_MIN).await;
    cluster
}

#[tokio::test]
async fn first_release_is_raised_despite_kills_and_gets_the_later_features() {
    let cluster = start_with_kills(FIRST).await;
    Box::pin(assert_first_is_whole(&cluster)).await;
    for node in &cluster.nodes {
        wait_until("the shard to log the version", || async {
            let status = node.try_status().await?;
            (first_data_replica(&status)?.behaviour == FEATURE_VERSION_MIN).then_some(())
        })
        .await;
    }
    for command in ["lease grant --ttl 5s", "lock job -- /bin/true", "snapshot create"] {
        read(&cluster, command).await;
    }
}

#[tokio::test]
async fn data_of_feature_version_4_is_raised_despite_kills() {
    Box::pin(assert_second_is_whole(&start_with_kills(SECOND).await)).await;
}

#[tokio::test]
async fn data_of_feature_version_5_is_raised_despite_kills() {
    Box::pin(assert_third_is_whole(&start_with_kills(THIRD).await)).await;
}

#[tokio::test]
async fn data_of_feature_version_6_keeps_its_version_despite_kills() {
    let cluster = start_with_kills(FOURTH).await;
    Box::pin(released_version_6::assert_whole(&cluster, "killed")).await;
    assert_at_minimum_version(&cluster).await;
}

#[tokio::test]
async fn missing_node_holds_the_raise_until_it_is_forgotten() {
    const REMEDY: &str = "kvctl node forget 2";
    let mut cluster = prepare_released_data(FIRST);
    for id in [1, 3] {
        cluster.node(id).start();
    }
    for id in [1, 3] {
        let node = &*cluster.node(id);
        let (code, why) = wait_until("the reason", || {
            ready(http(node.ports.admin, "/readyz").filter(|(_, why)| why.contains(REMEDY)))
        })
        .await;
        assert!(code == 503 && why.contains("upgrading: the cluster is at feature version"), "{code} {why}");
        let put = refusal(node.kv().put(calls::put("k", "v")).await);
        let get = refusal(node.kv().get(calls::get("k")).await);
        for refused in [put, get] {
            assert_eq!((refused.reason.as_str(), refused.effect()), ("METADATA_UNAVAILABLE", "none"));
            assert!(refused.message.contains(REMEDY), "{}", refused.message);
        }
        let reply = Redis::connect(node, 0).call("GET k");
        assert!(reply.starts_with('-') && reply.contains(REMEDY), "{reply}");
    }
    let created = kvctl(&cluster, &["keyspace", "create", "early", "--timeout", "3s"]).await;
    assert_ne!(created.code, 0, "{created:?}");
    let status = read(&cluster, "cluster upgrade status -o json").await.json();
    assert!(status["behaviour"].as_u64().unwrap() < u64::from(FEATURE_VERSION_MIN), "{status}");

    // The keyspaces have three replicas, so the node can be forgotten only once another has joined.
    let mut joiner = cluster.prepare_joiner();
    joiner.start();
    cluster.nodes.push(joiner);
    wait_until_settled("the node to be forgotten", || async {
        (kvctl(&cluster, &["node", "forget", "2", "--wait"]).await.code == 0).then_some(())
    })
    .await;
    for id in [1, 3, 4] {
        cluster.node(id).ready().await;
    }
    Box::pin(assert_first_is_whole(&cluster)).await;
    kvctl(&cluster, &["keyspace", "describe", "early"]).await.code_is(3);
}
