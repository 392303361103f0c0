//! Consumers when their keyspace is altered, dropped, split, restored or recovered.

use crate::{
    backup::destination,
    cluster::{Cluster, WAIT_TIMEOUT, program::kvctl_at, wait_until},
    splits::{STEADY, client_of, run, shards_of, split_at},
};
use kvorum_client::{
    Client, Options,
    consumer::{BacklogPolicy, ConsumerState, Event, Start},
};
use std::time::Duration;
use tokio::time::timeout;

/// Creates a keyspace that keeps values, and a consumer of the same name.
async fn create(cluster: &Cluster, name: &str, consumer_flags: &str) {
    run(cluster, &format!("keyspace create {name} --changes new --split manual")).await.ok();
    run(cluster, format!("consumer create {name} -k {name} {consumer_flags}").trim_end()).await.ok();
}

/// Each word of `pairs` is `key=value`.
async fn put(client: &Client, keyspace: &str, pairs: &str) {
    for pair in pairs.split(' ') {
        let (key, value) = pair.split_once('=').unwrap();
        client.keyspace(keyspace).put(key, value).await.unwrap();
    }
}

/// Fetches and acknowledges until it has `count` different events.
async fn take(client: &Client, name: &str, count: usize) -> Vec<Event> {
    let consumer = client.consumer(name);
    let mut events: Vec<Event> = Vec::new();
    while events.len() < count {
        let batch = timeout(WAIT_TIMEOUT, consumer.next_batch()).await.expect("a batch comes").unwrap();
        consumer.ack(&batch.token).await.unwrap();
        for event in batch.events {
            if events.iter().all(|seen| seen.id() != event.id()) {
                events.push(event);
            }
        }
    }
    events
}

/// The events as [`put`] takes them.
fn pairs(events: &[Event]) -> String {
    let mut pairs = Vec::new();
    for event in events {
        pairs.push(format!("{}={}", event.key.escape_ascii(), event.new.as_ref().unwrap().value.escape_ascii()));
    }
    pairs.join(" ")
}

#[tokio::test]
async fn consumers_meet_alters_drops_splits_and_restores() {
    let cluster = Cluster::start_with(1, |_| STEADY.to_owned()).await;
    let client = client_of(&cluster);
    tokio::join!(
        Box::pin(keyspace_keeps_its_values_while_it_has_a_consumer(&cluster, &client)),
        Box::pin(backlog_outlives_a_drop_but_not_a_purge(&cluster, &client)),
        Box::pin(retired_parents_deliver_before_their_children(&cluster, &client)),
        Box::pin(restored_consumer_is_paused_and_starts_with_a_scan(&cluster, &client)),
    );
}

async fn keyspace_keeps_its_values_while_it_has_a_consumer(cluster: &Cluster, client: &Client) {
    run(cluster, "keyspace create altered").await.ok();
    run(cluster, "consumer create altered -k altered").await.refused(&["--changes new"]);
    run(cluster, "keyspace alter altered --changes new").await.ok();
    run(cluster, "consumer create altered -k altered").await.ok();
    run(cluster, "keyspace alter altered --changes keys").await.refused(&["kvctl consumer drop"]);
    put(client, "altered", "a=1").await;
    assert_eq!(pairs(&take(client, "altered", 1).await), "a=1");
    run(cluster, "consumer drop altered --yes").await.ok();
    run(cluster, "keyspace alter altered --changes keys").await.ok();
}

async fn backlog_outlives_a_drop_but_not_a_purge(cluster: &Cluster, client: &Client) {
    let admin = client.admin();
    create(cluster, "dropped", "").await;
    put(client, "dropped", "a=1 a=2").await;
    run(cluster, "keyspace drop dropped --yes").await.ok();
    assert_eq!(admin.describe_consumer("dropped").await.unwrap().state(), ConsumerState::KeyspaceDropped);
    let refusal = client.consumer("dropped").fetch(Duration::ZERO).await.unwrap_err();
    assert!(refusal.to_string().contains("undrop the keyspace"), "{refusal}");

    // The consumer follows its keyspace, not the name.
    run(cluster, "keyspace create dropped --changes new").await.ok();
    put(client, "dropped", "other=1").await;
    run(cluster, "keyspace undrop dropped --as undropped").await.ok();
    put(client, "undropped", "a=3").await;
    let events = take(client, "dropped", 3).await;
    assert_eq!(pairs(&events), "a=1 a=2 a=3");
    assert!(events.iter().all(|event| &*event.keyspace == "undropped"), "{events:?}");

    run(cluster, "keyspace drop undropped --now --yes").await.ok();
    let refusal = admin.describe_consumer("dropped").await.unwrap_err();
    assert!(refusal.to_string().contains("no consumer"), "{refusal}");
}

async fn retired_parents_deliver_before_their_children(cluster: &Cluster, client: &Client) {
    create(cluster, "parted", "--paused").await;
    let first = shards_of(cluster, "parted").await[0].id;
    put(client, "parted", "z=1").await;
    let [_, second] = split_at(cluster, "parted", "m").await;
    put(client, "parted", "z=2").await;
    let [_, third] = split_at(cluster, "parted", "t").await;
    put(client, "parted", "z=3").await;
    let admin = client.admin();
    wait_until("the lag of both parents and a child", || async {
        (admin.describe_consumer("parted").await.ok()?.lag_changes() == 3).then_some(())
    })
    .await;

    admin.resume_consumer("parted").await.unwrap();
    let events = take(client, "parted", 3).await;
    assert_eq!(pairs(&events), "z=1 z=2 z=3");
    assert_eq!(events.iter().map(|event| event.shard.0).collect::<Vec<_>>(), [first, second, third]);
    wait_until("only the serving shards to have the consumer", || async {
        let status = admin.describe_consumer("parted").await.ok()?;
        (status.shards.len() == 3 && status.state() == ConsumerState::Active).then_some(())
    })
    .await;
}

async fn restored_consumer_is_paused_and_starts_with_a_scan(cluster: &Cluster, client: &Client) {
    let admin = client.admin();
    let place = destination(cluster);
    create(cluster, "saved", "--prefix in/ --on-full refuse").await;
    put(client, "saved", "in/a=1 out/b=1").await;
    run(cluster, &format!("backup create {place} -k saved")).await.ok();
    put(client, "saved", "in/a=2").await;
    let old_run = take(client, "saved", 2).await[0].run;

    let copied = run(cluster, &format!("backup restore {place} -k saved --as copy")).await.ok();
    assert!(copied.err.contains("the consumer saved is not restored"), "{copied:?}");
    assert!(admin.consumers(Some("copy")).await.unwrap().is_empty());

    // The consumer of the dropped keyspace still has the name.
    run(cluster, "keyspace drop saved --yes").await.ok();
    let blocked = run(cluster, &format!("backup restore {place} -k saved")).await;
    assert!(blocked.code == 1 && blocked.out.starts_with("restored saved"), "{blocked:?}");
    let flags = "--paused --from initial --on-full='refuse' --prefix='in/'";
    for part in ["error: the data is restored", "kvctl consumer drop saved", flags] {
        assert!(blocked.err.contains(part), "{blocked:?}");
    }

    run(cluster, "consumer drop saved --yes").await.ok();
    run(cluster, "keyspace drop saved --now --yes").await.ok();
    let restored = run(cluster, &format!("backup restore {place} -k saved")).await.ok();
    assert!(restored.err.contains("kvctl consumer resume saved"), "{restored:?}");
    let status = admin.describe_consumer("saved").await.unwrap();
    assert!(status.is_paused && status.run > old_run, "{status:?}");
    assert_eq!((status.spec.start, status.spec.on_full), (Start::Initial, Some(BacklogPolicy::Refuse)));
    admin.resume_consumer("saved").await.unwrap();
    let events = take(client, "saved", 1).await;
    assert_eq!(pairs(&events), "in/a=1");
    assert!(events[0].is_initial());
    put(client, "saved", "out/b=3 in/a=3").await;
    assert_eq!(pairs(&take(client, "saved", 1).await), "in/a=3");
}

#[tokio::test]
async fn unsafe_recovery_starts_a_higher_run_with_a_scan() {
    let mut cluster = Cluster::start_with(3, |_| format!("{STEADY}recover_after = \"2s\"\n")).await;
    cluster.leader().await;
    create(&cluster, "orders", "").await;
    let client = client_of(&cluster);
    put(&client, "orders", "a=1 a=2 b=1").await;
    let old_run = take(&client, "orders", 3).await[0].run;
    let survivor = vec![cluster.nodes[0].address()];
    wait_until("the survivor to have the last write", || async {
        (kvctl_at(&survivor, &["-k", "orders", "get", "b", "--level", "local"]).await.code == 0).then_some(())
    })
    .await;

    cluster.node(2).kill();
    cluster.node(3).kill();
    wait_until("a plan without blockers", || async {
        let plan = kvctl_at(&survivor, &["recover", "plan", "--lost", "2,3", "-o", "json"]).await.ok().json();
        (plan["in_the_way"] == serde_json::json!([])).then_some(())
    })
    .await;
    kvctl_at(&survivor, &["recover", "execute", "--lost", "2,3", "--i-accept-data-loss"]).await.ok();

    let client = Client::new(survivor, Options { timeout: WAIT_TIMEOUT, ..Options::default() }).unwrap();
    let events = take(&client, "orders", 2).await;
    assert_eq!(pairs(&events), "a=2 b=1");
    assert!(events.iter().all(|event| event.is_initial() && event.run > old_run), "{events:?}");
    assert!(client.admin().describe_consumer("orders").await.unwrap().is_recovered);
    put(&client, "orders", "a=3").await;
    assert_eq!(pairs(&take(&client, "orders", 1).await), "a=3");
}
