//! A table with unique indexes, triggers and generated columns ends equal to its keyspace, and `verify` says so.

use super::{
    connect, contents,
    postgres::{PASSWORD, Postgres, SINK_COLUMNS},
    run, wait_until_delivered,
};
use crate::{
    cluster::{Cluster, program::kvctl, wait_until},
    sinks::conformance::{self, Condition, Received, TestReceiver},
};
use kvorum_api::collection::Kind;
use kvorum_client::{
    Client,
    collections::{Element, Part},
};
use serde_json::{Value, json};

const TRIGGER: &str = "\
    CREATE OR REPLACE FUNCTION validate() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
        IF NEW.value ? 'note' THEN
            RAISE NOTICE 'checking %', NEW.value;
            RAISE EXCEPTION 'refused %', NEW.value USING ERRCODE = 'U0001';
        END IF;
        RETURN NEW;
    END$$;
    CREATE TRIGGER validate BEFORE INSERT ON accounts FOR EACH ROW EXECUTE FUNCTION validate()";

fn create_table() -> String {
    let name = "name text GENERATED ALWAYS AS (value->>'name') STORED UNIQUE";
    format!("CREATE TABLE accounts (key text PRIMARY KEY, value jsonb, {name}, {SINK_COLUMNS}); {TRIGGER}")
}

async fn start(postgres: &Postgres, nodes: u64, sharding: &str) -> (Cluster, Client) {
    postgres.session().await.run(&create_table()).await;
    let cluster = Cluster::start_with(nodes, |_| postgres.section("accounts")).await;
    let client = connect(&cluster).await;
    run(&cluster, &format!("keyspace create accounts --changes new {sharding}")).await;
    run(&cluster, "consumer create copy -k accounts --from initial --sink accounts --dead-letter default").await;
    (cluster, client)
}

/// Spelled as `jsonb` prints it.
async fn rename(client: &Client, key: usize, name: usize) {
    client.keyspace("accounts").put(format!("{key:02}"), format!("{{\"name\": \"{name}\"}}")).await.unwrap();
}

/// No two keys have one name at any time.
async fn swap(client: &Client, names: &mut [usize], first: usize, second: usize) {
    names.swap(first, second);
    client.keyspace("accounts").delete(format!("{first:02}")).await.unwrap();
    rename(client, second, names[second]).await;
    rename(client, first, names[first]).await;
}

async fn fill(client: &Client) -> Vec<usize> {
    for key in 0..20 {
        rename(client, key, key).await;
    }
    wait_until_delivered(client, "copy").await;
    (0..20).collect()
}

async fn verify(cluster: &Cluster, code: i32) -> Value {
    let verified = kvctl(cluster, &["consumer", "verify", "copy", "-o", "json"]).await;
    assert_eq!(verified.code, code, "{verified:?}");
    verified.json()
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev test"]
async fn constrained_table_ends_equal_or_verify_names_the_difference() {
    let postgres = Postgres::create().await;
    let sql = postgres.session().await;
    let (mut cluster, client) = start(&postgres, 1, "--shard-by hash:2").await;
    let accounts = client.keyspace("accounts");
    let mut names = fill(&client).await;

    // Pairs, and one long cycle, within and across the shards.
    run(&cluster, "consumer pause copy").await;
    for first in [0, 2, 4, 6, 8, 10, 12, 14, 15, 16, 17, 18] {
        swap(&client, &mut names, first, first + 1).await;
    }
    verify(&cluster, 6).await;
    run(&cluster, "consumer resume copy").await;
    assert_eq!(verify(&cluster, 0).await["keys"], 20);
    let expected = contents(&client, "accounts").await;
    assert_eq!(sql.contents("accounts").await, expected);
    assert!(contents(&client, "default").await.is_empty());

    sql.run("TRUNCATE accounts").await;
    rename(&client, 0, names[0]).await;
    sql.wait_for_contents("accounts", &expected).await;

    let field = |number: u32| Element { name: number.to_string().into(), value: "x".repeat(100).into(), score: 0.0 };
    accounts.write_collections([Part::new("wide", Kind::Hash, (0..400).map(field).collect())]).await.unwrap();
    verify(&cluster, 0).await;
    assert_eq!(sql.count("accounts, jsonb_object_keys(value) WHERE key = 'wide'").await, 400);

    // The sweep of the new run must not remove the extra row.
    wait_until("the sweep", || async { (sql.count("kvorum_runs WHERE sweep_after IS NULL").await == 1).then_some(()) })
        .await;
    accounts.put("01", r#"{"note": "confidential"}"#).await.unwrap();
    sql.run("UPDATE accounts SET key = 'moved' WHERE key = '02'; UPDATE accounts SET value = '1' WHERE key = '03'")
        .await;
    let report = verify(&cluster, 4).await;
    assert_eq!(report["differences"], json!({ "outdated": 1, "missing": 1, "extra": 1, "altered": 1 }));
    assert!(contents(&client, "default").await.values().any(|letter| letter.contains("U0001")));
    assert!(!client.admin().describe_consumer("copy").await.unwrap().message().contains("confidential"));
    assert_eq!(cluster.node(1).log_count("confidential"), 0);
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn unique_values_survive_a_kill_an_outage_a_split_and_a_new_table() {
    let mut postgres = Postgres::create().await;
    let (mut cluster, client) = start(&postgres, 3, "").await;
    let mut names = fill(&client).await;
    let shard = client.admin().describe_consumer("copy").await.unwrap().shards[0].shard;
    for step in 0..100 {
        match step {
            10 => postgres.crash(),
            30 => run(&cluster, &format!("shard split accounts/{shard} --at 10")).await,
            50 => postgres.start().await,
            60 => cluster.node(1).kill(),
            80 => cluster.node(1).start(),
            _ => swap(&client, &mut names, step % 20, (step * 7 + 3) % 20).await,
        }
    }
    cluster.node(1).ready().await;
    let writes = async {
        for step in 0..200 {
            swap(&client, &mut names, step % 20, (step * 7 + 3) % 20).await;
        }
    };
    tokio::join!(Box::pin(writes), Box::pin(verify(&cluster, 0)));
    let sql = postgres.session().await;
    let expected = contents(&client, "accounts").await;
    sql.wait_for_contents("accounts", &expected).await;
    assert!(contents(&client, "default").await.is_empty());

    sql.run(&format!("DROP TABLE accounts; {}", create_table())).await;
    sql.wait_for_contents("accounts", &expected).await;

    // A real duplicate displaces no row.
    rename(&client, 0, names[1]).await;
    wait_until("a dead letter", || async { contents(&client, "default").await.pop_first() }).await;
    assert_eq!(sql.contents("accounts").await, expected);
    assert_eq!(verify(&cluster, 4).await["differences"], json!({ "outdated": 1 }));
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn database_that_does_not_know_the_run_is_filled() {
    let postgres = Postgres::create().await;
    let sql = postgres.session().await;
    let (mut cluster, client) = start(&postgres, 1, "--shard-by hash:2").await;
    // Neither an empty scan nor a reset looks like a loss.
    wait_until_delivered(&client, "copy").await;
    run(&cluster, "consumer reset copy --from initial").await;
    let current = client.admin().describe_consumer("copy").await.unwrap().run;
    fill(&client).await;
    assert_eq!(sql.count(&format!("kvorum_runs WHERE run <> {current} OR sweep_after = 'lost'")).await, 0);

    cluster.node(1).stop().await;
    sql.run(&format!("DROP TABLE accounts, kvorum_runs; {}", create_table())).await;
    cluster.node(1).start();
    cluster.node(1).ready().await;
    rename(&client, 20, 20).await;
    sql.wait_for_contents("accounts", &contents(&client, "accounts").await).await;
    wait_until("the reset", || async {
        (client.admin().describe_consumer("copy").await.ok()?.run > current).then_some(())
    })
    .await;
}

async fn restart_with(cluster: &mut Cluster, id: u64, section: &str) {
    let configuration = cluster.configuration(section);
    let node = cluster.node(id);
    node.stop().await;
    node.configure(&configuration);
    node.start();
    node.ready().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn rolling_restart_fills_another_table() {
    let postgres = Postgres::create().await;
    let sql = postgres.session().await;
    let (mut cluster, client) = start(&postgres, 3, "--shard-by hash:6 --leaders spread").await;
    fill(&client).await;
    sql.run("CREATE TABLE corrected (LIKE accounts INCLUDING ALL)").await;
    sql.run(&format!("CREATE USER other SUPERUSER PASSWORD '{PASSWORD}'")).await;
    let section = postgres.section("accounts").replace("table = \"accounts\"", "table = \"corrected\"");
    for id in 1..=2 {
        restart_with(&mut cluster, id, &section).await;
        for key in (id as usize * 20..).take(20) {
            rename(&client, key, key).await;
        }
    }
    // The last node with the old table leads a shard, delivers nothing, and dies.
    let shard = client.admin().describe_consumer("copy").await.unwrap().shards[0].shard;
    run(&cluster, &format!("shard transfer-leader accounts/{shard} --to 3")).await;
    wait_until("the stop", || async {
        client.admin().describe_consumer("copy").await.ok()?.message().contains("node 3 names another").then_some(())
    })
    .await;
    cluster.node(3).kill();
    let resets = cluster.nodes.iter().map(|node| node.log_count("its consumer was reset to fill it"));
    assert_eq!(resets.sum::<usize>(), 1);
    sql.wait_for_contents("corrected", &contents(&client, "accounts").await).await;

    // Another URL of the same table causes no reset.
    let current = client.admin().describe_consumer("copy").await.unwrap().run;
    let configuration = cluster.configuration(&section);
    cluster.node(3).configure(&configuration);
    cluster.node(3).start();
    cluster.node(3).ready().await;
    for id in 1..=3 {
        restart_with(&mut cluster, id, &section.replace("//postgres:", "//other:")).await;
    }
    fill(&client).await;
    verify(&cluster, 0).await;
    assert_eq!(client.admin().describe_consumer("copy").await.unwrap().run, current);
}

impl TestReceiver for Postgres {
    fn settings(&self) -> String {
        format!("kind = \"postgres\"\nurl = \"{}\"\ntable = \"orders\"", self.url())
    }

    async fn impose(&mut self, condition: Condition) -> bool {
        let body = match condition {
            Condition::Slow => "PERFORM pg_sleep(0.02);",
            Condition::Refusing => "IF NEW.value !~ '^[0-9]+$' THEN RAISE SQLSTATE 'U0001'; END IF;",
            Condition::Full => "IF nextval('refusals') <= 3 THEN RAISE disk_full; END IF;",
            Condition::Throttling => return false,
        };
        let trigger = format!(
            "CREATE OR REPLACE FUNCTION receive() RETURNS trigger LANGUAGE plpgsql
                 AS $$BEGIN PERFORM nextval('events'); {body} RETURN NEW; END$$;
             DROP TRIGGER IF EXISTS receive ON orders;
             CREATE TRIGGER receive BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION receive()"
        );
        self.session().await.run(&trigger).await;
        true
    }

    async fn received(&mut self) -> Received {
        let sql = self.session().await;
        let events = sql.count("events, generate_series(1, last_value)").await as usize;
        Received { values: sql.contents("orders").await, events }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn postgres_conforms() {
    let mut postgres = Postgres::create().await;
    let table = format!("CREATE TABLE orders (key text PRIMARY KEY, value text, {SINK_COLUMNS})");
    postgres.session().await.run(&format!("{table}; CREATE SEQUENCE events; CREATE SEQUENCE refusals")).await;
    Box::pin(conformance::check(&mut postgres)).await;
}
