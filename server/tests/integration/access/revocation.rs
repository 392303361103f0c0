//! What a revocation ends, what a node does without the metadata, and what records name.

use super::{every_call::exchange, *};
use crate::cluster::{
    calls::{get_at, get_from, header_of, put_in, refusal},
    wait_until,
};
use kvorum_api::frame;
use prost::Message as _;

/// The reason with which a stream ends.
async fn end_of(mut stream: Streaming<Bytes>) -> String {
    let end = async {
        while stream.message().await?.is_some() {}
        Ok(())
    };
    refusal(tokio::time::timeout(Duration::from_secs(30), end).await.expect("the stream is still open")).reason
}

fn watch(key: &'static str) -> Bytes {
    proto::WatchRequest { keyspace: SHOP.into(), key: key.into(), prefix: true, ..Default::default() }
        .encode_to_vec()
        .into()
}

#[tokio::test]
async fn revocation_and_expiry_end_open_streams() {
    let secured = Secured::start(1, "").await;
    let auth = secured.admin.auth();
    let who = Who::token(&secured.user("app", [read_write(SHOP, "app/"), read_write(SHOP, "kept/")].concat()).await);
    let subscribe = proto::ShardSubscribe { keyspace: SHOP.into(), shard: 2, key: KEY.into(), ..Default::default() };
    let follow = proto::FollowRequest { id: 1, kind: Some(proto::follow_request::Kind::Subscribe(subscribe)) };
    let open = async |who: &Who, method: &str, message: Bytes| {
        let mut stream = secured.open(0, who, &format!("/kv.v1.{method}"), message).await.unwrap();
        stream.message().await.unwrap().unwrap();
        stream
    };
    let lost = open(&who, "Watch/Watch", watch("app/")).await;
    let mut kept = open(&who, "Watch/Watch", watch("kept/")).await;
    let follow = open(&who, "ShardWatch/Follow", follow.encode_to_vec().into()).await;
    let frames =
        open(&who, "KvStream/Exchange", exchange(frame::Body::Get { key: KEY.into(), level: None }).into()).await;

    auth.revoke("app", read_write(SHOP, "app/")).await.unwrap();
    assert_eq!([end_of(lost).await, end_of(follow).await], ["DENIED", "ACCESS_CHANGED"]);
    secured.admin.keyspace(SHOP).put("kept/1", MARKER).await.unwrap();
    while !contains(&kept.message().await.unwrap().unwrap(), MARKER) {}

    let brief = auth.create_token(Some("app"), Duration::from_secs(3), Vec::new()).await.unwrap().secret;
    if let Ok(expiring) = secured.open(0, &Who::token(&brief), "/kv.v1.Watch/Watch", watch("kept/")).await {
        assert_eq!(end_of(expiring).await, "UNAUTHENTICATED");
    }
    auth.remove_user("app").await.unwrap();
    assert_eq!([end_of(kept).await, end_of(frames).await], ["UNAUTHENTICATED", "ACCESS_CHANGED"]);
}

#[tokio::test]
async fn node_without_the_metadata_stops_trusting_its_rules_except_the_cluster_key() {
    let mut secured = Secured::start(3, "[auth]\nstale_max = \"3s\"").await;
    let who = Who::token(&secured.user("app", read_write(SHOP, "app/")).await);
    let local = proto::GetRequest { header: header_of(SHOP), ..get_at(KEY, proto::read_level::Kind::Local) };
    let reason = async |secured: &Secured, who: &Who| match secured.call::<()>(who, "Kv/Get", local.clone()).await {
        Ok(()) => "OK".to_owned(),
        Err(status) => status.message().to_owned(),
    };
    secured.cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    wait_until("a refusal", async || reason(&secured, &who).await.contains("auth.stale_max").then_some(())).await;

    let config = secured.cluster.nodes[0].directory.join("node.toml");
    let printed = crate::cluster::kvd().arg("--config").arg(config).arg("--admin-token").output().unwrap();
    let operator = Who::token(String::from_utf8(printed.stdout).unwrap().trim());
    secured.call::<()>(&operator, "Admin/NodeStatus", ()).await.unwrap();

    secured.cluster.nodes[0].kill();
    secured.cluster.nodes[0].start();
    wait_until("a refusal after a restart", async || {
        let reason = reason(&secured, &who).await;
        assert_ne!(reason, "OK");
        reason.contains("auth.stale_max").then_some(())
    })
    .await;
    secured.cluster.nodes[1].start();
    wait_until("service", async || (reason(&secured, &who).await == "OK").then_some(())).await;
    let reply = secured.admin.auth().remove_user("app").await.unwrap();
    assert!(reply.unconfirmed_nodes.contains(&3), "{reply:?}");
}

#[tokio::test]
async fn change_records_and_the_audit_log_name_the_user() {
    let mut secured = Secured::start(3, "[audit]\ndata_access = true").await;
    let token = secured.user("app", read_write(SHOP, "app/")).await;
    let who = Who::token(&token);
    let mut changes = secured.open(0, &who, "/kv.v1.Watch/Watch", watch("app/")).await.unwrap();
    changes.message().await.unwrap();
    for node in 0..3 {
        secured.call_on::<()>(node, &who, "Kv/Put", put_in(SHOP, "app/new", "value-in-no-log")).await.unwrap();
    }
    secured.client(&token).keyspace(SHOP).put("app/new", "x").await.unwrap();
    let mut authors = Vec::new();
    while authors.len() < 4 {
        let reply = proto::WatchReply::decode(changes.message().await.unwrap().unwrap()).unwrap();
        authors.extend(reply.events.into_iter().map(|event| event.principal));
    }
    assert_eq!(authors, ["app"; 4]);

    secured.call::<()>(&who, "Kv/Get", get_from(SHOP, "theirs")).await.unwrap_err();
    let user = proto::change_auth_request::User { name: "ann".into(), roles: vec![], password: "in-no-log".into() };
    let change = Some(proto::change_auth_request::Change::AddUser(user));
    secured.call::<()>(&secured.root(), "Auth/Change", proto::ChangeAuthRequest { change }).await.unwrap();
    secured.cluster.nodes[0].kill();
    let log = std::fs::read_to_string(secured.cluster.nodes[0].data().join("audit.jsonl")).unwrap();
    assert!(!log.contains("in-no-log") && !log.contains(&token) && !log.contains("argon2"));
    let lines: Vec<serde_json::Value> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    for (event, user, call, detail) in [
        ("admin", "root", "Keyspaces/Create", SHOP),
        ("admin", "root", "Auth/Change", "ann"),
        ("sign_in", "app", "Watch/Watch", ""),
        ("data", "app", "Kv/Put", "app/new"),
        ("denial", "app", "Kv/Get", "theirs"),
    ] {
        let matches = |line: &serde_json::Value| {
            line["event"] == event
                && line["user"] == user
                && line["call"] == call
                && line["detail"].to_string().contains(detail)
        };
        assert!(lines.iter().any(matches), "no {event} of {user} in\n{log}");
    }
}
