//! What a comparison with Valkey cannot show of streams: readers that wait on three nodes, omitted writes, and limits.

use super::{
    Redis,
    blocking::{block, leader_of_default, replies, wait_for_blocked},
    encode, start,
};
use crate::cluster::{Cluster, wait_until};
use rustix::process::Signal;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The reply with one entry, whose id has one digit and whose only field is `f v`.
fn one_entry(key: &str, id: u8) -> String {
    format!("*1 *2 ${} {key} *1 *2 $3 {id}-0 *2 $1 f $1 v", key.len())
}

#[tokio::test]
async fn stream_readers_wake_through_any_node() {
    let mut cluster = start(3).await;
    one_entry_wakes_every_reader_and_group(&cluster);
    consumers_share_the_entries(&cluster);
    changes_of_a_group_end_its_waits(&cluster);
    idle_polls_write_nothing(&cluster);
    backlog_is_read_whole_delivered_in_parts_and_trimmed(&cluster);
    one_command_reads_the_pages_of_many_streams(&cluster);
    let mut ap = Redis::connect(&cluster.nodes[0], 2);
    ap.expect("XADD s * f v", "-ERR XADD needs consensus");
    ap.expect("XREAD BLOCK 0 STREAMS s $", "-ERR XREAD needs consensus");
    timeout_skips_no_entry_that_the_feed_reports_late(&cluster).await;

    let leader = wait_until("a leader", || leader_of_default(&cluster)).await;
    let survivors: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let mut writer = Redis::connect(cluster.node(survivors[1]), 0);
    assert_eq!(writer.exec(&["XADD after 1 f v", "XGROUP CREATE after g $"]), "*2 $3 1-0 +OK");
    let commands = ["XREAD BLOCK 0 STREAMS after $", "XREADGROUP GROUP g c BLOCK 0 STREAMS after >"];
    let mut readers = block(cluster.node(survivors[0]), 0, &commands);
    cluster.node(leader).kill();
    writer.wait_for("XLEN after", ":1");
    writer.expect("XADD after 2 f v", "$3 2-0");
    assert_eq!(replies(&mut readers), vec![one_entry("after", 2); 2]);
}

async fn timeout_skips_no_entry_that_the_feed_reports_late(cluster: &Cluster) {
    let timeout = Duration::from_secs(1);
    let leader = wait_until("a leader", || leader_of_default(cluster)).await as usize;
    let follower = &cluster.nodes[leader % 3];
    let mut observer = Redis::connect(follower, 0);
    let mut reader = Redis::connect(follower, 0);
    let sent = Instant::now();
    reader.send(encode(&format!("XREAD BLOCK {} STREAMS late $", timeout.as_millis())));
    observer.wait_until("INFO clients", |reply| reply.contains("blocked_clients:1\r") || sent.elapsed() >= timeout);
    follower.signal(Signal::STOP);
    Redis::connect(&cluster.nodes[leader - 1], 0).expect("XADD late 1 f v", "$3 1-0");
    // On a busy machine the wait may have ended first.
    let was_waiting = sent.elapsed() < timeout;
    sleep(timeout).await;
    follower.signal(Signal::CONT);
    let reply = reader.read();
    assert!(reply == one_entry("late", 1) || !was_waiting, "{reply}");
}

/// The first stream has no pages, so it is changed before the command finds that the others lack theirs.
fn one_command_reads_the_pages_of_many_streams(cluster: &Cluster) {
    let mut redis = Redis::connect(&cluster.nodes[0], 1);
    for (key, bytes) in [("m1", 1), ("m2", 9_000), ("m3", 9_000)] {
        redis.expect(&format!("XGROUP CREATE {key} g 0 MKSTREAM"), "+OK");
        redis.exec(&Vec::from_iter((1..=5).map(|id| format!("XADD {key} {id} f {}", "v".repeat(bytes)))));
    }
    let all = redis.call("XREAD STREAMS m1 m2 m3 0 0 0");
    assert_eq!(all.matches(" f ").count(), 15);
    redis.expect("XREADGROUP GROUP g c STREAMS m1 m2 absent > > >", "-NOGROUP");
    assert!(redis.call("XREADGROUP GROUP g c STREAMS m1 m2 m3 > > >") == all);
    assert!(redis.call("XREADGROUP GROUP g c STREAMS m1 m2 m3 0 0 0") == all);
}

fn one_entry_wakes_every_reader_and_group(cluster: &Cluster) {
    let mut writer = Redis::connect(&cluster.nodes[2], 1);
    writer.exec(&["XADD s 1 f v", "XGROUP CREATE s g $", "XGROUP CREATE s h $"]);
    // Those that go on waiting stand before others, and must not hold them up.
    let commands = [
        "XREAD BLOCK 0 STREAMS s 2",
        "XREADGROUP GROUP g first BLOCK 0 STREAMS s >",
        "XREADGROUP GROUP g second BLOCK 0 STREAMS s >",
        "XREADGROUP GROUP h first BLOCK 0 NOACK STREAMS s >",
        "XREAD BLOCK 0 STREAMS absent s $ 1",
    ];
    let mut served = block(&cluster.nodes[0], 1, &commands);
    let mut waiting = [served.remove(2), served.remove(0)];
    served.extend(block(&cluster.nodes[1], 1, &["XREAD BLOCK 0 STREAMS s $"; 9]));
    writer.expect("XADD s 2 f v", "$3 2-0");
    assert_eq!(replies(&mut served), vec![one_entry("s", 2); 12]);
    writer.expect("EVAL return(redis.call('xadd','s',3,'f','v')) 0", "$3 3-0");
    assert_eq!(replies(&mut waiting), vec![one_entry("s", 3); 2]);
    writer.expect("XPENDING s g", "*4 :2");
    writer.expect("XPENDING s h", "*4 :0");

    let mut early = block(&cluster.nodes[0], 1, &["XREAD BLOCK 0 STREAMS new $", "XREAD BLOCK 0 STREAMS new +"]);
    writer.expect("XADD new 1 f v", "$3 1-0");
    assert_eq!(replies(&mut early), vec![one_entry("new", 1); 2]);
}

fn consumers_share_the_entries(cluster: &Cluster) {
    let mut writer = Redis::connect(&cluster.nodes[0], 0);
    writer.expect("XGROUP CREATE jobs g $ MKSTREAM", "+OK");
    let mut consumers = Vec::new();
    for node in &cluster.nodes {
        let command = format!("XREADGROUP GROUP g c{} COUNT 1 BLOCK 0 STREAMS jobs >", node.id);
        consumers.extend(block(node, 0, &[command.as_str(); 3]));
    }
    // One that has left gets nothing.
    drop(consumers.remove(0));
    wait_for_blocked(&mut writer, 2);
    writer.exec(&Vec::from_iter((1..=9).map(|id| format!("XADD jobs {id} f v"))));
    let mut delivered = replies(&mut consumers);
    delivered.sort();
    assert_eq!(delivered, Vec::from_iter((1..=8).map(|id| one_entry("jobs", id))));
    writer.expect("XREADGROUP GROUP g late STREAMS jobs >", &one_entry("jobs", 9));
}

fn changes_of_a_group_end_its_waits(cluster: &Cluster) {
    let mut writer = Redis::connect(&cluster.nodes[0], 0);
    writer.expect("XADD t 1 f v", "$3 1-0");
    let entry = one_entry("t", 1);
    for (change, start) in
        [("XGROUP SETID t g 0", entry.as_str()), ("XGROUP DESTROY t g", "-NOGROUP"), ("DEL t", "-NOGROUP")]
    {
        writer.call("XGROUP CREATE t g $");
        let mut consumers = block(&cluster.nodes[1], 0, &["XREADGROUP GROUP g c BLOCK 0 STREAMS t >"]);
        writer.call(change);
        let reply = consumers[0].read();
        assert!(reply.starts_with(start), "{change} gave {reply}");
    }
}

fn idle_polls_write_nothing(cluster: &Cluster) {
    let mut watcher = Redis::connect(&cluster.nodes[0], 0);
    watcher.exec(&["XADD idle 1 f v", "XGROUP CREATE idle g $", "XGROUP CREATECONSUMER idle g c"]);
    watcher.expect("WATCH idle", "+OK");
    let mut poller = Redis::connect(&cluster.nodes[1], 0);
    poller.expect("XREADGROUP GROUP g c BLOCK 5 STREAMS idle >", "*-1");
    poller.expect("XREADGROUP GROUP g c STREAMS idle >", "*-1");
    poller.expect("XREADGROUP GROUP g c STREAMS idle 0", "*1 *2 $4 idle *0");
    poller.expect("XAUTOCLAIM idle g c 0 0", "*3 $3 0-0 *0 *0");
    assert_eq!(poller.pipeline(&["XACK idle g 1", "XDEL idle 2", "XTRIM idle MAXLEN 1"]), [":0"; 3]);
    assert_eq!(watcher.exec(&["XLEN idle"]), "*1 :1");
}

fn backlog_is_read_whole_delivered_in_parts_and_trimmed(cluster: &Cluster) {
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    redis.exec(&vec!["XADD log * f v"; 10_010]);
    redis.expect("XREAD STREAMS log 0", "*1 *2 $3 log *10010 ");
    redis.expect("XGROUP CREATE log g 0", "+OK");
    for (id, count) in [(">", 10_000), (">", 10), ("0", 10_010)] {
        redis.expect(&format!("XREADGROUP GROUP g c STREAMS log {id}"), &format!("*1 *2 $3 log *{count} "));
    }
    redis.expect("XTRIM log MAXLEN ~ 1000 LIMIT 1", ":0");
    redis.expect("XADD log MAXLEN ~ 1000 * f v", "$");
    let length: u64 = redis.call("XLEN log")[1..].parse().unwrap();
    assert!((1_000..2_000).contains(&length), "{length}");
    let oversized = redis.call(&format!("XADD log MAXLEN 1 * f {}", "v".repeat(2 << 20)));
    assert!(oversized.contains("value_bytes_max"), "{oversized}");

    for _ in 0..5 {
        redis.expect(&format!("XADD wide * f {}", "v".repeat(1_000_000)), "$");
    }
    redis.expect("XREAD STREAMS wide 0", "*1 *2 $4 wide *5 ");
    let repeated = format!("XREAD STREAMS{}{}", " wide".repeat(100), " 0".repeat(100));
    let refusal = redis.call(&repeated);
    assert!(refusal.starts_with("-ERR this needs more than 64 MiB") && refusal.contains("COUNT"), "{refusal:.300}");
}
