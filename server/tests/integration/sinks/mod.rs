//! The webhook and file sinks against real nodes, with receivers that are down, misbehave or reject.

pub mod conformance;
mod http_conformance;
mod kafka;
mod receiver;
mod replay;
mod sasl;

use crate::{
    backup::destination,
    cluster::{Cluster, FAST_ELECTIONS, Kvd, WAIT_TIMEOUT, program::kvctl, small_config, wait_until},
    splits::run,
};
use kvorum_api::consumer::{ConsumerSpec, ConsumerState, Start};
use kvorum_client::{Client, Options};
use receiver::{Behaviour, POISON, Receiver, SECRET};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    time::Duration,
};
use tokio::time::sleep;

/// Part of the webhook's address, which is a secret too.
const URL_TOKEN: &str = "token-in-the-url";

const IMPATIENT: &str = "timeout = \"500ms\"\nbackoff_max = \"50ms\"\nbatch_interval = \"0s\"\n";

fn webhook(receiver: &Receiver) -> String {
    let url = format!("http://{}/{URL_TOKEN}", receiver.address);
    format!("[sinks.hook]\nkind = \"webhook\"\nurl = \"{url}\"\nsecret = \"{SECRET}\"\n{IMPATIENT}")
}

/// A cluster with the keyspace `orders`.
struct Shop {
    cluster: Cluster,
    client: Client,
}

impl Shop {
    async fn start(nodes: u64, shards: u32, sinks: &str) -> Shop {
        let cluster = Cluster::start_with(nodes, |_| format!("{FAST_ELECTIONS}\n{sinks}")).await;
        let client = Client::new(cluster.endpoints(), Options { timeout: WAIT_TIMEOUT, ..Options::default() }).unwrap();
        let shard_by = format!("hash:{shards}");
        kvctl(
            &cluster,
            &["keyspace", "create", "orders", "--changes", "new", "--shard-by", &shard_by, "--leaders=spread"],
        )
        .await
        .ok();
        Shop { cluster, client }
    }

    async fn create(&self, name: &str, sink: &str, change: impl FnOnce(&mut ConsumerSpec)) {
        let mut spec = ConsumerSpec::new(name, "orders");
        spec.sink = Some(sink.to_owned());
        change(&mut spec);
        self.client.admin().create_consumer(spec).await.unwrap();
    }

    async fn put(&self, key: &str, value: &str) {
        self.client.keyspace("orders").put(key.to_owned(), value.to_owned()).await.unwrap();
    }

    /// Waits for this state with a message that has `part`, and returns the message.
    async fn until_state(&self, name: &str, state: ConsumerState, part: &str) -> String {
        wait_until(&format!("{name} to be {state} with {part:?}"), || async {
            let status = self.client.admin().describe_consumer(name).await.ok()?;
            let message = status.message();
            assert!(!message.contains(SECRET) && !message.contains(URL_TOKEN), "{message}");
            assert!(!message.contains(char::is_control), "{message:?}");
            (status.state() == state && message.contains(part)).then(|| message.to_owned())
        })
        .await
    }

    /// Returns once the worker has stopped retrying, and so has given up its batch.
    async fn pause(&self, name: &str, receiver: &Receiver) {
        self.client.admin().pause_consumer(name).await.unwrap();
        wait_until("the receiver to get no more requests", || async {
            let count = receiver.requests().len();
            sleep(Duration::from_millis(500)).await;
            (receiver.requests().len() == count).then_some(())
        })
        .await;
    }

    async fn crash_and_restart(&mut self) {
        let node = self.cluster.node(1);
        node.kill();
        node.start();
        node.ready().await;
    }

    async fn dead_letters(&self, name: &str) -> u64 {
        wait_until(&format!("the dead letters of {name} to be counted"), || async {
            let status = self.client.admin().describe_consumer(name).await.ok()?;
            (!status.are_dead_letters_unknown).then_some(status.dead_letters)
        })
        .await
    }

    async fn until_drained(&self, name: &str) {
        wait_until(&format!("{name} to drain"), || async {
            let status = self.client.admin().describe_consumer(name).await.ok()?;
            (status.state() == ConsumerState::Active && status.lag_changes() == 0).then_some(())
        })
        .await;
    }
}

/// The keys of the events, without repeated deliveries.
fn keys(events: &[Value]) -> Vec<&str> {
    let mut seen = BTreeSet::new();
    let first_deliveries = events.iter().filter(|event| seen.insert(event["id"].to_string()));
    first_deliveries.map(|event| event["key"].as_str().unwrap()).collect()
}

/// The events of all finished files below a directory, in the order of their names.
fn events_in(directory: &Path) -> Vec<Value> {
    let paths: BTreeSet<_> = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    let mut events = Vec::new();
    for path in paths {
        if path.is_dir() {
            events.extend(events_in(&path));
        } else if path.extension().is_some_and(|extension| extension == "jsonl") {
            for line in fs::read_to_string(path).unwrap().lines() {
                events.push(serde_json::from_str(line).unwrap());
            }
        }
    }
    events
}

#[tokio::test]
async fn webhook_that_misbehaves_or_rejects_shows_why_and_misses_nothing() {
    let mut receiver = Receiver::new();
    let mut shop = Shop::start(1, 1, &webhook(&receiver)).await;
    outlast_a_misbehaving_receiver(&shop, &mut receiver).await;
    isolate_rejected_events(&shop, &receiver).await;
    stopped_sink_goes_on_with_a_dead_letter_keyspace(&shop, &receiver).await;

    let without_sink = shop.cluster.configuration(FAST_ELECTIONS);
    let node = shop.cluster.node(1);
    assert_eq!(node.log_count(SECRET) + node.log_count(URL_TOKEN), 0);
    node.kill();
    node.configure(&without_sink);
    node.start();
    node.ready().await;
    shop.until_state("mail", ConsumerState::Stopped, "has no [sinks.hook]").await;
}

#[tokio::test]
async fn webhook_that_breaks_off_large_requests_gets_at_most_twice_the_events() {
    let mut receiver = Receiver::new();
    receiver.behave(Behaviour::CloseAbove(3));
    receiver.start();
    let shop = Shop::start(1, 1, &webhook(&receiver).replace("500ms", "30s")).await;
    for number in 0..40 {
        shop.put(&format!("order/{number}"), "fine").await;
    }
    shop.create("mail", "hook", |spec| spec.start = Start::Begin).await;
    shop.until_drained("mail").await;
    let events = receiver.events("mail");
    assert_eq!(keys(&events).len(), 40);
    assert!(events.len() <= 80, "{} events", events.len());
}

#[tokio::test]
async fn interrupted_batch_goes_on_after_the_changes_and_rows_that_were_delivered() {
    let mut receiver = Receiver::new();
    let mut shop = Shop::start(1, 1, &webhook(&receiver).replace("500ms", "30s")).await;
    for number in 0..20 {
        shop.put(&format!("order/{number}"), "old").await;
    }
    shop.create("mail", "hook", |spec| spec.start = Start::Initial).await;
    for number in 20..30 {
        shop.put(&format!("order/{number}"), "new").await;
    }
    // Now one batch has the 10 changes, and then 30 rows.
    shop.crash_and_restart().await;

    receiver.behave(Behaviour::Quota(0));
    receiver.start();
    for round in 1..=5 {
        receiver.behave(Behaviour::Quota(7));
        shop.client.admin().resume_consumer("mail").await.unwrap();
        wait_until("the quota to be used", || async { (receiver.events("mail").len() == 7 * round).then_some(()) })
            .await;
        shop.pause("mail", &receiver).await;
        assert_eq!(keys(&receiver.events("mail")).len(), 7 * round, "events were repeated");
    }

    shop.crash_and_restart().await;
    receiver.behave(Behaviour::AcceptAll);
    shop.client.admin().resume_consumer("mail").await.unwrap();
    shop.until_drained("mail").await;
    let events = receiver.events("mail");
    assert_eq!(keys(&events).len(), 40);
    // The position of the last rounds may not have been logged before the kill.
    assert!(events.len() <= 40 + 14, "{} events", events.len());
}

#[tokio::test]
async fn retry_after_holds_back_every_worker_of_the_sink() {
    let mut receiver = Receiver::new();
    receiver.behave(Behaviour::ThrottleOnce(600));
    receiver.start();
    let shop = Shop::start(1, 1, &webhook(&receiver).replace("500ms", "30s")).await;
    shop.create("first", "hook", |_| {}).await;
    shop.put("a", "1").await;
    shop.until_state("first", ConsumerState::Retrying, "Retry-After").await;
    shop.create("second", "hook", |spec| spec.start = Start::Begin).await;
    shop.until_state("second", ConsumerState::Retrying, "asked for a pause").await;
    assert_eq!(receiver.requests().len(), 1);
}

#[tokio::test]
async fn webhook_follows_an_undrop_and_gets_a_higher_run_after_a_restore() {
    let mut receiver = Receiver::new();
    receiver.start();
    let shop = Shop::start(1, 1, &webhook(&receiver)).await;
    let cluster = &shop.cluster;
    let file = cluster.root().join("cluster.yaml");
    let apply = format!("apply -f {}", file.display());
    let text = "keyspaces: {extra: {}}\nconsumers:\n  mail: {keyspace: orders, sink: hook}\n";
    fs::write(&file, text.replace("hook", "hock")).unwrap();
    run(cluster, &apply).await.refused(&["line 3", "unknown sink hock"]);
    fs::write(&file, text).unwrap();
    let applied = run(cluster, &apply).await.ok();
    assert!(applied.out.contains("2 changes applied"), "{applied:?}");

    let place = destination(cluster);
    shop.put("a", "saved").await;
    run(cluster, &format!("backup create {place} -k orders")).await.ok();
    run(cluster, "keyspace drop orders --yes").await.ok();
    run(cluster, "keyspace undrop orders --as kept").await.ok();
    shop.client.keyspace("kept").put("a", "later").await.unwrap();
    let event_with = async |member: &str, value: Value| {
        let find = || async { receiver.events("mail").into_iter().find(|event| event[member] == value) };
        wait_until(&format!("an event with {member} {value}"), find).await
    };
    let later = event_with("value", Value::from("later")).await;
    assert_eq!(later["keyspace"], "kept");

    run(cluster, "keyspace drop kept --now --yes").await.ok();
    run(cluster, &format!("backup restore {place} -k orders")).await.ok();
    shop.until_state("mail", ConsumerState::Paused, "").await;
    run(cluster, "consumer resume mail").await.ok();
    let scanned = event_with("initial", Value::from(true)).await;
    assert!(scanned["keyspace"] == "orders" && scanned["value"] == "saved", "{scanned}");
    assert!(scanned["run"].as_u64().unwrap() > later["run"].as_u64().unwrap(), "{scanned} after {later}");
}

async fn outlast_a_misbehaving_receiver(shop: &Shop, receiver: &mut Receiver) {
    shop.create("mail", "hook", |spec| spec.prefix = "mail/".into()).await;
    shop.put("mail/1", "\"'); DROP TABLE orders;\n").await;
    shop.until_state("mail", ConsumerState::Retrying, "cannot be reached").await;
    receiver.behave(Behaviour::Redirect);
    receiver.start();
    shop.until_state("mail", ConsumerState::Retrying, "redirects are not followed").await;
    receiver.behave(Behaviour::Hang);
    shop.until_state("mail", ConsumerState::Retrying, "sinks.hook.timeout").await;
    receiver.behave(Behaviour::Endless(503));
    shop.until_state("mail", ConsumerState::Retrying, "503").await;
    shop.put("other", "not wanted").await;
    shop.put("mail/2", "two").await;
    receiver.behave(Behaviour::Endless(200));
    shop.until_drained("mail").await;
    let events = receiver.events("mail");
    assert_eq!(keys(&events), ["mail/1", "mail/2"]);
    assert_eq!(events[0]["value"], "\"'); DROP TABLE orders;\n");
    assert!(receiver.requests().iter().all(|request| request.path.ends_with(URL_TOKEN)));
}

async fn isolate_rejected_events(shop: &Shop, receiver: &Receiver) {
    receiver.behave(Behaviour::RejectPoison);
    for (key, value) in [("job/1", "a"), ("job/2", "b"), ("job/3", POISON), ("job/4", "c"), ("job/5", "d")] {
        shop.put(key, value).await;
    }
    // Both start with one batch that has all five.
    let from_the_beginning = |spec: &mut ConsumerSpec| {
        spec.prefix = "job/".into();
        spec.start = Start::Begin;
    };
    shop.create("strict", "hook", from_the_beginning).await;
    shop.create("lenient", "hook", |spec| {
        from_the_beginning(spec);
        spec.dead_letter = Some("default".to_owned());
    })
    .await;

    shop.until_drained("lenient").await;
    assert_eq!(keys(&receiver.events("lenient")), ["job/1", "job/2", "job/4", "job/5"]);
    let before = receiver.events("lenient").into_iter().find(|event| event["key"] == "job/2").unwrap();
    let key = format!("lenient/{}-{}-{}", before["run"], before["shard"], before["seq"].as_u64().unwrap() + 1);
    let letter = kvctl(&shop.cluster, &["get", &key]).await.ok().json();
    assert_eq!(letter["event"]["key"], "job/3");
    assert_eq!(letter["event"]["value"], POISON);
    assert!(letter["error"].as_str().unwrap().contains("422"), "{letter}");

    let message = shop.until_state("strict", ConsumerState::Stopped, "no dead-letter keyspace").await;
    assert!(message.contains("422") && !message.contains("job/") && !message.contains("said"), "{message}");
    assert_eq!(keys(&receiver.events("strict")), ["job/1", "job/2"]);
    receiver.behave(Behaviour::AcceptAll);
    shop.until_drained("strict").await;
    assert_eq!(keys(&receiver.events("strict")), ["job/1", "job/2", "job/3", "job/4", "job/5"]);
}

async fn stopped_sink_goes_on_with_a_dead_letter_keyspace(shop: &Shop, receiver: &Receiver) {
    let cluster = &shop.cluster;
    receiver.behave(Behaviour::RejectPoison);
    shop.create("late", "hook", |spec| spec.prefix = "late/".into()).await;
    for (key, value) in [("late/1", "a"), ("late/2", POISON), ("late/3", "b")] {
        shop.put(key, value).await;
    }
    shop.until_state("late", ConsumerState::Stopped, "kvctl consumer alter late --dead-letter").await;
    kvctl(cluster, &["consumer", "alter", "late", "--dead-letter", "nowhere"]).await.refused(&["nowhere"]);
    kvctl(cluster, &["consumer", "alter", "late", "--dead-letter", "default"]).await.ok();
    shop.until_drained("late").await;
    assert_eq!(keys(&receiver.events("late")), ["late/1", "late/3"]);
    let letters = kvctl(cluster, &["scan", "--prefix", "late/"]).await.ok().out;
    assert!(letters.contains("late/2"), "{letters}");

    let path = cluster.root().join("cluster.yaml");
    let file = "keyspaces: {rejected: {}}\nconsumers: {late: {keyspace: orders, sink: hook, dead-letter: rejected}}\n";
    fs::write(&path, file).unwrap();
    let apply = ["apply", "-f", path.to_str().unwrap()];
    let refused = kvctl(cluster, &apply).await;
    assert!(refused.code == 5 && refused.err.contains("first run `kvctl consumer replay late`"), "{refused:?}");
    receiver.behave(Behaviour::AcceptAll);
    kvctl(cluster, &["consumer", "replay", "late"]).await.ok();
    receiver.behave(Behaviour::RejectPoison);
    let applied = kvctl(cluster, &apply).await.ok().out;
    assert!(applied.contains("~ alter consumer late: dead-letter rejected"), "{applied}");
    assert_eq!(kvctl(cluster, &apply).await.ok().out, "no changes\n");
    shop.put("late/4", POISON).await;
    shop.until_drained("late").await;
    let letters = kvctl(cluster, &["-k", "rejected", "scan"]).await.ok().out;
    assert!(letters.contains("late/4") && !letters.contains("late/2"), "{letters}");
}

#[tokio::test]
async fn webhook_gets_every_change_after_an_outage_and_a_leader_kill() {
    let mut receiver = Receiver::new();
    let mut shop = Shop::start(3, 2, &webhook(&receiver)).await;
    shop.create("mail", "hook", |_| {}).await;
    for number in 0..40 {
        if number == 20 {
            shop.until_state("mail", ConsumerState::Retrying, "cannot be reached").await;
            let status = shop.client.admin().describe_consumer("mail").await.unwrap();
            let leader = status.shards.iter().find_map(|shard| shard.leader).unwrap();
            shop.cluster.node(leader.0).kill();
        }
        shop.put(&format!("order/{}", number % 8), &number.to_string()).await;
    }
    receiver.start();
    shop.until_drained("mail").await;

    let mut seen = BTreeSet::new();
    let mut values: BTreeMap<String, Vec<u32>> = BTreeMap::new();
    for event in receiver.events("mail") {
        if seen.insert(event["id"].to_string()) {
            let key = event["key"].as_str().unwrap().to_owned();
            values.entry(key).or_default().push(event["value"].as_str().unwrap().parse().unwrap());
        }
    }
    for key in 0..8 {
        assert_eq!(values[&format!("order/{key}")], (key..40).step_by(8).collect::<Vec<u32>>());
    }
}

#[tokio::test]
async fn files_hold_the_scan_and_the_changes_once_their_place_works() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("out");
    let mut bucket = Receiver::new();
    bucket.behave(Behaviour::Endless(500));
    bucket.start();
    let sinks = format!(
        "[sinks.disk]\nkind = \"files\"\npath = \"{}\"\n{IMPATIENT}\
         [sinks.bucket]\nkind = \"files\"\nurl = \"s3://lake/raw\"\nendpoint = \"http://{}\"\nuser = \"id\"\n\
         secret = \"{SECRET}\"\n{IMPATIENT}",
        directory.display(),
        bucket.address
    );
    let shop = Shop::start(1, 1, &sinks).await;
    shop.put("../before", "row").await;
    shop.create("archive", "disk", |spec| spec.start = Start::Initial).await;
    shop.create("lake", "bucket", |_| {}).await;
    shop.until_state("archive", ConsumerState::Retrying, "create the directory").await;
    fs::create_dir(&directory).unwrap();
    shop.until_drained("archive").await;

    shop.client.admin().pause_consumer("archive").await.unwrap();
    shop.put("line\nbreak", "change").await;
    shop.client.keyspace("orders").delete("../before").await.unwrap();
    shop.client.admin().resume_consumer("archive").await.unwrap();
    shop.until_drained("archive").await;
    let events = events_in(&directory.join("archive"));
    assert_eq!(keys(&events), ["line\nbreak", "../before", "../before"]);
    assert!(events.iter().any(|event| event["kind"] == "remove" && event["value"].is_null()));
    assert_eq!(events.last().unwrap()["initial"], true);

    shop.until_state("lake", ConsumerState::Retrying, "500").await;
    bucket.behave(Behaviour::AcceptAll);
    shop.until_drained("lake").await;
    let mut events = Vec::new();
    for request in bucket.requests().iter().filter(|request| request.is_accepted) {
        assert!(request.path.starts_with("/lake/raw/lake/") && request.path.ends_with(".jsonl"), "{request:?}");
        assert!(request.headers["authorization"].contains("Credential=id/"), "{request:?}");
        for line in request.body.lines() {
            events.push(serde_json::from_str::<Value>(line).unwrap());
        }
    }
    assert_eq!(keys(&events), ["line\nbreak", "../before"]);
}

#[tokio::test]
async fn sink_that_cannot_be_used_stops_the_start_before_any_data_is_written() {
    let root = tempfile::tempdir().unwrap();
    let receiver = Receiver::new();
    let mut node = Kvd::new(1, root.path());
    node.configure(&format!("{}{}", small_config(), webhook(&receiver).replace(SECRET, "hunter2")));
    node.start();
    assert!(!node.exit().await.success());
    assert!(
        node.exit_message().contains("sinks.hook cannot be used: the secret does not start"),
        "{}",
        node.log_tail()
    );
    assert_eq!(node.log_count("hunter2"), 0);
    assert!(!node.data().exists());
}
