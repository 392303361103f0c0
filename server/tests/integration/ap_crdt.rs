//! CRDT keyspaces (counters, sets, siblings) on real nodes: no concurrent update is lost, deleted values are
//! collected, and exports can be imported.

use crate::cluster::{
    Cluster, FAST_ELECTIONS,
    program::{Run, kvctl, kvctl_at, kvctl_json},
    wait_until,
};
use kvorum_client::{Client, ClientError, Effect, Options, WriteAck};
use serde_json::{Value, json};
use std::fs;
use tokio::task::JoinSet;

/// The sample of flights, one row per line.
const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/flights-sample.csv.gz");

/// Three nodes with one AP keyspace per merge rule, named after it.
async fn three_nodes() -> Cluster {
    let cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    cluster.leader().await;
    for rule in ["siblings", "counter", "set"] {
        let line = ["keyspace", "create", rule, "--mode", "ap", "--merge", rule, "--shard-by", "hash:2"];
        kvctl(&cluster, &line).await.ok();
    }
    cluster
}

async fn values(cluster: &Cluster, keyspace: &str, key: &str) -> Vec<String> {
    let run = kvctl(cluster, &["-k", keyspace, "get", key, "--level", "quorum", "-q"]).await;
    run.out.lines().map(str::to_owned).collect()
}

/// Clients increment through every node while one is killed and restarted. An increment with an unknown outcome may or
/// may not count, and is never retried.
#[tokio::test]
async fn acknowledged_increments_survive_a_node_kill() {
    let mut cluster = three_nodes().await;
    let addresses = [1, 2, 3].map(|id| cluster.node(id).address());
    let mut callers = JoinSet::new();
    for address in addresses.clone() {
        let client = Client::connect([address], Options::default()).await.unwrap();
        callers.spawn(async move {
            let likes = client.keyspace("counter").counters();
            let mut acknowledged = 0;
            let mut unknown = 0;
            for _ in 0..400 {
                match likes.increment("n", 1).ack(WriteAck::One).await {
                    Ok(_) => acknowledged += 1,
                    Err(ClientError::Unknown(_)) => unknown += 1,
                    Err(error) if error.failure().is_some_and(|failure| failure.effect == Effect::Unknown) => {
                        unknown += 1
                    }
                    Err(_) => {}
                }
            }
            (acknowledged, unknown)
        });
    }
    cluster.node(2).kill();
    cluster.node(2).start();
    let mut acknowledged = 0;
    let mut unknown = 0;
    while let Some(result) = callers.join_next().await {
        let (more, more_unknown) = result.unwrap();
        acknowledged += more;
        unknown += more_unknown;
    }
    cluster.node(2).ready().await;
    assert!(acknowledged >= 400, "{acknowledged} certain, {unknown} unknown");
    let mut sums = Vec::new();
    wait_until("all nodes to agree", || {
        let addresses = addresses.clone();
        async move {
            let mut readings = Vec::new();
            for address in &addresses {
                let run = kvctl_at(
                    std::slice::from_ref(address),
                    &["-k", "counter", "get", "n", "--level", "one", "-o", "json"],
                )
                .await;
                let response: Value = serde_json::from_str(&run.out).ok()?;
                readings.push((
                    response["receipt"]["node"].as_u64()?,
                    response["value"]["utf8"].as_str()?.parse::<i64>().ok()?,
                ));
            }
            let is_own = readings.iter().zip(1..).all(|((node, _), id)| *node == id);
            (is_own && readings.iter().all(|(_, sum)| *sum == readings[0].1)).then_some(readings[0].1)
        }
    })
    .await;
    sums.push(values(&cluster, "counter", "n").await[0].parse::<i64>().unwrap());
    assert!(
        (acknowledged..=acknowledged + unknown).contains(&sums[0]),
        "{sums:?}: {acknowledged} certain, {unknown} unknown"
    );
}

#[tokio::test]
async fn set_keeps_elements_until_removed() {
    let cluster = three_nodes().await;
    let set = |line: &'static [&'static str]| {
        let cluster = &cluster;
        async move { kvctl(cluster, &[&["-k", "set", "set"], line].concat()).await }
    };
    set(&["add", "tags", "rust"]).await.ok();
    set(&["add", "tags", "draft", "--ack", "all"]).await.ok();
    set(&["add", "tags", "rust"]).await.ok();
    assert_eq!(set(&["list", "tags"]).await.ok().out, "draft\nrust\n");
    set(&["remove", "tags", "draft"]).await.ok();
    set(&["remove", "tags", "never there"]).await.ok();
    assert_eq!(values(&cluster, "set", "tags").await, ["rust"]);
    let scanned = kvctl(&cluster, &["-k", "set", "scan", "-q"]).await.ok();
    assert_eq!(scanned.out, "tags\trust\n");
    kvctl(&cluster, &["-k", "set", "del", "tags"]).await.ok();
    assert_eq!(set(&["list", "tags"]).await.code, 3);
}

#[tokio::test]
async fn siblings_are_returned_and_replaced_by_context() {
    let cluster = three_nodes().await;
    let read = kvctl_json_unchecked(&cluster, &["-k", "siblings", "get", "cart"]).await;
    assert_eq!((&read["found"], &read["values"]), (&json!(false), &json!([])));
    let nothing = read["context"].as_str().unwrap().to_owned();
    for value in ["milk", "eggs"] {
        kvctl(&cluster, &["-k", "siblings", "put", "cart", value, "--context", &nothing]).await.ok();
    }
    assert_eq!(values(&cluster, "siblings", "cart").await, ["eggs", "milk"]);
    let single = kvctl(&cluster, &["-k", "siblings", "get", "cart", "--single"]).await;
    assert_eq!((single.code, single.out.as_str()), (5, ""), "{single:?}");
    assert!(single.err.contains("eggs") && single.err.contains("--context"), "{single:?}");
    let read = kvctl_json(&cluster, &["-k", "siblings", "get", "cart", "--level", "all"]).await;
    let both = read["context"].as_str().unwrap();
    kvctl(&cluster, &["-k", "siblings", "put", "cart", "eggs, milk", "--context", both]).await.ok();
    assert_eq!(values(&cluster, "siblings", "cart").await, ["eggs, milk"]);

    kvctl(&cluster, &["-k", "siblings", "put", "cart", "x"]).await.refused(&["context", "is missing", "Read the key"]);
    let foreign = kvctl(&cluster, &["-k", "siblings", "put", "other", "x", "--context", both]).await;
    foreign.refused(&["another key", "read the key again"]);
    kvctl(&cluster, &["-k", "siblings", "del", "cart", "--context", both]).await.ok();
    assert_eq!(
        values(&cluster, "siblings", "cart").await,
        ["eggs, milk"],
        "the context does not cover the newer value"
    );
}

#[tokio::test]
async fn each_merge_rule_rejects_operations_of_the_others() {
    let cluster = three_nodes().await;
    let refusals: &[(&str, &[&str], &[&str])] = &[
        ("counter", &["put", "k", "5"], &["merges by counter", "increment the key"]),
        ("counter", &["set", "add", "k", "a"], &["merges by counter", "merges by set"]),
        ("counter", &["cas", "k", "1", "2"], &["merges by counter"]),
        ("counter", &["incr", "k", "--prev"], &["return_previous", "read the key first"]),
        ("set", &["put", "k", "5"], &["merges by set", "add and remove elements"]),
        ("set", &["incr", "k"], &["merges by set", "counter or typed, or a cp keyspace"]),
        ("siblings", &["incr", "k"], &["merges by siblings", "counter or typed, or a cp keyspace"]),
        ("default", &["set", "add", "k", "a"], &["merges by set"]),
        ("set", &["import", SAMPLE, "--key", "{carrier}"], &["merges by set"]),
    ];
    for (keyspace, line, expected) in refusals {
        kvctl(&cluster, &[&["-k", keyspace], *line].concat()).await.refused(expected);
    }
    kvctl(&cluster, &["keyspace", "create", "x", "--merge", "set"]).await.refused(&["--mode ap"]);
    let described = kvctl_json(&cluster, &["keyspace", "describe", "set"]).await;
    assert_eq!(described["wish"]["merge"], "set");
}

#[tokio::test]
async fn deleted_counters_are_collected_and_count_from_zero_afterwards() {
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 1);
    let configuration = cluster.configuration("");
    let node = cluster.node(1);
    node.configure(&configuration);
    node.tombstone_retention = "2s";
    node.shell_prefix = "export KV__LOG__FILTER=warn,kvorum_consensus::ap=debug".to_owned();
    node.start();
    node.ready().await;
    kvctl(&cluster, &["keyspace", "create", "hits", "--mode", "ap", "--merge", "counter"]).await.ok();
    for key in ["kept", "page"] {
        kvctl(&cluster, &["-k", "hits", "incr", key, "7"]).await.ok();
    }
    kvctl(&cluster, &["-k", "hits", "del", "page"]).await.ok();
    wait_until("the counter to be collected", || async { (cluster.nodes[0].log_count("removed=1") > 0).then_some(()) })
        .await;
    kvctl(&cluster, &["-k", "hits", "incr", "page", "2"]).await.ok();
    assert_eq!(kvctl(&cluster, &["-k", "hits", "scan", "-q"]).await.ok().out, "kept\t7\npage\t2\n");
}

#[tokio::test]
async fn export_and_import_round_trip_and_a_repeated_import_counts_once() {
    let cluster = three_nodes().await;
    let counters = "{\"key\":\"a\",\"value\":\"7\"}\n{\"key\":\"b\",\"value\":\"0\"}\n\
                    {\"key\":\"c\",\"value\":\"-9223372036854775808\"}\n";
    let several = "{\"key\":\"a\",\"values\":[\"\",\"x\",\"y\"]}\n{\"key\":\"b\",\"values\":[\"x\"]}\n\
                   {\"key\":\"c\",\"values_base64\":[\"YQ==\",\"gA==\"]}\n";
    let path = |name: &str| cluster.root().join(name).to_str().unwrap().to_owned();
    for (rule, lines) in [("counter", counters), ("set", several), ("siblings", several)] {
        let given = path("given.jsonl");
        let other = path("other.jsonl");
        let exported = path(&format!("{rule}.jsonl.gz"));
        fs::write(&given, lines).unwrap();
        fs::write(&other, "{\"key\":\"a\",\"value\":\"3\"}\n{\"key\":\"c\",\"value\":\"5\"}\n").unwrap();
        kvctl(&cluster, &["-k", rule, "import", &given]).await.ok();
        kvctl(&cluster, &["-k", rule, "export", &exported]).await.ok();
        let copy = format!("{rule}-copy");
        kvctl(&cluster, &["keyspace", "create", &copy, "--mode", "ap", "--merge", rule]).await.ok();
        kvctl(&cluster, &["-k", &copy, "import", &other]).await.ok();
        for ack in ["one", "quorum"] {
            kvctl(&cluster, &["-k", &copy, "import", &exported, "--ack", ack]).await.ok();
            assert_eq!(kvctl(&cluster, &["-k", &copy, "export", "--level", "all"]).await.ok().out, lines, "{rule}");
        }
    }

    let misfits = [
        ("counter", "{\"key\":\"k\",\"value\":\"1.5\"}", "not a whole number"),
        ("default", "{\"key\":\"k\",\"values\":[\"a\",\"b\"]}", "merges by set or siblings"),
    ];
    for (keyspace, line, problem) in misfits {
        fs::write(path("misfit.jsonl"), line).unwrap();
        let run = kvctl(&cluster, &["-k", keyspace, "import", &path("misfit.jsonl")]).await;
        assert!(run.code == 1 && run.err.contains(problem), "{run:?}");
    }

    // Each import gives the key the expiry of its line.
    for (keyspace, value) in [("set", "\"values\":[\"a\"]"), ("counter", "\"value\":\"7\"")] {
        for expiry in [",\"expires_ms\":9000000000000", ",\"expires_ms\":8000000000000", ""] {
            fs::write(path("line.jsonl"), format!("{{\"key\":\"timed\",{value}{expiry}}}")).unwrap();
            kvctl(&cluster, &["-k", keyspace, "import", &path("line.jsonl")]).await.ok();
            let exported = kvctl(&cluster, &["-k", keyspace, "export", "--level", "all"]).await.ok().out;
            let line = exported.lines().find(|line| line.contains("timed")).unwrap();
            assert!(line.contains(value) && line.contains(expiry), "{line}");
            assert_eq!(line.contains("expires_ms"), !expiry.is_empty(), "{line}");
        }
    }
}

#[tokio::test]
async fn counter_import_needs_all_replicas_unless_a_quorum_is_requested() {
    let mut cluster = three_nodes().await;
    let file = cluster.root().join("counts.jsonl").to_str().unwrap().to_owned();
    fs::write(&file, json!({ "key": "a", "value": "7" }).to_string()).unwrap();
    cluster.node(3).stop().await;
    let refused = kvctl(&cluster, &["-k", "counter", "import", &file, "--timeout", "5s"]).await;
    assert!(refused.code == 6 && refused.err.contains("--ack quorum"), "{refused:?}");
    assert!(values(&cluster, "counter", "a").await.is_empty());
    let allowed = kvctl(&cluster, &["-k", "counter", "import", &file, "--ack", "quorum"]).await.ok();
    assert!(allowed.err.contains("warning: a replica does not answer"), "{allowed:?}");
    assert_eq!(values(&cluster, "counter", "a").await, ["7"]);
}

#[tokio::test]
async fn imported_line_above_a_limit_changes_nothing() {
    let cluster = Cluster::start(1).await;
    let file = cluster.root().join("line.jsonl").to_str().unwrap().to_owned();
    let import = async |keyspace: &str, values: &[String]| {
        fs::write(&file, json!({ "key": "k", "values": values }).to_string()).unwrap();
        kvctl(&cluster, &["-k", keyspace, "import", &file]).await
    };
    // With 28 bytes for each value, these are exactly at the limit.
    let largest = vec!["a".repeat(2_020), "b".repeat(2_020)];
    let too_large = vec!["c".repeat(2_020), "d".repeat(2_021)];
    let too_many: Vec<String> = (0..65).map(|number| format!("v{number}")).collect();
    for rule in ["set", "siblings"] {
        let create = ["keyspace", "create", rule, "--mode", "ap", "--merge", rule, "--value-bytes-max", "4KiB"];
        kvctl(&cluster, &create).await.ok();
        import(rule, &largest).await.ok();
    }
    let cases = [
        ("set", &too_large, "value_bytes_max"),
        ("siblings", &too_large, "value_bytes_max"),
        ("siblings", &too_many, "siblings_max"),
    ];
    for (keyspace, line, limit) in cases {
        let rejected = import(keyspace, line).await;
        assert!(rejected.code == 1 && rejected.err.contains(limit), "{rejected:?}");
        assert_eq!(values(&cluster, keyspace, "k").await, largest, "{keyspace}");
    }
}

/// Returns kvctl's JSON output regardless of the exit code.
async fn kvctl_json_unchecked(cluster: &Cluster, arguments: &[&str]) -> Value {
    let run: Run = kvctl(cluster, &[arguments, &["-o", "json"]].concat()).await;
    serde_json::from_str(&run.out).unwrap()
}
