//! Every kind of receiver is down for a minute, while orders are written and their shard's leader is killed.

use super::{
    Contents, connect, contents,
    postgres::{Postgres, SINK_COLUMNS},
    receivers::{KafkaMock, Minio, RabbitMq, Webhook},
    run, wait_for_state, wait_until_delivered,
};
use crate::cluster::{Cluster, wait_until};
use kvorum_client::{Client, consumer::ConsumerState};
use serde_json::Value;
use std::{collections::BTreeSet, ops::Range, time::Duration};
use tokio::time::{Instant, sleep_until};

const OUTAGE: Duration = Duration::from_secs(60);
const SINKS: [&str; 5] = ["webhook", "kafka", "orders", "rabbitmq", "s3"];

/// The key and value of every acknowledged write, in order; no value for a delete.
type Writes = Vec<(String, Option<String>)>;

/// Each order is placed and paid, and every tenth is then deleted.
async fn write_orders(client: &Client, numbers: Range<u32>) -> Writes {
    let orders = client.keyspace("orders");
    let mut writes = Writes::new();
    for number in numbers {
        let key = format!("order/{number}");
        for state in ["placed", "paid"] {
            let value = format!("{{\"state\": \"{state}\"}}");
            orders.put(&key, &value).await.unwrap();
            writes.push((key.clone(), Some(value)));
        }
        if number % 10 == 0 {
            orders.delete(&key).await.unwrap();
            writes.push((key, None));
        }
    }
    writes
}

/// Without repeats, the receiver has exactly the writes, and those of each key in their order.
fn assert_received(receiver: &str, events: &[Value], writes: &Writes) {
    let mut ids = BTreeSet::new();
    let mut received = Writes::new();
    for event in events {
        if ids.insert(event["id"].as_str().unwrap()) {
            received.push((event["key"].as_str().unwrap().to_owned(), event["value"].as_str().map(str::to_owned)));
        }
    }
    println!("{receiver}: {} events, {} of them repeats", events.len(), events.len() - received.len());
    let mut expected = writes.clone();
    // These sorts are stable.
    expected.sort_by(|left, right| left.0.cmp(&right.0));
    received.sort_by(|left, right| left.0.cmp(&right.0));
    assert_eq!(received.len(), expected.len(), "{receiver}");
    for (received, expected) in received.iter().zip(&expected) {
        assert_eq!(received, expected, "{receiver}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL, RabbitMQ, MinIO and kcat: ./dev sinks"]
async fn orders_written_during_a_leader_kill_reach_every_receiver_after_a_minute_down() {
    let mut webhook = Webhook::new();
    let kafka = KafkaMock::start().await;
    let mut postgres = Postgres::create().await;
    let mut rabbitmq = RabbitMq::create().await;
    let mut minio = Minio::create().await;
    postgres
        .session()
        .await
        .run(&format!("CREATE TABLE orders (key text PRIMARY KEY, value jsonb, {SINK_COLUMNS})"))
        .await;
    let sections =
        [webhook.section(), kafka.section(), postgres.section("orders"), rabbitmq.section(), minio.section()];
    let mut cluster = Cluster::start_with(3, |_| sections.concat()).await;
    let client = connect(&cluster).await;
    run(&cluster, "keyspace create orders --changes new --shard-by hash:4 --leaders spread").await;
    for sink in SINKS {
        let start = if sink == "orders" { "initial" } else { "now" };
        run(&cluster, &format!("consumer create to-{sink} -k orders --from {start} --sink {sink}")).await;
    }

    // The outage breaks connections that are in use.
    let mut writes = write_orders(&client, 0..20).await;
    for sink in &SINKS[1..] {
        wait_until_delivered(&client, &format!("to-{sink}")).await;
    }
    kafka.pause();
    postgres.crash();
    rabbitmq.stop();
    minio.stop();
    let outage_end = Instant::now() + OUTAGE;

    writes.extend(write_orders(&client, 20..200).await);
    let leader = client.admin().describe_consumer("to-orders").await.unwrap().shards[0].leader.unwrap().0;
    let kill = async {
        let orders = client.keyspace("orders");
        wait_until("order 251", || async { orders.get("order/251").await.ok()?.entry }).await;
        cluster.node(leader).kill();
    };
    let (during_the_kill, ()) = tokio::join!(write_orders(&client, 200..500), kill);
    writes.extend(during_the_kill);
    for sink in SINKS {
        wait_for_state(&client, &format!("to-{sink}"), ConsumerState::Retrying, "").await;
    }

    sleep_until(outage_end).await;
    webhook.start().await;
    kafka.resume();
    postgres.start().await;
    rabbitmq.start().await;
    minio.start().await;
    for sink in SINKS {
        wait_until_delivered(&client, &format!("to-{sink}")).await;
    }
    assert_received("webhook", &webhook.events(), &writes);
    assert_received("Kafka", &kafka.events(), &writes);
    assert_received("RabbitMQ", &rabbitmq.take_events().await, &writes);
    assert_received("S3", &minio.events(), &writes);
    let table: Contents = postgres.session().await.contents("orders").await;
    assert_eq!(table.len(), 450);
    assert_eq!(table, contents(&client, "orders").await);
}
