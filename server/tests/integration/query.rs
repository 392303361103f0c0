//! Aggregates, filtered scans and columnar mirrors on real nodes, through the client library, plain gRPC and `kvctl`.
//!
//! The flights are the sample in `data/`, and the answers are DuckDB's, stored in `analytics/tests/flights`. If
//! `KVORUM_FLIGHTS` names another flights file, DuckDB is run again (`KVORUM_PYTHON` names a Python that has it).

use crate::cluster;
use crate::cluster::{
    Cluster, http,
    program::{Run, kvctl, kvctl_json},
    wait_until,
};
use kvorum_api::proto::{self, sql_client::SqlClient};
use kvorum_client::{
    Client, Options,
    query::{Aggregated, Distribution, Value},
};
use rustix::process::Signal;
use serde_json::{Value as Json, json};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

const QUICK: &str = "[raft]\nheartbeat = \"100ms\"\nelection_min = \"500ms\"\nelection_max = \"1000ms\"\n";

/// A running cluster and a client of it.
pub struct Fixture {
    pub cluster: Cluster,
    pub client: Client,
}

impl Fixture {
    pub async fn start(nodes: u64, config: &str) -> Fixture {
        let cluster = Cluster::start_with(nodes, |_| format!("{QUICK}{config}")).await;
        let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
        Fixture { client: Client::new(cluster.endpoints(), options).unwrap(), cluster }
    }

    /// Runs `kvctl`; arguments are separated by `|`.
    pub async fn run(&self, line: &str) -> Run {
        kvctl(&self.cluster, &line.split('|').collect::<Vec<_>>()).await
    }

    pub async fn create(&self, name: &str, flags: &str) {
        self.run(&format!("keyspace create {name} {flags}").trim().replace(' ', "|")).await.ok();
    }

    pub async fn put_all(&self, keyspace: &str, rows: &[(&str, &str)]) {
        for (key, value) in rows {
            self.client.keyspace(keyspace).put(key.to_string(), value.to_string()).await.unwrap();
        }
    }

    /// Waits until the keyspace has this many mirrors, all in this state.
    pub async fn mirrors_are(&self, keyspace: &str, count: usize, state: &str) {
        wait_until("the mirrors", || async {
            let mirrors = self.client.admin().mirrors(keyspace).await;
            (mirrors.len() == count && mirrors.iter().all(|mirror| mirror.state == state)).then_some(())
        })
        .await;
    }

    fn metric(&self, name: &str) -> f64 {
        let page = |node: &cluster::Kvd| http(node.ports.admin, "/metrics").unwrap_or_default().1;
        let pages: String = self.cluster.nodes.iter().map(page).collect();
        let lines = pages.lines().filter(|line| line.starts_with(name));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// A flights file, and the questions with DuckDB's answers.
fn flights() -> (PathBuf, Vec<(Json, Json)>) {
    let directory = repository().join("analytics/tests/flights");
    let list = |bytes: Vec<u8>| serde_json::from_slice::<Vec<Json>>(&bytes).unwrap();
    let (file, answers) = match std::env::var("KVORUM_FLIGHTS") {
        Err(_) => {
            (repository().join("data/flights-sample.csv.gz"), std::fs::read(directory.join("expected.json")).unwrap())
        }
        Ok(file) => {
            let python = std::env::var("KVORUM_PYTHON").unwrap_or_else(|_| "python3".to_owned());
            let request = Command::new(python).arg(directory.join("ask.py")).arg(&file).output().unwrap();
            assert!(request.status.success(), "{}", String::from_utf8_lossy(&request.stderr));
            (file.into(), request.stdout)
        }
    };
    (file, list(std::fs::read(directory.join("questions.json")).unwrap()).into_iter().zip(list(answers)).collect())
}

fn equals(value: &Value, expected: &Json, tolerance: f64) -> bool {
    match value {
        Value::Null => expected.is_null(),
        Value::Text(text) => expected == text,
        Value::Integer(_) => expected.as_i64() == value.as_i64(),
        Value::Timestamp(micros) => expected == micros,
        Value::Float(number) => {
            expected.as_f64().is_some_and(|it| (number - it).abs() <= tolerance * it.abs().max(1e-9))
        }
        _ => false,
    }
}

/// Runs every query, under each distribution in turn. Returns the sources that answered.
async fn check_flights(client: &Client, questions: &[(Json, Json)]) -> BTreeSet<String> {
    let rules = [Distribution::Dynamic, Distribution::RoundRobin, Distribution::LoadBalanced, Distribution::Affinity];
    let mut sources = BTreeSet::new();
    for ((question, expected), rule) in questions.iter().zip(rules.iter().cycle()) {
        let part = |name: &str| question[name].as_str().unwrap_or_default();
        let request = client.keyspace("flights").aggregate(part("aggregates")).distribution(*rule);
        let answer = request.filter(part("where")).group_by(part("group_by")).await;
        let answer = answer.unwrap_or_else(|error| panic!("{question}: {error}"));
        let tolerance = if part("aggregates").contains("quantile") { 1.0 / 512.0 } else { 1e-9 };
        let expected = expected.as_array().unwrap();
        assert_eq!((answer.rows.len(), answer.shards.len()), (expected.len(), 4), "{question}");
        for (row, expected) in answer.rows.iter().zip(expected) {
            let is_equal = row.iter().zip(expected.as_array().unwrap()).all(|(value, it)| equals(value, it, tolerance));
            assert!(is_equal, "{question}: {row:?}, DuckDB says {expected}");
        }
        sources.extend(answer.shards.into_iter().map(|shard| shard.source));
    }
    sources
}

async fn flights_equal_duckdb(mode: &str) {
    let mut fixture = Fixture::start(3, "[query]\nreplica_timeout = \"20s\"\n").await;
    let (file, questions) = flights();
    let only = |source: &str| BTreeSet::from([source.to_owned()]);
    fixture.create("flights", &format!("--mode {mode} --shard-by hash:4 --leaders spread")).await;
    let key = "{time_hour}/{carrier}{flight}/{origin}";
    fixture.run(&format!("-k|flights|import|{}|--key|{key}|--null|NA", file.display())).await.ok();
    assert_eq!(check_flights(&fixture.client, &questions).await, only("scan"));

    fixture.run("keyspace|alter|flights|--columnar").await.ok();
    fixture.mirrors_are("flights", 12, "ready").await;
    // An AP replica that the import left behind scans with read repair until it has caught up.
    wait_until("mirrors to answer", || async {
        (check_flights(&fixture.client, &questions).await == only("mirror")).then_some(())
    })
    .await;

    let client = fixture.client.clone();
    let kill = async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        fixture.cluster.node(1).kill();
    };
    tokio::join!(check_flights(&client, &questions), kill);
    assert!(check_flights(&client, &questions).await.contains("mirror"));
    wait_until("the change", || async {
        (fixture.run("keyspace|alter|flights|--columnar=false").await.code == 0).then_some(())
    })
    .await;
    fixture.mirrors_are("flights", 0, "").await;
    assert_eq!(check_flights(&client, &questions).await, only("scan"));
}

#[tokio::test]
async fn cp_flights_equal_duckdb_with_and_without_mirror_and_with_a_node_killed() {
    flights_equal_duckdb("cp").await;
}

#[tokio::test]
async fn ap_flights_equal_duckdb_with_and_without_mirror_and_with_a_node_killed() {
    flights_equal_duckdb("ap").await;
}

fn integers(answer: &Aggregated) -> Vec<Option<i64>> {
    answer.rows[0].iter().map(Value::as_i64).collect()
}

/// Puts, overwrites, deletes and expiry show in the very next answer, on whichever replica.
async fn check_freshness(fixture: &Fixture, name: &str) {
    let keyspace = fixture.client.keyspace(name);
    let totals = || keyspace.aggregate("count(), sum(n)").distribution(Distribution::RoundRobin);
    assert_eq!(integers(&totals().await.unwrap()), [Some(0), None], "{name}");
    for n in 1..=20_i64 {
        let written = keyspace.put(format!("k{}", n % 10), format!(r#"{{"n":{n}}}"#)).await.unwrap().receipt;
        let answer = totals().await.unwrap();
        assert_eq!(integers(&answer), [Some(n.min(10)), Some(((n - 9).max(1)..=n).sum())], "{name} after put {n}");
        let read = &answer.shards.iter().find(|shard| shard.receipt.shard == written.shard).unwrap().receipt;
        assert!(read.position >= written.position && read.seen.covers(&written.seen), "{read:?} after {written:?}");
    }
    keyspace.delete("k0").await.unwrap();
    assert_eq!(integers(&totals().await.unwrap()), [Some(9), Some(135)], "{name}");
    keyspace.put("k1", r#"{"n":0}"#).ttl(Duration::from_millis(300)).await.unwrap();
    wait_until("the row to expire", || async {
        (integers(&totals().await.unwrap()) == [Some(8), Some(124)]).then_some(())
    })
    .await;
}

#[tokio::test]
async fn acknowledged_writes_are_in_the_next_answer_and_a_missing_shard_is_an_error() {
    let mut fixture = Fixture::start(3, "").await;
    for (name, flags) in
        [("cp", ""), ("ap", "--mode ap"), ("cp-mirror", "--columnar"), ("ap-mirror", "--mode ap --columnar")]
    {
        fixture.create(name, &format!("--shard-by hash:2 {flags}")).await;
        fixture.mirrors_are(name, if name.ends_with("mirror") { 6 } else { 0 }, "ready").await;
        check_freshness(&fixture, name).await;
    }
    assert_eq!(fixture.metric("kv_query_mirror_builds_total"), 12.0, "mirrors follow the feed without rebuilding");
    assert!(fixture.run("-k|ap|aggregate|count()").await.ok().err.starts_with("ap · quorum · 8 rows · shard"));

    // One replica for each shard: every node coordinates shards that it does not hold, over plain gRPC.
    fixture.create("single", "--shard-by hash:6 --replicas 1").await;
    let rows: Vec<(String, String)> = (1..=30).map(|n| (format!("k{n}"), format!(r#"{{"n":{n}}}"#))).collect();
    fixture.put_all("single", &rows.iter().map(|(key, value)| (&**key, &**value)).collect::<Vec<_>>()).await;
    for node in &fixture.cluster.nodes {
        let header = Some(proto::RequestHeader { keyspace: "single".to_owned(), ..Default::default() });
        let request = proto::AggregateRequest { header, aggregates: "sum(n)".to_owned(), ..Default::default() };
        let request = proto::SelectRequest { query: Some(request), ..Default::default() };
        let mut replies = SqlClient::new(node.channel()).select(request).await.unwrap().into_inner();
        let mut rows = vec![];
        while let Some(reply) = replies.message().await.unwrap() {
            rows.extend(reply.result.unwrap_or_default().rows);
        }
        assert_eq!(rows[0].values[0].kind, Some(proto::query_value::Kind::Integer(465)));
    }
    let late = fixture.run("-k|single|scan|--where|n > 27|--select|n|-o|raw").await.ok().out;
    assert_eq!(late.lines().collect::<BTreeSet<_>>(), ["k28\t{\"n\":28}", "k29\t{\"n\":29}", "k30\t{\"n\":30}"].into());

    // A node that hangs is passed over where another replica exists.
    fixture.cluster.node(3).signal(Signal::STOP);
    let request = fixture.client.keyspace("cp-mirror").aggregate("count()").distribution(Distribution::RoundRobin);
    assert_eq!(integers(&request.await.unwrap()), [Some(8)]);
    fixture.cluster.node(3).kill();
    let (patient, hurried) = tokio::join!(
        fixture.run("-k|single|aggregate|sum(n)"),
        fixture.run("-k|single|aggregate|sum(n)|--timeout|700ms")
    );
    assert!(patient.err.contains("did not answer, so the query has no result"), "{patient:?}");
    assert!(hurried.err.contains("700ms") || hurried.err.contains("did not finish within"), "{hurried:?}");
    [patient, hurried].into_iter().for_each(|run| run.code_is(6));

    let cancelled = || fixture.metric(r#"kv_query_requests_total{op="aggregate",outcome="cancelled"}"#);
    let before = cancelled();
    let abandoned = fixture.client.keyspace("single").aggregate("count()");
    assert!(tokio::time::timeout(Duration::from_secs(3), abandoned).await.is_err());
    wait_until("the query to be cancelled", || async { (cancelled() > before).then_some(()) }).await;
}

const PEOPLE: &[(&str, &str)] = &[
    ("a/1", r#"{"user":{"age":30},"score":1,"city":"Oslo","zip":"007"}"#),
    ("a/2", r#"{"user":{"age":40},"score":2,"city":"Oslo","zip":8}"#),
    ("m/3", r#"{"user":{"age":"old"},"score":0.5,"city":"Ro\u001bme","zip":9}"#),
    ("m/4", "not json"),
    ("t/5", r#"{"score":4,"only_here":true}"#),
];

async fn check_people(fixture: &Fixture, name: &str) {
    let aggregate = async |rest: &str| fixture.run(&format!("-k|{name}|aggregate|{rest}")).await;
    aggregate("avg(user.age)").await.refused(&["`user.age`: 1 value cannot be read as i64", "`old` in the key `m/3`"]);
    let tried = aggregate("avg(try_cast(user.age as int)) as age|-q|-o|json").await.ok();
    assert_eq!((tried.json(), tried.err.as_str()), (json!([{ "age": 35.0 }]), ""));
    let items = "count() as n, avg(user.age) as age, sum(score) as s, count(only_here) as o";
    let run = aggregate(&format!("{items}|--schema|user.age:i64|-o|json")).await.ok();
    assert_eq!(run.json(), json!([{ "n": 5, "age": 35.0, "s": 7.5, "o": 1 }]), "{name}");
    assert!(run.err.contains("`user.age`: 1 value read as null instead of i64, such as `old`"), "{run:?}");
    let receipt: Json = serde_json::from_str(run.err.lines().last().unwrap()).unwrap();
    assert_eq!((&receipt["rows"], &receipt["receipts"][0]["level"]), (&json!(5), &json!("linearizable")));
    let csv = aggregate("max(_key) as k|--where|score < 3|--group-by|city|--as|csv").await.ok().out;
    assert_eq!(csv, "city,k\nOslo,a/2\nRo\u{1b}me,m/3\n");
    assert!(aggregate("count()|--group-by|city").await.ok().out.contains("Ro\\u{1b}me"));
    assert_eq!(aggregate("min(zip) as z|--schema|zip:text|-o|json").await.ok().json(), json!([{ "z": "007" }]));
    aggregate("avg(user.aeg)").await.refused(&["no column `user.aeg`", "did you mean `user.age`?"]);
    aggregate("sum(city)").await.refused(&["`city` is text"]);
    aggregate("sum(zip * 9223372036854775807)").await.refused(&["exceeds 64 bits"]);

    let scan = async |rest: &str| fixture.run(&format!("-k|{name}|scan|-o|raw|{rest}")).await;
    assert_eq!(scan("--where|score >= 1|--keys-only").await.ok().out, "a/1\na/2\nt/5\n");
    assert_eq!(scan("--where|score >= 1|--keys-only|--reverse|--limit|2").await.ok().out, "t/5\na/2\n");
    let selected = scan("--prefix|a/|--where|user.age > 35|--select|city,user.age|--values-only").await.ok();
    assert_eq!(selected.out, "{\"city\":\"Oslo\",\"user.age\":40}\n");
    scan("--where|user.age > 35").await.refused(&["`old` in the key `m/3`"]);
    scan("--prefix|a/|--where|only_here").await.refused(&["within the key bounds"]);
    aggregate("min(score) as v, max(score) as v|-o|json").await.refused(&["two columns are named `v`"]);
    scan("--select|citty").await.refused(&["did you mean `city`?"]);
}

#[tokio::test]
async fn types_and_errors_are_the_same_for_every_sharding_and_source() {
    let fixture = Fixture::start(1, "").await;
    let split = "--split-at g --split-at p --split-at x";
    for (name, flags) in
        [("one", String::new()), ("four", split.to_owned()), ("mirrored", format!("{split} --columnar"))]
    {
        fixture.create(name, &flags).await;
        fixture.put_all(name, PEOPLE).await;
        fixture.mirrors_are(name, if name == "mirrored" { 4 } else { 0 }, "ready").await;
        check_people(&fixture, name).await;
    }
    fixture.put_all("one", &[("z/6", r#"{"formula":"=1+2","n":-1}"#)]).await;
    let line = "-k|one|aggregate|max(formula) as f, min(n) as n|--as|csv";
    let marked = fixture.run(line).await.ok();
    assert!(marked.out == "f,n\n'=1+2,-1\n" && marked.err.contains("1 cell"), "{marked:?}");
    assert_eq!(fixture.run(&format!("{line}|--keep-formulas")).await.ok().out, "f,n\n=1+2,-1\n");
    let explained = fixture.run("-k|mirrored|aggregate|sum(score)|--explain|--executor|scalar").await.ok().err;
    assert_eq!(explained.matches("mirror  scalar").count(), 3, "{explained}");
    assert!(!explained.contains("ran again"), "the types of the previous query are the first guess: {explained}");
    let described = kvctl_json(&fixture.cluster, &["keyspace", "describe", "mirrored"]).await;
    assert!(described["mirrors"][0]["bytes"].as_u64() > Some(0) && described["mirrors"][0]["rows"] == 2, "{described}");
    assert!(fixture.run("keyspace|describe|mirrored").await.ok().out.contains("columnar mirror: 4 of 4 ready"));

    fixture.run("keyspace|alter|mirrored|--schema|zip:int").await.refused(&["`zip:int`", "the kinds are"]);
    fixture.run("keyspace|alter|mirrored|--schema|zip:text,id:i64=key[1]").await.ok();
    let declared = wait_until("the new mirror", || async {
        let run = fixture.run("-k|mirrored|aggregate|max(zip) as z, sum(id) as id|--explain|-o|json").await;
        (run.err.matches(" mirror ").count() == 4 && !run.err.contains(" scan ")).then_some(run)
    });
    assert_eq!(declared.await.json(), json!([{ "z": "9", "id": 15 }]));
    let undeclared = fixture.run("-k|mirrored|aggregate|sum(score)|--explain").await.ok();
    assert!(
        undeclared.out.contains("7.5") && undeclared.err.contains("does not have the column `score`"),
        "{undeclared:?}"
    );
    fixture.run("keyspace|drop|mirrored|--yes").await.ok();

    fixture.create("likes", "--mode ap --merge counter --columnar").await;
    fixture.mirrors_are("likes", 1, "ready").await;
    for line in ["-k|likes|incr|a|5", "-k|likes|incr|b|2", "-k|likes|incr|a"] {
        fixture.run(line).await.ok();
    }
    assert_eq!(fixture.run("-k|likes|aggregate|sum(_value) as n|-o|json").await.ok().json(), json!([{ "n": 8 }]));
    fixture.create("tags", "--mode ap --merge set").await;
    fixture.run("-k|tags|aggregate|count()").await.refused(&["merges by set"]);
    fixture.run("keyspace|alter|tags|--columnar").await.refused(&["merges by set"]);
    fixture.run("-k|one|aggregate|count()|--level|quorum").await.refused(&["quorum"]);
}

#[tokio::test]
async fn groups_and_result_rows_are_limited_by_their_bytes() {
    let fixture = Fixture::start(3, "[query]\nmemory_max = \"512KiB\"\n").await;
    fixture.create("visits", "--shard-by hash:3 --leaders spread").await;
    let file = fixture.cluster.root().join("visits.jsonl");
    let row = |n: u64| format!("{{\"id\":{n},\"visitor\":{}}}\n", n % 6_000 * 1_000_003);
    std::fs::write(&file, (0..7_000).chain([12_007]).map(row).collect::<String>()).unwrap();
    fixture.run(&format!("-k|visits|import|{}|--key|{{id}}", file.display())).await.ok();
    let ask = async |column: &str, limit: &str| {
        let statement = format!("SELECT {column} AS k, count(*) AS n FROM visits GROUP BY 1 ORDER BY 2 DESC {limit}");
        fixture.run(&format!("query|{statement}|-q|-o|json")).await
    };
    let top = ask("visitor", "LIMIT 2").await.ok();
    assert_eq!(top.json(), json!([{ "k": 7_000_021, "n": 3 }, { "k": 0, "n": 2 }]));
    // Releases answer this, although its rows are larger than the memory.
    let columns: Vec<String> = (0..30).map(|n| format!("count(*) + {n} AS c{n}")).collect();
    let wide = format!("query|SELECT {} FROM visits WHERE id < 1000 GROUP BY id|-q|-o|json", columns.join(", "));
    assert_eq!(fixture.run(&wide).await.ok().json().as_array().unwrap().len(), 1_000);
    // Too many rows, then too many groups.
    ask("visitor", "").await.refused(&["query.memory_max"]);
    ask("id", "LIMIT 2").await.refused(&["query.memory_max"]);
    wait_until("free memory", || async { (fixture.metric("kv_query_memory_bytes") == 0.0).then_some(()) }).await;
}

#[tokio::test]
async fn limits_are_named_and_the_node_survives_oversized_queries() {
    let config = "[query]\ngroups_max = 1000\nmemory_max = \"4MiB\"\nmirror_bytes_max = \"100KiB\"\ngpu = false\n";
    let fixture = Fixture::start(1, config).await;
    fixture.create("wide", "--shard-by hash:2 --columnar").await;
    let file = fixture.cluster.root().join("rows.jsonl");
    let row = |n| format!("{{\"id\":{n},\"g\":{},\"pad\":\"{n:0>900}\"}}\n", n % 900);
    std::fs::write(&file, (0..3_000).map(row).collect::<String>()).unwrap();
    fixture.run(&format!("-k|wide|import|{}|--key|{{id}}", file.display())).await.ok();
    fixture.mirrors_are("wide", 2, "over_budget").await;
    let aggregate = async |rest: &str| fixture.run(&format!("-k|wide|aggregate|{rest}")).await;
    let run = aggregate("sum(id)|--explain|--executor|cuda|-q").await.ok();
    assert!(run.out.contains("4498500") && run.err.contains("does not fit into query.mirror_bytes_max"), "{run:?}");
    assert!(run.err.contains("warning: node 1 fell back to the CPU from cuda: query.gpu is false"), "{run:?}");
    aggregate("count()|--group-by|id").await.refused(&["query.groups_max (1000)"]);
    aggregate("histogram(id, 0, 1, 4000)|--group-by|g").await.refused(&["query.memory_max"]);
    aggregate("top_k(pad, 1), top_k(pad, 2)").await.refused(&["query.memory_max"]);
    aggregate(&format!("sum(id{})", "+1".repeat(20_000))).await.refused(&["terms_max"]);
    aggregate(&format!("sum({}id{})", "(".repeat(90), ")".repeat(90))).await.refused(&["depth_max"]);
    for terms in [95, 500] {
        let deepest = aggregate(&format!("max(id{}) as m|-o|json", "+1".repeat(terms))).await.ok();
        assert_eq!(deepest.json(), json!([{ "m": 2_999 + terms }]));
    }
    let nested = aggregate(&format!("max({}id{}) as m|-o|json", "abs(".repeat(35), ")".repeat(35))).await.ok();
    assert_eq!(nested.json(), json!([{ "m": 2_999 }]));
    aggregate("count(").await.refused(&["line 1"]);
    assert_eq!(fixture.metric("kv_query_memory_bytes"), 0.0);

    // More than one page for each shard.
    let mut stream = fixture.client.keyspace("wide").scan().filter("id <> 7").await.unwrap();
    let mut keys = Vec::new();
    while let Some(entry) = stream.next().await.unwrap() {
        keys.push(entry.key);
    }
    assert_eq!((keys.len(), keys.iter().collect::<BTreeSet<_>>().len()), (2_999, 2_999));
    assert!(stream.receipts().len() > 2);
}

#[tokio::test]
async fn refusals_name_their_key_across_nodes_and_an_index_changes_no_answer() {
    let fixture = Fixture::start(3, "").await;
    fixture.create("orders", "--shard-by hash:3 --leaders spread").await;
    for total in [95, 1200, 300] {
        fixture.run(&format!(r#"-k|orders|put|{total}|{{"total":{total},"a.b":1,"a":{{"b":2}}}}"#)).await.ok();
    }
    let ask = async |sql: &str| fixture.run(&format!("query|{sql}|--as|csv|--distribution|round-robin")).await;
    ask("SELECT total FROM orders WHERE gone IS NULL").await.refused(&["no column `gone`"]);
    ask("SELECT total FROM orders WHERE a.b > 0").await.refused(&["`a.b`: 3 values would hide"]);
    fixture.run("index|create|orders|total:text").await.ok();
    assert_eq!(
        ask("SELECT -total AS total FROM orders o ORDER BY o.total").await.ok().out,
        "total\n-95\n-300\n-1200\n"
    );
    assert_eq!(ask("SELECT max(total) AS m, sum(total) AS s FROM orders").await.ok().out, "m,s\n1200,1595\n");
    for (value, cause) in
        [(r#"{"total":"NA"}"#, "`NA`"), (r#"{"total":NaN}"#, "`NaN`"), (r#"{"total":1"#, "not valid JSON")]
    {
        fixture.put_all("orders", &[("odd", value)]).await;
        for _ in &fixture.cluster.nodes {
            ask("SELECT sum(total) FROM orders").await.refused(&[cause, "the key `odd`", "try_cast"]);
        }
        ask("SELECT _key FROM orders WHERE total = 95").await.refused(&[cause, "the key `odd`"]);
        assert_eq!(ask("SELECT sum(try_cast(total AS bigint)) AS s FROM orders").await.ok().out, "s\n1595\n");
    }
}

#[tokio::test]
async fn columns_come_from_the_first_rows_or_from_a_schema_without_a_mirror() {
    let fixture = Fixture::start(1, "").await;
    fixture.create("users", "--shard-by hash:2").await;
    let users = fixture.client.keyspace("users");
    let columns = async |rest: &str| {
        let answer = users.query(format!("SELECT * {rest}")).await.unwrap();
        (answer.columns.join(","), answer.column_types.join(","))
    };
    fixture.put_all("users", &[("a", r#"{"id":1,"name":"Ada"}"#), ("b", r#"{"id":2.5,"born":"1912-06-23"}"#)]).await;
    for rest in ["", "WHERE id = 1", "WHERE id > 9", "WHERE _key = 'none'", "LIMIT 0"] {
        assert_eq!(columns(rest).await, ("id,name,born".into(), "f64,text,date".into()), "{rest}");
    }
    fixture.run("keyspace|alter|users|--schema|id:decimal(5,1),plan:text").await.ok();
    assert!(fixture.client.admin().mirrors("users").await.is_empty());
    for rest in ["", "WHERE id > 9"] {
        assert_eq!(columns(rest).await, ("id,plan".into(), "decimal(5,1),text".into()), "{rest}");
    }
}

#[tokio::test]
async fn correlate_over_a_keyspace_equals_that_over_the_file() {
    let fixture = Fixture::start(1, "").await;
    fixture.create("prices", "--shard-by hash:3").await;
    let file = fixture.cluster.root().join("prices.csv");
    let day = |n: u32| format!("2020-01-{n:02},{},{}.5,{}\n", 100 + n * n % 17, 50 + n * 7 % 11, 20 + n % 5);
    std::fs::write(&file, format!("day,A,B,C\n{}", (1..=28).map(day).collect::<String>())).unwrap();
    fixture.run(&format!("-k|prices|import|{}|--key|{{day}}", file.display())).await.ok();
    for flags in ["-o|json", "--columns|C,A|--window|10|--of|levels"] {
        let expected = fixture.run(&format!("correlate|--from|{}|{flags}", file.display())).await.ok().out;
        assert_eq!(fixture.run(&format!("-k|prices|correlate|{flags}")).await.ok().out, expected);
    }
    fixture.run("-k|prices|correlate|--columns|A,day").await.refused(&["`day` is not a column of numbers"]);
    fixture.create("shuffled", "--shard-by hash:1").await;
    fixture.run(&format!("-k|shuffled|import|{}|--key|{{C}}/{{day}}", file.display())).await.ok();
    for line in ["-k|shuffled|correlate", "-k|shuffled|correlate|--columns|A,B"] {
        fixture.run(line).await.refused(&["`day` neither ascends nor descends", "--order"]);
    }
    let sorted = fixture.run("-k|shuffled|correlate|--order|time").await.ok().out;
    assert_eq!(sorted, fixture.run("-k|prices|correlate").await.ok().out);
    assert_ne!(sorted, fixture.run("-k|shuffled|correlate|--order|rows").await.ok().out);
    fixture.put_all("prices", &[("2020-01-29", r#"{"day":"2020-01-29","A":"n/a","B":1,"C":1}"#)]).await;
    fixture.run("-k|prices|correlate").await.refused(&["`A`: values that are not numbers", "2020-01-29"]);
    fixture.run("-k|prices|correlate|--columns|A,B|--schema|A:f64").await.ok();
}

#[tokio::test]
async fn mirror_lets_its_shard_hibernate_and_is_rebuilt_after_a_restart() {
    let mut fixture = Fixture::start(1, "").await;
    fixture.create("idle", "--columnar").await;
    fixture.put_all("idle", &[("a", r#"{"n":1}"#), ("b", r#"{"n":2}"#)]).await;
    let node = fixture.cluster.node(1);
    node.kill();
    node.hibernate_after = "1s";
    node.start();
    node.ready().await;
    fixture.mirrors_are("idle", 1, "ready").await;
    let sum = async || fixture.client.keyspace("idle").aggregate("sum(n)").await.unwrap();
    let shard = sum().await.shards[0].receipt.shard.0;
    wait_until("the shard to hibernate", || async {
        let replicas = fixture.cluster.nodes[0].status().await.replicas;
        replicas.iter().any(|replica| replica.shard == shard && replica.role == "closed").then_some(())
    })
    .await;
    fixture.put_all("idle", &[("c", r#"{"n":4}"#)]).await;
    let answer = sum().await;
    assert_eq!((integers(&answer), answer.shards[0].source.as_str()), (vec![Some(7)], "mirror"));
    assert_eq!(fixture.metric("kv_query_mirror_builds_total"), 1.0);
}
