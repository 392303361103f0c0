//! Sends the same seeded random Pub/Sub commands to Kvorum and to Valkey, and compares what each connection gets.

use super::{Redis, encode, pubsub::wait_for_links, start, valkey::Valkey};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};

/// `c` is a random channel and `p` a pattern. Commands that are joined by `;` are sent together.
const TEMPLATES: &str = "
    SUBSCRIBE c | SUBSCRIBE c c c | PSUBSCRIBE p | PSUBSCRIBE p p | SSUBSCRIBE c | SSUBSCRIBE c c | UNSUBSCRIBE
    UNSUBSCRIBE c c | PUNSUBSCRIBE | PUNSUBSCRIBE p | SUNSUBSCRIBE | SUNSUBSCRIBE c | PUBLISH c hello | PUBLISH c c
    PUBLISH c x | PUBLISH c y | SPUBLISH c hello | SPUBLISH c c | PUBSUB CHANNELS | PUBSUB CHANNELS p | PUBSUB NUMPAT
    PUBSUB NUMSUB c c | PUBSUB NUMSUB | PUBSUB SHARDCHANNELS | PUBSUB SHARDCHANNELS p | PUBSUB SHARDNUMSUB c c
    PING | PING x | PING x y | GET k | SELECT 1 | SELECT 0 | SUBSCRIBE | PSUBSCRIBE | SSUBSCRIBE | PUBLISH c
    SPUBLISH c c c | PUBSUB | PUBSUB NUMPAT x | PUBSUB channels p p | PUBSUB SHARDCHANNELS p p | RESET;HELLO
    MULTI;PUBLISH c one;SETEX k 600 v;SPUBLISH c two;EXEC | MULTI;PUBLISH c one;DISCARD
    MULTI;PUBLISH c one;PUBLISH c;EXEC";
const CHANNELS: [&str; 6] = ["a", "ab", "news.1", "news.2", "ü*", "\"\""];
const PATTERNS: [&str; 7] = ["*", "a*", "a", "news.[12]", "*.?", "ü\\*", "\"\""];

fn random_commands(rng: &mut SmallRng, protocol: u8) -> String {
    let templates: Vec<&str> = TEMPLATES.split(['|', '\n']).map(str::trim).filter(|it| !it.is_empty()).collect();
    let mut commands = Vec::new();
    for template in templates.choose(rng).unwrap().split(';') {
        let words = template.split(' ').map(|word| match word {
            "c" => *CHANNELS.choose(rng).unwrap(),
            "p" => *PATTERNS.choose(rng).unwrap(),
            literal => literal,
        });
        commands.push(words.collect::<Vec<_>>().join(" "));
    }
    commands.join(";").replace("HELLO", &format!("HELLO {protocol}"))
}

/// Sends commands, and returns everything that the connection gets until the reply to a further `PING`.
fn exchange(redis: &mut Redis, commands: &str) -> Vec<String> {
    let commands = commands.split(';').filter(|command| !command.is_empty());
    redis.send(commands.chain(["PING end"]).map(encode).collect::<String>());
    let mut replies = Vec::new();
    loop {
        match redis.read() {
            reply if reply.ends_with("$3 end") => return replies,
            reply if reply.contains("$6 server") => {}
            reply => {
                assert!(!reply.is_empty(), "closed after {replies:?}");
                replies.push(reply);
            }
        }
    }
}

/// Redis lists channels, ends all subscriptions and matches patterns in any order.
fn normalize(commands: &str, mut replies: Vec<String>) -> Vec<String> {
    if commands.ends_with("UNSUBSCRIBE") || commands.contains("CHANNELS") {
        let mut words: Vec<String> = replies.join(" ").split(' ').map(str::to_owned).collect();
        words.sort();
        return words;
    }
    for matches in replies.chunk_by_mut(|left, right| left.contains("pmessage") && right.contains("pmessage")) {
        matches.sort();
    }
    replies
}

#[tokio::test]
#[ignore = "needs Valkey: ./dev test installs it with micromamba"]
async fn random_pubsub_commands_get_the_replies_of_valkey() {
    let cluster = start(3).await;
    wait_for_links(&cluster.nodes).await;
    let valkey = Valkey::start(&cluster);
    let protocols = [2, 3, 2, 3];
    let mut pairs = Vec::new();
    for (index, protocol) in protocols.into_iter().enumerate() {
        let mut pair = [Redis::connect(&cluster.nodes[index % 3], 0), valkey.connect().await];
        for redis in &mut pair {
            redis.call(&format!("HELLO {protocol}"));
        }
        pairs.push(pair);
    }
    let mut rng = SmallRng::seed_from_u64(1);
    for round in 0..1_000 {
        let sender = rng.random_range(0..pairs.len());
        let commands = random_commands(&mut rng, protocols[sender]);
        for offset in 0..pairs.len() {
            let index = (sender + offset) % pairs.len();
            let sent = if index == sender { commands.as_str() } else { "" };
            let [ours, theirs] = pairs[index].each_mut().map(|redis| normalize(sent, exchange(redis, sent)));
            assert_eq!(ours, theirs, "round {round}: connection {index}, after {commands:?} on {sender}");
        }
    }
}
