//! Pub/Sub across nodes: order, transactions, faults, grants and limits.

use super::{DATABASES, Redis, encode, metric, start, strings, tcp};
use crate::cluster::{Cluster, Kvd, certificates::TestCa, wait_until};
use kvorum_api::proto::Action;
use kvorum_client::{Client, Options, Security, auth::grant};
use rustix::process::Signal;
use std::{io::Read as _, time::Duration};

fn subscriber(node: &Kvd, command: &str) -> Redis {
    let mut redis = Redis::connect(node, 0);
    redis.expect(command, "*3");
    redis
}

fn message(channel: &str, payload: &str) -> String {
    format!("*3 $7 message ${} {channel} ${} {payload}", channel.len(), payload.len())
}

/// The payloads that have arrived for a RESP2 subscriber. Those of an answered `PUBLISH` precede the reply to a `PING`.
fn received(redis: &mut Redis) -> Vec<String> {
    let mut payloads = Vec::new();
    let mut reply = redis.call("PING");
    while !reply.starts_with("*2 $4 pong") {
        assert!(reply.contains("message"), "{reply:?} after {payloads:?}");
        payloads.push(strings(&reply).pop().unwrap().to_owned());
        reply = redis.read();
    }
    payloads
}

/// Waits until messages pass between all of `nodes`. A ready node may not have met each of the others yet.
pub async fn wait_for_links(nodes: &[Kvd]) {
    let all = format!(":{}", nodes.len());
    wait_until("messages to pass between all nodes", || async {
        let mut subscribers: Vec<Redis> = nodes.iter().map(|node| Redis::connect(node, 0)).collect();
        let mut is_linked = subscribers.iter_mut().all(|redis| redis.call("SUBSCRIBE link").starts_with("*3"));
        for node in nodes {
            let mut redis = Redis::connect(node, 0);
            is_linked &= redis.call("PUBLISH link x") == all && redis.call("PUBSUB NUMSUB link").ends_with(&all);
        }
        is_linked.then_some(())
    })
    .await;
    for node in nodes {
        Redis::connect(node, 0).wait_until("INFO clients", |info| info.contains("pubsub_clients:0"));
    }
}

#[tokio::test]
async fn messages_reach_every_node_once_and_in_order() {
    let cluster = start(3).await;
    wait_for_links(&cluster.nodes).await;
    idle_nodes_are_spared_until_they_confirm_a_subscription(&cluster.nodes);
    one_connection_is_received_in_order(&cluster.nodes);
    pipelined_publishes_share_round_trips_and_fail_alone(&cluster.nodes);
    subscribed_publisher_gets_each_message_after_its_reply(&cluster.nodes);
    transaction_publishes_once_and_after_its_commit(&cluster.nodes);
    invalidations_cannot_be_forged(&cluster.nodes);
    limits_are_named(&cluster.nodes);
    subscriber_that_never_reads_is_closed(&cluster.nodes).await;
}

fn idle_nodes_are_spared_until_they_confirm_a_subscription(nodes: &[Kvd]) {
    const SENT: &str = "kv_server_redis_peer_messages_total{outcome=\"confirmed\"}";
    let mut publisher = Redis::connect(&nodes[0], 0);
    let before = metric(&nodes[0], SENT);
    for _ in 0..1_000 {
        publisher.expect("PUBLISH result x", ":0");
    }
    assert!(metric(&nodes[0], SENT) - before < 200, "a node without subscribers gets one message a second");
    for round in 0..60 {
        // This gets the node's idle lease, which the subscription must end.
        publisher.expect("PUBLISH result early", ":0");
        let mut waiter = subscriber(&nodes[round % 3], "SUBSCRIBE result");
        publisher.expect(&format!("PUBLISH result {round}"), ":1");
        assert_eq!(waiter.read(), message("result", &round.to_string()));
        waiter.expect("UNSUBSCRIBE", "*3 $11 unsubscribe $6 result :0");
    }
}

fn one_connection_is_received_in_order(nodes: &[Kvd]) {
    let commands = ["SUBSCRIBE news", "PSUBSCRIBE n*s", "SUBSCRIBE news"];
    let mut subscribers: Vec<Redis> = nodes.iter().zip(commands).map(|(node, it)| subscriber(node, it)).collect();
    let numbers: Vec<String> = (0..300).map(|number| number.to_string()).collect();
    let publishes: Vec<String> = numbers.iter().map(|number| format!("PUBLISH news {number}")).collect();
    // Channels ignore the database, as in Redis.
    let mut publisher = Redis::connect(&nodes[0], 2);
    assert_eq!(publisher.pipeline(&publishes), [":3"; 300]);
    for redis in &mut subscribers {
        assert_eq!(received(redis), numbers);
    }
    let mut observer = Redis::connect(&nodes[1], 0);
    let info = observer.call("INFO");
    assert!(
        ["pubsub_clients:1", "pubsub_channels:0", "pubsub_patterns:1"].iter().all(|it| info.contains(it)),
        "{info}"
    );
    observer.pipeline(&["HELLO 3", "SUBSCRIBE a", "PSUBSCRIBE a", "PSUBSCRIBE b", "SSUBSCRIBE a"]);
    assert!(observer.call("CLIENT INFO").contains(" sub=1 psub=2 ssub=1 "));
    drop(subscribers);
    drop(observer);
    publisher.wait_for("PUBLISH news x", ":0");
    publisher.wait_for("PUBSUB NUMPAT", ":0");
}

fn pipelined_publishes_share_round_trips_and_fail_alone(nodes: &[Kvd]) {
    const ENVELOPES: &str = "kv_server_peer_envelopes_total{direction=\"out\"}";
    const PUBLISHED: &str = "kv_server_redis_published_total";
    const MESSAGES: u64 = 2_000;
    let mut subscribers = [subscriber(&nodes[1], "SUBSCRIBE piped"), subscriber(&nodes[2], "SUBSCRIBE piped")];
    subscribers[0].expect("SSUBSCRIBE piped", "*3");
    let mut commands = Vec::new();
    let mut expected = Vec::new();
    let mut payloads = [Vec::new(), Vec::new()];
    for number in 0..MESSAGES {
        let (command, reply, receivers) = if number % 7 == 0 { ("SPUBLISH", ":1", 1) } else { ("PUBLISH", ":2", 2) };
        commands.push(format!("{command} piped {number}"));
        expected.push(reply);
        for list in &mut payloads[..receivers] {
            list.push(number.to_string());
        }
        let (other, reply) = match number % 500 {
            100 => ("PUBLISH __redis__:invalidate x".to_owned(), "-ERR only the server publishes"),
            101 => (format!("SPUBLISH {} x", "c".repeat(1_025)), "-ERR a channel or a pattern has at most"),
            200 => ("PUBLISH piped".to_owned(), "-ERR wrong number of arguments"),
            300 => ("PING".to_owned(), "+PONG"),
            _ => continue,
        };
        commands.push(other);
        expected.push(reply);
    }
    // Database 0 is CP, and database 2 is AP.
    for db in [0, 2] {
        let mut publisher = Redis::connect(&nodes[0], db);
        let published_before = metric(&nodes[0], PUBLISHED);
        let envelopes_before = metric(&nodes[0], ENVELOPES);
        let replies = publisher.pipeline(&commands);
        let envelopes = metric(&nodes[0], ENVELOPES) - envelopes_before;
        for (index, (reply, start)) in replies.iter().zip(&expected).enumerate() {
            assert!(reply.starts_with(*start), "command {index} gave {reply}, expected {start}");
        }
        assert_eq!(metric(&nodes[0], PUBLISHED) - published_before, MESSAGES);
        // A message that is sent alone takes one envelope for each of the two other nodes.
        assert!((1..MESSAGES).contains(&envelopes), "{envelopes} envelopes for {MESSAGES} messages");
        for (redis, payloads) in subscribers.iter_mut().zip(&payloads) {
            assert_eq!(&received(redis), payloads);
        }
    }
}

fn subscribed_publisher_gets_each_message_after_its_reply(nodes: &[Kvd]) {
    let mut remote = subscriber(&nodes[1], "SUBSCRIBE own");
    let mut publisher = Redis::connect(&nodes[0], 0);
    publisher.pipeline(&["HELLO 3", "SUBSCRIBE own"]);
    let commands = ["PUBLISH own a", "PUBLISH __redis__:invalidate x", "PUBLISH nobody x", "PUBLISH own b", "PING"];
    publisher.send(commands.map(encode).concat());
    let own_a = ">3 $7 message $3 own $1 a";
    let own_b = ">3 $7 message $3 own $1 b";
    for start in [":2", own_a, "-ERR only the server publishes", ":0", ":2", own_b, "+PONG"] {
        let reply = publisher.read();
        assert!(reply.starts_with(start), "got {reply}, expected {start}");
    }
    assert_eq!(received(&mut remote), ["a", "b"]);
    // In RESP2 a subscriber may not publish.
    for reply in remote.pipeline(&["PUBLISH own c", "SPUBLISH own c"]) {
        assert!(reply.starts_with("-ERR Can't execute"), "{reply}");
    }
}

fn transaction_publishes_once_and_after_its_commit(nodes: &[Kvd]) {
    let mut waiter = subscriber(&nodes[1], "SUBSCRIBE task");
    let mut reader = Redis::connect(&nodes[1], 0);
    let mut worker = Redis::connect(&nodes[0], 0);
    worker.send(["MULTI", "SETEX task 600 done", "PUBLISH task done", "EXEC"].map(encode).concat());
    assert_eq!(waiter.read(), message("task", "done"));
    reader.expect("GET task", "$4 done");
    assert_eq!([worker.read(), worker.read(), worker.read(), worker.read()][3], "*2 +OK :1");

    assert_eq!(worker.pipeline(&["WATCH task", "DEL task", "MULTI", "PUBLISH task watched", "EXEC"])[4], "*-1");
    assert_eq!(worker.pipeline(&["MULTI", "PUBLISH task discarded", "DISCARD"])[2], "+OK");
    let refused = worker.pipeline(&["MULTI", "PUBLISH task refused", "SELECT 2", "APPEND k v", "EXEC"]);
    assert!(refused[4].starts_with("-ERR"), "{refused:?}");
    worker.expect("EVAL redis.call('publish','task','raised');error('no') 0", "-ERR");
    assert_eq!(received(&mut waiter), [""; 0]);
    // Conflicts make the nodes run these again.
    let script = "EVAL redis.call('append','log','x');return(redis.call('publish','task','appended')) 0";
    std::thread::scope(|scope| {
        for node in nodes {
            let mut redis = Redis::connect(node, 0);
            scope.spawn(move || {
                for _ in 0..10 {
                    let replies = redis.pipeline(&["MULTI", "APPEND log x", "PUBLISH task appended", "EXEC"]);
                    assert!(replies[3].starts_with("*2 :") && replies[3].ends_with(" :1"), "{replies:?}");
                    redis.expect(script, ":0");
                }
            });
        }
    });
    assert_eq!(received(&mut waiter), ["appended"; 60]);
}

fn invalidations_cannot_be_forged(nodes: &[Kvd]) {
    let mut listener = Redis::connect(&nodes[0], 0);
    let id = listener.call("CLIENT ID");
    listener.pipeline(&["SUBSCRIBE other", "SUBSCRIBE __redis__:invalidate"]);
    let mut reader = Redis::connect(&nodes[0], 0);
    reader.expect("PUBLISH __redis__:invalidate forged", "-ERR only the server publishes");
    reader.pipeline(&[&format!("CLIENT TRACKING ON REDIRECT {}", &id[1..]), "GET cached", "SET cached 1"]);
    assert_eq!(strings(&listener.read()), ["message", "__redis__:invalidate", "cached"]);
}

fn limits_are_named(nodes: &[Kvd]) {
    let names = |count: usize, suffix: &str| (0..count).map(|it| format!(" {it}{suffix}")).collect::<String>();
    let mut redis = Redis::connect(&nodes[0], 0);
    for command in ["SUBSCRIBE a {}", "PSUBSCRIBE {}", "PUBLISH {} x", "PUBSUB CHANNELS {}"] {
        redis.expect(&command.replace("{}", &"c".repeat(1_025)), "-ERR a channel or a pattern has at most 1,024 bytes");
    }
    redis.expect(&format!("PUBLISH a {}", "x".repeat((1 << 20) + 1)), "-ERR a message has at most 1 MiB");
    redis.expect(&format!("SUBSCRIBE{}", names(100_001, "")), "-ERR a connection subscribes to at most");
    redis.expect(&format!("PSUBSCRIBE{}", names(1_001, "*")), "-ERR a connection subscribes to at most");
    let costly = format!("*{}", "a".repeat(1_000));
    redis.expect(&format!("PSUBSCRIBE{}", names(17, &costly)), "-ERR the patterns of a node have at most 16 KiB");
    redis.expect(&format!("PUBSUB NUMSUB{}", names(10_001, "")), "-ERR PUBSUB counts at most");
    // None of them has subscribed to anything.
    redis.expect("PING", "+PONG");
}

async fn subscriber_that_never_reads_is_closed(nodes: &[Kvd]) {
    let stuck = subscriber(&nodes[1], "SUBSCRIBE flood");
    let mut healthy = subscriber(&nodes[1], "SUBSCRIBE flood");
    let mut publisher = Redis::connect(&nodes[0], 0);
    let payload = "x".repeat(1 << 20);
    let mut counts = Vec::new();
    while !counts.ends_with(&[":1".to_owned()]) {
        assert!(counts.len() < 100, "{counts:?}");
        counts.push(publisher.call(&format!("PUBLISH flood {payload}")));
        assert!(healthy.read() == message("flood", &payload));
    }
    assert!(counts.len() > 30, "{counts:?}");
    let is_closed =
        || async { (metric(&nodes[1], "kv_server_redis_closed_total{reason=\"slow\"}") == 1).then_some(()) };
    wait_until("the slow subscriber to be closed", is_closed).await;
    stuck.0.into_inner().read_to_end(&mut Vec::new()).unwrap();
}

#[tokio::test]
async fn publishers_outlast_faults_and_subscribers_learn_of_a_gap() {
    let mut cluster = start(3).await;
    wait_for_links(&cluster.nodes).await;
    let mut publisher = Redis::connect(&cluster.nodes[0], 0);
    let mut steady = subscriber(&cluster.nodes[1], "SUBSCRIBE c");
    let mut paused = subscriber(&cluster.nodes[2], "SUBSCRIBE c");

    const UNCONFIRMED: &str = "kv_server_redis_peer_messages_total{outcome=\"unconfirmed\"}";
    let unconfirmed = metric(&cluster.nodes[0], UNCONFIRMED);
    cluster.nodes[2].signal(Signal::STOP);
    publisher.wait_for("PUBLISH c early", ":1");
    let has_given_up = || async { (metric(&cluster.nodes[0], UNCONFIRMED) > unconfirmed).then_some(()) };
    wait_until("the publisher's node to give up on the paused one", has_given_up).await;
    // These would take 400 seconds, beyond the socket's timeout, if each waited for the paused node.
    assert_eq!(publisher.pipeline(&["PUBLISH c lost"; 200]), [":1"; 200]);
    cluster.nodes[2].signal(Signal::CONT);
    let mut last = paused.read();
    while last == message("c", "early") {
        last = paused.read();
    }
    assert_eq!(last, "", "it is closed, without a further message");
    assert_eq!(received(&mut steady).iter().filter(|payload| *payload == "lost").count(), 200);
    drop(steady);
    wait_for_links(&cluster.nodes).await;

    let mut steady = subscriber(&cluster.nodes[1], "SUBSCRIBE c");
    let _killed = subscriber(&cluster.nodes[2], "SUBSCRIBE c");
    publisher.expect("PUBLISH c both", ":2");
    cluster.nodes[2].kill();
    publisher.expect("PUBLISH c killed", ":1");
    publisher.wait_for("PUBSUB NUMSUB c", "*2 $1 c :1");

    // A node that runs a named program gets no Redis port.
    cluster.nodes[2].program = Some(env!("CARGO_BIN_EXE_kvd").into());
    cluster.nodes[2].start();
    cluster.nodes[2].ready().await;
    publisher.expect("PUBLISH c portless", ":1");
    publisher.wait_for("PUBSUB NUMSUB c", "*2 $1 c :1");

    // A publisher that restarts numbers its messages anew, and that is no gap.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].ready().await;
    let mut publisher = Redis::connect(&cluster.nodes[0], 0);
    publisher.wait_for("PUBSUB NUMSUB c", "*2 $1 c :1");
    publisher.expect("PUBLISH c restarted", ":1");
    assert_eq!(received(&mut steady), ["both", "killed", "portless", "restarted"]);
    drop(steady);

    cluster.nodes[2].kill();
    cluster.nodes[2].program = None;
    cluster.nodes[2].start();
    cluster.nodes[2].ready().await;
    cluster.join().await;
    wait_for_links(&cluster.nodes).await;
}

#[tokio::test]
async fn node_without_a_majority_closes_subscribers_and_refuses_messages() {
    let mut cluster = start(2).await;
    let mut isolated = subscriber(&cluster.nodes[0], "SUBSCRIBE c");
    cluster.nodes[1].kill();
    assert_eq!(isolated.read(), "");
    Redis::over(tcp(&cluster.nodes[0])).expect("SUBSCRIBE c", "-LOADING this node is cut off");
    Redis::over(tcp(&cluster.nodes[0])).expect("PUBLISH c lost", "-TRYAGAIN this node is cut off");
}

#[tokio::test]
async fn subscription_to_keyspace_notifications_is_refused() {
    let cluster = start(1).await;
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    for command in ["SUBSCRIBE c __keyevent@0__:expired", "PSUBSCRIBE __keyspace@0__:routes/*", "PSUBSCRIBE __key*__:*"]
    {
        redis.expect(command, "-ERR Kvorum does not send keyspace notifications");
    }
    redis.expect("SUBSCRIBE __key", "*3 $9 subscribe $5 __key :1");
    redis.expect("PSUBSCRIBE *", "*3 $10 psubscribe");
}

#[tokio::test]
async fn tenants_neither_read_nor_forge_each_others_messages() {
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let tls = ca.tls_config(files.path());
    let cluster = Cluster::start_with(2, |_| format!("{tls}\n{DATABASES}")).await;
    let root = ca.issue("root", &[]);
    let security = Security::default().ca_pem(ca.pem()).identity_pem(root.0.clone(), root.1.clone());
    let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
    let admin = Client::new_secure(cluster.endpoints(), options, security).unwrap();
    let auth = admin.auth();
    auth.enable().await.unwrap();
    let mut tokens = Vec::new();
    for (user, keyspace, prefix) in [("app", "default", "app/"), ("other", "sharded", "")] {
        auth.add_role(user).await.unwrap();
        let grants = vec![grant(Action::Read, keyspace, prefix), grant(Action::Write, keyspace, prefix)];
        auth.grant(user, grants).await.unwrap();
        auth.add_user(user, &[user], None).await.unwrap();
        tokens.push(auth.create_token(Some(user), Duration::from_secs(3_600), Vec::new()).await.unwrap().secret);
    }
    let connect = |node: usize, token: Option<&String>, db: usize| {
        let identity = if token.is_none() { Some(&root) } else { None };
        let config = ca.connector(identity, &rustls::version::TLS13).config().clone();
        let session = rustls::ClientConnection::new(config, "127.0.0.1".try_into().unwrap()).unwrap();
        let mut redis = Redis::over(rustls::StreamOwned::new(session, tcp(&cluster.nodes[node])));
        if let Some(token) = token {
            redis.wait_for(&format!("AUTH {token}"), "+OK");
        }
        redis.wait_for(&format!("SELECT {db}"), "+OK");
        redis
    };
    let mut other = connect(0, tokens.get(1), 1);
    let mut other_listener = connect(1, tokens.get(1), 1);
    let mut app = connect(0, tokens.first(), 0);
    let mut app_listener = connect(1, tokens.first(), 0);
    let mut operator = connect(0, None, 0);
    let mut operator_listener = connect(1, None, 0);

    for command in ["SUBSCRIBE app/a secret", "SSUBSCRIBE secret", "PSUBSCRIBE secret*", "PUBLISH secret x"] {
        app.expect(command, "-NOPERM");
    }
    assert!(app.pipeline(&["MULTI", "SET app/k 1", "PUBLISH secret x", "EXEC"])[3].starts_with("-NOPERM"));
    app.expect("EXISTS app/k", ":0");
    connect(0, tokens.get(1), 0).expect("PUBLISH app/a x", "-NOPERM");

    app_listener.expect("PSUBSCRIBE *", "*3");
    other_listener.expect("SUBSCRIBE app/a", "*3");
    operator_listener.pipeline(&["SUBSCRIBE app/a", "SUBSCRIBE secret"]);
    app.expect("PUBLISH app/a of-app", ":2");
    other.expect("PUBLISH app/a of-other", ":1");
    operator.expect("PUBLISH secret hidden", ":1");
    operator.expect("PUBLISH app/a of-default", ":2");
    assert_eq!(received(&mut app_listener), ["of-app", "of-default"]);
    assert_eq!(received(&mut other_listener), ["of-other"]);
    assert_eq!(received(&mut operator_listener), ["of-app", "hidden", "of-default"]);

    let replies = app.pipeline(&["PUBLISH app/a before", "PUBLISH secret forged", "PUBLISH app/a after"]);
    assert!(replies[0] == ":2" && replies[1].starts_with("-NOPERM") && replies[2] == ":2", "{replies:?}");
    assert_eq!(received(&mut app_listener), ["before", "after"]);
    assert_eq!(received(&mut operator_listener), ["before", "after"]);

    let listings = ["PUBSUB CHANNELS", "PUBSUB NUMSUB app/a secret", "PUBSUB NUMPAT"];
    assert_eq!(operator.pipeline(&listings), ["*2 $5 app/a $6 secret", "*4 $5 app/a :2 $6 secret :1", ":1"]);
    for tenant in [&mut app, &mut other] {
        assert_eq!(tenant.pipeline(&listings), ["*1 $5 app/a", "*4 $5 app/a :1 $6 secret :0", ":0"]);
    }

    operator.pipeline(&["HELLO 3", "SUBSCRIBE secret"]);
    operator.expect(&format!("AUTH {}", tokens[0]), "+OK");
    assert!(operator.read().starts_with("-NOPERM"), "the new user may not read the channel");
    assert_eq!(operator.read(), "");

    auth.revoke("app", vec![grant(Action::Read, "default", "app/")]).await.unwrap();
    assert!(app_listener.read().starts_with("-NOPERM"));
    assert_eq!(app_listener.read(), "");
}
