//! A sink that points at the wrong receiver: `doctor` names it, and a replay delivers what was rejected.

use super::{
    Shop, keys,
    receiver::{Behaviour, POISON, Receiver},
    webhook,
};
use crate::{
    cluster::{FAST_ELECTIONS, WAIT_TIMEOUT, http_within, wait_until},
    splits::run,
};
use kvorum_api::consumer::ConsumerState;
use serde_json::Value;
use std::collections::BTreeSet;

const EVENTS: usize = 30;

/// A shop whose receiver rejects everything.
async fn misdirected() -> (Shop, Receiver) {
    let mut wrong = Receiver::new();
    wrong.behave(Behaviour::Endless(400));
    wrong.start();
    let shop = Shop::start(1, 1, &webhook(&wrong)).await;
    shop.create("mail", "hook", |spec| spec.dead_letter = Some("default".to_owned())).await;
    for number in 0..EVENTS {
        shop.put(&format!("order/{number}"), if number == 3 { POISON } else { "fine" }).await;
    }
    shop.until_state("mail", ConsumerState::Retrying, "rejects every event").await;
    (shop, wrong)
}

#[tokio::test]
async fn wrong_receiver_is_reported_and_a_replay_delivers_every_event() {
    let (mut shop, _wrong) = Box::pin(misdirected()).await;
    let findings = run(&shop.cluster, "doctor").await.out;
    assert!(findings.contains("consumer mail") && findings.contains("400"), "{findings}");

    let mut right = Receiver::new();
    right.start();
    let corrected = shop.cluster.configuration(&format!("{FAST_ELECTIONS}\n{}", webhook(&right)));
    let node = shop.cluster.node(1);
    node.kill();
    node.configure(&corrected);
    node.start();
    node.ready().await;
    shop.until_drained("mail").await;
    assert!(shop.dead_letters("mail").await >= 10);
    let cluster = &shop.cluster;
    let findings = run(cluster, "doctor").await.out;
    assert!(findings.contains("kvctl consumer replay mail"), "{findings}");

    run(cluster, "consumer pause mail").await.ok();
    run(cluster, "consumer replay mail").await.refused(&["kvctl consumer resume mail"]);
    run(cluster, "consumer resume mail").await.ok();
    let partial = run(cluster, "consumer replay mail").await;
    assert!(partial.code == 1 && partial.err.contains("422") && !partial.err.contains(POISON), "{partial:?}");
    assert_eq!(shop.dead_letters("mail").await, 1);

    right.behave(Behaviour::ThrottleOnce(1));
    run(cluster, "consumer replay mail").await.ok();
    assert_eq!(keys(&right.events("mail")).len(), EVENTS);
    let findings = run(cluster, "doctor").await.out;
    assert!(!findings.contains("consumer mail"), "{findings}");
}

#[tokio::test]
async fn run_of_rejected_events_passes_and_is_replayed_in_order() {
    let (shop, receiver) = Box::pin(misdirected()).await;
    wait_until("an empty backlog", || async {
        let status = shop.client.admin().describe_consumer("mail").await.ok()?;
        (status.state() == ConsumerState::Retrying && status.lag_changes() == 0).then_some(())
    })
    .await;
    let series = format!("kv_consumer_dead_letters{{consumer=\"mail\"}} {EVENTS}\n");
    let page = wait_until(&series, || async {
        let page = http_within(shop.cluster.nodes[0].ports.admin, "/metrics", WAIT_TIMEOUT).unwrap().1;
        page.contains(&series).then_some(page)
    })
    .await;
    assert!(page.contains("# HELP kv_consumer_dead_letters "));
    receiver.behave(Behaviour::AcceptAll);
    run(&shop.cluster, "consumer replay mail").await.ok();
    let expected: Vec<String> = (0..EVENTS).map(|number| format!("order/{number}")).collect();
    assert_eq!(keys(&receiver.events("mail")), expected);
    shop.until_drained("mail").await;
}

#[tokio::test]
async fn replay_ends_with_the_state_of_each_key_and_leaves_the_letters_of_an_earlier_consumer() {
    let mut receiver = Receiver::new();
    receiver.start();
    let shop = Shop::start(1, 1, &webhook(&receiver)).await;
    let create = async || shop.create("mail", "hook", |spec| spec.dead_letter = Some("default".to_owned())).await;
    create().await;
    shop.put("earlier", POISON).await;
    shop.until_drained("mail").await;
    run(&shop.cluster, "consumer drop mail --yes").await.ok();
    create().await;
    for key in ["deleted", "replaced", "same"] {
        shop.put(key, POISON).await;
    }
    shop.client.keyspace("orders").delete("deleted").await.unwrap();
    shop.put("replaced", "new").await;
    shop.until_drained("mail").await;
    assert_eq!(shop.dead_letters("mail").await, 3);
    run(&shop.cluster, "keyspace create other").await.ok();
    run(&shop.cluster, "consumer alter mail --dead-letter other").await.refused(&["consumer replay mail"]);

    receiver.behave(Behaviour::AcceptAll);
    let before = receiver.events("mail").len();
    run(&shop.cluster, "consumer replay mail").await.ok();
    let events = receiver.events("mail");
    let shown = |event: &Value| format!("{} {} {}", event["kind"], event["key"], event["value"]).replace('"', "");
    let expected = [
        "insert deleted poison",
        "remove deleted null",
        "insert replaced poison",
        "modify replaced new",
        "insert same poison",
    ];
    assert_eq!(Vec::from_iter(events[before..].iter().map(shown)), expected);
    let version = |event: &Value| -> Vec<u64> {
        event["version"].as_str().unwrap().split('-').map(|number| number.parse().unwrap()).collect()
    };
    assert!(version(&events[before]) < version(&events[before + 1]), "the removal wins over the letter");
    assert_eq!(BTreeSet::from_iter(events.iter().map(|event| event["id"].to_string())).len(), events.len());
    run(&shop.cluster, "consumer alter mail --dead-letter other").await.ok();
}

#[tokio::test]
async fn replay_sends_no_letter_of_an_earlier_consumer_whose_clock_was_ahead() {
    let mut receiver = Receiver::new();
    receiver.start();
    let shop = Shop::start(1, 1, &webhook(&receiver)).await;
    let create = async || shop.create("mail", "hook", |spec| spec.dead_letter = Some("default".to_owned())).await;
    create().await;
    shop.put("earlier", POISON).await;
    shop.until_drained("mail").await;
    let letters = shop.client.keyspace("default");
    let mut rows = letters.scan().await.unwrap();
    let letter = rows.next().await.unwrap().unwrap();
    run(&shop.cluster, "consumer drop mail --yes").await.ok();
    create().await;
    letters.put("mail/99999999999999-1-1", letter.value).await.unwrap();

    receiver.behave(Behaviour::AcceptAll);
    let before = receiver.events("mail").len();
    let summary = shop.client.admin().replay_consumer("mail").await.unwrap();
    assert_eq!((summary.delivered, summary.rejected), (0, 1));
    assert_eq!(receiver.events("mail").len(), before);
}
