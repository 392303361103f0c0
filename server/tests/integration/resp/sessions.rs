//! A connection that is older than its keyspace's read level `session` reads nothing older than it has seen.

use super::{DATABASES, Redis};
use crate::cluster::{Cluster, program::kvctl_at};

/// A node that reaches no other can answer only from its own replica, so a refusal shows that a read asks the others.
#[tokio::test]
async fn connection_from_before_the_level_was_lowered_does_not_trust_its_replica() {
    let settings = format!("[limits]\nrequest_timeout_default = \"2s\"\n{DATABASES}");
    let mut cluster = Cluster::start_with(3, |_| settings.clone()).await;
    let connect = |cluster: &Cluster, db| Redis::connect(&cluster.nodes[0], db);
    let [mut cp, mut caught_up, mut ap] = [0, 0, 2].map(|db| connect(&cluster, db));
    for redis in [&mut cp, &mut caught_up, &mut ap] {
        redis.wait_for("SET k v", "+OK");
    }
    for keyspace in ["default", "ap"] {
        let alter = ["keyspace", "alter", keyspace, "--read-level", "session", "--timeout", "30s"];
        kvctl_at(&[cluster.nodes[0].address()], &alter).await.ok();
    }
    caught_up.wait_for("GET k", "$1 v");
    let [mut new_cp, mut new_ap] = [0, 2].map(|db| connect(&cluster, db));
    new_ap.wait_for("GET k", "$1 v");
    cluster.node(2).kill();
    cluster.node(3).kill();
    for redis in [&mut caught_up, &mut new_cp, &mut new_ap] {
        redis.expect("GET k", "$1 v");
    }
    for redis in [&mut cp, &mut ap] {
        redis.expect("GET k", "-TRYAGAIN");
        redis.expect("SCAN 0", "-TRYAGAIN");
    }
}
