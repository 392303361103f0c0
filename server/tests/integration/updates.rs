//! Updates in place through the client library and `kvctl`, against real nodes.

use crate::{
    cluster::program::{kvctl, kvctl_json},
    txn_library::start,
};
use futures::future::join_all;
use kvorum_client::{
    Cp, Keyspace,
    txn::{TxnError, Update},
};
use std::{fs, time::Duration};

const SALE: &str = r#"{"if": {"stock": {">=": 1}}, "add": {"stock": -1, "sold": 1}}"#;

async fn value(keyspace: &Keyspace<Cp>, key: &str) -> String {
    let entry = keyspace.get(key).await.expect("the key can be read").entry.expect("the key exists");
    String::from_utf8_lossy(&entry.value).into_owned()
}

#[tokio::test]
async fn sixteen_buyers_get_100_items_in_116_requests() {
    let (_cluster, client) = start(3).await;
    let data = client.keyspace("data");
    data.put("kettle", r#"{"stock":100}"#).await.unwrap();
    let buy = async |buyer: usize| {
        let mut requests = 0;
        loop {
            requests += 1;
            let order = client.transaction().put("default", format!("order/{buyer}/{requests}"), "kettle");
            match order.update("data", Update::new("kettle", SALE)).await {
                Ok(committed) => {
                    assert_eq!(committed.results[1].entry.as_ref().map(|it| it.version), committed.version)
                }
                Err(TxnError::NotCommitted(failed)) if failed.operation == 1 => return requests,
                Err(error) => panic!("{error}"),
            }
        }
    };
    assert_eq!(join_all((0..16).map(buy)).await.into_iter().sum::<usize>(), 116);
    assert_eq!(value(&data, "kettle").await, r#"{"stock":0,"sold":100}"#);
    assert_eq!(client.transaction().scan("default", ..).await.unwrap().results[0].entries.len(), 100);
}

#[tokio::test]
async fn repeated_update_gets_its_first_outcome_whatever_the_key_holds_by_then() {
    let (_cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let sale = || data.update(Update::new("kettle", SALE));
    data.put("kettle", r#"{"stock":1}"#).ttl(Duration::from_secs(3_600)).await.unwrap();
    let expiry = async || data.get("kettle").await.unwrap().entry.unwrap().expires_ms;
    let expires_ms = expiry().await;
    let sold = sale().await.unwrap();
    assert_eq!(expiry().await, expires_ms);
    let full = format!(r#"{{"stock":5,"text":"{}"}}"#, "x".repeat((1 << 20) - 21));
    for later in [r#"{"stock":0}"#, "not JSON", &full, r#"{"stock":5}"#] {
        data.put("kettle", later).await.unwrap();
        let repeated = sale().request_id(sold.request_id.unwrap()).await.unwrap();
        assert!(repeated.repeated && repeated.results == sold.results, "{repeated:?}");
        assert_eq!(value(&data, "kettle").await, later);
    }

    data.delete("kettle").await.unwrap();
    let Err(TxnError::NotCommitted(sold_out)) = sale().await else { panic!("an absent item was sold") };
    data.put("kettle", r#"{"stock":5}"#).await.unwrap();
    let repeated = sale().request_id(sold_out.request_id.unwrap()).await;
    assert!(matches!(&repeated, Err(TxnError::NotCommitted(failed)) if failed.repeated), "{repeated:?}");

    let twice = sale().update("data", Update::new("kettle", SALE)).await.unwrap_err();
    assert!(twice.to_string().contains("follows another write"), "{twice}");
    assert_eq!(value(&data, "kettle").await, r#"{"stock":5}"#);
}

/// A key that expires between the read and the commit makes a conflict that no reservation prevents.
#[tokio::test]
async fn update_of_a_key_that_keeps_expiring_is_applied_once() {
    let (_cluster, client) = start(1).await;
    let data = client.keyspace("data");
    for _ in 0..200 {
        let brief = Update::increment("brief", 1, None, None).ttl(Duration::from_millis(3));
        let transaction = data.update(brief).increment("data", "count", 1);
        let committed = transaction.clone().await.unwrap();
        let repeated = transaction.request_id(committed.request_id.unwrap()).await.unwrap();
        assert!(repeated.repeated && repeated.version == committed.version);
    }
    assert_eq!(value(&data, "count").await, "200");
}

#[tokio::test]
async fn kvctl_updates_fields_and_bounds_an_increment() {
    let (cluster, _client) = start(1).await;
    let run = async |arguments: &[&str]| kvctl(&cluster, arguments).await;
    run(&["put", "kettle", r#"{"stock":2}"#]).await.ok();
    assert_eq!(run(&["update", "kettle", SALE]).await.ok().out, "{\"stock\":1,\"sold\":1}\n");
    let file = cluster.root().join("sale.jsonl");
    fs::write(&file, format!(r#"{{"op":"update", "key":"kettle", "update":{SALE}}}"#)).unwrap();
    assert!(run(&["txn", file.to_str().unwrap()]).await.ok().out.contains("applied"));
    assert_eq!(run(&["update", "kettle", SALE]).await.code, 4);
    run(&["update", "kettle", r#"{"set":{"a[":1}}"#]).await.refused(&["the path", "index"]);

    run(&["put", "text", "hello"]).await.ok();
    let refused = run(&["update", "text", SALE]).await;
    assert!(refused.code != 0 && refused.err.contains("not JSON"), "{}", refused.err);
    assert_eq!(run(&["get", "text"]).await.ok().out, "hello\n");

    let counted = kvctl_json(&cluster, &["incr", "seats", "2", "--max", "3", "--ttl", "1h"]).await;
    assert!(counted["number"] == 2 && counted["entry"]["expires_ms"].is_u64(), "{counted}");
    assert_eq!(run(&["incr", "seats", "2", "--max", "3"]).await.code, 4);
    assert_eq!(run(&["incr", "seats", "-3", "--min", "0"]).await.code, 4);
    run(&["keyspace", "create", "carts", "--mode", "ap"]).await.ok();
    run(&["-k", "carts", "update", "k", SALE]).await.refused(&["--mode cp"]);
}
