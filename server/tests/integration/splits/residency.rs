//! What stays in a zone: the keys and values of a region, and a client's calls at `local_quorum`.

use super::{STEADY, admin::start_in_zones, client_of, run};
use crate::cluster::{Cluster, WAIT_TIMEOUT, wait_until};
use kvorum_api::{
    NodeId,
    proto::{UnlockRequest, leases_client::LeasesClient},
};
use kvorum_client::{Client, Condition, Effect, Options, RequestId, WriteAck, txn::TxnError};
use std::{fs, path::Path, time::Duration};

const SECRET: &str = "q7Zp1xKw9LmB3vRt8YcN5hJd2GsF6aUe";
const SECRET_KEY: &str = "eu/q7Zp1xKw9LmB3vRt8YcN5hJd2GsF6aUe";
const SECRET_NUMBER: i64 = 0x1d3b_5f79_2c4e_6a81;
const HOUR: Duration = Duration::from_secs(3_600);

/// Node 1 is in `eu`, and node 2 in `us`.
async fn three_zones() -> Cluster {
    let cluster = start_in_zones(&["eu", "us", "ap"], STEADY).await;
    let admin = client_of(&cluster).admin();
    wait_until("all nodes to be seen alive", || async {
        admin.nodes().await.ok()?.iter().all(|node| node.liveness == "alive").then_some(())
    })
    .await;
    cluster
}

fn is_stored_in(path: &Path, bytes: &[u8]) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| is_stored_in(&entry.path(), bytes)),
        Err(_) => fs::read(path).unwrap_or_default().windows(bytes.len()).any(|it| it[0] == bytes[0] && it == bytes),
    }
}

#[tokio::test]
async fn values_of_a_region_stay_there_and_it_serves_alone() {
    let mut cluster = three_zones().await;
    run(&cluster, "keyspace create users --replicas 1 --region eu/=eu --region us/=us").await.ok();
    run(&cluster, "keyspace create locks --replicas 1 --region =eu").await.ok();
    let client = client_of(&cluster);
    let users = client.keyspace("users");
    users.put("eu/record", SECRET).await.unwrap();

    let in_eu = client.transaction().get("users", "eu/record").increment("users", "eu/sum", SECRET_NUMBER);
    let first = in_eu.increment("users", "us/views", 1).await.unwrap();
    assert_eq!(first.results[0].entry.as_ref().unwrap().value, SECRET);
    assert_eq!(first.results[1].number, Some(SECRET_NUMBER));

    let failing = client.transaction().check("users", "eu/record", Condition::Absent).put("users", "us/views", "0");
    let Err(TxnError::NotCommitted(failed)) = failing.await else { panic!("the record exists") };
    assert_eq!(failed.current.unwrap().value, SECRET);
    let scanned = client.transaction().scan("users", SECRET_KEY.."us0").await.unwrap();
    assert_eq!(scanned.results[0].entries.len(), 3);

    let lease = users.grant_lease(HOUR).await.unwrap().id;
    let refused = users.put(SECRET_KEY, "1").lease(lease).await.unwrap_err();
    assert!(refused.to_string().contains("--region =eu"), "{refused}");
    users.put("unpinned", "1").lease(lease).await.unwrap();
    users.revoke_lease(lease).await.unwrap();

    let locks = client.keyspace("locks");
    locks.lock(SECRET_KEY).await.unwrap().release().await.unwrap();
    assert!(is_stored_in(&cluster.node(1).data(), SECRET.as_bytes()));
    for node in [2, 3] {
        cluster.node(node).kill();
        for secret in [SECRET.as_bytes(), &SECRET_NUMBER.to_be_bytes()[..]] {
            assert!(!is_stored_in(&cluster.node(node).data(), secret), "on node {node}");
        }
    }
    client.transaction().get("users", "eu/record").put("users", "eu/seen", "1").await.unwrap();
    let mut scan = users.scan().prefix("eu/").await.unwrap();
    while scan.next().await.unwrap().is_some() {}
    locks.lock("job").await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn lease_table_in_another_region_gets_no_pinned_key() {
    let mut cluster = three_zones().await;
    run(&cluster, "keyspace create users --replicas 1 --region eu/=eu --region us/=us").await.ok();
    let users = client_of(&cluster).keyspace("users");
    let lease = users.grant_lease(HOUR).await.unwrap().id;
    for name in [SECRET_KEY, "eu"] {
        let refused = users.lock(name).await.unwrap_err();
        assert!(refused.to_string().contains("--region =eu"), "{refused}");
    }
    let mut leases = LeasesClient::new(cluster.node(1).channel());
    let unlock = UnlockRequest { keyspace: "users".into(), name: SECRET_KEY.into(), lease: lease.get(), token: 1 };
    assert!(!leases.unlock(unlock).await.unwrap().into_inner().released);

    users.put("ap/online", "1").lease(lease).await.unwrap();
    let pin = "keyspace alter users --region eu/=eu --region us/=us --region ap/=ap";
    run(&cluster, pin).await.refused(&["leases or locks have keys under"]);
    users.revoke_lease(lease).await.unwrap();
    run(&cluster, pin).await.ok();

    for node in [1, 2, 3] {
        cluster.node(node).kill();
        assert!(!is_stored_in(&cluster.node(node).data(), SECRET.as_bytes()), "on node {node}");
    }
}

#[tokio::test]
async fn repeated_transaction_across_regions_returns_its_first_results() {
    let cluster = three_zones().await;
    run(&cluster, "keyspace create users --replicas 1 --region eu/=eu --region us/=us").await.ok();
    let client = client_of(&cluster);
    let users = client.keyspace("users");
    users.put("eu/a", "first").await.unwrap();
    let across = || {
        let in_eu = client.transaction().get("users", "eu/a").put("users", "eu/a", "second");
        in_eu.increment("users", "eu/z", 7).increment("users", "us/views", 1)
    };
    let failing = || client.transaction().check("users", "eu/a", Condition::Absent).put("users", "us/views", "0");
    let first = across().await.unwrap();
    let id = first.request_id.unwrap();
    let failing_id = RequestId { client: [7; 16], ..id };
    assert!(failing().request_id(failing_id).await.is_err());
    client_of(&cluster).keyspace("users").put("eu/a", "third").await.unwrap();

    for boundary in [None, Some("eu/m"), Some("us/m")] {
        if let Some(key) = boundary {
            run(&cluster, &format!("keyspace convert users --split-at {key} --yes")).await.ok();
        }
        let again = across().request_id(id).await.unwrap();
        assert!(again.repeated && again.results == first.results, "{boundary:?}: {again:?}");
        let Err(TxnError::NotCommitted(failed)) = failing().request_id(failing_id).await else { panic!("it exists") };
        assert_eq!(failed.current.unwrap().value, "second");
    }
}

#[tokio::test]
async fn local_quorum_leaves_its_zone_only_for_a_client_that_has_not_asked_for_one() {
    let mut cluster = three_zones().await;
    run(&cluster, "keyspace create carts --mode ap --write-ack local_quorum --read-level session").await.ok();
    let options = Options { timeout: WAIT_TIMEOUT, ..Options::default() };
    let plain = Client::new([cluster.node(2).address()], options).unwrap().keyspace("carts").leaderless();
    let named = client_of(&cluster).with_zone("us").keyspace("carts").leaderless();
    wait_until("all replicas", || async { plain.put("ann", "0").ack(WriteAck::All).await.ok() }).await;
    let local = [plain.clone().with_local_quorum(), named.clone().with_local_quorum()];
    for (carts, value) in local.iter().zip(["1", "2"]) {
        assert_eq!(carts.put("ann", value).await.unwrap().receipt.node, NodeId(2));
        let read = carts.get("ann").await.unwrap();
        assert_eq!(read.receipt.node, NodeId(2));
        assert_eq!(read.entry.unwrap().value, value);
        assert_eq!(carts.scan().await.unwrap().next().await.unwrap().unwrap().value, value);
    }

    cluster.node(2).kill();
    for carts in local {
        let carts = carts.with_timeout(Duration::from_millis(300));
        assert!(carts.get("ann").await.is_err());
        assert_eq!(carts.put("ann", "3").await.unwrap_err().effect(), Effect::None);
    }
    plain.put("ann", "4").await.unwrap();
    named.put("ann", "5").ack(WriteAck::One).await.unwrap();
}
