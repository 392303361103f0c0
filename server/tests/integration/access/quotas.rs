//! Quotas on bytes and request rates, and users' shares of a node.

use super::*;
use crate::cluster::{
    calls::{get_from, put_in, refusal},
    wait_until,
};
use kvorum_api::proto::txn_operation::Kind;
use prost::Message as _;

#[tokio::test]
async fn full_keyspace_takes_deletes_and_then_writes_again() {
    let secured = Secured::start(3, "").await;
    // With one replica, two of the nodes must ask for its size.
    secured.create_keyspace("small", Some(proto::KeyspaceSpec { replicas: 1, ..Default::default() })).await;
    let small = secured.admin.keyspace("small");
    small.put("big", vec![1; 100_000]).await.unwrap();
    secured.admin.auth().set_keyspace_quota("small", 50_000).await.unwrap();
    let root = secured.root();
    let put = async |node| secured.call_on::<()>(node, &root, "Kv/Put", put_in("small", "k", "v")).await;
    for node in 0..3 {
        wait_until("the count", async || {
            let described: proto::AuthDescription = secured.call_on(node, &root, "Auth/Describe", ()).await.unwrap();
            (described.keyspace_quotas[0].bytes > 100_000).then_some(())
        })
        .await;
        assert_eq!(refusal(put(node).await).reason, "QUOTA_EXCEEDED");
    }
    assert!(small.put("k", "v").await.unwrap_err().to_string().contains("its quota is 50000"));
    // A missing grant comes first, or the client would repeat what can never succeed.
    let writer = Who::token(&secured.user("writer", read_write("small", "")).await);
    let operation =
        |keyspace: &str, kind| proto::TxnOperation { keyspace: keyspace.into(), kind: Some(kind), lease: 0 };
    let operations = vec![
        operation("small", Kind::Put(proto::Put { key: "k".into(), ..Default::default() })),
        operation(SHOP, Kind::Get(proto::TxnGet { key: KEY.into() })),
    ];
    let transact = proto::TransactRequest { operations, ..Default::default() };
    assert_eq!(refusal(secured.call::<()>(&writer, "Txn/Transact", transact).await).reason, "DENIED");
    secured.admin.keyspace(SHOP).put("k", "v").await.unwrap();
    small.delete("big").await.unwrap();
    wait_until("room", async || put(0).await.ok()).await;
}

#[tokio::test]
async fn flood_of_one_user_leaves_room_for_another() {
    let secured = Secured::start(1, "[limits]\nwatches_max = 8").await;
    let noisy = Who::token(&secured.user("noisy", read_write(SHOP, "")).await);
    let quiet = Who::token(&secured.user("quiet", read_write(SHOP, "")).await);
    let watch = Bytes::from(
        proto::WatchRequest { keyspace: SHOP.into(), key: KEY.into(), ..Default::default() }.encode_to_vec(),
    );
    let mut open = Vec::new();
    for _ in 0..10 {
        open.extend(secured.open(0, &noisy, "/kv.v1.Watch/Watch", watch.clone()).await);
    }
    assert_eq!(open.len(), 4);
    secured.open(0, &quiet, "/kv.v1.Watch/Watch", watch).await.unwrap().message().await.unwrap();

    secured.admin.auth().set_request_quota("noisy", 1).await.unwrap();
    let get = async |who| secured.call::<()>(who, "Kv/Get", get_from(SHOP, KEY)).await;
    let refused = refusal(Err::<(), _>(wait_until("a refusal", async || get(&noisy).await.err()).await));
    assert_eq!((refused.reason.as_str(), refused.metadata.contains_key("retry_after_ms")), ("QUOTA_EXCEEDED", true));
    get(&quiet).await.unwrap();
    wait_until("the next second", async || get(&noisy).await.ok()).await;
}
