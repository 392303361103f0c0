//! Who may split a shard, change a keyspace's placement, and see the keys at which it was split.

use super::*;
use crate::cluster::wait_until;
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use kvorum_api::{OperatorId, Permission, ShardId};
use kvorum_client::{
    Scan,
    admin::{PlacementOptions, SplitMode, SplitOptions},
    watch::{Event, WatchStream},
};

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

const CRM: &str = "crm";

/// Keys in every shard of [`tenants`], in order.
const KEYS: [&str; 6] = ["ab/a", "app/a", "app/z", "zen/a", "zen/z", "zz"];

/// A keyspace whose shards begin at keys of three tenants, and a token with grants on `app/`.
async fn tenants() -> (Secured, String) {
    let secured = Secured::start(1, "").await;
    let points = [format!("ab/{MARKER}"), "app/m".to_owned(), format!("zen/{MARKER}"), "zz".to_owned()];
    let split_at = points.into_iter().map(Bytes::from).collect();
    let spec = proto::KeyspaceSpec { shard_by: "range".to_owned(), split_at, ..Default::default() };
    secured.create_keyspace(CRM, Some(spec)).await;
    for key in KEYS {
        secured.admin.keyspace(CRM).put(key, "x").await.unwrap();
    }
    let token = secured.user("app", read_write(CRM, "app/")).await;
    (secured, token)
}

async fn keys_of(scan: Scan) -> Vec<Bytes> {
    let mut entries = scan.await.unwrap();
    let mut keys = Vec::new();
    while let Some(entry) = entries.next().await.unwrap() {
        keys.push(entry.key);
    }
    keys
}

async fn next_key(watch: &mut WatchStream) -> Bytes {
    loop {
        if let Event::Change(change) = watch.next().await.unwrap().unwrap() {
            return change.key;
        }
    }
}

#[tokio::test]
async fn tenant_learns_no_shard_bound_outside_its_prefix() {
    let (secured, token) = tenants().await;
    let who = Who::token(&token);
    let request = proto::HandshakeRequest { stamp: 0, keyspaces: vec![CRM.to_owned()] };
    let reply: proto::HandshakeReply = secured.call(&who, "Kv/Handshake", request).await.unwrap();
    let shards = &reply.keyspaces[0].shards;
    assert_eq!(Vec::from_iter(shards.iter().map(|shard| shard.start.clone())), ["app/", "app/m"]);
    assert_eq!(Vec::from_iter(shards.iter().map(|shard| shard.end.clone().unwrap())), ["app/m", "app0"]);

    let described = secured.client(&token).admin().keyspaces(&[CRM]).await.unwrap().remove(0);
    assert!(!format!("{described:?}").contains(MARKER), "{described:?}");
    assert_eq!(described.spec.unwrap().split_at, ["(hidden)", "app/m", "(hidden)", "(hidden)"]);

    let request = proto::WatchRequest { keyspace: CRM.into(), key: "app/".into(), prefix: true, ..Default::default() };
    let reply: proto::WatchReply = secured.call(&who, "Watch/Watch", request).await.unwrap();
    assert!(!contains(&URL_SAFE_NO_PAD.decode(reply.cursor).unwrap(), MARKER));

    // Shard 0 asks for the oldest shards of the keyspace, and a later incarnation for one shard's routing entry.
    for (shard, incarnation, detail) in [(0, 0, "oldest"), (shards[0].id, 9, "shard_entry")] {
        let subscribe = proto::ShardSubscribe {
            keyspace: CRM.into(),
            shard,
            incarnation,
            key: "app/".into(),
            prefix: true,
            ..Default::default()
        };
        let follow = proto::FollowRequest { id: 1, kind: Some(proto::follow_request::Kind::Subscribe(subscribe)) };
        let update: proto::ShardUpdate = secured.call(&who, "ShardWatch/Follow", follow).await.unwrap();
        let failure = update.failure.unwrap();
        assert!(!contains(&STANDARD.decode(&failure.metadata[detail]).unwrap(), MARKER), "{detail}");
    }
}

#[tokio::test]
async fn tenant_scans_and_watches_its_prefix_and_all_that_a_later_grant_adds() {
    let (secured, token) = tenants().await;
    let scanner = secured.client(&token).keyspace(CRM);
    let watcher = secured.client(&token).keyspace(CRM);
    assert_eq!(keys_of(scanner.scan().prefix("app/")).await, ["app/a", "app/z"]);
    assert_eq!(keys_of(scanner.scan().prefix("app/").reverse()).await, ["app/z", "app/a"]);
    assert_eq!(scanner.get("zen/a").await.unwrap_err().failure().unwrap().reason, "DENIED");
    let denial = watcher.watch_prefix("").await.unwrap_err().to_string();
    assert!(denial.contains("lacks read on the whole keyspace"), "{denial}");
    let mut watch = watcher.watch_prefix("app/").await.unwrap();
    for key in ["app/a", "app/z"] {
        watcher.put(key, "y").await.unwrap();
        assert_eq!(next_key(&mut watch).await, key);
    }
    drop(watch);

    // Both clients still have the map of the narrower grant.
    secured.admin.auth().grant("app", read_write(CRM, "")).await.unwrap();
    assert_eq!(keys_of(scanner.scan()).await, KEYS);
    assert_eq!(keys_of(scanner.scan().start("app/")).await, KEYS[1..]);
    assert_eq!(keys_of(scanner.scan().end("app0").reverse()).await, ["app/z", "app/a", "ab/a"]);
    let mut watch = watcher.watch_prefix("").await.unwrap();
    for key in KEYS {
        scanner.put(key, "z").await.unwrap();
        assert_eq!(next_key(&mut watch).await, key);
    }
}
