//! Row selection on real nodes: access paths, `*`, parameters, logical types, and the rows of locks.

use crate::{cluster::wait_until, query::Fixture};
use kvorum_api::proto::{self, query_value::Kind, sql_client::SqlClient};
use kvorum_client::{
    ReadAt,
    query::{Aggregated, Distribution, Parameter, Value},
};
use serde_json::json;
use std::collections::BTreeSet;

/// More than a sample.
const USERS: i64 = 1_200;

/// Makes half of the users more than one page.
const PADDING_BYTES: usize = 2_500;

async fn load_users(fixture: &Fixture, name: &str, flags: &str, users: i64) {
    fixture.create(name, flags).await;
    let padding = "x".repeat(if name == "hashed" { PADDING_BYTES } else { 0 });
    let row = |n: i64| {
        let value = json!({ "n": n, "email": format!("{n}@x"), "plan": "free", "padding": padding });
        (format!("u/{n:04}"), value.to_string())
    };
    let file = fixture.cluster.root().join("users.jsonl");
    let line = |(key, value)| json!({ "key": key, "value": value }).to_string() + "\n";
    std::fs::write(&file, (0..users).map(row).map(line).collect::<String>()).unwrap();
    fixture.run(&format!("-k|{name}|import|{}", file.display())).await.ok();
}

fn integers(answer: &Aggregated) -> Vec<i64> {
    answer.rows.iter().map(|row| row[0].as_i64().unwrap()).collect()
}

/// The sources that answered, the number of shards, and the rows that they read.
fn access(answer: &Aggregated) -> (String, usize, u64) {
    let sources: BTreeSet<&str> = answer.shards.iter().map(|shard| shard.source.as_str()).collect();
    (Vec::from_iter(sources).join(" "), answer.shards.len(), answer.shards.iter().map(|shard| shard.rows).sum())
}

async fn numbers_where(fixture: &Fixture, name: &str, filter: &str) -> Aggregated {
    let query = fixture.client.keyspace(name).query(format!("SELECT n WHERE {filter} ORDER BY n"));
    // In turn, so that some shards answer from another node.
    query.distribution(Distribution::RoundRobin).await.unwrap()
}

async fn check_keys(fixture: &Fixture, name: &str, users: i64) {
    let one = numbers_where(fixture, name, "_key = 'u/0007'").await;
    assert_eq!((integers(&one), access(&one)), (vec![7], ("key".into(), 1, 1)), "{name}");
    let none = numbers_where(fixture, name, "_key = 'u/0007' AND _key = 'u/0008'").await;
    assert_eq!((integers(&none), access(&none)), (vec![], ("key".into(), 1, 0)), "{name}");
    // More keys than a shard reads as gets.
    let wanted: Vec<i64> = (0..50).chain(1_100..1_150).filter(|n| *n < users).collect();
    let keys: Vec<String> = (0..50).chain(1_100..1_150).map(|n| format!("u/{n:04}")).collect();
    let query = fixture.client.keyspace(name).query("SELECT n WHERE _key IN ? ORDER BY n").param(keys);
    let many = query.await.unwrap();
    assert_eq!((integers(&many), many.shards.len()), (wanted, 2), "{name}");
}

async fn check_ranges(fixture: &Fixture) {
    let filter = "_key LIKE 'u/000%' OR _key BETWEEN 'u/1000' AND 'u/1001'";
    let expected: Vec<i64> = (0..10).chain([1_000, 1_001]).collect();
    let ranged = numbers_where(fixture, "ranged", filter).await;
    let (source, _, rows) = access(&ranged);
    assert_eq!((integers(&ranged), source.as_str(), rows), (expected.clone(), "range", 12));
    assert_eq!(access(&numbers_where(fixture, "ranged", "_key LIKE 'u/000%'").await), ("range".into(), 1, 10));
    let hashed = numbers_where(fixture, "hashed", filter).await;
    assert_eq!((integers(&hashed), access(&hashed)), (expected, ("scan".into(), 2, USERS as u64)));
    let first = fixture.client.keyspace("ranged").query("SELECT n LIMIT 3").await.unwrap();
    assert_eq!((integers(&first), access(&first).2), (vec![0, 1, 2], 3 + 3));
    let line = "-k|ranged|scan|--where|_key IN ('u/0001', 'u/0003', 'u/1111')|--reverse|--keys-only|-o|raw|--explain";
    let scanned = fixture.run(line).await.ok();
    assert_eq!((scanned.out.as_str(), scanned.err.matches(" key ").count()), ("u/1111\nu/0003\nu/0001\n", 2));
}

async fn check_index(fixture: &Fixture) {
    let admin = fixture.client.admin();
    for field in ["email", "plan"] {
        admin.create_index("hashed", field, "text").await.unwrap();
        admin.wait_for_index("hashed", field, |_| {}).await.unwrap();
    }
    let filter = "email IN ('7@x', '1021@x', 'nobody') AND n > 0";
    let found = numbers_where(fixture, "hashed", filter).await;
    assert_eq!((integers(&found), access(&found)), (vec![7, 1_021], ("index".into(), 2, 2)));
    let query = fixture.client.keyspace("hashed").query(format!("SELECT n WHERE {filter} ORDER BY n"));
    let past = query.at(ReadAt::NewSnapshot).await.unwrap();
    assert_eq!((&past.rows, access(&past)), (&found.rows, access(&found)));
    let scanned = fixture.run("-k|hashed|scan|--where|email = ?|--param|7@x|--keys-only|-o|raw|--explain").await.ok();
    assert!(scanned.out == "u/0007\n" && scanned.err.contains("the index on `email`"), "{scanned:?}");

    let count = async || fixture.client.keyspace("hashed").aggregate("count()").filter("plan = 'free'").await.unwrap();
    let indexed = count().await;
    assert_eq!((integers(&indexed), access(&indexed).0.as_str()), (vec![USERS], "index"));
    fixture.run("keyspace|alter|hashed|--columnar").await.ok();
    fixture.mirrors_are("hashed", 6, "ready").await;
    let mirrored = count().await;
    assert_eq!((integers(&mirrored), access(&mirrored).0.as_str()), (vec![USERS], "mirror"));
    assert_eq!(access(&numbers_where(fixture, "hashed", filter).await).0, "index");
}

async fn check_index_after_changes(fixture: &Fixture) {
    let users = fixture.client.keyspace("hashed");
    let snapshot = fixture.client.create_snapshot(["hashed"]).await.unwrap().id;
    let taken = r#"{"n":-1,"email":"7@x"}"#;
    fixture.put_all("hashed", &[("u/0007", r#"{"n":7,"email":"new"}"#), ("u/0001", taken), ("added", taken)]).await;
    users.delete("u/0008").await.unwrap();
    let query = users.query("SELECT n WHERE email IN ('7@x', '8@x', '9@x') ORDER BY n");
    let past = query.at(snapshot).distribution(Distribution::RoundRobin).await.unwrap();
    assert_eq!((integers(&past), access(&past)), (vec![7, 8, 9], ("index".into(), 2, 4)));
}

/// Transfers keep the sum of the accounts at 0, within each shard's keys and across both.
async fn check_lookups_under_transfers(fixture: &Fixture) {
    let accounts = fixture.client.keyspace("ranged");
    let transfers = async {
        for _ in 0..40 {
            let transfer = fixture.client.transaction().increment(&accounts, "a", 2).increment(&accounts, "b", -1);
            transfer.increment(&accounts, "z", -1).await.unwrap();
        }
    };
    let sums = async {
        for _ in 0..40 {
            let sum = accounts.aggregate("coalesce(sum(_value), 0)").filter("_key IN ('a', 'b', 'z')").await.unwrap();
            assert!(integers(&sum) == [0] && sum.scope.across_shards, "{sum:?}");
        }
    };
    tokio::join!(transfers, sums);
    let last = accounts.query("SELECT _value::bigint WHERE _key = 'a'").await.unwrap();
    assert_eq!(integers(&last), [80]);
}

#[tokio::test]
async fn split_changes_neither_the_types_nor_the_failures_of_a_limit() {
    let fixture = Fixture::start(3, "").await;
    for (name, flags) in [("whole", ""), ("early", "--split-at u/0500"), ("late", "--split-at u/1050")] {
        load_users(&fixture, name, flags, USERS).await;
        fixture.put_all(name, &[("u/1060", r#"{"n":0.5}"#), ("u/1070", r#"{"n":"none"}"#)]).await;
        // In turn, so that a shard that runs again answers from another node.
        for _ in 0..3 {
            let query = async |limit: u32| {
                let query = fixture.client.keyspace(name).query(format!("SELECT n + 1 LIMIT {limit}"));
                query.distribution(Distribution::RoundRobin).await
            };
            assert_eq!(query(3).await.unwrap().rows[0], [Value::Integer(1)], "{name}");
            assert_eq!(integers(&query(1_060).await.unwrap()), Vec::from_iter(1..=1_060), "{name}");
            assert_eq!(query(1_061).await.unwrap().rows[0], [Value::Float(1.0)], "{name}");
            assert!(query(1_071).await.unwrap_err().to_string().contains("u/1070"), "{name}");
        }
    }
}

#[tokio::test]
async fn conditions_on_keys_and_indexes_read_only_their_rows() {
    let fixture = Fixture::start(3, "").await;
    for (name, flags, users) in [
        ("ranged", "--split-at u/1100", USERS),
        ("hashed", "--shard-by hash:2 --leaders spread", USERS),
        ("ap", "--mode ap --shard-by hash:2", 50),
    ] {
        load_users(&fixture, name, flags, users).await;
        check_keys(&fixture, name, users).await;
    }
    check_ranges(&fixture).await;
    check_index(&fixture).await;
    check_index_after_changes(&fixture).await;
    check_lookups_under_transfers(&fixture).await;
}

#[tokio::test]
async fn order_by_key_reads_only_the_first_rows() {
    let fixture = Fixture::start(1, "").await;
    for (name, flags) in
        [("cp", "--split-at u/0050 --columnar"), ("ap", "--mode ap --shard-by range"), ("spread", "--shard-by hash:2")]
    {
        load_users(&fixture, name, flags, 3_000).await;
        let users = fixture.client.keyspace(name);
        // It is stored last, and its text sorts first.
        users.put(vec![0xff_u8], r#"{"n":-1,"plan":"free"}"#).await.unwrap();
        let mut cases = vec![
            ("ORDER BY _key LIMIT 2", [-1, 0]),
            ("ORDER BY _key DESC LIMIT 2", [2_999, 2_998]),
            ("ORDER BY _key DESC LIMIT 2 OFFSET 1010", [1_989, 1_988]),
            ("WHERE _key > 'u/0048' ORDER BY _key LIMIT 2", [49, 50]),
            ("WHERE _key < 'u/2500' ORDER BY _key DESC LIMIT 2", [2_499, 2_498]),
        ];
        if name == "cp" {
            fixture.client.admin().create_index(name, "plan", "text").await.unwrap();
            fixture.client.admin().wait_for_index(name, "plan", |_| {}).await.unwrap();
            cases.push(("WHERE plan = 'free' ORDER BY _key LIMIT 2", [-1, 0]));
            cases.push(("WHERE plan = 'free' AND _key > 'u/1500' ORDER BY _key LIMIT 2", [1_501, 1_502]));
            cases.push(("WHERE plan = 'free' AND _key < 'u/1500' ORDER BY _key DESC LIMIT 2", [1_499, 1_498]));
        }
        for (clauses, expected) in cases {
            let query = || users.query(format!("SELECT n, email {clauses}")).schema("n:i64");
            let answer = query().await.unwrap();
            assert_eq!(integers(&answer), expected, "{name}: {clauses}");
            assert_eq!(access(&answer).2 < 1_100, name != "spread", "{name}: {clauses}: {answer:?}");
            if name == "cp" {
                let past = query().at(ReadAt::NewSnapshot).await.unwrap();
                assert_eq!((&past.rows, access(&past)), (&answer.rows, access(&answer)), "{clauses}");
            }
        }
    }
    check_types_beyond_the_limit(&fixture).await;
}

/// The hashed keyspace reads every row, so it is the reference.
async fn check_types_beyond_the_limit(fixture: &Fixture) {
    let first = |name: &str, items: &str| {
        fixture.client.keyspace(name).query(format!("SELECT {items} ORDER BY _key LIMIT 2 OFFSET 1"))
    };
    for name in ["spread", "cp", "ap"] {
        fixture.put_all(name, &[("u/2999", r#"{"n":"none","email":7,"late":true}"#)]).await;
        for items in ["n", "email", "late", "try_cast(n AS bigint) + 1", "lower(n)"] {
            let answer = first(name, items).await.unwrap();
            let all = first("spread", items).await.unwrap();
            assert_eq!((&answer.rows, &answer.column_types), (&all.rows, &all.column_types), "{name}: {items}");
            let stops_early = name != "spread" && items == "email";
            assert_eq!(access(&answer).2 < 1_100, stops_early, "{name}: {items}");
        }
        assert_eq!(access(&first(name, "*").await.unwrap()).2 < 1_100, name != "spread", "{name}");
        assert!(first(name, "emial").await.is_err(), "{name}");
    }
}

const SHOP: &[(&str, &str)] = &[
    ("order/1", r#"{"id":1,"total":"12.50","day":"2024-01-31","at":"09:30:00","tags":["a"],"n":1}"#),
    ("order/2", r#"{"id":2,"total":"0.25","day":"2024-02-01","at":"10:00:00","tags":[],"n":"many"}"#),
    ("order/3", r#"{"id":3,"n":3}"#),
    ("user/1", r#"{"name":"O'Hara","plan":"free"}"#),
];

const SCHEMA: &str = "total:decimal(9,2),day:date,at:time,n:i64";

async fn check_star_and_parameters(fixture: &Fixture) {
    let shop = fixture.client.keyspace("shop");
    let user = shop.query("SELECT * WHERE name = $name").named_param("name", "O'Hara").await.unwrap();
    assert_eq!(
        (user.columns.join(","), user.rows[0][6].as_str()),
        ("id,total,day,at,tags,n,name,plan".into(), Some("O'Hara"))
    );
    let sorted = shop.query("SELECT * EXCLUDE (tags) ORDER BY 1 DESC NULLS LAST LIMIT 1").await.unwrap();
    assert!(integers(&sorted) == [3] && !sorted.columns.contains(&"tags".to_owned()), "{sorted:?}");
    let named = shop.query("SELECT * LIMIT 1").star_columns(["_key"]).await.unwrap();
    assert_eq!(named.columns, ["_key"]);
    let since = shop.query("SELECT id WHERE day >= ? AND day < now()").param(Parameter::date("2024-02-01"));
    assert_eq!(integers(&since.await.unwrap()), [2]);
    let constant = shop.query("SELECT 1 + ?").param(1).await.unwrap();
    assert_eq!((integers(&constant), constant.shards.len()), (vec![2], 0));

    let query = async |rest: &str| fixture.run(&format!("-k|shop|query|{rest}")).await;
    let run = query("SELECT name, plan WHERE _key = ? AND plan = $plan|--param|user/1|--param|plan=free|-o|json").await;
    assert_eq!(run.ok().json(), json!([{ "name": "O'Hara", "plan": "free" }]));
    query("SELECT id WHERE id = ?").await.refused(&["no value was given for the parameter `$1`"]);
    query(r#"SELECT id WHERE day = ?|--param|{"date":"soon"}"#).await.refused(&["is no date"]);
    let malformed = shop.query("SELECT ?").param(Parameter::from_json("{")).await.unwrap_err();
    assert!(malformed.to_string().contains("parameter 1: not JSON"), "{malformed}");
}

async fn check_types_and_warnings(fixture: &Fixture) {
    let statement = "SELECT sum(total) AS total, min(day) AS day, min(\"at\") AS first, sum(n) AS n";
    let answer = fixture.client.keyspace("shop").query(statement).schema(SCHEMA).await.unwrap();
    let day = 1_706_659_200_000_000;
    let expected =
        [Value::Decimal("12.75".into()), Value::Timestamp(day), Value::Integer(34_200_000_000), Value::Integer(4)];
    assert_eq!(answer.rows, [expected]);
    assert_eq!(answer.column_types[1..], ["date", "time", "i64"]);
    let warned: Vec<_> = answer.warnings.iter().map(|it| (it.column.as_str(), it.values)).collect();
    assert_eq!(warned, [("n", 1)]);
    let run = fixture.run(&format!("-k|shop|query|{statement}|--schema|{SCHEMA}|--as|csv")).await.ok();
    assert_eq!(run.out, "total,day,first,n\n12.75,2024-01-31,09:30:00,4\n");
    assert!(run.err.contains(&format!("warning: {}", answer.warnings[0])) && run.err.contains("many"), "{run:?}");

    // A plain gRPC client gets the same values, types and warnings.
    let header = Some(proto::RequestHeader { keyspace: "shop".to_owned(), ..Default::default() });
    let request =
        proto::AggregateRequest { header, statement: statement.into(), schema: SCHEMA.into(), ..Default::default() };
    let request = proto::SelectRequest { query: Some(request), ..Default::default() };
    let mut replies = SqlClient::new(fixture.cluster.nodes[0].channel()).select(request).await.unwrap().into_inner();
    let mut reply = proto::SelectReply::default();
    while reply.result.as_ref().is_none_or(|result| result.summary.is_none()) {
        reply = replies.message().await.unwrap().unwrap();
    }
    let mut result = reply.result.unwrap();
    let values: Vec<Kind> = result.rows.remove(0).values.into_iter().filter_map(|value| value.kind).collect();
    assert_eq!(
        values,
        [Kind::Text("12.75".into()), Kind::TimestampMicros(day), Kind::Integer(34_200_000_000), Kind::Integer(4)]
    );
    assert_eq!(reply.column_types, answer.column_types);
    let summary = result.summary.unwrap();
    assert!(summary.mismatches[0].column == "n" && reply.warnings[0].message.contains("many"), "{summary:?}");
}

async fn check_lock_rows(fixture: &Fixture) {
    let shop = fixture.client.keyspace("shop");
    let count = async |name: &str| integers(&fixture.client.keyspace(name).aggregate("count()").await.unwrap())[0];
    let stored = async |name: &str| fixture.run(&format!("-k|{name}|scan|--keys-only|-o|raw")).await.ok().out;
    // A name alone does not make a row a lock's.
    shop.put("page/next", "2").await.unwrap();
    let holder = shop.lock("job").await.unwrap();
    let waiter = async { shop.lock("job").await.unwrap() };
    let handover = async {
        wait_until("the waiter's key", || async { (stored("shop").await.lines().count() == 7).then_some(()) }).await;
        assert_eq!(count("shop").await, 5);
        holder.release().await.unwrap();
    };
    let (holder, ()) = tokio::join!(waiter, handover);
    let filtered = fixture.run("-k|shop|scan|--where|_key > 'a'|--keys-only|-o|raw").await.ok().out;
    assert_eq!(filtered.lines().count(), 5, "{filtered}");
    assert!(
        shop.query("SELECT _key WHERE _key = ?")
            .param(format!("job/queue/{:020}", holder.token()))
            .await
            .unwrap()
            .rows
            .is_empty()
    );
    fixture.run("keyspace|alter|shop|--columnar").await.ok();
    fixture.mirrors_are("shop", 2, "ready").await;
    holder.release().await.unwrap();
    assert_eq!(count("shop").await, 5);

    let place = fixture.cluster.root().join("backup").display().to_string();
    fixture.run(&format!("backup|create|{place}")).await.ok();
    fixture.run(&format!("backup|restore|{place}|-k|shop|--as|restored")).await.ok();
    assert_eq!((stored("restored").await.lines().count(), count("restored").await), (5, 5));
    let file = fixture.cluster.root().join("shop.jsonl").display().to_string();
    fixture.run(&format!("-k|shop|export|{file}")).await.ok();
    fixture.run(&format!("-k|default|import|{file}")).await.ok();
    assert_eq!((stored("default").await.lines().count(), count("default").await), (5, 5));
}

#[tokio::test]
async fn results_have_their_own_fields_and_types_and_no_rows_of_locks() {
    let fixture = Fixture::start(1, "").await;
    fixture.create("shop", "--split-at order/2").await;
    fixture.put_all("shop", SHOP).await;
    check_star_and_parameters(&fixture).await;
    check_types_and_warnings(&fixture).await;
    check_lock_rows(&fixture).await;
}
