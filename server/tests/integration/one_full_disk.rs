//! One full disk among three: what a client does behind that node goes on, and deletes still reach it.

use crate::{
    cluster::{Cluster, Kvd, WAIT_TIMEOUT, calls, program::kvctl, wait_until},
    watch::next_change,
};
use kvorum_api::proto::read_level::Kind;
use kvorum_client::{Client, Cp, Keyspace, Options, Routing};
use rustix::process::Signal;
use std::{fs, time::Duration};
use tempfile::TempDir;
use tokio::time::{Instant, timeout};

/// The free space that each of three nodes believes it has.
pub struct FreeSpace(TempDir);

impl FreeSpace {
    pub fn plenty() -> FreeSpace {
        let space = FreeSpace(tempfile::tempdir().unwrap());
        for id in 1..=3 {
            space.set(id, 1 << 40);
        }
        space
    }

    /// The configuration section that makes a node read it.
    pub fn configuration(&self, id: u64) -> String {
        format!("[fault]\ndisk_free_from = \"{}/{id}\"\n", self.0.path().display())
    }

    pub fn set(&self, id: u64, bytes: u64) {
        let next = self.0.path().join("next");
        fs::write(&next, bytes.to_string()).unwrap();
        fs::rename(next, self.0.path().join(id.to_string())).unwrap();
    }

    /// Leaves a node `bytes`, which must be below its `low_water`, and waits until it has noticed.
    pub async fn fill(&self, node: &Kvd, bytes: u64) {
        self.set(node.id, bytes);
        let is_full = || async { node.status().await.degraded.concat().contains("disk_full").then_some(()) };
        wait_until("the full disk", is_full).await;
    }
}

async fn start() -> (Cluster, FreeSpace) {
    let space = FreeSpace::plenty();
    let cluster = Cluster::start_with(3, |id| space.configuration(id)).await;
    (cluster, space)
}

fn node(cluster: &Cluster, id: u64) -> &Kvd {
    &cluster.nodes[id as usize - 1]
}

async fn connect(endpoints: Vec<String>) -> Client {
    Client::connect(endpoints, Options { timeout: WAIT_TIMEOUT, ..Options::default() }).await.unwrap()
}

async fn wait_for_other_leader(cluster: &Cluster, former: u64) {
    wait_until("another leader", || async { (cluster.leader().await != former).then_some(()) }).await;
}

async fn has_locally(node: &Kvd, key: &str) -> bool {
    node.kv().get(calls::get_at(key, Kind::Local)).await.unwrap().into_inner().entry.is_some()
}

#[tokio::test]
async fn watches_and_lock_waiters_leave_a_full_follower() {
    let (cluster, space) = start().await;
    let full = cluster.leader().await;
    let keyspace: Keyspace<Cp> = connect(cluster.endpoints()).await.keyspace("default");
    keyspace.put("flag", "one").await.unwrap();
    let mut watch = keyspace.watch("flag").await.unwrap();
    let behind_balancer = connect(vec![node(&cluster, full).address()]).await.with_routing(Routing::Endpoints);
    let mut relayed = behind_balancer.keyspace("default").watch("flag").await.unwrap();
    let held = keyspace.lock("job").ttl(WAIT_TIMEOUT).await.unwrap();
    let release = async {
        space.fill(node(&cluster, full), 1_000).await;
        wait_for_other_leader(&cluster, full).await;
        // More than a full follower takes on its way to the deletes of the release.
        for _ in 0..4 {
            keyspace.put("large", vec![7; 512 << 10]).await.unwrap();
        }
        keyspace.put("flag", "two").await.unwrap();
        held.release().await.unwrap();
    };
    let waiter = timeout(WAIT_TIMEOUT, keyspace.lock("job").ttl(WAIT_TIMEOUT).into_future());
    let (taken, ()) = tokio::join!(waiter, release);
    taken.expect("the waiter was never woken").unwrap().release().await.unwrap();
    for watch in [&mut watch, &mut relayed] {
        assert_eq!(next_change(watch).await.entry.entry().unwrap().value, "two");
    }
}

#[tokio::test]
async fn watch_leaves_a_paused_node() {
    let cluster = Cluster::start(3).await;
    let paused = cluster.leader().await;
    let keyspace: Keyspace<Cp> = connect(cluster.endpoints()).await.keyspace("default");
    keyspace.put("flag", "one").await.unwrap();
    let mut watch = keyspace.watch("flag").await.unwrap();
    node(&cluster, paused).signal(Signal::STOP);
    let paused_at = Instant::now();
    let writer = connect(vec![node(&cluster, paused % 3 + 1).address()]).await.keyspace("default");
    let write = async { writer.put("flag", "two").await.map(|_| Instant::now()).unwrap() };
    let read = async { (next_change(&mut watch).await, Instant::now()) };
    let (written_at, (change, seen_at)) = tokio::join!(write, read);
    assert_eq!(change.entry.entry().unwrap().value, "two");
    // The pings of the client's other connections take at least five seconds, and about ten here.
    assert!(seen_at < written_at + Duration::from_secs(4), "seen {:?} after the pause", seen_at - paused_at);
}

#[tokio::test]
async fn ap_requests_through_a_full_node_are_served_elsewhere() {
    let (cluster, space) = start().await;
    kvctl(&cluster, &["keyspace", "create", "carts", "--mode", "ap", "--changes"]).await.ok();
    kvctl(&cluster, &["keyspace", "create", "hits", "--mode", "ap", "--merge", "counter"]).await.ok();
    let full = node(&cluster, 3);
    let mut watches = Vec::new();
    for node in &cluster.nodes {
        let client = connect(vec![node.address()]).await.with_routing(Routing::Endpoints);
        watches.push(client.keyspace("carts").watch("a").await.unwrap());
    }
    space.fill(full, 1_000).await;

    full.kv().put(calls::put_in("carts", "a", "forwarded")).await.unwrap();
    for watch in &mut watches {
        assert_eq!(next_change(watch).await.entry.entry().unwrap().value, "forwarded");
    }
    let through_full = [full.address()];
    let run = async |line: &str| {
        let arguments: Vec<&str> = line.split(' ').collect();
        crate::cluster::program::kvctl_at(&through_full, &arguments).await
    };
    run("-k carts put a routed").await.ok();
    run("-k hits incr page").await.ok();
    // The full replica is stale and cannot be repaired, whether it coordinates the read or only responds first.
    for node in cluster.nodes.iter().cycle().take(12) {
        let read =
            kvorum_api::proto::GetRequest { header: calls::header_of("carts"), ..calls::get_at("a", Kind::Quorum) };
        assert_eq!(node.kv().get(read).await.unwrap().into_inner().entry.unwrap().value, "routed");
    }
    let refused = run("-k carts put b 1 --ack all --timeout 2s").await;
    assert!(refused.code == 6 && refused.err.contains("disk"), "{refused:?}");
}

#[tokio::test]
async fn prefix_deletes_continue_when_a_full_replica_lacks_the_keys() {
    let (mut cluster, space) = start().await;
    kvctl(&cluster, &["keyspace", "create", "carts", "--mode", "ap"]).await.ok();
    space.fill(node(&cluster, 3), 1_000).await;
    let with_space = [node(&cluster, 2).address()];
    let run = async |line: &str| {
        let arguments: Vec<&str> = line.split(' ').collect();
        crate::cluster::program::kvctl_at(&with_space, &arguments).await.ok()
    };
    for key in ["a1", "a2", "b1", "b2"] {
        run(&format!("-k carts put {key} 1")).await;
    }
    let at_all = run("-k carts del --prefix a --ack all").await;
    assert!(at_all.out == "deleted 2 keys\n" && at_all.err.is_empty(), "{at_all:?}");
    cluster.node(1).stop().await;
    assert_eq!(run("-k carts del --prefix b").await.out, "deleted 2 keys\n");
    assert_eq!(run("-k carts scan --level quorum -q").await.out, "");
}

#[tokio::test]
async fn full_follower_catches_up_when_rows_are_deleted() {
    let space = FreeSpace::plenty();
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 3);
    for id in 1..=3 {
        let configuration = cluster.configuration(&space.configuration(id));
        cluster.node(id).configure(&configuration.replace("low_water = \"1MiB\"", "low_water = \"256MiB\""));
        cluster.node(id).start();
    }
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    let keyspace: Keyspace<Cp> = connect(cluster.endpoints()).await.keyspace("default");
    let full = node(&cluster, cluster.leader().await % 3 + 1);
    for key in ["first", "second"] {
        keyspace.put(key, "v").await.unwrap();
        wait_until("replication", || async { has_locally(full, key).await.then_some(()) }).await;
    }
    space.fill(full, 250 << 20).await;
    keyspace.delete("first").await.unwrap();
    wait_until("the delete", || async { (!has_locally(full, "first").await).then_some(()) }).await;

    // More new data than one append carries lies before the next delete.
    for row in 0..16 {
        keyspace.put(format!("row{row}"), vec![7; 512 << 10]).await.unwrap();
    }
    assert!(!has_locally(full, "row15").await, "a full follower takes no new data for its own sake");
    wait_until("the delete behind new data", || async {
        keyspace.delete("second").await.unwrap();
        (!has_locally(full, "second").await).then_some(())
    })
    .await;
}
