//! Invalidations for client-side caching, of writes made through another node.

use super::{Redis, start, strings};
use crate::{
    cluster::{Cluster, Kvd, wait_until},
    one_full_disk::FreeSpace,
    splits::split_at,
};

fn tracker(node: &Kvd, options: &str) -> Redis {
    let mut redis = Redis::connect(node, 1);
    redis.expect("HELLO 3", "%7");
    redis.expect(&format!("CLIENT TRACKING {options}"), "+OK");
    redis
}

fn invalidation(key: &str) -> String {
    format!(">2 $10 invalidate *1 ${} {key}", key.len())
}

/// A key that must not be announced is written before one that must, in a keyspace with one shard.
#[tokio::test]
async fn changes_invalidate_what_was_read() {
    let cluster = start(3).await;
    let node = &cluster.nodes[0];
    let mut writer = Redis::connect(&cluster.nodes[1], 0);
    let mut write = |keys: &[&str]| keys.iter().for_each(|key| writer.expect(&format!("SET {key} 1"), "+OK"));

    let mut plain = tracker(node, "ON NOLOOP");
    plain.expect("SELECT 2", "-ERR CLIENT TRACKING needs consensus");
    plain.pipeline(&["SELECT 0", "GET a", "MGET b own", "SET own 1", "MULTI", "STRLEN c", "EXEC"]);
    for (written, announced) in [(["unread", "a"], "a"), (["a", "b"], "b"), (["b", "c"], "c")] {
        write(&written);
        assert_eq!(plain.read(), invalidation(announced));
    }
    plain.pipeline(&["SET brief 1 PX 200", "GET brief"]);
    plain.wait_for("PING", &invalidation("brief"));

    let mut selective = tracker(node, "ON OPTIN");
    selective.pipeline(&["SELECT 0", "GET d", "CLIENT CACHING YES", "GET e", "GET f"]);
    write(&["d", "f", "e"]);
    assert_eq!(selective.read(), invalidation("e"));

    let mut broadcast = tracker(node, "ON BCAST PREFIX user:");
    broadcast.expect("SELECT 0", "+OK");
    write(&["other", "user:1"]);
    assert_eq!(broadcast.read(), invalidation("user:1"));

    let mut listener = Redis::connect(node, 0);
    let mut reader = Redis::connect(node, 0);
    let id = listener.call("CLIENT ID");
    listener.expect("SUBSCRIBE __redis__:invalidate", "*3 $9 subscribe");
    listener.expect("GET a", "-ERR Can't execute 'get'");
    reader.expect("CLIENT TRACKING ON", "-ERR RESP2 cannot carry invalidations");
    assert_eq!(reader.pipeline(&[&format!("CLIENT TRACKING ON REDIRECT {}", &id[1..]), "GET g"]), ["+OK", "$-1"]);
    write(&["g"]);
    assert_eq!(strings(&listener.read()), ["message", "__redis__:invalidate", "g"]);

    // A split ends no feed: nothing else is invalidated, and a blocked client still wakes.
    let mut blocked = Redis::connect(node, 0);
    blocked.send(super::encode("BLPOP queue 0"));
    let mut plain = tracker(node, "ON");
    assert_eq!(plain.pipeline(&["SELECT 0", "GET early", "GET late"]), ["+OK", "_", "_"]);
    split_at(&cluster, "default", "k").await;
    for key in ["early", "late"] {
        write(&[key]);
        assert_eq!(plain.read(), invalidation(key));
    }
    writer.expect("RPUSH queue x", ":1");
    assert_eq!(blocked.read(), "*2 $5 queue $1 x");
}

#[tokio::test]
async fn invalidations_go_on_when_the_followed_replica_has_a_full_disk() {
    let space = FreeSpace::plenty();
    let cluster = Cluster::start_with(3, |id| space.configuration(id)).await;
    let full = &cluster.nodes[cluster.leader().await as usize - 1];
    let mut reader = Redis::connect(full, 0);
    reader.expect("HELLO 3", "%7");
    reader.pipeline(&["CLIENT TRACKING ON", "GET a"]);
    space.fill(full, 1_000).await;
    wait_until("another leader", || async { (cluster.leader().await != full.id).then_some(()) }).await;
    Redis::connect(full, 0).wait_for("SET a 1", "+OK");
    assert_eq!(reader.read(), invalidation("a"));
}
