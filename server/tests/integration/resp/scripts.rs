//! Scripts, where Valkey cannot be the model: atomicity under contention and failures, grants and limits.

use super::{DATABASES, Redis, metric, strings, tcp};
use crate::cluster::{
    Cluster, Kvd,
    certificates::{Identity, TestCa},
    wait_until,
};
use kvorum_api::proto::Action;
use kvorum_client::{Client, Options, Security, auth::grant};
use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::Duration,
};
use tokio::time::Instant;

const COUNT: &str = "local count = redis.call('incr', KEYS[1]) \
                     if count == 1 then redis.call('expire', KEYS[1], 3600) end \
                     return count";
const ENDLESS: &str = "redis.call('set', 'endless', 1) while true do pcall(function() while true do end end) end";

/// A command whose arguments may have spaces.
pub fn request(args: &[&str]) -> String {
    let bulks: Vec<String> = args.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len())).collect();
    format!("*{}\r\n{}", args.len(), bulks.concat())
}

/// `rest` is the number of keys, the keys and the arguments.
fn eval_request(script: &str, rest: &str) -> String {
    request(&[vec!["EVAL", script], rest.split(' ').collect()].concat())
}

fn eval(redis: &mut Redis, script: &str, rest: &str) -> String {
    redis.send(eval_request(script, rest));
    redis.read()
}

/// Asserts that the reply has `part`.
#[track_caller]
fn expect(redis: &mut Redis, script: &str, rest: &str, part: &str) {
    let reply = eval(redis, script, rest);
    assert!(reply.contains(part), "{script} gave {reply:.300}, expected {part}");
}

fn integer(reply: &str) -> u64 {
    reply.strip_prefix(':').and_then(|digits| digits.parse().ok()).unwrap_or_else(|| panic!("{reply} is no count"))
}

/// Later commands on its key reserve first, and would all overtake an attempt that does not.
#[tokio::test]
async fn script_reserves_its_keys_after_every_conflict() {
    const RUNS: &str = "kv_server_redis_script_runs_total";
    const APPEND: &str = "for i = 1, 100000 do end return redis.call('append', KEYS[1], 'x')";
    let cluster = super::start(1).await;
    let node = &cluster.nodes[0];
    let mut redis = Redis::connect(node, 0);
    let mut writer = Redis::connect(node, 0);
    writer.wait_for("SET hot x", "+OK");
    expect(&mut redis, APPEND, "1 hot", ":2");
    let race = || {
        let before = metric(node, RUNS);
        redis.send(eval_request(APPEND, "1 hot"));
        for _ in 0..3 {
            writer.expect("SET hot x", "+OK");
        }
        assert!(redis.read().starts_with(':'));
        let runs = metric(node, RUNS) - before;
        std::future::ready(if runs > 1 { Some(runs - 1) } else { None })
    };
    let conflicts = wait_until("a conflict", race).await;
    assert!(metric(node, "kv_server_requests_total{op=\"reserve\",outcome=\"ok\"}") >= conflicts);
}

/// A reservation ends after two seconds unless it is renewed, and a script that only computes sends no request.
#[tokio::test]
async fn slow_script_commits_beside_a_steady_writer() {
    const APPEND: &str = "for i = 1, tonumber(ARGV[1]) do end return redis.call('append', KEYS[1], 'x')";
    let databases = DATABASES.replace("[redis]", "[redis]\nscript_time_max = \"60s\"");
    let cluster = Cluster::start_with(1, |_| format!("[limits]\nrequest_timeout_default = \"50s\"\n{databases}")).await;
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    let mut writer = Redis::connect(&cluster.nodes[0], 0);
    writer.wait_for("SET hot x", "+OK");
    let mut steps: u64 = 1_000_000;
    loop {
        let started = Instant::now();
        integer(&eval(&mut redis, APPEND, &format!("1 other {steps}")));
        let took = started.elapsed();
        if took > Duration::from_millis(500) {
            steps = steps * 3_000 / took.as_millis() as u64;
            break;
        }
        steps *= 2;
    }
    let is_over = AtomicBool::new(false);
    let reply = thread::scope(|scope| {
        scope.spawn(|| {
            let deadline = Instant::now() + Duration::from_secs(120);
            while !is_over.load(Ordering::Relaxed) && Instant::now() < deadline {
                writer.expect("SET hot x", "+OK");
            }
        });
        let reply = eval(&mut redis, APPEND, &format!("1 hot {steps}"));
        is_over.store(true, Ordering::Relaxed);
        reply
    });
    assert_eq!(reply, ":2");
}

#[tokio::test]
async fn script_is_one_transaction() {
    // A busy machine must not turn into an error reply.
    let databases = DATABASES.replace("[redis]", "[redis]\nscript_time_max = \"60s\"");
    let mut cluster =
        Cluster::start_with(3, |_| format!("[limits]\nrequest_timeout_default = \"30s\"\n{databases}")).await;
    error_undoes_only_its_own_script(&cluster);
    any_key_of_any_cp_database_works(&cluster);
    hot_key_counts_every_call(&cluster);
    replies_and_errors_come_from_one_state(&cluster);
    listed_keys_have_no_phantoms(&cluster);
    reads_are_tracked(&cluster);
    endless_script_leaves_others_alone_until_it_is_killed(&cluster);
    let leader = cluster.leader().await;
    scripts_count_once_across_a_leader_kill(&mut cluster, leader);
}

fn error_undoes_only_its_own_script(cluster: &Cluster) {
    let mut redis = Redis::connect(&cluster.nodes[0], 1);
    let failing = "redis.call('incr', KEYS[1]) redis.call('del', 'kept') redis.call('set', 'new', 1) error('no')";
    let scripts = [eval_request(COUNT, "1 n"), eval_request(failing, "1 n"), eval_request(COUNT, "1 n")].concat();
    let raised = "-ERR user_script:1: no script: on @user_script:1.";
    redis.expect("SET kept 1", "+OK");
    redis.send(&scripts);
    assert_eq!([redis.read(), redis.read(), redis.read()], [":1", raised, ":2"]);
    redis.send([request(&["MULTI"]), scripts, request(&["MGET", "n", "kept", "new"]), request(&["EXEC"])].concat());
    let replies: Vec<String> = (0..6).map(|_| redis.read()).collect();
    assert_eq!(replies[5], format!("*4 :3 {raised} :4 *3 $1 4 $1 1 $-1"));
    assert_eq!(redis.call("MGET n kept new"), "*3 $1 4 $1 1 $-1");

    // A limit fails one script of a pipeline, and all of a `MULTI`.
    let too_large = eval_request("redis.call('set', 'large', string.rep('x', 2e6))", "1 n");
    redis.send([eval_request(COUNT, "1 n"), too_large.clone(), eval_request(COUNT, "1 n")].concat());
    assert_eq!(redis.read(), ":5");
    assert!(redis.read().contains("value_bytes_max"));
    assert_eq!(redis.read(), ":6");
    redis.send([request(&["MULTI"]), eval_request(COUNT, "1 n"), too_large, request(&["EXEC"])].concat());
    assert!((0..4).map(|_| redis.read()).collect::<Vec<_>>()[3].starts_with("-ERR"));

    redis.expect("WATCH kept", "+OK");
    Redis::connect(&cluster.nodes[1], 1).expect("SET kept 2", "+OK");
    redis.send([request(&["MULTI"]), eval_request(COUNT, "1 n"), request(&["EXEC"])].concat());
    assert_eq!([redis.read(), redis.read(), redis.read()], ["+OK", "+QUEUED", "*-1"]);
    redis.expect("GET n", "$1 6");
}

fn any_key_of_any_cp_database_works(cluster: &Cluster) {
    let mut redis = Redis::connect(&cluster.nodes[2], 1);
    redis.expect("MSET link:1 link:2 link:2 link:3 link:3 end", "+OK");
    // The reads happen inside `pcall`, a metamethod and a callback of a library.
    let follow = "local store = setmetatable({}, {__index = function(_, key) return redis.call('get', key) end}) \
                  local _, second = pcall(function() return store['link:1'] end) \
                  local third = string.gsub(second, '.+', store) \
                  local last = redis.call('getdel', third) \
                  redis.call('select', 0) \
                  return redis.call('append', 'followed', last)";
    expect(&mut redis, follow, "0", ":3");
    assert_eq!(redis.pipeline(&["EXISTS link:3", "SELECT 0", "GET followed"]), [":0", "+OK", "$3 end"]);
    let many_bits = "for bit = 1, 500 do redis.call('setbit', KEYS[1], 4e6 - bit, 1) end \
                     return redis.call('bitcount', KEYS[1])";
    expect(&mut redis, many_bits, "1 bloom", ":500");
    for script in
        ["redis.call('select', 2) redis.pcall('get', 'k')", "redis.call('select', 2) redis.call('set', 'k', 1)"]
    {
        expect(&mut redis, script, "0", "-ERR a script needs consensus, and ap is an AP keyspace");
    }
    expect(&mut Redis::connect(&cluster.nodes[2], 2), "return 1", "0", "-ERR a script needs consensus");
    expect(&mut redis, "redis.call('pfadd', 's', 'a')", "0", "Kvorum does not support HyperLogLogs");
    expect(&mut redis, "redis.call('scan', 0)", "0", "-ERR Kvorum does not support SCAN in scripts");
}

fn hot_key_counts_every_call(cluster: &Cluster) {
    let mut clients: Vec<Redis> = cluster.nodes.iter().cycle().take(256).map(|node| Redis::connect(node, 1)).collect();
    let mut counts = BTreeSet::new();
    for _ in 0..4 {
        for redis in &mut clients {
            redis.send(eval_request(COUNT, "1 hot"));
        }
        for redis in &mut clients {
            counts.insert(integer(&redis.read()));
        }
    }
    assert_eq!(counts, (1..=1_024).collect());
    assert!(integer(&clients[0].call("TTL hot")) > 3_000);
    assert!(cluster.nodes.iter().any(|node| metric(node, "kv_server_redis_scripts_combined_total") > 0));
}

/// The accounts are in several shards, and the reader finds them one by one.
fn replies_and_errors_come_from_one_state(cluster: &Cluster) {
    let transfer = "redis.call('decr', 'account:' .. ARGV[1] % 6) return redis.call('incr', 'account:' .. ARGV[2] % 6)";
    let total = "local sum = 0 for index = 0, 5 do sum = sum + (redis.call('get', 'account:' .. index) or 0) end ";
    let mut reader = Redis::connect(&cluster.nodes[2], 1);
    thread::scope(|scope| {
        let mut writers = Vec::new();
        for node in &cluster.nodes[..2] {
            let mut redis = Redis::connect(node, 1);
            writers.push(scope.spawn(move || {
                for round in 0..25 {
                    let reply = eval(&mut redis, transfer, &format!("0 {round} {}", round + 3));
                    assert!(reply.starts_with(':'), "{reply}");
                }
            }));
        }
        while !writers.iter().all(|writer| writer.is_finished()) {
            assert_eq!(eval(&mut reader, &format!("{total} return sum"), "0"), ":0");
            expect(&mut reader, &format!("{total} error('sum ' .. sum .. ';')"), "0", "sum 0;");
        }
    });
}

fn listed_keys_have_no_phantoms(cluster: &Cluster) {
    let book = "if #redis.call('keys', 'seat:*') >= 4 then return 0 end redis.call('set', KEYS[1], 1) return 1";
    let mut clients: Vec<Redis> = cluster.nodes.iter().cycle().take(9).map(|node| Redis::connect(node, 1)).collect();
    for (index, redis) in clients.iter_mut().enumerate() {
        redis.send(eval_request(book, &format!("1 seat:{index}")));
    }
    assert_eq!(clients.iter_mut().map(|redis| integer(&redis.read())).sum::<u64>(), 4);
    let clear = "redis.call('set', 'seat:own', 1) \
                 return {redis.call('del', unpack(redis.call('keys', KEYS[1]))), #redis.call('keys', KEYS[1])}";
    assert_eq!(eval(&mut clients[0], clear, "1 seat:*"), "*2 :5 :0");
    clients[1].expect("KEYS seat:*", "*0");
}

fn reads_are_tracked(cluster: &Cluster) {
    let mut reader = Redis::connect(&cluster.nodes[0], 0);
    let mut writer = Redis::connect(&cluster.nodes[1], 0);
    reader.expect("HELLO 3", "%7");
    reader.expect("CLIENT TRACKING ON", "+OK");
    assert_eq!(eval(&mut reader, "return redis.call('exists', 'cached')", "1 declared"), ":0");
    writer.expect("SET declared 1", "+OK");
    expect(&mut writer, COUNT, "1 cached", ":1");
    assert_eq!(reader.read(), ">2 $10 invalidate *1 $6 cached");
    expect(&mut reader, "redis.call('select', 1)", "0", "-ERR a script cannot SELECT while CLIENT TRACKING is on");
}

fn endless_script_leaves_others_alone_until_it_is_killed(cluster: &Cluster) {
    let mut runner = Redis::connect(&cluster.nodes[0], 0);
    let mut other = Redis::connect(&cluster.nodes[0], 0);
    other.expect("SCRIPT KILL", "-NOTBUSY");
    runner.send(eval_request(ENDLESS, "0"));
    expect(&mut other, COUNT, "1 beside", ":1");
    other.wait_for("SCRIPT KILL", "+OK");
    assert!(runner.read().starts_with("-ERR Script killed by user"));
    runner.expect("GET endless", "$-1");
}

fn scripts_count_once_across_a_leader_kill(cluster: &mut Cluster, leader: u64) {
    let both = "local count = redis.call('incr', KEYS[1]) redis.call('select', 1) \
                assert(redis.call('incr', KEYS[1]) == count) return count";
    let survivors: Vec<_> = cluster.nodes.iter().filter(|node| node.id != leader).collect();
    let clients: Vec<Redis> = survivors.iter().cycle().take(4).map(|node| Redis::connect(node, 0)).collect();
    let mut observer = Redis::connect(survivors[0], 0);
    let is_over = &AtomicBool::new(false);
    let calls = &AtomicU64::new(0);
    let unknown = &AtomicU64::new(0);
    let count = move |mut redis: Redis| {
        let mut counts = Vec::new();
        while !is_over.load(Ordering::Relaxed) {
            let reply = eval(&mut redis, both, "1 twice");
            if reply.is_empty() {
                unknown.fetch_add(1, Ordering::Relaxed);
                break;
            }
            counts.push(integer(&reply));
            calls.fetch_add(1, Ordering::Relaxed);
        }
        counts
    };
    let counts: Vec<u64> = thread::scope(|scope| {
        let counting: Vec<_> = clients.into_iter().map(|redis| scope.spawn(move || count(redis))).collect();
        let wait_for_calls = |more: u64| {
            let goal = calls.load(Ordering::Relaxed) + more;
            while calls.load(Ordering::Relaxed) < goal && !counting.iter().all(|thread| thread.is_finished()) {
                thread::park_timeout(Duration::from_millis(5));
            }
        };
        wait_for_calls(30);
        cluster.node(leader).kill();
        wait_for_calls(30);
        is_over.store(true, Ordering::Relaxed);
        counting.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!(BTreeSet::from_iter(&counts).len(), counts.len(), "two scripts returned the same count");
    let earlier = integer(&eval(&mut observer, both, "1 twice")) - 1;
    let acknowledged = counts.len() as u64;
    assert!((acknowledged..=acknowledged + unknown.load(Ordering::Relaxed)).contains(&earlier), "{earlier} {counts:?}");
}

#[tokio::test]
async fn all_nodes_know_a_script_across_restarts_and_a_join() {
    const SIZE: &str = "kv_server_redis_script_cache_bytes";
    async fn wait_for_scripts(node: &Kvd) {
        wait_until("the copy of the scripts", async || (metric(node, SIZE) > 0).then_some(())).await;
    }

    let mut cluster = Cluster::start_with(3, |_| "[limits]\nrequest_timeout_default = \"30s\"".to_owned()).await;
    let mut first = Redis::connect(&cluster.nodes[0], 0);
    let mut second = Redis::connect(&cluster.nodes[1], 0);
    cluster.node(3).kill();
    // The returning node has to learn of this flush too.
    first.expect("SCRIPT FLUSH", "+OK");
    let loaded = first.call("SCRIPT LOAD return(7)").replace("$40 ", "");
    let own_digest = "return(redis.sha1hex(ARGV[1]))";
    let evaluated = eval(&mut first, own_digest, &format!("0 {own_digest}")).replace("$40 ", "");
    let exists = format!("SCRIPT EXISTS {loaded} {evaluated}");
    second.expect(&exists, "*2 :1 :1");
    cluster.node(3).start();
    cluster.node(3).ready().await;
    wait_for_scripts(cluster.node(3)).await;
    for id in [1, 2] {
        cluster.node(id).kill();
        cluster.node(id).start();
        cluster.node(id).ready().await;
        wait_for_scripts(cluster.node(id)).await;
    }
    cluster.join().await;
    wait_for_scripts(&cluster.nodes[3]).await;
    let mut clients: Vec<Redis> = cluster.nodes.iter().map(|node| Redis::connect(node, 0)).collect();
    for redis in &mut clients {
        redis.expect(&format!("EVALSHA {loaded} 0"), ":7");
        redis.expect(&format!("EVALSHA {evaluated} 0 return(7)"), &format!("$40 {loaded}"));
    }

    let padding = "x".repeat(200_000);
    for number in 0..30 {
        expect(&mut clients[0], &format!("return {number}, '{padding}'"), "0", &format!(":{number}"));
    }
    assert!(cluster.nodes.iter().all(|node| metric(node, SIZE) < 5 << 20));
    clients[0].expect(&exists, "*2 :1 :1");

    clients[3].expect("SCRIPT FLUSH", "+OK");
    for redis in &mut clients {
        redis.wait_for(&exists, "*2 :0 :0");
    }
}

#[tokio::test]
async fn limits_and_outages_are_reported() {
    let settings = |id: u64| match id {
        1 => DATABASES.replace("[redis]", "[redis]\nscript_time_max = \"300ms\""),
        2 => DATABASES.replace("[redis]", "[redis]\nscripts = false"),
        _ => format!("[limits]\nrequest_timeout_default = \"1s\"\n{DATABASES}")
            .replace("[redis]", "[redis]\nscript_memory_max = \"4MiB\"\nscript_time_max = \"60s\""),
    };
    let mut cluster = Cluster::start_with(3, settings).await;
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    expect(&mut redis, ENDLESS, "0", "-ERR the script exceeded redis.script_time_max (300ms)");
    assert_eq!(metric(&cluster.nodes[0], r#"kv_server_redis_script_failures_total{reason="time"}"#), 1);
    redis.wait_for("GET endless", "$-1");

    let mut redis = Redis::connect(&cluster.nodes[1], 0);
    for command in ["EVAL return 0", "SCRIPT LOAD return"] {
        redis.expect(command, "-ERR scripts are switched off on this node: set redis.scripts = true");
    }

    let mut redis = Redis::connect(&cluster.nodes[2], 0);
    redis.wait_for("EVAL return(1) 0", ":1");
    for (command, limit) in [
        ("EVAL pcall(string.rep,'x',1e7) 0", "-ERR the script exceeded redis.script_memory_max"),
        ("EVAL local\tt={}t[1]=t;return(t) 0", "-ERR the reply of the script nests over 128 tables"),
        ("EVAL for\ti=1,99\tdo\tredis.pcall('setrange','k',9e6,'x')end 0", "64 MiB of working memory"),
        (&format!("SCRIPT LOAD {}", ";".repeat(300_000)), "-ERR a script has at most 256 KiB"),
    ] {
        // The timeout is short enough for a busy machine to reach it.
        redis.wait_until(command, |reply| reply.contains(limit));
    }
    cluster.node(1).kill();
    cluster.node(2).kill();
    redis.wait_for("EVAL return(redis.pcall('get','k')) 0", "-LOADING");
    // Until the node has lost the others, it may send them a commit, and then waits for its outcome.
    redis.wait_for("PUBLISH c m", "-TRYAGAIN this node is cut off");
    redis.expect("EVAL redis.call('set','k',1) 0", "-LOADING");
}

#[tokio::test]
async fn each_key_needs_the_grant_of_its_caller() {
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let tls = ca.tls_config(files.path());
    let cluster = Cluster::start_with(1, |_| format!("{tls}\n[limits]\nrequest_timeout_default = \"30s\"")).await;
    let root = ca.issue("root", &[]);
    let security = Security::default().ca_pem(ca.pem()).identity_pem(root.0.clone(), root.1.clone());
    let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
    let admin = Client::new_secure(cluster.endpoints(), options, security).unwrap();
    let auth = admin.auth();
    auth.enable().await.unwrap();
    auth.add_role("app").await.unwrap();
    let reads = [grant(Action::Read, "default", "app/"), grant(Action::Read, "default", "shared")];
    auth.grant("app", [reads.to_vec(), vec![grant(Action::Write, "default", "app/")]].concat()).await.unwrap();
    auth.add_user("app", &["app"], None).await.unwrap();
    let connect = |identity: Option<&Identity>| {
        let config = ca.connector(identity, &rustls::version::TLS13).config().clone();
        let session = rustls::ClientConnection::new(config, "127.0.0.1".try_into().unwrap()).unwrap();
        Redis::over(rustls::StreamOwned::new(session, tcp(&cluster.nodes[0])))
    };
    let identity = ca.issue("app", &[]);
    wait_until("the user", async || (connect(Some(&identity)).call("PING") == "+PONG").then_some(())).await;
    let mut app = connect(Some(&identity));
    let mut operator = connect(Some(&root));

    expect(&mut connect(None), "return 1", "0", "-NOAUTH");
    expect(&mut app, COUNT, "2 app/a secret", ":1");
    for denied in ["'get', 'secret'", "'get', KEYS[1]", "'set', 'shared', 1", "'keys', '*'", "'rename', 'app/a', 'b'"] {
        expect(&mut app, &format!("redis.call('incr', 'app/a') redis.pcall({denied})"), "1 secret", "-NOPERM");
    }
    app.expect("GET app/a", "$1 1");

    let digest = operator.call("SCRIPT LOAD return(7)");
    let by_digest = format!("EVALSHA {} 0", strings(&digest)[0]);
    app.expect(&by_digest, "-NOSCRIPT");
    app.expect("SCRIPT FLUSH", "+OK");
    operator.expect(&by_digest, ":7");

    // Both users wait for the same key.
    let mut clients: Vec<Redis> = [&root, &identity].iter().cycle().take(20).map(|it| connect(Some(it))).collect();
    for redis in &mut clients {
        redis.expect("PING", "+PONG");
    }
    for redis in &mut clients {
        redis.send(eval_request("redis.call('incr', KEYS[1]) return redis.call('incr', 'shared')", "1 app/hot"));
    }
    for pair in clients.as_chunks_mut::<2>().0 {
        assert!(pair[0].read().starts_with(':'));
        assert!(pair[1].read().starts_with("-NOPERM"));
    }
    operator.expect("MGET app/hot shared", "*2 $2 10 $2 10");
}
