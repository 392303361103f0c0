//! Blocking pops: order, wake-ups across nodes and leader changes, and clients that leave.

use super::{Redis, encode, start};
use crate::cluster::{Cluster, Kvd, wait_until};

pub fn wait_for_blocked(observer: &mut Redis, count: usize) {
    observer.wait_until("INFO clients", |reply| reply.contains(&format!("blocked_clients:{count}\r")));
}

/// Blocks one client after the other, on a node that has no others.
pub fn block(node: &Kvd, db: usize, commands: &[&str]) -> Vec<Redis> {
    let mut observer = Redis::connect(node, db);
    let mut clients = Vec::new();
    for command in commands {
        let mut redis = Redis::connect(node, db);
        redis.send(encode(command));
        clients.push(redis);
        wait_for_blocked(&mut observer, clients.len());
    }
    clients
}

pub fn replies(clients: &mut [Redis]) -> Vec<String> {
    clients.iter_mut().map(Redis::read).collect()
}

pub async fn leader_of_default(cluster: &Cluster) -> Option<u64> {
    for node in &cluster.nodes {
        let replicas = node.try_status().await?.replicas;
        if replicas.iter().any(|replica| replica.keyspace == "default" && replica.role == "leader") {
            return Some(node.id);
        }
    }
    None
}

#[tokio::test]
async fn blocked_clients_are_served_in_order_from_any_node() {
    let mut cluster = start(3).await;
    first_come_first_served(&cluster);
    every_blocking_command_wakes(&cluster);
    pipeline_waits_only_behind_the_pop(&cluster);
    client_that_left_pops_nothing(&cluster);
    crowd_gets_one_element_each(&cluster, 100);

    let leader = wait_until("a leader", || leader_of_default(&cluster)).await;
    let survivors: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let mut waiters = block(cluster.node(survivors[0]), 0, &["BLPOP after 0", "BLPOP never 0"]);
    cluster.node(leader).kill();
    let mut pusher = Redis::connect(cluster.node(survivors[1]), 0);
    pusher.wait_for("RPUSH after x", ":");
    assert_eq!(waiters[0].read(), "*2 $5 after $1 x");

    assert!(cluster.node(survivors[0]).stop().await.success());
    assert_eq!(waiters[1].read(), "");
}

fn first_come_first_served(cluster: &Cluster) {
    let mut clients = block(&cluster.nodes[0], 1, &["BLPOP q 0"; 8]);
    let mut pusher = Redis::connect(&cluster.nodes[1], 1);
    pusher.expect("RPUSH q 0", ":1");
    assert_eq!(clients[0].read(), "*2 $1 q $1 0");
    pusher.expect("RPUSH q 1 2 3 4 5 6 7 8", ":8");
    let expected: Vec<String> = (1..8).map(|number| format!("*2 $1 q $1 {number}")).collect();
    assert_eq!(replies(&mut clients[1..]), expected);
    pusher.expect("LRANGE q 0 -1", "*1 $1 8");
}

fn every_blocking_command_wakes(cluster: &Cluster) {
    let commands = [
        "BRPOP none c 0",
        "BLMOVE b c LEFT LEFT 0",
        "BRPOPLPUSH a b 0",
        "BLMPOP 0 2 none m LEFT COUNT 2",
        "BZPOPMIN z 0",
        "BZPOPMAX z 0",
        "BZMPOP 0 1 z MIN",
    ];
    let mut clients = block(&cluster.nodes[1], 1, &commands);
    let mut pusher = Redis::connect(&cluster.nodes[1], 1);
    assert_eq!(pusher.pipeline(&["RPUSH new x", "RENAME new a"]), [":1", "+OK"]);
    pusher.expect("EVAL return(redis.call('rpush','m',1,2,3)) 0", ":3");
    assert_eq!(pusher.exec(&["BZPOPMIN z 0", "ZADD z 1 p 2 q 3 r"]), "*2 *-1 :3");
    let expected = [
        "*2 $1 c $1 x",
        "$1 x",
        "$1 x",
        "*2 $1 m *2 $1 1 $1 2",
        "*3 $1 z $1 p $1 1",
        "*3 $1 z $1 r $1 3",
        "*2 $1 z *1 *2 $1 q $1 2",
    ];
    assert_eq!(replies(&mut clients), expected);
    pusher.expect("EVAL return(redis.call('blpop','none',0)) 0", "$-1");
    assert_eq!(pusher.pipeline(&["BLPOP none 0.01", "BLMOVE none b LEFT LEFT 0.01"]), ["*-1", "*-1"]);
}

fn pipeline_waits_only_behind_the_pop(cluster: &Cluster) {
    let mut redis = Redis::connect(&cluster.nodes[2], 0);
    redis.send(["SET stage before", "BLPOP go 0", "SET stage after"].map(encode).concat());
    assert_eq!(redis.read(), "+OK");
    let mut other = Redis::connect(&cluster.nodes[2], 0);
    wait_for_blocked(&mut other, 1);
    redis.send(encode("GET stage"));
    assert_eq!(other.pipeline(&["GET stage", "RPUSH go x"]), ["$6 before", ":1"]);
    assert_eq!([redis.read(), redis.read(), redis.read()], ["*2 $2 go $1 x", "+OK", "$5 after"]);
}

fn client_that_left_pops_nothing(cluster: &Cluster) {
    let mut clients = block(&cluster.nodes[2], 0, &["BLPOP left 0", "BLPOP left 0"]);
    drop(clients.remove(0));
    let mut pusher = Redis::connect(&cluster.nodes[2], 0);
    wait_for_blocked(&mut pusher, 1);
    pusher.expect("RPUSH left a b", ":2");
    assert_eq!(clients[0].read(), "*2 $4 left $1 a");
    pusher.expect("LRANGE left 0 -1", "*1 $1 b");
}

/// Two nodes have `count_per_node` clients each, and the elements arrive through the third.
fn crowd_gets_one_element_each(cluster: &Cluster, count_per_node: usize) {
    let mut clients = Vec::new();
    for node in &cluster.nodes[..2] {
        for _ in 0..count_per_node {
            let mut redis = Redis::connect(node, 0);
            redis.send(encode("BRPOP crowd 0"));
            clients.push(redis);
        }
        let mut bystander = Redis::connect(node, 0);
        wait_for_blocked(&mut bystander, count_per_node);
        bystander.expect("RPUSH beside x", ":");
    }
    let numbers: Vec<String> = (0..clients.len()).map(|number| format!("{number:06}")).collect();
    Redis::connect(&cluster.nodes[2], 0).expect(&format!("LPUSH crowd {}", numbers.join(" ")), ":");
    let mut popped = replies(&mut clients);
    popped.sort();
    assert!(popped.into_iter().eq(numbers.iter().map(|number| format!("*2 $5 crowd $6 {number}"))));
}

/// A node gives up to 3/8 of its open files to Redis clients, so one node would need a limit of 27,000.
#[tokio::test]
#[ignore = "needs a limit of 16,384 open files: ./dev cache"]
async fn ten_thousand_blocked_clients_are_all_served() {
    crowd_gets_one_element_each(&start(3).await, 5_000);
}
