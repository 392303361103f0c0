//! Commands that run at their shard's leader: what they cost, who judges them, and what happens without an answer.

use super::{Redis, encode, metric, tcp};
use crate::{
    cluster::{Cluster, Kvd, certificates::TestCa, first_data_replica, program::kvctl, wait_until},
    links,
    splits::{client_of, split_at},
};
use futures::StreamExt as _;
use kvorum_api::proto::Action;
use kvorum_client::{Client, Options, Security, admin::hot::ListHotRequest, auth::grant, watch::Event};
use rustix::process::Signal;
use std::{
    net::Shutdown,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// A busy machine must not turn into an error reply.
const TIMEOUTS: &str = "[limits]\nrequest_timeout_default = \"30s\"\n[redis]\nscript_time_max = \"60s\"\n";
const READ_ROUNDS: &str = "kv_consensus_read_rounds_total";
const PROPOSALS: &str = "kv_consensus_proposals_total";

async fn start() -> Cluster {
    Cluster::start_with(3, |_| format!("[balance]\nenabled = false\n{TIMEOUTS}")).await
}

fn forwarded(node: &Kvd, outcome: &str) -> u64 {
    metric(node, &format!("kv_server_redis_forwarded_total{{outcome=\"{outcome}\"}}"))
}

/// The leader, and then its followers.
pub async fn by_role(cluster: &Cluster) -> [&Kvd; 3] {
    Redis::connect(&cluster.nodes[0], 0).expect("RPUSH awake x", ":");
    let leader = cluster.leader().await as usize - 1;
    [0, 1, 2].map(|offset| &cluster.nodes[(leader + offset) % 3])
}

/// Returns once the signal has taken effect.
pub async fn pause(node: &Kvd) {
    node.signal(Signal::STOP);
    let is_stopped = || std::fs::read_to_string(format!("/proc/{}/stat", node.pid())).unwrap().contains(") T ");
    wait_until("the pause", || async { is_stopped().then_some(()) }).await;
}

/// A connection to a follower, once that forwards.
pub fn connect_forwarding(node: &Kvd) -> Redis {
    let mut redis = Redis::connect(node, 0);
    let before = forwarded(node, "answered");
    redis.wait_until("RPUSH awake x", |_| forwarded(node, "answered") > before);
    redis
}

#[tokio::test]
async fn write_takes_one_log_entry_and_no_read_round() {
    let cluster = start().await;
    let [leader, follower, _] = by_role(&cluster).await;
    for mut redis in [Redis::connect(leader, 0), connect_forwarding(follower)] {
        for commands in [
            &["LPUSH list x"][..],
            &["APPEND text x"],
            &["EVAL return(redis.call('incr',KEYS[1]..redis.call('incr',KEYS[1]))) 1 id"],
            &["MULTI", "INCR a", "HINCRBY h f 1", "EXEC"],
            &["INCR hits", "EXPIRE hits 600", "SET page x", "SADD tag page", "GET hits", "TTL hits"],
        ] {
            let rounds = metric(leader, READ_ROUNDS);
            let proposals = metric(leader, PROPOSALS);
            for _ in 0..40 {
                let replies = redis.pipeline(commands);
                assert!(replies.iter().all(|reply| !reply.starts_with('-')), "{replies:?}");
            }
            // The metadata group counts too.
            assert!(metric(leader, READ_ROUNDS) - rounds < 20, "{commands:?}");
            assert!(metric(leader, PROPOSALS) - proposals < 60, "{commands:?}");
        }
        // What commits nothing needs a round.
        for command in ["RPOP none", "SET text y NX", "EVAL return(redis.call('get',KEYS[1])) 1 none"] {
            let rounds = metric(leader, READ_ROUNDS);
            redis.expect(command, "$-1");
            assert!(metric(leader, READ_ROUNDS) > rounds, "{command}");
        }
    }
    script_reads_many_keys_without_rounds(leader, follower);
    sender_publishes_and_invalidates(follower);
    large_reply_and_slow_script_are_served(follower);
    pushes_count_once_across_a_split(&cluster).await;
}

#[tokio::test]
async fn writes_to_different_keys_share_a_transaction_and_keep_their_own_replies() {
    let cluster = super::start(1).await;
    let node = &cluster.nodes[0];
    let mut pushers = Vec::from_iter((0..24).map(|_| Redis::connect(node, 0)));
    let mut mistaken = Redis::connect(node, 0);
    mistaken.wait_for("SET text x", "+OK");
    for round in 1..=10 {
        // All commands arrive at once.
        pause(node).await;
        mistaken.send(encode("RPUSH text x"));
        for (index, redis) in pushers.iter_mut().enumerate() {
            redis.send(encode(&format!("RPUSH list-{index}{}", " x".repeat(index + 1))));
        }
        node.signal(Signal::CONT);
        assert!(mistaken.read().starts_with("-WRONGTYPE"));
        for (index, redis) in pushers.iter_mut().enumerate() {
            assert_eq!(redis.read(), format!(":{}", round * (index + 1)));
        }
    }
    let combined = metric(node, "kv_server_redis_commands_combined_total");
    assert!(combined > 0);

    // A pattern may name keys of a shard that is down.
    pause(node).await;
    for (index, redis) in pushers.iter_mut().enumerate() {
        redis.send(encode(&format!("SORT list-{index} BY weight-* LIMIT 0 1")));
    }
    node.signal(Signal::CONT);
    for redis in &mut pushers {
        assert_eq!(redis.read(), "*1 $1 x");
    }
    assert_eq!(metric(node, "kv_server_redis_commands_combined_total"), combined);
}

/// The common keys come last, where they choose no queue of a key.
#[tokio::test]
async fn pipelines_with_common_keys_share_a_transaction_instead_of_conflicting() {
    const CLIENTS: usize = 24;
    const ROUNDS: usize = 5;
    const COMMANDS: &str = "kv_consensus_commands_total";
    let cluster = Cluster::start_with(1, |_| TIMEOUTS.to_owned()).await;
    let node = &cluster.nodes[0];
    let mut clients = Vec::from_iter((0..CLIENTS).map(|_| Redis::connect(node, 0)));
    clients[0].wait_for("SET awake x", "+OK");
    // The second command is a script that stands for a rate limiter.
    let script = "EVAL return(redis.call('incr',KEYS[1])) 1";
    for (name, command, argument) in [("list", "RPUSH", " x"), ("count", script, "")] {
        let write = |key: String| encode(&format!("{command} {name}-{key}{argument}"));
        let before = metric(node, COMMANDS);
        let mut counts = Vec::new();
        for round in 1..=ROUNDS {
            pause(node).await;
            for (index, redis) in clients.iter_mut().enumerate() {
                let mut pipeline: String = (0..8).map(|key| write(format!("{index}-{key}"))).collect();
                pipeline += &write("common".to_owned()).repeat(2);
                redis.send(pipeline);
            }
            node.signal(Signal::CONT);
            for redis in &mut clients {
                for _ in 0..8 {
                    assert_eq!(redis.read(), format!(":{round}"));
                }
                let count: usize = redis.read()[1..].parse().unwrap();
                assert_eq!(redis.read(), format!(":{}", count + 1));
                counts.push(count);
            }
        }
        counts.sort_unstable();
        assert_eq!(counts, Vec::from_iter((0..CLIENTS * ROUNDS).map(|number| 2 * number + 1)));
        let logged = metric(node, COMMANDS) - before;
        assert!(logged < (CLIENTS * ROUNDS * 3 / 4) as u64, "{name}: {logged} commands were logged");
    }

    // An empty key makes the shared transaction fail. Only its own command may get the error.
    pause(node).await;
    for (index, redis) in clients.iter_mut().enumerate() {
        let key = if index == 5 { "\"\"" } else { "shared" };
        let own = encode(&format!("RPUSH own-{index} x"));
        redis.send([own.clone(), encode(&format!("RPUSH {key} x")), own].concat());
    }
    node.signal(Signal::CONT);
    for (index, redis) in clients.iter_mut().enumerate() {
        assert_eq!(redis.read(), ":1");
        let reply = redis.read();
        assert!(reply.starts_with(if index == 5 { "-ERR" } else { ":" }), "{reply}");
        assert_eq!(redis.read(), ":2");
    }
    assert_eq!(clients[0].call("LLEN shared"), format!(":{}", CLIENTS - 1));
}

/// The window outlasts the test, so a rate is a count divided by 600 seconds: 16 for 9,600 commands.
#[tokio::test]
async fn each_command_of_a_pipeline_counts_as_load() {
    let cluster = Cluster::start_with(1, |_| format!("[balance]\nload_window = \"10m\"\n{TIMEOUTS}")).await;
    let client = client_of(&cluster);
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    redis.wait_for("SET awake x", "+OK");
    for (name, argument, writes_min) in [("GET", "", 0), ("SET", " x", 14), ("RPUSH", " x", 28)] {
        let commands = Vec::from_iter((0..64).map(|key| format!("{name} {name}-{key}{argument}")));
        for _ in 0..150 {
            assert!(redis.pipeline(&commands).iter().all(|reply| !reply.starts_with('-')));
        }
        let filter = ListHotRequest { keyspace: "default".to_owned(), limit: 0 };
        let shard = client.admin().hot_shards(filter).await.unwrap().shards.remove(0);
        assert!(shard.reads_per_second >= 14 && shard.writes_per_second >= writes_min, "{name}: {shard:?}");
    }
}

#[tokio::test]
async fn calls_of_one_script_share_a_transaction_and_pass_an_endless_one() {
    let cluster = Cluster::start_with(1, |_| TIMEOUTS.to_owned()).await;
    let node = &cluster.nodes[0];
    let script = "EVAL while(ARGV[1]=='0')do\tend;return(redis.call('incrby',KEYS[1],ARGV[1])) 1";
    let mut callers = Vec::from_iter((0..24).map(|_| Redis::connect(node, 0)));
    let mut endless = Redis::connect(node, 0);
    endless.wait_for("SET awake x", "+OK");
    for round in 1..=10 {
        pause(node).await;
        if round == 10 {
            endless.send(encode(&format!("{script} endless 0")));
        }
        for (index, redis) in callers.iter_mut().enumerate() {
            redis.send(encode(&format!("{script} count-{index} {}", index + 1)));
        }
        node.signal(Signal::CONT);
        for (index, redis) in callers.iter_mut().enumerate() {
            assert_eq!(redis.read(), format!(":{}", round * (index + 1)));
        }
    }
    assert!(metric(node, "kv_server_redis_scripts_combined_total") > 0);
    callers[0].wait_for("SCRIPT KILL", "+OK");
    assert!(endless.read().starts_with("-ERR Script killed"));
}

fn script_reads_many_keys_without_rounds(leader: &Kvd, follower: &Kvd) {
    let mut redis = connect_forwarding(follower);
    let rounds = metric(leader, READ_ROUNDS);
    redis.expect("EVAL for\ti=1,2000\tdo\tredis.call('incr',KEYS[1]..i)end 1 many", "$-1");
    assert!(metric(leader, READ_ROUNDS) - rounds < 100);
    redis.expect("GET many2000", "$1 1");
}

fn sender_publishes_and_invalidates(follower: &Kvd) {
    let mut redis = connect_forwarding(follower);
    let mut subscriber = Redis::connect(follower, 0);
    subscriber.expect("SUBSCRIBE news", "*3");
    assert_eq!(redis.exec(&["RPUSH events x", "PUBLISH news a"]), "*2 :1 :1");
    assert_eq!(subscriber.read(), "*3 $7 message $4 news $1 a");

    let mut tracker = Redis::connect(follower, 0);
    tracker.pipeline(&["HELLO 3", "CLIENT TRACKING ON", "GET computed"]);
    redis.expect("EVAL return(redis.call('incr','computed')) 1 declared", ":1");
    tracker.expect("PING", ">2 $10 invalidate *1 $8 computed");
}

fn large_reply_and_slow_script_are_served(follower: &Kvd) {
    let mut redis = connect_forwarding(follower);
    redis.expect(&format!("RPUSH large small {}", "v".repeat(100_000)), ":2");
    let declined = forwarded(follower, "declined");
    redis.expect("RPOP large", "$100000 v");
    assert!(forwarded(follower, "declined") > declined);
    redis.expect("LLEN large", ":1");

    redis.send(encode("EVAL while(true)do\tend 1 endless"));
    Redis::connect(follower, 0).wait_for("SCRIPT KILL", "+OK");
    assert!(redis.read().starts_with("-ERR Script killed"));
}

/// The split separates the two keys of each transaction.
async fn pushes_count_once_across_a_split(cluster: &Cluster) {
    let is_over = Arc::new(AtomicBool::new(false));
    let mut pushers = Vec::new();
    for node in &cluster.nodes {
        let mut redis = Redis::connect(node, 0);
        let is_over = is_over.clone();
        pushers.push(tokio::task::spawn_blocking(move || {
            let mut count = 0_u64;
            while !is_over.load(Ordering::Relaxed) {
                let reply = redis.exec(&["RPUSH left x", "RPUSH right x"]);
                assert!(reply.starts_with("*2 :"), "{reply}");
                count += 1;
            }
            count
        }));
    }
    split_at(cluster, "default", "m").await;
    is_over.store(true, Ordering::Relaxed);
    let mut total = 0_u64;
    for pusher in pushers {
        total += pusher.await.unwrap();
    }
    let lengths = Redis::connect(&cluster.nodes[0], 0).exec(&["LLEN left", "LLEN right"]);
    assert_eq!(lengths, format!("*2 :{total} :{total}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn popped_job_survives_a_lost_answer_and_the_leader() {
    let proxied = links::start_with(3, TIMEOUTS).await;
    let [leader, follower, _] = by_role(&proxied.cluster).await;
    let mut worker = connect_forwarding(follower);
    let mut observer = Redis::connect(leader, 0);
    worker.expect("RPUSH jobs a b", ":2");
    let link = &proxied.peers[leader.id as usize - 1].link;
    link.lock().passes_requests = true;
    link.lock().cut_off = Some(follower.pid());
    worker.send(encode("LPOP jobs"));
    observer.wait_for("LLEN jobs", ":1");
    leader.signal(Signal::KILL);
    assert_eq!(worker.read(), "$1 a");
    worker.expect("LRANGE jobs 0 -1", "*1 $1 b");
    assert_eq!(forwarded(follower, "recovered"), 1);
}

#[tokio::test]
async fn late_batch_and_pop_of_a_departed_worker_have_no_effect() {
    let cluster = start().await;
    let [leader, follower, _] = by_role(&cluster).await;
    let mut redis = connect_forwarding(follower);
    pause(leader).await;
    redis.expect("RPUSH jobs a", ":1");
    leader.signal(Signal::CONT);
    assert!(forwarded(follower, "cancelled") > 0);
    Redis::connect(leader, 0).expect("RPUSH jobs b", ":2");

    let [leader, follower, other] = by_role(&cluster).await;
    let mut timed = Redis::connect(leader, 0);
    let socket = tcp(leader);
    let mut departing = Redis::over(socket.try_clone().unwrap());
    let mut idle = Redis::connect(leader, 0);
    idle.send(encode("BRPOP none 3"));
    timed.wait_until("INFO clients", |reply| reply.contains("blocked_clients:1"));
    pause(follower).await;
    pause(other).await;
    departing.send(encode("BRPOP jobs 0"));
    socket.shutdown(Shutdown::Write).unwrap();
    // Only a pop that has found its list empty may time out.
    timed.send(encode("BRPOP jobs 0.1"));
    assert_eq!(idle.read(), "*-1");
    follower.signal(Signal::CONT);
    other.signal(Signal::CONT);
    assert_eq!(departing.read(), "");
    assert_eq!(timed.read(), "*2 $4 jobs $1 b");
    timed.expect("RPUSH jobs c", ":2");
}

#[tokio::test]
async fn session_has_its_forwarded_writes_and_leader_needs_no_redis_port() {
    let mut cluster = start().await;
    kvctl(&cluster, &["keyspace", "alter", "default", "--read-level", "session"]).await.ok();
    let [_, follower, other] = by_role(&cluster).await;
    let follower_id = follower.id;
    let other_id = other.id;
    let mut redis = connect_forwarding(follower);
    for length in 1..=100 {
        redis.expect("RPUSH list x", &format!(":{length}"));
        assert_eq!(redis.call("LLEN list"), format!(":{length}"));
    }

    let other = cluster.node(other_id);
    other.kill();
    other.shell_prefix = "unset KV__NODE__LISTEN_REDIS".to_owned();
    other.start();
    other.ready().await;
    let shard = first_data_replica(&other.status().await).unwrap().shard.to_string();
    let target = other_id.to_string();
    wait_until("a leader without a Redis port", || async {
        kvctl(&cluster, &["shard", "transfer-leader", &shard, "--to", &target]).await;
        (cluster.leader().await == other_id).then_some(())
    })
    .await;
    let follower = &*cluster.node(follower_id);
    let declined = forwarded(follower, "declined");
    redis.wait_until("RPUSH awake x", |_| forwarded(follower, "declined") > declined);
    redis.expect("RPUSH list x", ":101");
}

#[tokio::test]
async fn leader_with_other_settings_leaves_commands_to_their_node() {
    let cluster = Cluster::start_with(3, |id| format!("{TIMEOUTS}scripts = {}\n", id == 1)).await;
    let mut clients = [Redis::connect(&cluster.nodes[0], 0), Redis::connect(&cluster.nodes[1], 0)];
    for length in 1..=10 {
        clients[length % 2].expect("RPUSH list x", &format!(":{length}"));
    }
    assert!(cluster.nodes.iter().any(|node| forwarded(node, "declined") > 0));
}

#[tokio::test]
async fn leader_judges_the_grants_of_a_forwarded_caller() {
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let tls = ca.tls_config(files.path());
    let cluster = Cluster::start_with(3, |_| format!("{tls}\n{TIMEOUTS}")).await;
    let root = ca.issue("root", &[]);
    let security = Security::default().ca_pem(ca.pem()).identity_pem(root.0.clone(), root.1.clone());
    let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
    let admin = Client::new_secure(cluster.endpoints(), options, security).unwrap();
    let auth = admin.auth();
    auth.enable().await.unwrap();
    auth.add_role("app").await.unwrap();
    let grants = vec![grant(Action::Read, "default", "app/"), grant(Action::Write, "default", "app/")];
    auth.grant("app", grants).await.unwrap();
    auth.add_user("app", &["app"], Some("a-long-password")).await.unwrap();
    let token = auth.create_token(Some("app"), Duration::from_secs(3_600), Vec::new()).await.unwrap().secret;
    let identity = ca.issue("app", &[]);
    let by_token = format!("AUTH {token}");
    let mut changes = admin.keyspace("default").watch("app/list").await.unwrap();
    let mut length = 0;
    for node in &cluster.nodes {
        // A node that knows the token knows the rest.
        for (identity, sign_in) in
            [(None, by_token.as_str()), (None, "AUTH app a-long-password"), (Some(&identity), "PING")]
        {
            let config = ca.connector(identity, &rustls::version::TLS13).config().clone();
            let session = rustls::ClientConnection::new(config, "127.0.0.1".try_into().unwrap()).unwrap();
            let mut app = Redis::over(rustls::StreamOwned::new(session, tcp(node)));
            app.wait_for(sign_in, "+");
            for denied in ["'get','secret'", "'set','secret',1", "'publish','secret',1"] {
                app.expect(&format!("EVAL redis.call('rpush',KEYS[1],1)redis.call({denied}) 1 app/list"), "-NOPERM");
            }
            length += 1;
            let replies = app.pipeline(&["RPUSH app/list x", "SET secret 1"]);
            assert!(replies[0] == format!(":{length}") && replies[1].starts_with("-NOPERM"), "{replies:?}");
        }
    }
    assert!(cluster.nodes.iter().any(|node| forwarded(node, "answered") > 10));
    while length > 0 {
        if let Event::Change(change) = changes.next().await.unwrap().unwrap() {
            assert_eq!(change.principal, "app");
            length -= 1;
        }
    }
}
