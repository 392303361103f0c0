//! The gRPC API of consumers, without the client library's retries and routing.

use crate::cluster::{
    Cluster, Kvd, WAIT_TIMEOUT,
    calls::{self, refusal},
    program::kvctl,
    wait_until,
};
use kvorum_api::proto::{self, consumers_client::ConsumersClient};
use kvorum_client::{Client, Options};
use std::collections::{BTreeMap, BTreeSet};
use tonic::transport::Channel;

fn stub(node: &Kvd) -> ConsumersClient<Channel> {
    ConsumersClient::new(node.channel())
}

fn spec(name: &str, keyspace: &str) -> proto::ConsumerSpec {
    proto::ConsumerSpec { name: name.to_owned(), keyspace: keyspace.to_owned(), ..Default::default() }
}

fn named(name: &str) -> proto::ConsumerName {
    proto::ConsumerName { name: name.to_owned() }
}

fn fetching(name: &str) -> proto::FetchBatchRequest {
    proto::FetchBatchRequest { name: name.to_owned(), ..Default::default() }
}

fn acking(name: &str, token: &str) -> proto::AckBatchRequest {
    proto::AckBatchRequest { name: name.to_owned(), token: token.to_owned() }
}

fn extending(token: &str, lease_ms: u64) -> proto::ExtendBatchRequest {
    proto::ExtendBatchRequest { name: "mailer".to_owned(), token: token.to_owned(), lease_ms: Some(lease_ms) }
}

async fn create(node: &Kvd, spec: proto::ConsumerSpec) -> proto::ConsumerStatus {
    let mut request = tonic::Request::new(spec);
    request.set_timeout(WAIT_TIMEOUT);
    stub(node).create(request).await.unwrap().into_inner()
}

async fn next_batch(node: &Kvd, name: &str) -> proto::ConsumerBatch {
    wait_until("a batch", || async {
        let request = proto::FetchBatchRequest { wait_ms: 500, ..fetching(name) };
        stub(node).fetch(request).await.ok()?.into_inner().batch
    })
    .await
}

fn ids(batch: &proto::ConsumerBatch) -> Vec<&str> {
    batch.events.iter().map(|event| event.id.as_str()).collect()
}

#[tokio::test]
async fn any_node_serves_a_consumer_through_a_leader_kill() {
    let mut cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "one", "--changes", "new_and_old"]).await.ok();
    kvctl(&cluster, &["keyspace", "create", "many", "--changes", "new", "--shard-by", "hash:3", "--leaders=spread"])
        .await
        .ok();
    let options = Options { timeout: WAIT_TIMEOUT, ..Options::default() };
    let client = Client::connect(cluster.endpoints(), options).await.unwrap();
    batch_is_leased_until_it_is_acknowledged(&cluster, &client).await;
    bad_input_names_its_field_and_changes_nothing(&cluster.nodes[0]).await;
    every_change_arrives_in_order_after_a_kill(&mut cluster, &client).await;
}

async fn batch_is_leased_until_it_is_acknowledged(cluster: &Cluster, client: &Client) {
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let keyspace = client.keyspace("one");
    keyspace.put("in/a", "1").await.unwrap();
    let created = create(first, proto::ConsumerSpec { prefix: "in/".into(), ..spec("mailer", "one") }).await;
    assert_eq!((created.state.as_str(), created.lag_changes), ("active", 0));
    keyspace.put("out/a", "1").await.unwrap();
    keyspace.put("in/a", "2").await.unwrap();

    let batch = next_batch(second, "mailer").await;
    let [event] = &batch.events[..] else { panic!("{batch:?}") };
    assert_eq!((&event.key[..], event.kind.as_str()), (&b"in/a"[..], "modify"));
    assert_eq!(event.old.as_ref().unwrap().value, "1");
    assert_eq!(event.new.as_ref().unwrap().value, "2");
    assert_eq!(event.id, format!("{}-{}-{}", created.run, batch.shard, event.seq.unwrap()));
    assert_eq!(stub(third).fetch(fetching("mailer")).await.unwrap().into_inner().batch, None);

    let nack = proto::NackBatchRequest { name: "mailer".to_owned(), token: batch.token.clone(), from: None };
    assert!(stub(third).nack(nack).await.unwrap().into_inner().accepted);
    let again = next_batch(first, "mailer").await;
    assert_eq!(ids(&again), ids(&batch));
    for node in &cluster.nodes {
        assert!(!stub(node).extend(extending(&batch.token, 60_000)).await.unwrap().into_inner().accepted);
        assert!(stub(node).extend(extending(&again.token, 3_600_000)).await.unwrap().into_inner().accepted);
    }
    // The newest end holds, so the batch comes again long before that hour.
    assert!(stub(third).extend(extending(&again.token, 1)).await.unwrap().into_inner().accepted);
    let again = next_batch(first, "mailer").await;
    assert!(stub(second).ack(acking("mailer", &again.token)).await.unwrap().into_inner().accepted);
    assert_eq!(stub(first).fetch(fetching("mailer")).await.unwrap().into_inner().batch, None);

    let reset = proto::ResetConsumerRequest { name: "mailer".to_owned(), from: "initial".to_owned() };
    assert!(stub(third).reset(reset).await.unwrap().into_inner().run > created.run);
    assert!(!stub(third).ack(acking("mailer", &again.token)).await.unwrap().into_inner().accepted);
    let rows = next_batch(third, "mailer").await;
    assert!(matches!(&rows.events[..], [row] if row.seq.is_none() && row.key == "in/a"), "{rows:?}");

    create(third, spec("other", "one")).await;
    assert_eq!(refusal(stub(third).ack(acking("other", &rows.token)).await).metadata["field"], "token");
    stub(third).delete(named("other")).await.unwrap();
    assert_eq!(refusal(stub(first).describe(named("other")).await).reason, "NOT_FOUND");
}

async fn bad_input_names_its_field_and_changes_nothing(node: &Kvd) {
    let valid = || spec("new", "one");
    let specs = [
        ("name", spec("a/b", "one")),
        ("keyspace", spec("new", "default")),
        ("from", proto::ConsumerSpec { from: "later".to_owned(), ..valid() }),
        ("on_full", proto::ConsumerSpec { on_full: "wait".to_owned(), ..valid() }),
        ("sink", proto::ConsumerSpec { sink: "unknown".to_owned(), ..valid() }),
        ("dead_letter", proto::ConsumerSpec { dead_letter: "many".to_owned(), ..valid() }),
    ];
    for (field, spec) in specs {
        let refused = refusal(stub(node).create(spec).await);
        assert_eq!((refused.metadata["field"].as_str(), refused.effect()), (field, "none"));
    }
    assert_eq!(refusal(stub(node).create(spec("mailer", "many")).await).reason, "EXISTS");
    let fetches = [
        ("events_max", proto::FetchBatchRequest { events_max: Some(0), ..fetching("mailer") }),
        ("wait_ms", proto::FetchBatchRequest { wait_ms: u64::MAX, ..fetching("mailer") }),
        ("lease_ms", proto::FetchBatchRequest { lease_ms: Some(u64::MAX), ..fetching("mailer") }),
    ];
    for (field, request) in fetches {
        assert_eq!(refusal(stub(node).fetch(request).await).metadata["field"], field);
    }
    for lease_ms in [0, u64::MAX] {
        assert_eq!(refusal(stub(node).extend(extending("", lease_ms)).await).metadata["field"], "lease_ms");
    }
    assert_eq!(refusal(stub(node).ack(acking("mailer", "00ff")).await).metadata["field"], "token");
    assert_eq!(refusal(stub(node).fetch(fetching("nobody")).await).reason, "NOT_FOUND");
    let listed = stub(node).list(proto::ListConsumersRequest::default()).await.unwrap().into_inner();
    assert_eq!(listed.consumers.len(), 1, "{listed:?}");
}

async fn every_change_arrives_in_order_after_a_kill(cluster: &mut Cluster, client: &Client) {
    const KEYS: usize = 12;
    let created = create(&cluster.nodes[0], spec("orders", "many")).await;
    let victim = created.shards[0].leader.unwrap();
    let write = async |value: &'static str| {
        for key in 0..KEYS {
            client.keyspace("many").put(format!("k{key}"), value).await.unwrap();
        }
    };
    write("1").await;
    // Its lease must not outlast the leader that gave it, nor its own time on any other.
    let held = proto::FetchBatchRequest { wait_ms: 10_000, lease_ms: Some(200), ..fetching("orders") };
    assert!(stub(&cluster.nodes[0]).fetch(held).await.unwrap().into_inner().batch.is_some());
    cluster.node(victim).kill();
    write("2").await;

    let survivor = cluster.nodes.iter().find(|node| node.id != victim).unwrap();
    let mut seen = BTreeSet::new();
    let mut values: BTreeMap<_, Vec<_>> = BTreeMap::new();
    while seen.len() < 2 * KEYS {
        let batch = next_batch(survivor, "orders").await;
        stub(survivor).ack(acking("orders", &batch.token)).await.unwrap();
        for event in batch.events {
            if seen.insert(event.id) {
                values.entry(event.key).or_default().push(event.new.unwrap().value);
            }
        }
    }
    assert!(values.values().all(|values| *values == ["1", "2"]), "{values:?}");
    wait_until("no lag", || async {
        let status = stub(survivor).describe(named("orders")).await.ok()?.into_inner();
        (status.state == "active" && status.lag_changes == 0).then_some(())
    })
    .await;

    // A fetch that waits gets a later write.
    let waiting = proto::FetchBatchRequest { wait_ms: 50_000, ..fetching("orders") };
    let mut worker = stub(survivor);
    let mut writer = survivor.kv();
    let (fetched, written) = tokio::join!(worker.fetch(waiting), writer.put(calls::put_in("many", "late", "3")));
    written.unwrap();
    assert_eq!(fetched.unwrap().into_inner().batch.unwrap().events[0].key, "late");
}
