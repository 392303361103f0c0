//! The PostgreSQL sink when its keyspace is undropped, restored or recovered: the table ends equal to the keyspace.

use super::{
    connect, contents,
    postgres::{Postgres, SINK_COLUMNS},
    run, wait_for_state,
};
use crate::{
    backup::destination,
    cluster::{
        Cluster, WAIT_TIMEOUT,
        program::{kvctl, kvctl_at},
        wait_until,
    },
    splits::STEADY,
};
use kvorum_client::{Client, Options, consumer::ConsumerState};

/// A cluster whose consumer `copy` writes the two shards of `orders` to the table of that name.
async fn start(postgres: &Postgres, nodes: u64) -> Cluster {
    let table = format!("CREATE TABLE orders (key text PRIMARY KEY, value text, {SINK_COLUMNS})");
    postgres.session().await.run(&table).await;
    let settings = format!("{STEADY}recover_after = \"2s\"\n{}", postgres.section("orders"));
    let cluster = Cluster::start_with(nodes, |_| settings.clone()).await;
    cluster.leader().await;
    run(&cluster, "keyspace create orders --changes new --shard-by hash:2").await;
    run(&cluster, "consumer create copy -k orders --from initial --sink orders --dead-letter default").await;
    cluster
}

/// Writes the keys 0 to 19.
async fn fill(client: &Client) {
    for number in 0..20 {
        client.keyspace("orders").put(number.to_string(), "first").await.unwrap();
    }
}

/// Overwrites, deletes and adds five keys each.
async fn change(client: &Client, keyspace: &str) {
    let keyspace = client.keyspace(keyspace);
    for number in 0..5 {
        keyspace.put(number.to_string(), "second").await.unwrap();
        keyspace.delete((number + 5).to_string()).await.unwrap();
        keyspace.put(format!("added/{number}"), "second").await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn table_follows_an_undrop_and_goes_back_with_a_restore() {
    let postgres = Postgres::create().await;
    let sql = postgres.session().await;
    let cluster = start(&postgres, 1).await;
    let client = connect(&cluster).await;
    let place = destination(&cluster);
    fill(&client).await;
    let saved = contents(&client, "orders").await;
    run(&cluster, &format!("backup create {place} -k orders")).await;

    // The backlog outlives the drop, and the keyspace that takes the name is not delivered.
    run(&cluster, "consumer pause copy").await;
    change(&client, "orders").await;
    run(&cluster, "keyspace drop orders --yes").await;
    run(&cluster, "keyspace create orders --changes new").await;
    run(&cluster, "-k orders put stranger 1").await;
    run(&cluster, "keyspace undrop orders --as kept").await;
    run(&cluster, "consumer resume copy").await;
    run(&cluster, "-k kept put renamed 1").await;
    let kept = contents(&client, "kept").await;
    sql.wait_for_contents("orders", &kept).await;

    // The consumer of `kept` has the name. The command in the error completes the restore.
    run(&cluster, "keyspace drop orders --now --yes").await;
    let blocked = kvctl(&cluster, &["backup", "restore", &place, "-k", "orders"]).await;
    assert!(blocked.code == 1 && blocked.err.contains("error: the data is restored"), "{blocked:?}");
    let (_, rest) = blocked.err.split_once("Then run `kvctl ").unwrap();
    let (command, _) = rest.split_once('`').unwrap();
    run(&cluster, "consumer drop copy --yes").await;
    run(&cluster, &command.replace('\'', "")).await;
    wait_for_state(&client, "copy", ConsumerState::Paused, "").await;
    assert_eq!(sql.contents("orders").await, kept);
    run(&cluster, "consumer resume copy").await;
    sql.wait_for_contents("orders", &saved).await;

    // A purge removes the consumer, so this restore creates it.
    let client = connect(&cluster).await;
    change(&client, "orders").await;
    let changed = contents(&client, "orders").await;
    sql.wait_for_contents("orders", &changed).await;
    run(&cluster, "keyspace drop orders --now --yes").await;
    run(&cluster, &format!("backup restore {place} -k orders")).await;
    wait_for_state(&client, "copy", ConsumerState::Paused, "").await;
    assert_eq!(sql.contents("orders").await, changed);
    let spec = client.admin().describe_consumer("copy").await.unwrap().spec;
    assert_eq!(spec.dead_letter.as_deref(), Some("default"));
    run(&cluster, "consumer resume copy").await;
    sql.wait_for_contents("orders", &saved).await;
    let client = connect(&cluster).await;
    change(&client, "orders").await;
    sql.wait_for_contents("orders", &changed).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn table_loses_the_writes_that_an_unsafe_recovery_loses() {
    let postgres = Postgres::create().await;
    let sql = postgres.session().await;
    let mut cluster = start(&postgres, 3).await;
    let client = connect(&cluster).await;
    fill(&client).await;
    let first = contents(&client, "orders").await;
    let survivor = vec![cluster.nodes[0].address()];
    for key in first.keys() {
        wait_until("the survivor to have a write", || async {
            (kvctl_at(&survivor, &["-k", "orders", "get", key, "--level", "local"]).await.code == 0).then_some(())
        })
        .await;
    }

    // The table gets changes that the survivor lacks.
    cluster.node(1).stop().await;
    let client = connect(&cluster).await;
    change(&client, "orders").await;
    let changed = contents(&client, "orders").await;
    sql.wait_for_contents("orders", &changed).await;
    cluster.node(2).kill();
    cluster.node(3).kill();
    cluster.node(1).start();
    wait_until("a plan without blockers", || async {
        let plan = kvctl_at(&survivor, &["recover", "plan", "--lost", "2,3", "-o", "json"]).await;
        (plan.code == 0 && plan.json()["in_the_way"] == serde_json::json!([])).then_some(())
    })
    .await;
    kvctl_at(&survivor, &["recover", "execute", "--lost", "2,3", "--i-accept-data-loss"]).await.ok();

    let client = Client::new(survivor, Options { timeout: WAIT_TIMEOUT, ..Options::default() }).unwrap();
    assert_eq!(contents(&client, "orders").await, first);
    sql.wait_for_contents("orders", &first).await;
    change(&client, "orders").await;
    sql.wait_for_contents("orders", &changed).await;
}
