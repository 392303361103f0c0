//! Who may read at a snapshot, and who may list, renew and release one.

use super::*;
use crate::cluster::calls::{get_from, refusal};
use kvorum_api::ReadAt;

#[tokio::test]
async fn snapshot_id_is_no_permission_and_only_its_owner_or_an_administrator_changes_it() {
    let secured = Secured::start(1, "").await;
    let owner = Who::token(&secured.user("owner", vec![grant(Action::Read, SHOP, "mine/")]).await);
    let reader = Who::token(&secured.user("reader", vec![grant(Action::Read, SHOP, "")]).await);
    let writer = Who::token(&secured.user("writer", vec![grant(Action::Write, SHOP, "")]).await);
    let admin = Who::token(&secured.user("keeper", vec![grant(Action::Admin, SHOP, "")]).await);
    let create = async || secured.call::<proto::SnapshotInfo>(&owner, "Snapshots/CreateSnapshot", ()).await;
    let snapshot = create().await.unwrap();
    assert_eq!(snapshot.keyspaces, [SHOP]);
    assert_eq!(snapshot.owner, "owner");
    secured.admin.keyspace(SHOP).delete(KEY).await.unwrap();

    let at = Some((&snapshot.id.parse::<ReadAt>().unwrap()).into());
    let get = proto::GetRequest { at, ..get_from(SHOP, KEY) };
    let reply: proto::GetReply = secured.call(&reader, "Kv/Get", get.clone()).await.unwrap();
    assert_eq!(reply.entry.unwrap().value, MARKER);
    assert_eq!(refusal(secured.call::<()>(&owner, "Kv/Get", get).await).reason, "DENIED");

    for (who, count) in [(&owner, 1), (&reader, 0), (&writer, 0), (&admin, 1)] {
        let listed: proto::ListSnapshotsReply = secured.call(who, "Snapshots/ListSnapshots", ()).await.unwrap();
        assert_eq!(listed.snapshots.len(), count);
    }
    // A release has the same first field.
    let renew = proto::RenewSnapshotRequest { id: snapshot.id, keep_ms: 0 };
    for method in ["Snapshots/RenewSnapshot", "Snapshots/ReleaseSnapshot"] {
        for who in [&reader, &writer] {
            let denial = refusal(secured.call::<()>(who, method, renew.clone()).await);
            assert!(denial.reason == "DENIED" && !denial.message.contains(SHOP), "{denial:?}");
        }
    }
    secured.call::<()>(&owner, "Snapshots/RenewSnapshot", renew.clone()).await.unwrap();
    let released: proto::ReleaseSnapshotReply = secured.call(&admin, "Snapshots/ReleaseSnapshot", renew).await.unwrap();
    assert!(released.existed);

    for _ in 0..32 {
        create().await.unwrap();
    }
    assert_eq!(refusal(create().await).metadata["limit"], "snapshots_per_user_max");
    secured.call::<()>(&reader, "Snapshots/CreateSnapshot", ()).await.expect("another user has its own limit");
}
