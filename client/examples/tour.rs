//! A tour of the library: the examples from its documentation, in one program.
//!
//! ```sh
//! kvd --demo    # in another terminal
//! cargo run -p kvorum-client --example tour -- 127.0.0.1:7101
//! ```
//!
//! It creates its own keyspaces and drops them at the end. Tests run it against a fake cluster and a real node, so the
//! documented examples are known to work.
#![allow(clippy::print_stdout, reason = "an example prints its results")]

use kvorum_client::{Client, ClientError, Condition, Options, Put, ReadLevel, Session, admin::KeyspaceSpec};
use std::time::Duration;

const KEYSPACES: [&str; 3] = ["tour-orders", "tour-sessions", "tour-accounts"];

#[tokio::main]
async fn main() -> Result<(), ClientError> {
    let mut endpoints: Vec<String> = std::env::args().skip(1).collect();
    if endpoints.is_empty() {
        endpoints.push("127.0.0.1:7101".to_owned());
    }
    tour(endpoints).await
}

/// Runs the whole tour against the cluster at `endpoints`.
pub async fn tour(endpoints: Vec<String>) -> Result<(), ClientError> {
    let client = Client::connect(endpoints, Options { timeout: Duration::from_secs(30), ..Options::default() }).await?;
    let admin = client.admin();
    for name in KEYSPACES {
        let spec = KeyspaceSpec { shard_by: "range".to_owned(), ..KeyspaceSpec::default() };
        let created = admin.create_keyspace_from(name, spec.into()).await?;
        println!("{name}: {} shards, map revision {}", created.shards.len(), created.map_revision);
    }
    first_steps(&client).await?;
    reads_and_scans(&client).await?;
    conditions_and_batches(&client).await?;
    many_keys(&client).await?;
    sessions(&client).await?;
    for name in KEYSPACES {
        admin.drop_keyspace(name).await?;
    }
    Ok(())
}

async fn first_steps(client: &Client) -> Result<(), ClientError> {
    let orders = client.keyspace("tour-orders");
    let written = orders.put("1001", "paid").await?;
    println!("durable on {} replicas", written.receipt.durable_replicas);
    assert!(written.receipt.durable_replicas >= 1);
    match orders.compare_and_set("1001", "paid", "shipped").await {
        Ok(written) => println!("now at {}", written.receipt.position),
        Err(ClientError::NotApplied(answer)) => println!("another writer was first: {answer}"),
        // The write may have happened. The handle retries with the same request id, so it is applied at most once.
        Err(ClientError::Unknown(unknown)) => drop(unknown.retry().await?),
        Err(error) => return Err(error),
    }
    assert_eq!(orders.get("1001").await?.entry.map(|entry| entry.value), Some("shipped".into()));
    match orders.compare_and_set("1001", "paid", "shipped").await {
        Err(ClientError::NotApplied(answer)) => println!("rejected as expected: {answer}"),
        other => panic!("expected the condition to fail: {other:?}"),
    }
    Ok(())
}

async fn reads_and_scans(client: &Client) -> Result<(), ClientError> {
    let orders = client.keyspace("tour-orders");
    let bound = Duration::from_secs(10);
    let reply = orders.get("1001").level(ReadLevel::Bounded(bound)).await?;
    println!("{:?}, no older than {:?}", reply.entry, reply.receipt.staleness);
    assert!(reply.receipt.staleness.is_some_and(|staleness| staleness <= bound));
    for day in ["2024-01", "2024-02", "2024-03"] {
        orders.put(day, "open").await?;
    }
    let mut scan = orders.scan().prefix("2024-").limit(2).await?;
    while let Some(entry) = scan.next().await? {
        println!("{:?} = {:?}", entry.key, entry.value);
    }
    let last = scan.position().cloned().expect("two were read");
    let mut rest = orders.scan().prefix("2024-").after(last).await?;
    assert_eq!(rest.next().await?.map(|entry| entry.key), Some("2024-03".into()));
    Ok(())
}

async fn conditions_and_batches(client: &Client) -> Result<(), ClientError> {
    let sessions = client.keyspace("tour-sessions");
    let written = sessions.put("7f3a", "alice").ttl(Duration::from_secs(3_600)).if_absent().await?;
    println!("version {:?}", written.version());
    let accounts = client.keyspace("tour-accounts");
    let first = Put::new("log/1", "-5").condition(Condition::Absent);
    let both = accounts.batch().increment("alice", -5).operation(first);
    assert_eq!(both.await?.results.len(), 2);
    assert_eq!(accounts.increment("alice", 7).await?.number, 2);
    Ok(())
}

async fn many_keys(client: &Client) -> Result<(), ClientError> {
    let orders = client.keyspace("tour-orders");
    for written in orders.put_many([("1001", "paid"), ("1002", "open")]).await {
        println!("{:?}", written?.version());
    }
    let replies = orders.get_many(["1001", "1002", "1003"]).await;
    let found: Result<Vec<bool>, ClientError> = replies.into_iter().map(|reply| Ok(reply?.entry.is_some())).collect();
    assert_eq!(found?, [true, true, false]);
    Ok(())
}

async fn sessions(client: &Client) -> Result<(), ClientError> {
    let orders = client.keyspace("tour-orders");
    let session = orders.session();
    session.put("1001", "returned").await?;
    assert!(session.get("1001").await?.entry.is_some(), "a session reads its own writes");
    let token = session.token(); // bytes that resume the session elsewhere

    let elsewhere = Session::from_token(&orders, &token)?;
    assert_eq!(elsewhere.get("1001").await?.entry.map(|entry| entry.value), Some("returned".into()));
    Ok(())
}
