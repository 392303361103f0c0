//! The client's cache in front of PostgreSQL, in Rust and Python.

use super::{
    connect,
    postgres::{PASSWORD, Postgres, SINK_COLUMNS, Session},
    run,
};
use crate::{
    cluster::{Cluster, prerequisite, wait_until},
    python::install,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_client::{
    Client, Effect,
    cache::{Backend as _, CacheError, CacheOptions, Lookup, PostgresBackend, PostgresOptions, Source, Strategy},
};
use std::{fs, process::Command, time::Duration};

const BOUND: Duration = Duration::from_secs(30);

/// `gate()` waits while a session holds the advisory lock 1.
const SCHEMA: &str = "
    CREATE TABLE products (key text PRIMARY KEY, value text);
    CREATE FUNCTION gate() RETURNS boolean LANGUAGE sql AS 'SELECT pg_advisory_xact_lock_shared(1); SELECT true';";

struct Fixture {
    cluster: Cluster,
    client: Client,
    sql: Session,
    postgres: Postgres,
}

impl Fixture {
    async fn start() -> Fixture {
        let postgres = Postgres::create().await;
        let sql = postgres.session().await;
        sql.run(SCHEMA).await;
        let cluster = Cluster::start(1).await;
        run(&cluster, "keyspace create cache --max-bytes 256KiB").await;
        Fixture { client: connect(&cluster).await, cluster, sql, postgres }
    }

    fn options(&self, table: &str) -> PostgresOptions {
        PostgresOptions::new(self.postgres.url(), table).timeout(BOUND)
    }

    async fn open(&self, options: PostgresOptions) -> Result<PostgresBackend, CacheError> {
        PostgresBackend::connect(&self.client.keyspace("cache"), options).await
    }

    async fn products(&self) -> PostgresBackend {
        self.open(self.options("products")).await.unwrap()
    }

    async fn wait_at_gate(&self) {
        wait_until("a statement at the gate", || async {
            (self.sql.count("pg_locks WHERE locktype = 'advisory' AND NOT granted").await > 0).then_some(())
        })
        .await;
    }
}

async fn load(backend: &PostgresBackend, key: &str) -> Option<Bytes> {
    backend.load(Bytes::from(key.to_owned())).await.unwrap().value
}

async fn store(backend: &PostgresBackend, key: &str, value: &str) {
    backend.store(Bytes::from(key.to_owned()), Bytes::from(value.to_owned()), None).await.unwrap();
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn slow_load_never_overwrites_a_newer_write() {
    let fixture = Fixture::start().await;
    // This user's reads wait at the gate, after they have their snapshot.
    let slow_user = format!(
        "CREATE USER slow PASSWORD '{PASSWORD}'; GRANT SELECT ON products TO slow;
         ALTER TABLE products ENABLE ROW LEVEL SECURITY; CREATE POLICY gated ON products USING (gate())"
    );
    fixture.sql.run(&slow_user).await;
    let slow_options = PostgresOptions::new(fixture.postgres.url_of("slow", "disable"), "products").timeout(BOUND);
    let slow = fixture.open(slow_options).await.unwrap();
    let slow_cache = slow.cache(CacheOptions::new(Strategy::ReadThrough, BOUND)).await.unwrap();
    let writer = fixture.products().await;

    for key in ["stored", "deleted", "by sql", "evicted"] {
        fixture.sql.run(&format!("INSERT INTO products VALUES ('{key}', 'old'); SELECT pg_advisory_lock(1)")).await;
        let write = async {
            fixture.wait_at_gate().await;
            match key {
                "deleted" => drop(writer.delete(Bytes::from(key)).await.unwrap()),
                "by sql" => {
                    fixture.sql.run("UPDATE products SET value = 'new' WHERE key = 'by sql'").await;
                    writer.invalidate(key).await.unwrap();
                }
                _ => store(&writer, key, "new").await,
            }
            if key == "evicted" {
                fixture.client.keyspace("cache").delete("products/value/evicted").await.unwrap();
            }
            fixture.sql.run("SELECT pg_advisory_unlock(1)").await;
        };
        let (overtaken, ()) = tokio::join!(slow_cache.get(key), write);
        assert_eq!(overtaken.unwrap().value.unwrap(), "old");
        let expected = if key == "deleted" { None } else { Some(Bytes::from("new")) };
        assert_eq!(load(&writer, key).await, expected, "{key}");
        assert_eq!(slow_cache.get(key).await.unwrap().value, expected, "{key}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn writer_that_dies_at_its_commit_leaves_no_old_value_behind() {
    let fixture = Fixture::start().await;
    let backend = fixture.products().await;
    store(&backend, "apple", "old").await;
    fixture.sql.run("ALTER TABLE products ADD CHECK (gate()); SELECT pg_advisory_lock(1)").await;
    tokio::select! {
        () = store(&backend, "apple", "new") => panic!("the gate is closed"),
        () = fixture.wait_at_gate() => {}
    }
    assert_eq!(load(&backend, "apple").await.unwrap(), "old");
    fixture.sql.run("SELECT pg_advisory_unlock(1)").await;
    wait_until("the commit", || async { (fixture.sql.count("products WHERE value = 'new'").await == 1).then_some(()) })
        .await;
    assert_eq!(load(&backend, "apple").await.unwrap(), "new");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn racing_writers_and_readers_end_at_the_value_of_the_table() {
    let fixture = Fixture::start().await;
    let backend = fixture.products().await;
    for round in 0..200 {
        let client = async |number: u32| {
            if number < 3 {
                store(&backend, "hot", &format!("{round}/{number}")).await;
            }
            load(&backend, "hot").await;
        };
        join_all((0..6).map(client)).await;
        let stored = fixture.sql.contents("products").await;
        assert_eq!(load(&backend, "hot").await.unwrap(), stored["hot"]);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn strategies_share_one_tier_that_stays_within_its_bound() {
    let mut fixture = Fixture::start().await;
    let ca = fs::read(fixture.postgres.ca_file()).unwrap();
    let over_tls = PostgresOptions::new(fixture.postgres.url_of("postgres", "require"), "products").ca(ca);
    let backend = fixture.open(over_tls).await.unwrap();
    let open = async |strategy| backend.cache(CacheOptions::new(strategy, BOUND)).await.unwrap();
    let writer = open(Strategy::WriteThrough).await;
    let reader = open(Strategy::ReadThrough).await;
    let aside = open(Strategy::CacheAside).await;

    let hostile = "'); DROP TABLE products; --\" $1";
    writer.put(hostile, hostile).await.unwrap();
    assert_eq!(fixture.sql.contents("products").await[hostile], hostile);
    assert_eq!(writer.get(hostile).await.unwrap().source, Source::Cache);
    assert_eq!(reader.get("apple").await.unwrap().value, None);
    assert_eq!(reader.get("apple").await.unwrap().source, Source::Cache);
    writer.put("apple", "3").await.unwrap();
    wait_until("the invalidation", || async { reader.get("apple").await.unwrap().value }).await;
    let Lookup::Miss(fill) = aside.lookup("apple").unwrap() else { panic!("nothing was filled") };
    assert!(fill.insert(&backend.load(Bytes::from("apple")).await.unwrap()));
    assert!(matches!(aside.lookup("apple").unwrap(), Lookup::Hit(reply) if reply.value == Some("3".into())));

    // Four times the bound: every fill is taken, so older entries are evicted.
    fixture.sql.run("INSERT INTO products SELECT n, repeat('x', 4000) FROM generate_series(1, 256) n").await;
    for number in 1..=256 {
        assert!(backend.load(Bytes::from(number.to_string())).await.unwrap().version.is_some(), "{number}");
    }
    assert!(super::contents(&fixture.client, "cache").await.len() <= 64);
    writer.put("large", "x".repeat(300_000)).await.unwrap();
    assert_eq!(load(&backend, "large").await.unwrap().len(), 300_000);

    // Each side can be down for reads, and a write then has no effect.
    store(&backend, "pear", "4").await;
    fixture.postgres.crash();
    assert_eq!(load(&backend, "pear").await.unwrap(), "4");
    wait_until("the closed connections to be noticed", || async {
        let error = writer.put("plum", "5").await.unwrap_err();
        (error.effect() == Effect::None).then_some(())
    })
    .await;
    fixture.postgres.start().await;
    let impatient = fixture.open(fixture.options("products").timeout(Duration::from_secs(2))).await.unwrap();
    fixture.cluster.node(1).kill();
    assert_eq!(impatient.delete(Bytes::from("pear")).await.unwrap_err().effect(), Effect::None);
    assert_eq!(load(&impatient, "pear").await.unwrap(), "4");
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn columns_keep_their_types_and_bad_input_is_refused() {
    let fixture = Fixture::start().await;
    let tables = format!(
        "CREATE TABLE users (id bigint PRIMARY KEY, name text NOT NULL, profile jsonb);
         INSERT INTO users VALUES (7, 'Ada', NULL);
         CREATE TABLE copy (key text PRIMARY KEY, value text, {SINK_COLUMNS})"
    );
    fixture.sql.run(&tables).await;
    for (options, problem) in [
        (fixture.options("none"), "does not exist"),
        (fixture.options("users"), "has no column \"key\""),
        (fixture.options("users").columns("name", "profile"), "cannot be the key"),
        (fixture.options("copy"), "is written by a sink"),
        (fixture.options("products").ttl(Duration::ZERO), "option ttl"),
        (PostgresOptions::new(fixture.postgres.url_of("stranger", "disable"), "products"), "password authentication"),
        (PostgresOptions::new(fixture.postgres.url_of("postgres", "require"), "products"), "give the server's CA"),
        (PostgresOptions::new(fixture.postgres.url_of("postgres", "verify-full"), "products"), "give the server's CA"),
        (PostgresOptions::new(fixture.postgres.url_of("postgres", "verify-ca"), "products"), "is not valid"),
    ] {
        let message = fixture.open(options).await.unwrap_err().to_string();
        assert!(message.contains(problem) && !message.contains(PASSWORD), "{message}");
    }

    let backend = fixture.open(fixture.options("users").columns("id", "profile")).await.unwrap();
    let users = backend.cache(CacheOptions::new(Strategy::WriteThrough, BOUND)).await.unwrap();
    assert_eq!(users.get("7").await.unwrap().value, None);
    users.put("7", "{\"b\":1,\"a\":2}").await.unwrap();
    for (outcome, problem) in [
        (users.put("7", "no JSON").await, "type json"),
        (users.put("07", "{}").await, "leading zeros"),
        (users.put("8", "{}").await, "\"name\""),
        (users.put_with_ttl("7", "{}", BOUND).await, "does not expire"),
    ] {
        let error = outcome.unwrap_err();
        assert!(error.to_string().contains(problem) && error.effect() == Effect::None, "{error}");
    }
    assert_eq!(users.get("7").await.unwrap().value.unwrap(), "{\"a\": 2, \"b\": 1}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL: ./dev sinks"]
async fn reads_and_writes_use_the_index_of_the_key() {
    let fixture = Fixture::start().await;
    fixture.sql.run("INSERT INTO products SELECT n, n FROM generate_series(1, 20000) n; ANALYZE products").await;
    let backend = fixture.products().await;
    assert_eq!(load(&backend, "1").await.unwrap(), "1");
    store(&backend, "2", "two").await;
    backend.delete(Bytes::from("3")).await.unwrap();
    // A session reports its statistics when it ends.
    drop(backend);
    let reported = "pg_stat_user_tables WHERE n_tup_del = 1";
    wait_until("the statistics", || async { (fixture.sql.count(reported).await == 1).then_some(()) }).await;
    assert_eq!(fixture.sql.count("pg_stat_user_tables WHERE seq_tup_read > 0").await, 0);
}

#[tokio::test]
#[ignore = "needs PostgreSQL and pytest: ./dev sinks"]
async fn python_package_has_the_same_strategies() {
    let fixture = Fixture::start().await;
    fixture.sql.run("INSERT INTO products VALUES ('seeded', 'by SQL')").await;
    let package = tempfile::tempdir().unwrap();
    install(package.path());
    let mut pytest = Command::new(prerequisite("KVORUM_TEST_PYTHON"));
    pytest.args(["-B", "-m", "pytest", "-q", "-p", "no:cacheprovider", "../python/tests/postgres_cache.py"]);
    pytest.current_dir(env!("CARGO_MANIFEST_DIR")).env("PYTHONPATH", package.path());
    pytest.env("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1").env("KVORUM_TEST_POSTGRES_URL", fixture.postgres.url());
    pytest.env("KVORUM_TEST_ENDPOINTS", fixture.cluster.endpoints().join(","));
    let output = tokio::task::spawn_blocking(move || pytest.output()).await.unwrap().unwrap();
    println!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "pytest failed: {}", output.status);
    assert_eq!(fixture.sql.contents("products").await["written"], "by Python");
}
