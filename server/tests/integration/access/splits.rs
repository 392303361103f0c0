//! Who may split a shard, change a keyspace's placement, and see the keys at which it was split.

use super::*;
use crate::cluster::wait_until;
use kvorum_api::{OperatorId, Permission, ShardId};
use kvorum_client::admin::{PlacementOptions, SplitMode, SplitOptions};

#[tokio::test]
async fn splits_need_the_cluster_grant_and_show_no_key_to_a_monitor() {
    let secured = Secured::start(1, "").await;
    let root = secured.admin.admin();
    let owner = secured.client(&secured.user("owner", vec![grant(Action::Admin, SHOP, "")]).await).admin();
    let monitor = secured.client(&secured.user("monitor", vec![Permission::Monitor.on("", "")]).await).admin();
    let manual = PlacementOptions::default().split(SplitMode::Manual);
    owner.alter_keyspace(SHOP, manual.clone().into()).await.unwrap();
    let denied = monitor.alter_keyspace(SHOP, manual.into()).await.unwrap_err();
    assert_eq!(denied.failure().unwrap().reason, "DENIED");

    for key in [MARKER, "z"] {
        let last = wait_until("a ready shard", || async {
            root.keyspaces(&[SHOP]).await.unwrap().remove(0).shards.pop().filter(|shard| shard.state == "ready")
        })
        .await;
        let at = SplitOptions::default().at(key);
        let denied = owner.split_shard(ShardId(last.id), at.clone()).await.unwrap_err();
        assert_eq!(denied.failure().unwrap().reason, "DENIED");
        let operator = root.split_shard(ShardId(last.id), at).await.unwrap().operator.unwrap();
        assert_eq!(monitor.wait_for_operator(OperatorId(operator.id), None).await.unwrap().state, "done");
    }
    assert_eq!(owner.placement(SHOP).await.unwrap().inactive_shards[1].start, MARKER);
    let placement = monitor.placement(SHOP).await.unwrap();
    assert_eq!(placement.inactive_shards[1].start, "(hidden)");
    let keyspaces = monitor.keyspaces(&[]).await.unwrap();
    let operators = monitor.operators(proto::ListOperatorsRequest { all: true, ..Default::default() }).await.unwrap();
    assert!(!format!("{placement:?} {keyspaces:?} {operators:?}").contains(MARKER));
}
