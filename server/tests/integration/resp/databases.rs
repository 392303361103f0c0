//! Database numbers: how they get into the cluster map, what they outlast, and what a change does to connections.

use super::{Redis, blocking::block, encode, tcp};
use crate::{
    cluster::{
        Cluster, Kvd,
        program::{Run, kvctl},
        wait_until,
    },
    compatibility::{FOURTH, prepare_released_data, read},
    conversion::convert_now,
};
use std::{fs, net::TcpStream};

/// A busy machine must not turn into an error reply.
const TIMEOUT: &str = "[limits]\nrequest_timeout_default = \"30s\"\n";

async fn run(cluster: &Cluster, line: &str) -> Run {
    kvctl(cluster, &line.split(' ').chain(["--timeout", "30s"]).collect::<Vec<_>>()).await
}

/// Waits until a node lists this keyspace as database `db`, and connects to it.
async fn connect_to(node: &Kvd, db: usize, keyspace: &str) -> Redis {
    let line = format!("database{db}:keyspace={keyspace},");
    wait_until("the Redis port", || async { TcpStream::connect(node.redis_address()).ok() }).await;
    wait_until(&line, || async { Redis::over(tcp(node)).call("INFO kvorum").contains(&line).then_some(()) }).await;
    Redis::connect(node, db)
}

async fn wait_for_finding(cluster: &Cluster, code: i32, finding: &str) {
    wait_until(finding, || async {
        Some(run(cluster, "doctor").await).filter(|doctor| doctor.code == code && doctor.out.contains(finding))
    })
    .await;
}

#[tokio::test]
async fn node_with_another_list_serves_the_numbers_of_the_others_and_says_so() {
    let list = |id| if id == 3 { ["default", "jobs", "cache"] } else { ["default", "cache", "jobs"] };
    let cluster = Cluster::start_with(3, |id| format!("{TIMEOUT}[redis]\ndatabases = {:?}\n", list(id))).await;
    for keyspace in ["cache", "jobs"] {
        run(&cluster, &format!("keyspace create {keyspace}")).await.ok();
    }
    connect_to(&cluster.nodes[0], 2, "jobs").await.wait_for("RPUSH queue ship", ":1");
    connect_to(&cluster.nodes[2], 1, "cache").await.wait_for("FLUSHDB", "+OK");
    Redis::connect(&cluster.nodes[2], 2).expect("LLEN queue", ":1");
    let finding = "redis.databases lists jobs as database 1, and the cluster has cache";
    wait_for_finding(&cluster, 0, &format!("node 3: {finding}")).await;
    assert_eq!([0, 2].map(|index| cluster.nodes[index].log_count(finding)), [0, 1]);
}

#[tokio::test]
async fn lists_that_differ_before_finalizing_are_refused_and_reported() {
    let mut cluster = prepare_released_data(FOURTH);
    let file = cluster.nodes[2].directory.join("node.toml");
    let swapped = fs::read_to_string(&file).unwrap().replace(r#"["jobs", "cache"]"#, r#"["cache", "jobs"]"#);
    fs::write(file, swapped).unwrap();
    cluster.nodes[..2].iter_mut().for_each(Kvd::start);
    connect_to(&cluster.nodes[0], 0, "jobs").await.wait_for("LLEN queue", ":");
    connect_to(&cluster.nodes[1], 0, "jobs").await;
    cluster.node(3).start();
    cluster.node(3).ready().await;
    for command in ["FLUSHDB", "FLUSHALL", "SUBSCRIBE c"] {
        Redis::connect(&cluster.nodes[2], 1).expect(command, "-ERR the nodes list different keyspaces");
    }
    wait_for_finding(&cluster, 4, r#"redis.databases is ["cache", "jobs"] on node 3"#).await;
    let refusal = run(&cluster, "keyspace alter cache --redis-db 5").await;
    assert!(refusal.code != 0 && refusal.err.contains("upgrade finalize"), "{refusal:?}");

    wait_until("every node to announce its build", || async {
        Some(read(&cluster, "cluster upgrade status").await).filter(|run| run.out.contains("upgrade finalize"))
    })
    .await;
    read(&cluster, "cluster upgrade finalize").await;
    for node in &cluster.nodes {
        connect_to(node, 0, "jobs").await.wait_for("EXISTS queue", ":1");
    }
}

#[tokio::test]
async fn number_outlasts_a_drop_a_conversion_a_restart_and_a_restore() {
    let listed = "[[keyspaces]]\nname = \"sessions\"\nredis_db = 3\n";
    let mut cluster = Cluster::start_with(1, |_| format!("{TIMEOUT}{listed}")).await;
    let node = &cluster.nodes[0];
    run(&cluster, "keyspace create cache --redis-db 1,2").await.ok();
    assert!(run(&cluster, "keyspace describe cache").await.ok().out.contains("redis db 1,2"));
    run(&cluster, "keyspace create other --redis-db 2").await.refused(&["alter cache --redis-db off"]);
    run(&cluster, "keyspace create other --redis-db 1024").await.refused(&["from 0 to 1023"]);
    connect_to(node, 3, "sessions").await.expect("CONFIG GET databases", "*2 $9 databases $1 4");
    let mut redis = connect_to(node, 1, "cache").await;
    redis.wait_for("SET k old", "+OK");
    assert_eq!(redis.exec(&["SET k new", "SELECT 2", "GET k"]), "*3 +OK +OK $3 new");

    convert_now(&cluster, "cache --shard-by hash:2").await;
    redis.expect("GET k", "$3 new");
    let backup = cluster.root().join("backup").display().to_string();
    run(&cluster, &format!("backup create {backup} -k cache")).await.ok();
    run(&cluster, "keyspace drop cache --yes").await.ok();
    redis.expect("GET k", "-ERR");
    redis.expect("FLUSHALL", "+OK");
    run(&cluster, "keyspace undrop cache").await.ok();
    redis.wait_for("GET k", "$3 new");
    run(&cluster, "keyspace drop cache --yes").await.ok();
    run(&cluster, "keyspace create cache").await.ok();
    redis.wait_for("GET k", "$-1");

    // A list adds its new numbers, and changes none.
    run(&cluster, "keyspace alter cache --redis-db off").await.ok();
    let list = "[redis]\ndatabases = [\"default\", \"cache\", \"cache\", \"sessions\", \"later\"]\n";
    cluster.node(1).stop().await;
    cluster.nodes[0].configure(&cluster.configuration(&format!("{TIMEOUT}{list}")));
    cluster.node(1).start();
    cluster.node(1).ready().await;
    connect_to(&cluster.nodes[0], 4, "later").await;
    Redis::connect(&cluster.nodes[0], 1).expect("GET k", "-ERR no keyspace has the number");

    let other = Cluster::start_with(1, |_| TIMEOUT.to_owned()).await;
    run(&other, &format!("backup restore {backup} -k cache --as copy")).await.ok();
    Redis::connect(&other.nodes[0], 0).expect("SELECT 1", "-ERR DB index is out of range");
    run(&other, &format!("backup restore {backup} -k cache")).await.ok();
    connect_to(&other.nodes[0], 2, "cache").await.wait_for("GET k", "$3 new");
}

#[tokio::test]
async fn change_of_a_number_ends_only_the_connections_that_use_it() {
    let cluster = Cluster::start_with(3, |_| TIMEOUT.to_owned()).await;
    let node = &cluster.nodes[1];
    run(&cluster, "keyspace create blue --redis-db 1").await.ok();
    run(&cluster, "keyspace create green --redis-db 2").await.ok();
    run(&cluster, "-k green put colour green").await.ok();
    connect_to(node, 2, "green").await.wait_for("RPUSH jobs j", ":1");
    let mut bystander = Redis::connect(node, 0);
    let mut affected = block(node, 1, &["BLPOP jobs 0"]);
    for commands in [
        &["GET colour"][..],
        &["SELECT 0", "MULTI", "SELECT 1", "DEL colour"],
        &["WATCH colour", "SELECT 0"],
        &["HELLO 3", "SUBSCRIBE news", "SELECT 0"],
    ] {
        let mut redis = Redis::connect(node, 1);
        let replies = redis.pipeline(commands);
        assert!(replies.iter().all(|reply| !reply.starts_with('-')), "{replies:?}");
        affected.push(redis);
    }

    let file = cluster.root().join("cluster.yaml");
    let apply = format!("apply -f {}", file.display());
    fs::write(&file, "keyspaces: {blue: {redis-db: 2}}").unwrap();
    let refusal = run(&cluster, &apply).await;
    assert!(refusal.code != 0 && refusal.err.contains("would both be database 2"), "{refusal:?}");
    fs::write(&file, "keyspaces: {blue: {redis-db: 2}, green: {redis-db: 1}}").unwrap();
    run(&cluster, &apply).await.ok();
    for mut redis in affected {
        assert_eq!(redis.read(), "");
    }
    for node in &cluster.nodes {
        let mut redis = connect_to(node, 1, "green").await;
        assert_eq!(redis.pipeline(&["GET colour", "LLEN jobs"]), ["$5 green", ":1"]);
    }
    bystander.send(encode("SELECT 1") + &encode("GET colour"));
    assert_eq!([bystander.read(), bystander.read()], ["+OK", "$5 green"]);

    // A dump takes database 0 from `default` in a cluster where that still has it.
    run(&cluster, "keyspace alter default --redis-db off").await.ok();
    run(&cluster, "keyspace create cache --redis-db 0").await.ok();
    let dump = run(&cluster, "dump").await.ok().out;
    run(&cluster, "keyspace alter cache --redis-db off").await.ok();
    run(&cluster, "keyspace alter default --redis-db 0").await.ok();
    fs::write(&file, dump).unwrap();
    run(&cluster, &apply).await.ok();
    connect_to(node, 0, "cache").await;
}
