//! Collections, where Valkey cannot be the model: pages, contention, failures, grants and limits.

use super::{Redis, encode, metric, start, strings, tcp};
use crate::cluster::{
    Cluster, Kvd,
    certificates::{Identity, TestCa},
    program::kvctl,
    wait_until,
};
use kvorum_api::proto::Action;
use kvorum_client::{Client, Options, Security, auth::grant};
use std::{
    collections::BTreeSet,
    ops::Range,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::Duration,
};
use tokio::time::Instant;

const PAGES: &str = "kv_storage_collection_pages";

/// Elements sort by their numbers, and a thousand of them no longer fit in a row.
fn element(number: usize) -> String {
    format!("element:{number:012}")
}

fn elements(numbers: Range<usize>) -> Vec<String> {
    numbers.map(element).collect()
}

/// Adds elements to a collection with `RPUSH`, `SADD`, `HSET` or `ZADD`.
#[track_caller]
fn fill(redis: &mut Redis, command: &str, key: &str, numbers: Range<usize>) {
    let argument = |number: usize| match command {
        "HSET" => format!("{} {number}", element(number)),
        "ZADD" => format!("{number} {}", element(number)),
        _ => element(number),
    };
    let arguments: Vec<String> = numbers.map(argument).collect();
    redis.expect(&format!("{command} {key} {}", arguments.join(" ")), ":");
}

async fn wait_for_pages(cluster: &Cluster, is_expected: impl Fn(u64) -> bool) {
    let are_expected = || cluster.nodes.iter().all(|node| is_expected(metric(node, PAGES)));
    wait_until("the count of pages", || async { are_expected().then_some(()) }).await;
}

#[tokio::test]
async fn collections_grow_into_pages_and_leave_none_behind() {
    let cluster = start(3).await;
    let mut clients: Vec<Redis> = cluster.nodes.iter().map(|node| Redis::connect(node, 1)).collect();
    grow_through_every_node(&mut clients);
    wait_for_pages(&cluster, |pages| pages > 50).await;
    commands_of_any_type_keep_the_elements(&mut clients[0]);
    transactions_and_scripts_fetch_pages(&mut clients[1]);
    shrink_through_every_node(&mut clients);
    wait_for_pages(&cluster, |pages| pages == 0).await;

    for key in ["deleted", "expired", "overwritten", "stored"] {
        fill(&mut clients[0], "SADD", key, 0..2_000);
    }
    wait_for_pages(&cluster, |pages| pages > 0).await;
    let removals = ["DEL deleted", "PEXPIRE expired 50", "SET overwritten x", "SUNIONSTORE stored set"];
    assert_eq!(clients[1].pipeline(&removals), [":1", ":1", "+OK", ":10"]);
    wait_for_pages(&cluster, |pages| pages == 0).await;

    wrong_types_fail_alone(&mut clients[2]);
    changes_invalidate_tracked_collections(&cluster);
    hot_keys_count_every_write(&cluster);
    large_reads_of_busy_lists_are_one_state(&cluster, 0);
    large_reads_of_busy_lists_are_one_state(&cluster, 1);
}

fn grow_through_every_node(clients: &mut [Redis]) {
    for (index, numbers) in [0..10, 10..1_500, 1_500..3_000].into_iter().enumerate() {
        for (command, key) in [("RPUSH", "list"), ("SADD", "set"), ("HSET", "hash"), ("ZADD", "zset")] {
            fill(&mut clients[index], command, key, numbers.clone());
        }
    }
    let all = elements(0..3_000);
    for redis in clients {
        assert!(strings(&redis.call("LRANGE list 0 -1")) == all);
        assert!(strings(&redis.call("ZRANGE zset 0 -1")) == all);
        let lookups = ["HGET hash", "ZRANK zset", "SISMEMBER set"].map(|name| format!("{name} {}", element(1_234)));
        assert_eq!(redis.pipeline(&lookups), ["$4 1234", ":1234", ":1"]);
    }
}

fn commands_of_any_type_keep_the_elements(redis: &mut Redis) {
    for command in ["EXPIRE list 3600", "COPY list copy", "RENAMENX copy renamed", "PERSIST list", "MOVE renamed 0"] {
        redis.expect(command, ":1");
    }
    redis.expect("SELECT 0", "+OK");
    assert!(strings(&redis.call("LRANGE renamed 0 -1")) == elements(0..3_000));
    redis.expect("TTL renamed", ":3");
    assert_eq!(redis.pipeline(&["DEL renamed", "SELECT 1"]), [":1", "+OK"]);
}

fn transactions_and_scripts_fetch_pages(redis: &mut Redis) {
    let there = redis.exec(&vec!["LMOVE list other LEFT RIGHT"; 2_000]);
    assert!(strings(&there) == elements(0..2_000), "{there:.300}");
    let failing = "EVAL redis.call('ltrim','other',500,600)error('no') 0";
    redis.expect(failing, "-ERR");
    let back = "EVAL while(redis.call('rpoplpush','other','list'))do\tend\treturn(redis.call('llen','list')) 0";
    redis.expect(back, ":3000");
    assert!(strings(&redis.call("LRANGE list 0 -1")) == elements(0..3_000));
}

fn shrink_through_every_node(clients: &mut [Redis]) {
    for (redis, numbers) in clients.iter_mut().zip([2_000..3_000, 1_000..2_000, 10..1_000]) {
        let members = elements(numbers.clone()).join(" ");
        for name in ["HDEL hash", "SREM set", "ZREM zset"] {
            assert_eq!(redis.call(&format!("{name} {members}")), format!(":{}", numbers.len()));
        }
        redis.expect(&format!("LTRIM list 0 {}", numbers.start - 1), "+OK");
    }
    for command in ["LRANGE list 0 -1", "ZRANGE zset 0 -1", "SORT set ALPHA"] {
        assert_eq!(strings(&clients[0].call(command)), elements(0..10));
    }
    clients[0].expect("HLEN hash", ":10");
}

fn wrong_types_fail_alone(redis: &mut Redis) {
    let commands = ["INCR n", "INCR hash", "INCR n", "GET n", "GET list", "RPUSH l a", "RPUSH n a", "RPUSH l b"];
    let replies = redis.pipeline(&commands);
    let starts: Vec<&str> = replies.iter().filter_map(|reply| reply.split(' ').next()).collect();
    assert_eq!(starts, [":1", "-WRONGTYPE", ":2", "$1", "-WRONGTYPE", ":1", "-WRONGTYPE", ":2"]);
    assert_eq!(redis.call("MGET list n"), "*2 $-1 $1 2");
    assert_eq!(redis.pipeline(&["DEL hash", "INCR hash"]), [":1", ":1"]);
}

fn changes_invalidate_tracked_collections(cluster: &Cluster) {
    let mut reader = Redis::connect(&cluster.nodes[0], 1);
    reader.pipeline(&["HELLO 3", "CLIENT TRACKING ON"]);
    for node in &cluster.nodes[..2] {
        reader.expect("LLEN cached", ":");
        Redis::connect(node, 1).expect("RPUSH cached x", ":");
        assert!(reader.read().starts_with(">2 $10 invalidate"));
    }
}

fn hot_keys_count_every_write(cluster: &Cluster) {
    let mut clients: Vec<Redis> = cluster.nodes.iter().cycle().take(96).map(|node| Redis::connect(node, 1)).collect();
    let mut lengths = BTreeSet::new();
    for round in 0..3 {
        for (index, redis) in clients.iter_mut().enumerate() {
            let task = format!("task:{round}:{index}");
            let zadd = format!("ZADD index 1 {task}");
            let hset = format!("HSET unacked {task} x");
            redis.send(
                ["RPUSH hot x", "MULTI", &zadd, &hset, "ZCARD index", "HLEN unacked", "EXEC"].map(encode).concat(),
            );
        }
        for redis in &mut clients {
            let replies: Vec<String> = (0..7).map(|_| redis.read()).collect();
            lengths.insert(replies[0].clone());
            let words: Vec<&str> = replies[6].split(' ').collect();
            assert!(words.starts_with(&["*4", ":1", ":1"]) && words[3] == words[4], "{replies:?}");
        }
    }
    assert_eq!(lengths, (1..=288).map(|length| format!(":{length}")).collect::<BTreeSet<_>>());
    clients[0].expect("HLEN unacked", ":288");
    assert!(cluster.nodes.iter().any(|node| metric(node, "kv_server_redis_commands_combined_total") > 0));
}

fn large_reads_of_busy_lists_are_one_state(cluster: &Cluster, db: usize) {
    const COUNT: usize = 20_000;
    const KEYS: [&str; 3] = ["ring", "second", "third"];
    let mut reader = Redis::connect(&cluster.nodes[1], db);
    let is_over = &AtomicBool::new(false);
    let (of_one, of_all) = thread::scope(|scope| {
        for key in KEYS {
            let mut writer = Redis::connect(&cluster.nodes[0], db);
            fill(&mut writer, "RPUSH", key, 0..COUNT);
            scope.spawn(move || {
                let deadline = Instant::now() + Duration::from_secs(120);
                while !is_over.load(Ordering::Relaxed) && Instant::now() < deadline {
                    writer.expect(&format!("LMOVE {key} {key} LEFT RIGHT"), "$");
                }
            });
        }
        let of_one = [(); 3].map(|()| reader.call("LRANGE ring 0 -1"));
        let of_all = reader.exec(&KEYS.map(|key| format!("LRANGE {key} 0 -1")));
        is_over.store(true, Ordering::Relaxed);
        (of_one, of_all)
    });
    let all = strings(&of_all);
    assert!(all.len() == KEYS.len() * COUNT, "{of_all:.300}");
    for mut ring in of_one.iter().map(|reply| strings(reply)).chain(all.chunks(COUNT).map(<[&str]>::to_vec)) {
        let start = ring.iter().position(|it| *it == element(0)).unwrap_or_else(|| panic!("{:.300}", ring.join(" ")));
        ring.rotate_left(start);
        assert!(ring == elements(0..COUNT));
    }
}

/// What one client of a queue has been told.
#[derive(Default)]
struct Ledger {
    pushed: Vec<String>,
    popped: Vec<String>,
}

fn push_and_pop(mut redis: Redis, first: usize, rounds: &AtomicU64, is_over: &AtomicBool) -> Ledger {
    let mut ledger = Ledger::default();
    let mut number = first;
    while !is_over.load(Ordering::Relaxed) {
        number += 1;
        let push = redis.call(&format!("RPUSH jobs {}", element(number)));
        if push.starts_with(':') {
            ledger.pushed.push(element(number));
        } else {
            assert!(push.starts_with("-TRYAGAIN"), "{push}");
        }
        let pop = redis.call("BLPOP jobs 1");
        if let Some(popped) = pop.strip_prefix("*2 $4 jobs $20 ") {
            ledger.popped.push(popped.to_owned());
        } else {
            assert!(pop.starts_with("-TRYAGAIN"), "{pop}");
        }
        rounds.fetch_add(1, Ordering::Relaxed);
    }
    ledger
}

/// The elements of a list, once the node can read them.
fn whole_list(node: &Kvd, key: &str) -> Vec<String> {
    let mut redis = Redis::connect(node, 0);
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let reply = redis.call(&format!("LRANGE {key} 0 -1"));
        if reply.starts_with('*') {
            return strings(&reply).into_iter().map(str::to_owned).collect();
        }
        assert!(reply.starts_with("-TRYAGAIN") && Instant::now() < deadline, "{reply}");
    }
}

#[tokio::test]
async fn queue_survives_a_leader_kill_a_restart_and_a_move() {
    // With no other keyspace, `default` has shard 1.
    let settings = "[limits]\nrequest_timeout_default = \"30s\"\n[balance]\nenabled = false\n";
    let mut cluster = Cluster::start_with(3, |_| settings.to_owned()).await;
    fill(&mut Redis::connect(&cluster.nodes[0], 0), "RPUSH", "jobs", 0..3_000);
    let leader = cluster.leader().await;
    let survivors: Vec<_> = cluster.nodes.iter().filter(|node| node.id != leader).collect();
    let clients: Vec<Redis> = survivors.iter().cycle().take(6).map(|node| Redis::connect(node, 0)).collect();
    let rounds = &AtomicU64::new(0);
    let is_over = &AtomicBool::new(false);
    let ledgers: Vec<Ledger> = thread::scope(|scope| {
        let mut threads = Vec::new();
        for (index, redis) in clients.into_iter().enumerate() {
            threads.push(scope.spawn(move || push_and_pop(redis, (index + 1) * 1_000_000, rounds, is_over)));
        }
        let wait_for_rounds = || {
            let goal = rounds.load(Ordering::Relaxed) + 60;
            while rounds.load(Ordering::Relaxed) < goal && !threads.iter().any(|thread| thread.is_finished()) {
                thread::park_timeout(Duration::from_millis(5));
            }
        };
        wait_for_rounds();
        cluster.node(leader).kill();
        wait_for_rounds();
        is_over.store(true, Ordering::Relaxed);
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    cluster.node(leader).start();
    cluster.node(leader).ready().await;
    let left = whole_list(cluster.node(leader), "jobs");
    let mut seen: BTreeSet<&String> = BTreeSet::new();
    for element in left.iter().chain(ledgers.iter().flat_map(|ledger| &ledger.popped)) {
        assert!(seen.insert(element), "{element} exists twice");
    }
    let backlog = elements(0..3_000);
    let pushed = backlog.iter().chain(ledgers.iter().flat_map(|ledger| &ledger.pushed));
    let lost: Vec<&String> = pushed.filter(|element| !seen.contains(element)).collect();
    assert!(lost.is_empty(), "{lost:?} are lost");

    // A node without a replica reads the pages from the leader, and a new replica gets them with the rows.
    assert_eq!(cluster.join().await, 4);
    assert!(whole_list(&cluster.nodes[3], "jobs") == left);
    assert!(metric(&cluster.nodes[3], r#"kv_server_page_reads_total{source="leader"}"#) > 0);
    let from = leader.to_string();
    let arguments = ["shard", "move", "default/1", "--from", from.as_str(), "--to", "4"];
    wait_until("the move to begin", || async {
        let has_begun = kvctl(&cluster, &arguments).await.code == 0;
        (has_begun || metric(&cluster.nodes[3], PAGES) > 0).then_some(())
    })
    .await;
    let survivor = cluster.nodes.iter().find(|node| node.id != leader).unwrap();
    wait_until("the pages to arrive", || async {
        let pages = metric(&cluster.nodes[3], PAGES);
        (pages > 0 && pages == metric(survivor, PAGES)).then_some(())
    })
    .await;
    cluster.node(4).kill();
    cluster.node(4).start();
    cluster.node(4).ready().await;
    assert!(whole_list(&cluster.nodes[3], "jobs") == left);
}

#[tokio::test]
async fn limits_refuse_a_command_whole() {
    let cluster = start(1).await;
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    let wide = "v".repeat(1 << 20);
    redis.expect(&format!("RPUSH wide {wide} {wide}"), ":2");
    let replies = redis.pipeline(&["RPUSH l a".to_owned(), format!("RPUSH l {wide}v"), "RPUSH l b".to_owned()]);
    assert!(replies[0] == ":1" && replies[1].contains("value_bytes_max") && replies[2] == ":2", "{replies:?}");
    let reply = redis.call(&format!("RPUSH l{}", format!(" {wide}").repeat(17)));
    assert!(reply.starts_with("-ERR") && reply.contains("txn_bytes_max"), "{reply}");
    redis.expect("LLEN l", ":2");

    fill(&mut redis, "RPUSH", "long", 0..100_000);
    let popped = redis.exec(&vec!["LPOP long"; 100_000]);
    assert!(strings(&popped) == elements(0..100_000), "{popped:.300}");
    redis.expect("EXISTS long", ":0");

    let mut ap = Redis::connect(&cluster.nodes[0], 2);
    let replies = ap.pipeline(&["HSET h f v", "LLEN l", "BLPOP l 0"]);
    for (reply, name) in replies.iter().zip(["HSET", "LLEN", "BLPOP"]) {
        assert!(reply.starts_with(&format!("-ERR {name} needs consensus, and ap is an AP keyspace")), "{reply}");
    }

    kvctl(&cluster, &["quota", "set", "keyspace", "default", "16KiB"]).await.ok();
    redis.wait_for("SET probe x", "-TRYAGAIN");
    redis.expect("RPOP l", "$1 b");
}

#[tokio::test]
async fn collections_need_the_grants_of_their_keys() {
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let settings = format!("{}\n[limits]\nrequest_timeout_default = \"30s\"", ca.tls_config(files.path()));
    let cluster = Cluster::start_with(1, |_| settings.clone()).await;
    let root = ca.issue("root", &[]);
    let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
    let security = Security::default().ca_pem(ca.pem()).identity_pem(root.0.clone(), root.1.clone());
    let admin = Client::new_secure(cluster.endpoints(), options, security).unwrap();
    let writes = vec![grant(Action::Write, "default", "app/")];
    let reads = vec![grant(Action::Read, "default", "app/"), grant(Action::Read, "default", "shared")];
    admin.auth().enable().await.unwrap();
    admin.auth().add_role("app").await.unwrap();
    admin.auth().grant("app", [reads, writes.clone()].concat()).await.unwrap();
    admin.auth().add_user("app", &["app"], None).await.unwrap();
    let connect = |identity: &Identity| {
        let config = ca.connector(Some(identity), &rustls::version::TLS13).config().clone();
        let session = rustls::ClientConnection::new(config, "127.0.0.1".try_into().unwrap()).unwrap();
        Redis::over(rustls::StreamOwned::new(session, tcp(&cluster.nodes[0])))
    };
    let mut operator = connect(&root);
    let mut app = connect(&ca.issue("app", &[]));
    app.wait_for("PING", "+PONG");
    // Their pages are in the node's cache now.
    for key in ["secret", "shared"] {
        fill(&mut operator, "RPUSH", key, 0..2_000);
    }
    let denied = ["LINDEX secret 9", "COPY secret app/copy", "LPOP shared", "RPUSH shared x", "BLPOP shared:none 0"];
    for command in denied {
        app.expect(command, "-NOPERM");
    }
    app.expect("COPY shared app/copy", ":1");
    let replies = app.pipeline(&["RPUSH app/l a", "RPUSH shared b", "RPUSH app/l c"]);
    assert!(replies[0] == ":1" && replies[1].starts_with("-NOPERM") && replies[2] == ":2", "{replies:?}");

    app.send(encode("BLPOP app/none 0"));
    operator.wait_until("INFO clients", |reply| reply.contains("blocked_clients:1"));
    admin.auth().revoke("app", writes).await.unwrap();
    assert!(app.read().starts_with("-NOPERM"));
}

#[tokio::test]
#[ignore = "takes a minute: ./dev cache"]
async fn cost_of_an_operation_at_a_million_elements() {
    const SIZES: [usize; 2] = [2_000, 1_000_000];
    const CALLS: usize = 1_000;
    let cluster = start(1).await;
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    for size in SIZES {
        for (command, name) in [("RPUSH", "list"), ("SADD", "set"), ("HSET", "hash"), ("ZADD", "zset")] {
            let mut start = 0;
            while start < size {
                // In a large collection each member rewrites a page of its own, and a command writes at most 16 MiB.
                let step = if start < 200_000 { 20_000 } else { 2_500 };
                fill(&mut redis, command, &format!("{name}:{size}"), start..size.min(start + step));
                start += step;
            }
        }
    }
    let mut report = String::from("microseconds a call at 2,000 and at 1,000,000 elements\n");
    // `@` stands for the size, `%` for an element, and `#` for its number.
    for template in [
        "LPUSH list:@ %",
        "RPOP list:@",
        "LINDEX list:@ #",
        "SISMEMBER set:@ %",
        "SADD set:@ %+",
        "HGET hash:@ %",
        "HSET hash:@ % changed",
        "ZRANK zset:@ %",
        "ZINCRBY zset:@ 1000 %",
        "EXPIRE zset:@ 3600#",
    ] {
        let micros = SIZES.map(|size| {
            let started = Instant::now();
            for call in 0..CALLS {
                let number = call * 7_919 % size;
                let command = template.replace('@', &size.to_string()).replace('%', &element(number));
                let reply = redis.call(&command.replace('#', &number.to_string()));
                assert!(!reply.starts_with('-'), "{command} gave {reply}");
            }
            started.elapsed().as_micros() / CALLS as u128
        });
        report += &format!("{template:<24}{:>8}{:>8}\n", micros[0], micros[1]);
    }
    println!("{report}");
    redis.expect("LRANGE list:1000000 0 -1", "*1000000 ");
}
