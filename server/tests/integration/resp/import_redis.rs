//! `kvctl import redis://`, from Valkey and from servers that are no Redis.

use super::{Redis, export::elements_of, start, stream_storage::add_and_deliver};
use crate::cluster::{
    Cluster, Ports,
    certificates::{TestCa, write_identity},
    prerequisite,
    program::{Run, kvctl, kvctl_at, kvctl_with},
    wait_until,
};
use serde_json::json;
use std::{
    fs,
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

const PASSWORD: &str = "secret-Zq7";

/// A Valkey server with a TCP port and a password.
struct Source {
    process: Child,
    ports: Ports,
}

impl Source {
    /// `flags` makes further flags from the server's free ports.
    async fn start(cluster: &Cluster, flags: impl Fn(Ports) -> String) -> Source {
        loop {
            let ports = Ports::free();
            let directory = cluster.root().join(format!("valkey-{}", ports.redis));
            fs::create_dir_all(&directory).unwrap();
            let log = directory.join("log");
            let mut command = Command::new(prerequisite("KVORUM_TEST_VALKEY").join("valkey-server"));
            command.args(["--bind", "127.0.0.1", "--save", "", "--requirepass", PASSWORD, "--logfile", "log"]);
            command.args(["--port", &ports.redis.to_string()]).args(flags(ports).split_whitespace());
            let process = command.current_dir(directory).stdout(Stdio::null()).spawn().unwrap();
            let mut source = Source { process, ports };
            let text = wait_until("Valkey", || {
                let has_ended = source.process.try_wait().unwrap().is_some();
                let text = fs::read_to_string(&log).unwrap_or_default();
                std::future::ready(Some(text).filter(|text| has_ended || text.contains("Ready to accept")))
            });
            let text = text.await;
            if text.contains("Ready to accept") {
                return source;
            }
            assert!(text.contains("Address already in use"), "Valkey ended: {text}");
        }
    }

    fn connect(&self) -> Redis {
        let mut redis = Redis::over(TcpStream::connect(("127.0.0.1", self.ports.redis)).unwrap());
        redis.expect(&format!("AUTH {PASSWORD}"), "+OK");
        redis
    }

    fn url(&self) -> String {
        format!("redis://:{PASSWORD}@127.0.0.1:{}", self.ports.redis)
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.process.kill().unwrap_or_default();
        drop(self.process.wait());
    }
}

#[track_caller]
fn assert_run(run: &Run, code: i32, parts: &[&str]) {
    assert_eq!(run.code, code, "{run:?}");
    assert!(!run.err.contains(PASSWORD) && !run.out.contains(PASSWORD), "{run:?}");
    for part in parts {
        assert!(run.err.contains(part), "{part} is not named: {run:?}");
    }
}

/// A command with the words that `words` makes of each number below `count`.
fn fill(redis: &mut Redis, command: &str, count: usize, words: impl Fn(usize) -> String) {
    let arguments: Vec<String> = (0..count).map(words).collect();
    let reply = redis.call(&format!("{command} {}", arguments.join(" ")));
    assert!(!reply.starts_with('-'), "{command}: {reply}");
}

#[tokio::test]
#[ignore = "needs Valkey: ./dev test"]
async fn types_and_expiry_are_copied_and_the_rest_is_named() {
    let cluster = start(1).await;
    let source = Source::start(&cluster, |_| String::new()).await;
    let mut old = source.connect();
    fill(&mut old, "MSET", 2_500, |number| format!("string{number} {number}"));
    fill(&mut old, "RPUSH queue", 14_000, |number| format!("job{number}"));
    fill(&mut old, "ZADD ranking", 14_000, |number| format!("{}.1 player{number}", number % 999));
    fill(&mut old, "HSET fields", 14_000, |number| format!("field{number} {number}"));
    fill(&mut old, "SADD members", 14_000, |number| format!("member{number}"));
    add_and_deliver(&mut old, 1..1_200);
    let oversized = format!("SET oversized {}", "x".repeat((1 << 20) + 1));
    let long_name = format!("SET {} x", "k".repeat(5_000));
    old.pipeline(&[
        "HSET user name Ada empty \"\"",
        "ZADD scores -inf low 0.1 some inf high",
        "EXPIRE queue 5000",
        "EXPIRE string7 5000",
        "XADD emptied 7-6 a b",
        "XGROUP CREATE emptied rewound 0",
        "XREADGROUP GROUP rewound ada STREAMS emptied >",
        "XGROUP SETID emptied rewound 0",
        "XADD emptied MAXLEN 0 7-7 a b",
        "HSETEX volatile EX 5000 FIELDS 1 a b",
        "SET \"\" nameless",
        &oversized,
        &long_name,
        "SELECT 3",
        "SET elsewhere 1",
        "SELECT 0",
    ]);
    let run = kvctl(&cluster, &["-k", "sharded", "import", &source.url(), "-o", "json"]).await;
    let named = ["\"volatile\": fields", "\"oversized\": its value", "has 5000 bytes"];
    assert_run(&run, 1, &named);
    assert_run(&run, 1, &["key \"\": its name", "database 3 has 1"]);
    let summary = run.json();
    let imported = summary["imported"].as_u64().unwrap() - summary["replaced"].as_u64().unwrap();
    assert_eq!(imported, 2_508, "{run:?}");

    let mut new = Redis::connect(&cluster.nodes[0], 1);
    let reads = [
        "LRANGE queue 0 -1",
        "ZRANGE ranking 0 -1 WITHSCORES",
        "ZRANGE scores 0 -1 WITHSCORES",
        "HLEN fields",
        "HMGET fields field0 field13999",
        "SCARD members",
        "HMGET user name empty",
        "MGET string0 string2499",
        "TTL ranking",
        "XRANGE events - +",
        "XINFO GROUPS events",
        "XPENDING events mail",
        "XPENDING emptied rewound",
        "XADD emptied 7-* a b",
    ];
    for read in reads {
        assert!(new.call(read) == old.call(read), "{read}");
    }
    for key in ["queue", "string7"] {
        let ttl: u64 = new.call(&format!("TTL {key}"))[1..].parse().unwrap();
        assert!((4_000..5_100).contains(&ttl), "{key}: {ttl}");
    }
    new.expect("EXISTS volatile oversized elsewhere", ":0");
    assert_run(&kvctl(&cluster, &["import", &format!("{}/3", source.url())]).await, 0, &["1 imported"]);
    assert_run(&kvctl(&cluster, &["-k", "counters", "import", &source.url()]).await, 2, &["merges by counter"]);
}

#[tokio::test]
#[ignore = "needs Valkey: ./dev test"]
async fn keys_that_change_during_the_copy_are_of_one_state() {
    let cluster = start(1).await;
    let source = Source::start(&cluster, |_| String::new()).await;
    let mut old = source.connect();
    fill(&mut old, "RPUSH ring", 14_000, |number| number.to_string());
    old.expect("XGROUP CREATE jobs mail 0 MKSTREAM", "+OK");
    old.pipeline(&vec!["XADD jobs * a b"; 5_000]);
    let deliver = "XREADGROUP GROUP mail ada COUNT 1 STREAMS jobs >";
    old.pipeline(&[deliver]);
    let is_done = Arc::new(AtomicBool::new(false));
    let stop = is_done.clone();
    let writer = tokio::task::spawn_blocking(move || {
        while !stop.load(Ordering::Relaxed) {
            old.pipeline(&["LMOVE ring ring LEFT RIGHT", "SET brief 1 PX 1", deliver]);
            std::thread::park_timeout(std::time::Duration::from_millis(1));
        }
    });
    let run = kvctl(&cluster, &["import", &source.url()]).await;
    is_done.store(true, Ordering::Relaxed);
    writer.await.unwrap();
    assert_run(&run, 1, &["was written during the copy", "--allow-stale"]);
    let exported = kvctl(&cluster, &["export"]).await.ok();
    let jobs = elements_of(&exported, "jobs");
    let group = jobs.iter().find_map(|record| record.get("group")).unwrap();
    assert_eq!(jobs.last().unwrap()["pending"]["id"], group["last_delivered_id"], "no entry is both pending and new");
    let copied = elements_of(&exported, "ring");
    let first: usize = copied[0].as_str().unwrap().parse().unwrap();
    assert!(copied.into_iter().eq((0..14_000).map(|index| json!(((first + index) % 14_000).to_string()))));
}

#[tokio::test]
#[ignore = "needs Valkey: ./dev test"]
async fn replica_is_copied_only_while_it_follows_its_primary() {
    let cluster = start(1).await;
    let primary = Source::start(&cluster, |_| "--repl-diskless-sync-delay 0".to_owned()).await;
    primary.connect().expect("SET balance 100", "+OK");
    let flags = format!("--replicaof 127.0.0.1 {} --masterauth {PASSWORD}", primary.ports.redis);
    let replica = Source::start(&cluster, |_| flags.clone()).await;
    let mut follower = replica.connect();
    follower.wait_until("INFO replication", |info| info.contains("master_link_status:up"));
    assert_run(&kvctl(&cluster, &["import", &replica.url()]).await, 0, &["1 imported"]);
    drop(primary);
    follower.wait_until("INFO replication", |info| info.contains("master_link_status:down"));
    assert_run(&kvctl(&cluster, &["import", &replica.url()]).await, 1, &["without a link", "--allow-stale"]);
    assert_run(&kvctl(&cluster, &["import", &replica.url(), "--allow-stale"]).await, 0, &["1 imported"]);

    let full = Source::start(&cluster, |_| String::new()).await;
    full.connect().pipeline(&["SET job 1", "CONFIG SET maxmemory 1"]);
    assert_run(&kvctl(&cluster, &["import", &full.url()]).await, 0, &["1 imported"]);
}

#[tokio::test]
#[ignore = "needs Valkey: ./dev test"]
async fn source_may_have_users_tls_or_several_primaries() {
    let cluster = start(1).await;
    let root = cluster.root().display().to_string();
    let ca = TestCa::new();
    let ca_file = format!("{root}/ca.pem");
    fs::write(&ca_file, ca.pem()).unwrap();
    write_identity(cluster.root(), "valkey", &ca.issue("valkey", &["127.0.0.1"]));
    let tls = format!("--tls-cert-file {root}/valkey.pem --tls-key-file {root}/valkey.key --tls-auth-clients no");
    let source = Source::start(&cluster, |ports| format!("--tls-port {} {tls}", ports.http)).await;
    let mut old = source.connect();
    old.expect("HSET user name Ada", ":1");
    old.expect(&format!("ACL SETUSER copy on >{PASSWORD} ~* +@read +@transaction +@connection +info"), "+OK");
    old.expect(&format!("ACL SETUSER reader on >{PASSWORD} ~* +@read"), "+OK");
    let endpoints = cluster.endpoints().join(",");
    let environment =
        [("KVCTL_ENDPOINTS", &*endpoints), ("KVCTL_REDIS_PASSWORD", PASSWORD), ("SSL_CERT_FILE", &*ca_file)];
    let plain = format!("127.0.0.1:{}", source.ports.redis);
    let secure = format!("rediss://copy@127.0.0.1:{}", source.ports.http);
    assert_run(&kvctl_with(&environment, &["import", &secure]).await, 0, &["1 imported"]);
    assert_run(&kvctl_with(&environment[..2], &["import", &secure]).await, 1, &["SSL_CERT_FILE"]);
    assert_run(&kvctl_with(&environment, &["import", &format!("redis://reader@{plain}")]).await, 8, &["+@transaction"]);
    assert_run(&kvctl(&cluster, &["import", &format!("redis://{plain}")]).await, 8, &["needs a password"]);
    assert_run(&kvctl(&cluster, &["import", &format!("redis://:{PASSWORD}x@{plain}")]).await, 8, &["refused the user"]);

    let flags = |ports: Ports| format!("--cluster-enabled yes --cluster-port {}", ports.peer);
    let primaries = [Source::start(&cluster, flags).await, Source::start(&cluster, flags).await];
    let mut first = primaries[0].connect();
    let mut second = primaries[1].connect();
    first.expect("CLUSTER ADDSLOTSRANGE 0 8191", "+OK");
    assert_run(&kvctl(&cluster, &["import", &primaries[0].url()]).await, 1, &["8192 of 16384 slots"]);
    second.expect("CLUSTER ADDSLOTSRANGE 8192 16383", "+OK");
    first.expect(&format!("CLUSTER MEET 127.0.0.1 {} {}", primaries[1].ports.redis, primaries[1].ports.peer), "+OK");
    // The slots of these keys are 5061 and 12182.
    first.wait_for("RPUSH bar a b", ":2");
    second.wait_for("SET foo 1", "+OK");
    assert_run(&kvctl(&cluster, &["import", &primaries[0].url()]).await, 0, &["2 imported"]);
    Redis::connect(&cluster.nodes[0], 0).expect("EXISTS foo bar user", ":3");
}

#[tokio::test]
async fn wrong_urls_flags_and_servers_are_explained_without_the_password() {
    // Takes connections and never answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let endpoints = [address.clone()];
    let import = async |url: &str, flags: &[&str]| kvctl_at(&endpoints, &[&["import", url][..], flags].concat()).await;
    let url = format!("redis://:{PASSWORD}@{address}");
    for flags in [&["--resume"][..], &["--key", "{a}"], &["--format", "csv"], &["--schema", "a:text"]] {
        assert_run(&import(&url, flags).await, 2, &[flags[0], "is for files"]);
    }
    for wrong in [format!("{url}/x"), format!("{url}?db=1"), format!("redis:/:{PASSWORD}@{address}")] {
        assert_run(&import(&wrong, &[]).await, 2, &["HOST[:PORT][/DB]"]);
    }
    assert_run(&import(&url, &["--timeout", "300ms"]).await, 1, &["does not answer"]);

    let web = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://:{PASSWORD}@{}", web.local_addr().unwrap());
    let server = tokio::task::spawn_blocking(move || {
        let (mut socket, _) = web.accept().unwrap();
        let mut request = vec![0; 14];
        socket.read_exact(&mut request).unwrap();
        socket.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        drop(socket.read_to_end(&mut request));
        request
    });
    assert_run(&import(&url, &[]).await, 1, &["does not speak the Redis protocol"]);
    assert_eq!(server.await.unwrap(), b"*1\r\n$4\r\nPING\r\n");

    // Bound, so that no other test takes the port, but not listening.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("redis://:{PASSWORD}@{}", closed.local_addr().unwrap());
    assert_run(&import(&url, &[]).await, 1, &["cannot connect to Redis"]);
}
