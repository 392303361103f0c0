//! Shard splits and placement rules against real nodes, and the fixture that these tests share.

pub(crate) mod admin;
mod admin_regions;
mod auto;
mod backups;
mod equivalence;
mod growth;
mod hot;
mod leaders;
mod requests;
mod residency;
mod watches;

use crate::cluster::{
    Cluster, WAIT_TIMEOUT,
    program::{Run, kvctl},
    wait_until,
};
use kvorum_api::{OperatorId, ShardId, Sharding, proto};
use kvorum_client::{Client, Options, admin::SplitOptions};

/// Fast elections, and no balancer: replicas and leaders stay where a test puts them.
pub const STEADY: &str = "[raft]\nheartbeat = \"100ms\"\nelection_min = \"400ms\"\nelection_max = \"800ms\"\n\
                          [balance]\nenabled = false\n";

/// A new client, which has cached no route.
pub fn client_of(cluster: &Cluster) -> Client {
    Client::new(cluster.endpoints(), Options { timeout: WAIT_TIMEOUT, ..Options::default() }).unwrap()
}

/// Runs `kvctl` with the words of `line`.
pub async fn run(cluster: &Cluster, line: &str) -> Run {
    kvctl(cluster, &line.split(' ').collect::<Vec<_>>()).await
}

/// The shards that serve a keyspace, in key order.
pub async fn shards_of(cluster: &Cluster, keyspace: &str) -> Vec<proto::ShardDescription> {
    client_of(cluster).admin().keyspaces(&[keyspace]).await.unwrap().remove(0).shards
}

/// Splits the shard that holds `key` at that key, or at its hash. Returns the children once every node that responds
/// routes to them.
pub async fn split_at(cluster: &Cluster, keyspace: &str, key: impl AsRef<[u8]>) -> [u64; 2] {
    let admin = client_of(cluster).admin();
    let described = admin.keyspaces(&[keyspace]).await.unwrap().remove(0);
    let sharding = Sharding::of_spec(&described.spec.unwrap());
    let placement = sharding.placement_key(&key.as_ref().to_vec().into());
    let parent = described.shards.iter().rfind(|shard| shard.start <= placement).unwrap().id;
    // A shard splits only once it is ready, and has no other operator.
    wait_until("the shard to be ready for a split", || async {
        let shards = admin.keyspaces(&[keyspace]).await.ok()?.remove(0).shards;
        let is_ready = shards.iter().any(|shard| shard.id == parent && shard.state == "ready");
        let open = proto::ListOperatorsRequest { shard: Some(parent), ..Default::default() };
        (is_ready && admin.operators(open).await.ok()?.is_empty()).then_some(())
    })
    .await;
    let split = admin.split_shard(ShardId(parent), SplitOptions::default().at(key)).await.unwrap();
    let operator = OperatorId(split.operator.unwrap().id);
    // A node whose map lags does not know the operator yet.
    let ended = wait_until("the split", || async { admin.wait_for_operator(operator, Some(WAIT_TIMEOUT)).await.ok() });
    let ended = ended.await;
    assert_eq!(ended.state, "done", "{ended:?}");
    for node in &cluster.nodes {
        wait_until("the node to route to the children", || async {
            let mut request = tonic::Request::new(proto::ListKeyspacesRequest { names: vec![keyspace.to_owned()] });
            request.set_timeout(std::time::Duration::from_secs(1));
            let Ok(reply) = node.keyspaces().list(request).await else { return Some(()) };
            reply.get_ref().keyspaces[0].shards.iter().all(|shard| shard.id != parent).then_some(())
        })
        .await;
    }
    [split.children[0].id, split.children[1].id]
}
