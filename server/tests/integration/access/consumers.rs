//! Who may create a consumer or take its events, and a worker that loses its grant.

use super::*;
use crate::cluster::calls::refusal;

#[tokio::test]
async fn sink_needs_the_cluster_and_a_worker_its_grant_at_every_call() {
    let directory = tempfile::tempdir().unwrap();
    let sink = format!("[sinks.hook]\nkind = \"files\"\npath = \"{}\"\n", directory.path().display());
    let secured = Secured::start(1, &sink).await;
    secured.create_consumer().await;
    let owner = Who::token(&secured.user("owner", vec![grant(Action::Admin, SHOP, "")]).await);
    let spec = proto::ConsumerSpec { name: "own".to_owned(), keyspace: SHOP.to_owned(), ..Default::default() };
    let with_sink = proto::ConsumerSpec { sink: "hook".to_owned(), ..spec.clone() };
    let denial = refusal(secured.call::<()>(&owner, "Consumers/Create", with_sink.clone()).await);
    assert!(denial.message.contains("lacks admin on the cluster"), "{denial:?}");
    secured.call::<()>(&owner, "Consumers/Create", spec).await.unwrap();
    let copy = proto::ConsumerSpec { name: "copy".to_owned(), ..with_sink };
    secured.call::<()>(&secured.root(), "Consumers/Create", copy).await.unwrap();
    let alter = proto::AlterConsumerRequest {
        name: "copy".to_owned(),
        dead_letter: "default".to_owned(),
        ..Default::default()
    };
    let denial = refusal(secured.call::<()>(&owner, "Consumers/Alter", alter.clone()).await);
    assert!(denial.message.contains("lacks admin on the cluster"), "{denial:?}");
    secured.call::<()>(&secured.root(), "Consumers/Alter", alter).await.unwrap();
    let replay = proto::ConsumerName { name: "copy".to_owned() };
    let denial = refusal(secured.call::<()>(&owner, "Consumers/Replay", replay.clone()).await);
    assert!(denial.message.contains("lacks admin on the cluster"), "{denial:?}");
    secured.call::<()>(&secured.root(), "Consumers/Replay", replay).await.unwrap();

    let grants = read_write(SHOP, "app/");
    let worker = Who::token(&secured.user("worker", grants.clone()).await);
    let fetch = |name: &str| proto::FetchBatchRequest { name: name.to_owned(), wait_ms: 50_000, ..Default::default() };
    assert_eq!(refusal(secured.call::<()>(&worker, "Consumers/Fetch", fetch("own")).await).reason, "DENIED");

    // The fetch may or may not be waiting when the grant goes. Either way it gets no event, and holds none back.
    let revoke_and_write = async {
        secured.admin.auth().revoke("worker", grants).await.unwrap();
        secured.admin.keyspace(SHOP).put(KEY, "later").await.unwrap();
    };
    let (fetched, ()) = tokio::join!(secured.call::<()>(&worker, "Consumers/Fetch", fetch(CONSUMER)), revoke_and_write);
    let denial = refusal(fetched);
    assert_eq!(denial.reason, "DENIED");
    let reply: proto::FetchBatchReply = secured.call(&owner, "Consumers/Fetch", fetch(CONSUMER)).await.unwrap();
    let batch = reply.batch.unwrap();
    assert_eq!(batch.events[0].principal, "root");
    let ack = proto::AckBatchRequest { name: CONSUMER.to_owned(), token: batch.token };
    let denial = refusal(secured.call::<()>(&worker, "Consumers/Ack", ack).await);
    assert!(denial.reason == "DENIED" && !denial.message.contains(SHOP), "{denial:?}");
}

#[tokio::test]
async fn only_a_user_who_reads_and_writes_the_prefix_takes_events() {
    let secured = Secured::start(1, "").await;
    secured.create_consumer().await;
    secured.admin.keyspace(SHOP).put(KEY, "paid").await.unwrap();
    let reader = Who::token(&secured.user("reader", vec![grant(Action::Read, SHOP, "")]).await);
    let writer = Who::token(&secured.user("writer", vec![grant(Action::Write, SHOP, "")]).await);
    let worker = Who::token(&secured.user("worker", read_write(SHOP, "app/")).await);
    let fetch = proto::FetchBatchRequest { name: CONSUMER.to_owned(), wait_ms: 50_000, ..Default::default() };
    for (who, lacking) in [(&reader, "lacks write"), (&writer, "lacks read")] {
        let denial = refusal(secured.call::<()>(who, "Consumers/Fetch", fetch.clone()).await);
        assert!(denial.message.contains(lacking), "{denial:?}");
    }

    let reply: proto::FetchBatchReply = secured.call(&worker, "Consumers/Fetch", fetch).await.unwrap();
    let ack = proto::AckBatchRequest { name: CONSUMER.to_owned(), token: reply.batch.unwrap().token };
    assert_eq!(refusal(secured.call::<()>(&reader, "Consumers/Ack", ack.clone()).await).reason, "DENIED");
    let reply: proto::AckBatchReply = secured.call(&worker, "Consumers/Ack", ack).await.unwrap();
    assert!(reply.accepted);
}
