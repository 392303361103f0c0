//! Indexes on real nodes: they answer as the rows say under writes, kills, moves, restores and `apply`.

use crate::cluster::{
    Cluster, calls, http,
    program::{Run, kvctl},
    wait_until,
};
use kvorum_api::ReadLevel;
use kvorum_client::{Client, Options};
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs, time::Duration};

const ROWS: u64 = 600;
const TEAMS: u64 = 7;

/// The team of each user.
type Model = BTreeMap<u64, u64>;

async fn run(cluster: &Cluster, line: &str) -> Run {
    kvctl(cluster, &line.split(' ').collect::<Vec<_>>()).await
}

fn connect(cluster: &Cluster) -> Client {
    Client::new(cluster.endpoints(), Options { timeout: Duration::from_secs(30), ..Options::default() }).unwrap()
}

fn user(id: u64, team: u64) -> String {
    json!({ "id": id, "team": team, "email": format!("u{id}@example.com") }).to_string()
}

/// Moves every `step`th user to another team, by puts and transactions, and deletes some.
async fn churn(client: &Client, model: &mut Model, step: usize) {
    let users = client.keyspace("users");
    for id in (0..ROWS).step_by(step) {
        let key = format!("u{id}");
        let team = (model.get(&id).copied().unwrap_or(id) + 1) % TEAMS;
        if id % 5 == 0 && model.remove(&id).is_some() {
            users.delete(key).await.unwrap();
            continue;
        }
        if id % 5 == 1 {
            client.transaction().put("users", key, user(id, team)).put("default", "last", "1").await.unwrap();
        } else {
            users.put(key, user(id, team)).await.unwrap();
        }
        model.insert(id, team);
    }
}

/// Every answer must be the model's. Ends once the index has given them on all shards.
async fn check(client: &Client, keyspace: &str, model: &Model) {
    wait_until("answers from the index", async || {
        let mut is_from_index = true;
        for teams in [&[0][..], &[1, 2, 3], &[4, 5, 6]] {
            let listed: Vec<String> = teams.iter().map(u64::to_string).collect();
            let filter = format!("team IN ({})", listed.join(", "));
            let query = client.keyspace(keyspace).aggregate("count(), sum(id)").filter(&filter);
            let answer = query.level(ReadLevel::Linearizable).await.ok()?;
            let ids: Vec<u64> = model.iter().filter(|(_, team)| teams.contains(team)).map(|(id, _)| *id).collect();
            let found: Vec<_> = answer.rows[0].iter().map(|value| value.as_i64()).collect();
            assert_eq!(found, [Some(ids.len() as i64), Some(ids.iter().sum::<u64>() as i64)], "{filter}");
            is_from_index &= answer.shards.iter().all(|shard| shard.source == "index");
        }
        is_from_index.then_some(())
    })
    .await;
}

/// The indexes of a keyspace, once every replica has built them.
async fn built(cluster: &Cluster, keyspace: &str) -> Vec<Value> {
    wait_until("the builds", async || {
        let listed = run(cluster, &format!("index list {keyspace} -o json")).await;
        let indexes = serde_json::from_str::<Value>(&listed.out).ok()?["indexes"].as_array()?.clone();
        indexes.iter().all(|index| index["replicas_ready"] == index["replicas"]).then_some(indexes)
    })
    .await
}

#[tokio::test]
async fn index_answers_as_the_rows_say_under_writes_kills_moves_and_restores() {
    let mut cluster = Cluster::start(3).await;
    let client = connect(&cluster);
    calls::create_spread(&client.admin(), "users", calls::hash(2).unwrap()).await.unwrap();
    let mut model: Model = (0..ROWS).map(|id| (id, id % TEAMS)).collect();
    let users = client.keyspace("users");
    let puts = model.iter().map(|(id, team)| users.put(format!("u{id}"), user(*id, *team)).into_future());
    futures::future::try_join_all(puts).await.unwrap();
    users.put("odd", r#"{"id":0,"team":"none"}"#).await.unwrap();
    run(&cluster, "keyspace alter users --schema team:i64").await.ok();

    let (created, ()) = tokio::join!(run(&cluster, "index create users team:i64"), churn(&client, &mut model, 11));
    assert!(created.ok().err.contains("1 of the values of team are not of type i64"));
    check(&client, "users", &model).await;

    // The node misses writes, a drop and a new index with the same definition.
    cluster.node(3).kill();
    churn(&client, &mut model, 13).await;
    wait_until("the drop", async || [0, 3].contains(&run(&cluster, "index drop users team").await.code).then_some(()))
        .await;
    run(&cluster, "index create users team:i64").await.ok();
    check(&client, "users", &model).await;
    cluster.node(3).start();
    // The count may be that of the restarted replica, which has yet to apply the deletes.
    let is_counted = async || built(&cluster, "users").await[0]["rows_indexed"] == model.len();
    wait_until("the count of indexed rows", async || is_counted().await.then_some(())).await;

    // Each node in turn is killed with unflushed index rows, and then coordinates the queries.
    churn(&client, &mut model, 17).await;
    for id in 1..=3 {
        cluster.node(id).kill();
        cluster.node(id).start();
        cluster.node(id).ready().await;
        let alone = Client::new(vec![cluster.node(id).address()], Options::default()).unwrap();
        check(&alone, "users", &model).await;
    }

    Box::pin(restore_and_move(&cluster, &client, &model)).await;
}

/// A copy with one replica, so that the moved replica must answer.
async fn restore_and_move(cluster: &Cluster, client: &Client, model: &Model) {
    let backup = cluster.root().join("backup").display().to_string();
    run(cluster, &format!("backup create {backup} -k users")).await.ok();
    run(cluster, &format!("backup restore {backup} -k users --as copy --replicas 1")).await.ok();
    assert_eq!(built(cluster, "copy").await[0]["field"], "team");
    check(client, "copy", model).await;

    let described = run(cluster, "keyspace describe copy -o json").await.ok().json();
    assert_eq!(described["indexes"][0]["type"], "i64");
    let shard = &described["shards"][0];
    let from = shard["nodes"][0].as_u64().unwrap();
    run(cluster, &format!("shard move copy/{} --from {from} --to {} --wait", shard["id"], from % 3 + 1)).await.ok();
    check(client, "copy", model).await;

    run(cluster, "keyspace drop copy --yes").await.ok();
    assert!(!run(cluster, "index list").await.ok().out.contains("copy"));
    run(cluster, "keyspace undrop copy").await.ok();
    check(client, "copy", model).await;
}

#[tokio::test]
async fn indexes_are_declared_in_a_cluster_file_and_bad_ones_are_refused() {
    let cluster = Cluster::start(1).await;
    let path = cluster.root().join("cluster.yaml").display().to_string();
    let apply = async |text: &str, flags: &str| {
        fs::write(&path, text).unwrap();
        run(&cluster, &format!("apply -f {path}{flags}")).await.ok().out
    };
    let users = "users: {columnar: true, schema: 'age:i64', indexes: [email:text, 'price:decimal(9,2)']}";
    assert!(apply(&format!("keyspaces:\n  carts: {{mode: ap}}\n  {users}\n"), "").await.contains("4 changes applied"));
    let dump = run(&cluster, "dump").await.ok().out;
    assert!(dump.contains("email:text"), "{dump}");
    assert_eq!(apply(&dump, " --prune").await, "no changes\n");

    run(&cluster, "index create carts a:text").await.refused(&["--mode cp"]);
    run(&cluster, "index create users _key:text").await.refused(&["_key"]);
    run(&cluster, "index create users email:i64").await.code_is(5);
    run(&cluster, "index create nowhere email:text").await.code_is(3);
    run(&cluster, "index drop users name").await.code_is(3);

    run(&cluster, &format!("-k users put u1 {}", user(1, 1))).await.ok();
    apply("keyspaces:\n  carts: {}\n  users: {indexes: [email:i64]}\n", " --prune").await;
    let indexes = built(&cluster, "users").await;
    assert_eq!((indexes.len(), &indexes[0]["type"], &indexes[0]["rows_other_type"]), (1, &json!("i64"), &json!(1)));
    let (_, page) = http(cluster.nodes[0].ports.admin, "/metrics").unwrap();
    assert!(page.contains("kv_storage_index_other_type_rows{keyspace=\"users\",field=\"email\"} 1"), "{page}");
    assert!(run(&cluster, "cluster events").await.ok().out.contains("keyspace users lost the index email:text"));
}

#[tokio::test]
async fn full_disk_pauses_a_build_and_keeps_built_indexes_right() {
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 1);
    let free = cluster.root().join("free");
    fs::write(&free, "1000000000000").unwrap();
    let configuration = cluster.configuration(&format!("[fault]\ndisk_free_from = {free:?}\n"));
    let node = cluster.node(1);
    node.configure(&configuration);
    node.start();
    node.ready().await;
    let client = connect(&cluster);
    client.admin().create_keyspace_from("users", calls::hash(2).unwrap().into()).await.unwrap();
    let users = client.keyspace("users");
    let mut model: Model = (0..20).map(|id| (id, id % TEAMS)).collect();
    for (id, team) in &model {
        users.put(format!("u{id}"), user(*id, *team)).await.unwrap();
    }
    run(&cluster, "index create users team:i64").await.ok();

    fs::write(&free, "1000").unwrap();
    wait_until("the full disk", async || client.keyspace("default").put("probe", "1").await.err()).await;
    users.delete("u3").await.unwrap();
    model.remove(&3);
    check(&client, "users", &model).await;
    run(&cluster, "index drop users team").await.ok();
    run(&cluster, "index create users team:i64 --no-wait").await.ok();
    let is_paused = async || run(&cluster, "workers").await.out.contains("index builds are paused");
    wait_until("the pause", async || is_paused().await.then_some(())).await;

    fs::write(&free, "1000000000000").unwrap();
    check(&client, "users", &model).await;
}
