//! A keyspace's settings in one call, against real nodes.

use crate::{
    cluster::{
        Cluster,
        calls::{get_from, put_in, refusal},
        program::{kvctl, kvctl_json},
        wait_until,
    },
    compatibility::read_with,
};
use kvorum_api::proto::{self, keyspaces_client::KeyspacesClient};
use std::time::Duration;
use tonic::{Request, Status};

fn settings(name: &str, max_bytes: u64) -> proto::ChangeKeyspaceRequest {
    proto::ChangeKeyspaceRequest {
        name: name.to_owned(),
        spec: Some(proto::KeyspaceSpec { shard_by: "hash:2".to_owned(), ..Default::default() }),
        options: Some(proto::KeyspaceOptions { row_cache: Some("off".to_owned()), ..Default::default() }),
        placement: Some(proto::Placement { split: Some("manual".to_owned()), ..Default::default() }),
        history: Some(proto::HistoryOptions { keep_ms: Some(60_000), bytes_max: None }),
        bound: Some(proto::BoundOptions {
            max_bytes: Some(max_bytes),
            default_ttl_ms: Some(3_600_000),
            eviction: None,
        }),
        protect: Some(true),
    }
}

/// With the administrator's token, if the cluster has one.
fn request<T>(cluster: &Cluster, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(50));
    if let Ok(token) = std::fs::read_to_string(cluster.root().join("admin.token")) {
        request.metadata_mut().insert("authorization", format!("Bearer {}", token.trim()).parse().unwrap());
    }
    request
}

async fn describe(cluster: &Cluster, name: &str) -> Result<proto::KeyspaceDescription, Status> {
    let list = request(cluster, proto::ListKeyspacesRequest { names: vec![name.to_owned()] });
    Ok(KeyspacesClient::new(cluster.nodes[0].channel()).list(list).await?.into_inner().keyspaces.remove(0))
}

async fn assert_all_settings_or_none(cluster: &Cluster) {
    // Through every node, so that the command also travels to the metadata leader.
    for node in &cluster.nodes {
        let name = format!("all{}", node.id);
        let mut keyspaces = KeyspacesClient::new(node.channel());
        let too_small = refusal(keyspaces.create(request(cluster, settings(&name, 1))).await);
        assert_eq!((too_small.reason.as_str(), too_small.effect()), ("INVALID", "none"));
        let confirmed = || async {
            Some(refusal(describe(cluster, &name).await).reason).filter(|reason| reason != "METADATA_UNAVAILABLE")
        };
        assert_eq!(wait_until("a confirmed map", confirmed).await, "NOT_FOUND");

        let created = keyspaces.create(request(cluster, settings(&name, 1 << 20))).await.unwrap().into_inner();
        assert_eq!((created.history.unwrap().keep_ms, created.bound.unwrap().max_bytes), (60_000, 1 << 20));
        assert_eq!((created.protected, created.shards.len()), (Some(true), 2));
        let repeated = refusal(keyspaces.create(request(cluster, settings(&name, 1))).await);
        assert_eq!(repeated.code, tonic::Code::AlreadyExists);
        node.kv().put(request(cluster, put_in(&name, "k", "v"))).await.unwrap();
        let entry = node.kv().get(request(cluster, get_from(&name, "k"))).await.unwrap().into_inner().entry;
        assert!(entry.unwrap().expires_ms.is_some(), "the first write has the default time to live");

        let history = Some(proto::HistoryOptions { keep_ms: Some(u64::MAX), bytes_max: None });
        let alter = proto::ChangeKeyspaceRequest { name, history, protect: Some(false), ..Default::default() };
        assert_eq!(refusal(keyspaces.alter(request(cluster, alter.clone())).await).reason, "INVALID");
        let list = request(cluster, proto::ListKeyspacesRequest { names: vec![alter.name.clone()] });
        assert_eq!(keyspaces.list(list).await.unwrap().into_inner().keyspaces[0].protected, Some(true));
        let unprotect = proto::ChangeKeyspaceRequest { history: None, ..alter };
        assert_eq!(keyspaces.alter(request(cluster, unprotect)).await.unwrap().into_inner().protected, Some(false));
    }
}

const FLAGS: [&str; 7] = ["--protect", "--history", "1h", "--max-bytes", "1MiB", "--split", "manual"];

#[tokio::test]
async fn keyspace_gets_all_its_settings_or_none() {
    let mut cluster = Cluster::start(3).await;
    assert_all_settings_or_none(&cluster).await;

    kvctl(&cluster, &[&["keyspace", "create", "cli"][..], &FLAGS].concat()).await.ok();
    let settings = async |cluster: &Cluster| {
        let described = kvctl_json(cluster, &["keyspace", "describe", "cli"]).await;
        (
            described["protected"].clone(),
            described["history"]["keep_ms"].clone(),
            described["bound"]["max_bytes"].clone(),
        )
    };
    let expected = (true.into(), 3_600_000.into(), (1 << 20).into());
    assert_eq!(settings(&cluster).await, expected);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.start());
    read_with(&cluster, &["-k", "cli", "put", "k", "v"]).await;
    assert_eq!(settings(&cluster).await, expected);
}
