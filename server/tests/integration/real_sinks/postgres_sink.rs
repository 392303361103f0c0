//! The PostgreSQL sink: by itself with chosen batches, and in a cluster.

use super::{
    Contents, connect, contents,
    postgres::{PASSWORD, Postgres, SINK_COLUMNS, Session},
    run, wait_for_state, wait_until_delivered,
};
use crate::cluster::{Cluster, WAIT_TIMEOUT, certificates::TestCa, program::kvctl, wait_until};
use bytes::Bytes;
use kvorum_api::{
    Stamp, Version,
    consumer::{ConsumerState, Event, Image},
};
use kvorum_client::{
    Failure,
    cache::{Backend as _, PostgresBackend, PostgresOptions},
};
use kvorum_sinks::{Delivery, Outcome, PostgresTarget, Secret, Sink, SinkConfig, SinkError, Source, Target};
use rcgen::{
    BasicConstraints, CertificateParams, DnType,
    ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth},
    IsCa, KeyPair, date_time_ymd,
};
use std::time::Duration;

const HOSTILE: &str = "'); DROP TABLE orders; --\" \\ $1 {NULL}";

fn open(url: String, table: &str) -> Box<dyn Sink> {
    let config = SinkConfig {
        target: Target::Postgres(PostgresTarget { url: Secret(url), table: table.to_owned() }),
        user: None,
        secret: None,
        ca_file: None,
        timeout: Duration::from_secs(30),
        batch_events_max: 1_000,
        batch_interval: Duration::ZERO,
        backoff_max: Duration::from_secs(1),
    };
    kvorum_sinks::open(&config).unwrap()
}

fn source(run: u64) -> Source {
    Source { consumer: "copy".to_owned(), keyspace: "orders".to_owned(), run, ..Source::default() }
}

fn event(key: impl AsRef<[u8]>, stamp: u64, value: Option<&str>) -> Event {
    let mut event = Event::default();
    event.key = Bytes::copy_from_slice(key.as_ref());
    event.version = Version { stamp: Stamp(stamp), ..Version::default() };
    event.new = value.map(|value| Image::new(Bytes::from(value.to_owned()), event.version));
    event
}

/// The first event that is not done makes it an error.
async fn deliver(sink: &dyn Sink, run: u64, events: &[Event]) -> Result<(), SinkError> {
    let report = sink.deliver(Delivery { source: &source(run), events, now_ms: 0, timeout: WAIT_TIMEOUT }).await?;
    match report.outcomes.into_iter().find(|outcome| *outcome != Outcome::Done) {
        None => Ok(()),
        Some(Outcome::Rejected(why)) => Err(SinkError::Rejected(why)),
        Some(other) => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_failed(outcome: Result<(), SinkError>, text: &str) {
    let Err(SinkError::Failed(message)) = &outcome else { panic!("{outcome:?} is not a failure with {text:?}") };
    assert!(message.contains(text) && !message.contains(PASSWORD), "{message}");
}

fn rows(pairs: &[(&str, &str)]) -> Contents {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn late_batches_and_older_runs_change_nothing() {
    let postgres = Postgres::create().await;
    let sql = postgres.session().await;
    let table = r#""My Shop"."a""; b""#;
    sql.run(&format!("CREATE SCHEMA \"My Shop\"; CREATE TABLE {table} (key text UNIQUE, value text, {SINK_COLUMNS})"))
        .await;
    sql.run(&format!("INSERT INTO {table} (key, value) VALUES ('a', 'from before'), ('foreign', 'stays')")).await;
    let sink = open(postgres.url(), "My Shop.a\"; b");

    let first = [event("a", 1, Some("1")), event("gone", 2, Some("2")), event("expired", 3, Some("3"))];
    deliver(&*sink, 1, &first).await.unwrap();
    let second = [event("a", 4, Some("4")), event("gone", 5, None), event("expired", 3, None)];
    deliver(&*sink, 1, &second).await.unwrap();
    deliver(&*sink, 1, &first).await.unwrap();
    deliver(&*sink, 1, &[event(HOSTILE, 6, Some(HOSTILE)), event("empty", 7, Some(""))]).await.unwrap();
    let expected = rows(&[("a", "4"), ("foreign", "stays"), (HOSTILE, HOSTILE), ("empty", "")]);
    assert_eq!(sql.contents(table).await, expected);
    assert_eq!(sql.count(&format!("{table} WHERE kv_deleted")).await, 2);

    // A restored keyspace has older versions in a higher run.
    deliver(&*sink, 2, &first[..2]).await.unwrap();
    assert_failed(deliver(&*sink, 1, &[event("late", 9, Some("9"))]).await, "is at run 2");
    sql.run(&format!("INSERT INTO {table} SELECT n, n, 1, '', false FROM generate_series(1, 25000) n")).await;
    sink.finish_scan(&source(2)).await.unwrap();
    assert_eq!(sql.contents(table).await, rows(&[("a", "1"), ("gone", "2"), ("foreign", "stays")]));

    // The scan of an empty keyspace has no batch.
    sink.finish_scan(&source(3)).await.unwrap();
    assert_failed(deliver(&*sink, 2, &second).await, "is at run 3");
    let other = Source { consumer: "other".to_owned(), ..source(4) };
    assert_failed(sink.finish_scan(&other).await, "belongs to consumer copy");
    assert_eq!(sql.contents(table).await, rows(&[("foreign", "stays")]));
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn bad_events_are_rejected_and_a_bad_table_or_login_is_a_failure() {
    let postgres = Postgres::create().await;
    let sql = postgres.session().await;
    let good = [event("a", 1, Some("{}"))];
    let sink = open(postgres.url(), "t");
    assert_failed(deliver(&*sink, 1, &good).await, "does not exist: run CREATE TABLE");
    for (columns, problem) in [
        ("key text PRIMARY KEY", "has no column value"),
        ("key bigint PRIMARY KEY, value text", "column key of \"t\" is bigint"),
        ("key text, value text", "is not unique"),
        ("key text PRIMARY KEY, value text NOT NULL", "DROP NOT NULL"),
        ("key text PRIMARY KEY, value text, owner text NOT NULL", "does not write column \"owner\""),
    ] {
        sql.run(&format!("CREATE TABLE t ({columns}, {SINK_COLUMNS})")).await;
        assert_failed(deliver(&*sink, 1, &good).await, problem);
        sql.run("DROP TABLE t").await;
    }

    let total = "total int GENERATED ALWAYS AS ((value->>'total')::int) STORED CHECK (total > 0)";
    sql.run(&format!("CREATE TABLE t (id serial, key text PRIMARY KEY, value jsonb, {total}, {SINK_COLUMNS})")).await;
    let bad = [event("b", 2, Some("no JSON")), event(b"\xff", 2, Some("{}")), event("b", 2, Some("{\"total\": 0}"))];
    for bad in bad {
        let outcome = deliver(&*sink, 1, &[good[0].clone(), bad]).await;
        assert!(matches!(outcome, Err(SinkError::Rejected(_))), "{outcome:?}");
    }
    let quoting = deliver(&*sink, 1, &[event("b", 2, Some("{\"total\": \"private\"}"))]).await;
    assert!(matches!(&quoting, Err(SinkError::Rejected(message)) if !message.contains("private")), "{quoting:?}");
    assert_eq!(sql.contents("t").await, rows(&[("a", "{}")]));
    deliver(&*sink, 1, &good).await.unwrap();
    sql.run("ALTER TABLE t ADD owner text NOT NULL DEFAULT ''; ALTER TABLE t ALTER owner DROP DEFAULT").await;
    assert_failed(deliver(&*sink, 1, &good).await, "does not write column \"owner\"");

    sql.run(&format!("CREATE TABLE raw (key bytea PRIMARY KEY, value bytea, {SINK_COLUMNS})")).await;
    deliver(&*open(postgres.url(), "raw"), 1, &[event(b"\xff\0", 1, Some("\0"))]).await.unwrap();
    assert_eq!(sql.count(r"raw WHERE key = '\xff00' AND value = '\x00'").await, 1);

    assert_failed(
        deliver(&*open(postgres.url_of("stranger", "disable"), "t"), 1, &good).await,
        "password authentication",
    );
    assert_failed(deliver(&*open(postgres.url_of("postgres", "require"), "t"), 1, &good).await, "set ca_file");
    sql.run(&format!("CREATE USER writer PASSWORD '{PASSWORD}'")).await;
    let limited = open(postgres.url_of("writer", "disable"), "raw");
    assert_failed(deliver(&*limited, 1, &good).await, "permission denied");
    sql.run("GRANT SELECT, INSERT, UPDATE ON raw, kvorum_runs TO writer").await;
    deliver(&*limited, 2, &good).await.unwrap();
    limited.finish_scan(&source(2)).await.unwrap();
    assert_eq!(sql.count("raw WHERE kv_deleted").await, 1);
    // A sweep that has ended does not read the table again.
    sql.run("REVOKE ALL ON raw FROM writer").await;
    limited.finish_scan(&source(2)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn table_ends_equal_to_the_keyspace_after_a_repair_a_split_a_crash_and_a_reset() {
    let mut postgres = Postgres::create().await;
    let sql = postgres.session().await;
    sql.run("CREATE TABLE orders (key text PRIMARY KEY, value jsonb, kv_run bigint, kv_deleted boolean)").await;
    let cluster = Cluster::start_with(3, |_| postgres.section("orders")).await;
    let client = connect(&cluster).await;
    run(&cluster, "keyspace create orders --changes new").await;
    let orders = client.keyspace("orders");
    for number in 0..100 {
        orders.put(format!("{number:03}"), "1").await.unwrap();
    }
    run(&cluster, "consumer create copy -k orders --from initial --sink orders --dead-letter default").await;
    wait_for_state(&client, "copy", ConsumerState::Retrying, "has no column kv_version").await;
    sql.run("ALTER TABLE orders ADD kv_version bytea").await;
    sql.wait_for_contents("orders", &contents(&client, "orders").await).await;
    assert_ne!(kvctl(&cluster, &["keyspace", "alter", "orders", "--max-bytes", "64MiB"]).await.code, 0);

    orders.put("bad", "no JSON").await.unwrap();
    orders.put(HOSTILE, "2").await.unwrap();
    wait_until_delivered(&client, "copy").await;
    let dead_letters: Vec<String> = contents(&client, "default").await.into_values().collect();
    assert!(dead_letters.len() == 1 && dead_letters[0].contains("type json"), "{dead_letters:?}");
    orders.delete("bad").await.unwrap();

    postgres.crash();
    let shard = client.admin().describe_consumer("copy").await.unwrap().shards[0].shard;
    for round in ["3", "4"] {
        for number in 0..100 {
            orders.put(format!("{number:03}"), round).await.unwrap();
        }
        if round == "3" {
            run(&cluster, &format!("shard split orders/{shard} --at 050")).await;
        }
    }
    orders.put("007", "5").ttl(Duration::from_millis(1)).await.unwrap();
    postgres.start().await;
    let sql = postgres.session().await;
    wait_until("the expiry", || async { orders.get("007").await.unwrap().entry.is_none().then_some(()) }).await;
    sql.wait_for_contents("orders", &contents(&client, "orders").await).await;

    // The reset skips these deletes, so only the end of its scan removes the rows.
    run(&cluster, "consumer pause copy").await;
    postgres.crash();
    orders.delete("001").await.unwrap();
    orders.delete("099").await.unwrap();
    run(&cluster, "consumer reset copy --from initial").await;
    postgres.start().await;
    run(&cluster, "consumer resume copy").await;
    let expected = contents(&client, "orders").await;
    assert_eq!(expected.len(), 98);
    postgres.session().await.wait_for_contents("orders", &expected).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn full_backlog_refuses_writes_until_the_database_is_back() {
    let mut postgres = Postgres::create().await;
    postgres
        .session()
        .await
        .run(&format!("CREATE TABLE orders (key text PRIMARY KEY, value text, {SINK_COLUMNS})"))
        .await;
    let mut cluster = Cluster::start_with(1, |_| postgres.section("orders")).await;
    let node = cluster.node(1);
    node.stop().await;
    node.shell_prefix = "export KV__STORAGE__CHANGE_BYTES_MAX=1MiB".to_owned();
    node.start();
    node.ready().await;
    let client = connect(&cluster).await;
    run(&cluster, "keyspace create orders --changes new").await;
    run(&cluster, "consumer create copy -k orders --from initial --sink orders").await;
    postgres.crash();

    let orders = client.keyspace("orders");
    let mut acknowledged = Contents::new();
    let refusal = loop {
        assert!(acknowledged.len() < 10_000, "the backlog has no limit");
        let key = acknowledged.len().to_string();
        let value = format!("{key:>10000}");
        match orders.put(&key, &value).timeout(Duration::from_secs(5)).await {
            Ok(_) => drop(acknowledged.insert(key, value)),
            Err(error) => break error,
        }
    };
    assert!(refusal.failure().is_some_and(Failure::is_backlog_full), "{refusal}");
    postgres.start().await;
    wait_until("a write to be taken", || async { orders.put("after", "the outage").await.ok() }).await;
    acknowledged.insert("after".to_owned(), "the outage".to_owned());
    postgres.session().await.wait_for_contents("orders", &acknowledged).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn only_a_truncated_or_replaced_table_has_lost_its_rows() {
    let postgres = Postgres::create().await;
    let sql = postgres.session().await;
    let create = format!("CREATE TABLE t (key text PRIMARY KEY, value text, {SINK_COLUMNS})");
    sql.run(&create).await;
    let sink = open(postgres.url(), "t");
    let replace = format!("DROP TABLE t; {create}");
    for (run, change, is_lost) in [
        (1, "TRUNCATE t", true),
        (2, "VACUUM FULL t", false),
        (3, "ALTER TABLE t ADD size int GENERATED ALWAYS AS (length(value)) STORED", false),
        (4, replace.as_str(), true),
        (5, "TRUNCATE t, kvorum_runs", true),
        // A released build writes no such row.
        (6, "DELETE FROM kvorum_runs WHERE table_name = 't/storage'", false),
        (7, "UPDATE kvorum_runs SET run = 6", true),
    ] {
        sink.table().unwrap().start_run(&source(run)).await.unwrap();
        deliver(&*sink, run, &[event("a", 1, Some("1"))]).await.unwrap();
        sink.finish_scan(&source(run)).await.unwrap();
        sql.run(change).await;
        deliver(&*sink, run, &[event("b", 2, Some("2"))]).await.unwrap();
        // A new leader repeats this.
        sink.finish_scan(&source(run)).await.unwrap();
        assert_eq!(sink.table().unwrap().has_lost_rows(&source(run)).await, Ok(is_lost), "{change}");
        // A node that has not learned of the last reset must not repeat it.
        assert!(sink.table().unwrap().has_lost_rows(&source(run - 1)).await.is_err(), "{change}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn error_of_a_generated_column_quotes_no_value() {
    let postgres = Postgres::create().await;
    let generated = "search tsquery GENERATED ALWAYS AS (to_tsquery('simple', value)) STORED, \
                     part float8 GENERATED ALWAYS AS (date_part(value, time '1:00')) STORED, \
                     CHECK (pg_describe_object(length(value), 1, 0) IS NULL)";
    let table = format!("CREATE TABLE t (key text PRIMARY KEY, value text, {generated}, {SINK_COLUMNS})");
    postgres.session().await.run(&table).await;
    let sink = open(postgres.url(), "t");
    for (value, code) in [("private words", "42601"), ("year", "0A000"), ("minute", "XX000")] {
        let error = deliver(&*sink, 1, &[event("a", 1, Some(value))]).await.unwrap_err();
        assert!(matches!(error, SinkError::Rejected(_)), "{error}");
        assert!(error.to_string().contains(code) && !error.to_string().contains(value), "{error}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and PgBouncer: ./dev sinks"]
async fn sink_and_cache_leave_no_setting_in_a_pooled_session() {
    let postgres = Postgres::create().await;
    let sql = postgres.session().await;
    let synced = "synced text DEFAULT current_setting('synchronous_commit')";
    sql.run(&format!("CREATE TABLE t (key text PRIMARY KEY, value text, {synced}, {SINK_COLUMNS})")).await;
    sql.run("CREATE TABLE cached (key text UNIQUE, value text); ALTER USER postgres SET synchronous_commit = off")
        .await;
    let (_pooler, url) = postgres.pooler("transaction").await;
    let sink = open(url.clone(), "t");
    deliver(&*sink, 1, &[event("a", 1, Some("1")), event(b"\xff", 2, Some("2"))]).await.unwrap_err();
    assert_eq!(sql.count("t WHERE synced = 'on'").await, 1);
    let cluster = Cluster::start(1).await;
    let tier = connect(&cluster).await.keyspace("default");
    let _backend = Box::pin(PostgresBackend::connect(&tier, PostgresOptions::new(&url, "cached"))).await.unwrap();
    let changed = "pg_settings WHERE name ~ 'timeout|synchronous_commit' AND setting <> reset_val";
    assert_eq!(Session::open(&url).await.count(changed).await, 0);
}

#[tokio::test]
#[ignore = "needs PostgreSQL and PgBouncer: ./dev sinks"]
async fn sink_and_cache_work_behind_a_pooler_in_statement_mode() {
    let postgres = Postgres::create().await;
    let sql = postgres.session().await;
    sql.run(&format!("CREATE TABLE t (key text PRIMARY KEY, value text UNIQUE, {SINK_COLUMNS})")).await;
    sql.run("CREATE TABLE cached (key text UNIQUE, value text)").await;
    let (_pooler, url) = postgres.pooler("statement").await;
    let settings = format!("[sinks.t]\nkind = \"postgres\"\nurl = \"{url}\"\ntable = \"t\"\n");
    let cluster = Cluster::start_with(1, |_| settings.clone()).await;
    let client = connect(&cluster).await;
    run(&cluster, "keyspace create t --changes new").await;
    run(&cluster, "consumer create copy -k t --from initial --sink t").await;
    run(&cluster, "-k t put a 1").await;
    let expected = rows(&[("a", "1")]);
    sql.wait_for_contents("t", &expected).await;
    run(&cluster, "-k t put duplicate 1").await;
    wait_for_state(&client, "copy", ConsumerState::Retrying, "23505").await;

    let tier = client.keyspace("default");
    let options = PostgresOptions::new(&url, "cached").timeout(Duration::from_secs(30));
    let backend = Box::pin(PostgresBackend::connect(&tier, options)).await.unwrap();
    backend.store(Bytes::from("a"), Bytes::from("1"), None).await.unwrap();
    assert_eq!(sql.contents("cached").await, expected);
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn self_signed_certificate_is_verified_as_its_mode_says() {
    let mut postgres = Postgres::create().await;
    postgres.session().await.run(&format!("CREATE TABLE t (key text UNIQUE, value text, {SINK_COLUMNS})")).await;
    let other_ca = postgres.ca_file().with_extension("other");
    std::fs::write(&other_ca, TestCa::new().pem()).unwrap();
    for (alternative_name, last_year, purpose, accepted) in [
        (Some("127.0.0.1"), 4000, ServerAuth, "require verify-ca verify-full"),
        (None, 4000, ServerAuth, "verify-ca verify-full"),
        (Some("other.invalid"), 4000, ServerAuth, "verify-ca"),
        (Some("127.0.0.1"), 2001, ServerAuth, ""),
        (Some("127.0.0.1"), 4000, ClientAuth, ""),
    ] {
        let mut params = CertificateParams::new(Vec::from_iter(alternative_name.map(str::to_owned))).unwrap();
        params.distinguished_name.push(DnType::CommonName, "127.0.0.1");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.extended_key_usages = vec![purpose];
        params.not_after = date_time_ymd(last_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        postgres.present(&params.self_signed(&key).unwrap().pem(), &key.serialize_pem()).await;
        for mode in ["require", "verify-ca", "verify-full"] {
            for (ca, is_accepted) in [(postgres.ca_file(), accepted.contains(mode)), (other_ca.clone(), false)] {
                let url = format!("{}&sslrootcert={}", postgres.url_of("postgres", mode), ca.display());
                let outcome = deliver(&*open(url, "t"), 1, &[event("a", 1, None)]).await;
                assert_eq!(outcome.is_ok(), is_accepted, "{alternative_name:?}, {last_year}, {mode}: {outcome:?}");
            }
        }
    }
}
