//! Locks and elections as single calls over HTTP and gRPC, beside the client library's.

use super::*;
use crate::{
    cluster::{Cluster, calls::refusal, wait_until},
    txn_library::start,
};
use kvorum_api::{
    Version,
    proto::{LockRequest, UnlockRequest, leases_client::LeasesClient},
};
use kvorum_client::{
    Client,
    txn::{LeaseId, TxnError},
};
use parking_lot::Mutex;
use serde_json::json;
use std::{cell::Cell, time::Duration};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tonic::{Status, transport::Channel};

const DATA: &str = "/v1/keyspaces/data";
const HOUR: Duration = Duration::from_secs(3_600);

async fn grant(client: &Client) -> LeaseId {
    client.keyspace("data").grant_lease(HOUR).await.unwrap().id
}

async fn lock(node: Channel, lease: LeaseId) -> Result<u64, Status> {
    lock_after(node, lease, 0).await
}

async fn lock_after(node: Channel, lease: LeaseId, after_token: u64) -> Result<u64, Status> {
    let request = LockRequest { keyspace: "data".into(), name: "job".into(), lease: lease.get(), ..Default::default() };
    let mut request = tonic::Request::new(LockRequest { after_token, ..request });
    request.set_timeout(WAIT_TIMEOUT);
    Ok(LeasesClient::new(node).lock(request).await?.into_inner().token)
}

async fn unlock(node: Channel, lease: LeaseId, token: u64) -> Result<bool, Status> {
    let request = UnlockRequest { keyspace: "data".into(), name: "job".into(), lease: lease.get(), token };
    Ok(LeasesClient::new(node).unlock(request).await?.into_inner().released)
}

fn body(lease: LeaseId, mut members: Value) -> String {
    members["name"] = "job".into();
    members["lease"] = lease.to_string().into();
    members.to_string()
}

fn wait_over_http(node: &Kvd, lease: LeaseId) -> TcpStream {
    let body = body(lease, json!({}));
    let headers = format!("Host: {}\r\nConnection: close\r\nContent-Length: {}", node.http_address(), body.len());
    connect(node, format!("POST {DATA}/lock HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes())
}

async fn until_queued(client: &Client, count: usize) {
    wait_until("the queue", async || {
        let queue = client.transaction().scan("data", "job/queue/".."job/queue0").await.ok()?;
        (queue.results[0].entries.len() == count).then_some(())
    })
    .await;
}

#[tokio::test]
async fn calls_are_safe_to_repeat_and_exclude_the_library() {
    let (cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let curl = Curl::of(&cluster.nodes[0]);
    let post = |path: &str, lease, members| curl.json("POST", &format!("{DATA}/{path}"), body(lease, members));
    let leader = || curl.get(&format!("{DATA}/leader?name=job")).json();
    let ours = grant(&client).await;
    let theirs = grant(&client).await;
    assert!(leader()["token"].is_null());
    let held = post("campaign", ours, json!({ "value": "a" })).json();
    let token = held["token"].as_u64().unwrap();
    assert_eq!(post("lock", ours, json!({ "wait": "0s" })).json(), held);
    for wait in ["0s", "50ms"] {
        post("lock", theirs, json!({ "wait": wait })).fails(409, "LOCK_BUSY");
    }
    post("proclaim", theirs, json!({ "token": token, "value": "x" })).fails(409, "LOCK_NOT_HELD");
    assert_eq!(post("resign", theirs, json!({ "token": token })).json()["released"], false);
    assert_eq!(post("proclaim", ours, json!({ "token": token, "value": "b" })).json(), held);
    wait_until("the end of the node's leases", async || (data.leases().await.unwrap().len() == 2).then_some(())).await;
    assert_eq!(leader(), json!({ "token": token, "value": "b" }));

    // The claim alone excludes others.
    data.delete(held["key"].as_str().unwrap().to_owned()).await.unwrap();
    assert!(matches!(data.lock("job").wait(Duration::ZERO).await, Err(TxnError::LockBusy)));
    assert_eq!(post("resign", ours, json!({ "token": token })).json()["released"], true);
    // A delayed copy of the first call must not take the lock again.
    post("campaign", ours, json!({ "value": "a" })).refuses("after_token");
    assert!(leader()["token"].is_null());
    let next = post("lock", ours, json!({ "after_token": token })).json()["token"].as_u64().unwrap();
    assert!(next > token);
    assert_eq!(post("unlock", ours, json!({ "token": token })).json()["released"], false);
    assert_eq!(leader()["token"], next);

    data.revoke_lease(ours).await.unwrap();
    assert!(leader()["token"].is_null());
    post("lock", ours, json!({})).fails(404, "LEASE_NOT_FOUND");
    assert_eq!(post("unlock", ours, json!({ "token": next })).json()["released"], false);
    post("unlock", theirs, json!({ "token": 0 })).refuses("token");
    post("lock", theirs, json!({ "wait": 5 })).refuses("wait");
    post("lock", theirs, json!({ "value": "x".repeat(5_000) })).fails(400, "OVER_LIMIT");
    curl.get(&format!("{DATA}/leader")).refuses("name");
}

#[tokio::test]
async fn waiter_leaves_the_queue_with_its_connection_its_lease_or_its_node() {
    let (mut cluster, client) = start(3).await;
    let data = client.keyspace("data");
    let node = cluster.nodes[0].channel();
    let holder = data.lock("job").ttl(HOUR).await.unwrap();
    let lease = grant(&client).await;

    let connection = wait_over_http(&cluster.nodes[0], lease);
    tokio::select! {
        ended = lock(node.clone(), lease) => panic!("{ended:?}"),
        () = until_queued(&client, 3) => drop(connection),
    }
    until_queued(&client, 1).await;

    let short = data.grant_lease(Duration::from_secs(1)).await.unwrap().id;
    assert_eq!(refusal(lock(node.clone(), short).await).reason, "LEASE_NOT_FOUND");
    until_queued(&client, 1).await;

    let connection = wait_over_http(&cluster.nodes[2], lease);
    let waiting = lock(cluster.nodes[2].channel(), lease);
    let (ended, ()) = tokio::join!(waiting, async {
        until_queued(&client, 3).await;
        assert!(cluster.nodes[2].stop().await.success());
    });
    assert_eq!(refusal(ended).reason, "DRAINING");
    last_reply(connection).fails(503, "DRAINING");
    until_queued(&client, 1).await;

    // A call and its retry get one token, and the clean-up of neither releases the lock.
    let (first, retry, ()) = tokio::join!(lock(node.clone(), lease), lock(cluster.nodes[1].channel(), lease), async {
        until_queued(&client, 3).await;
        holder.release().await.unwrap();
    });
    let token = first.unwrap();
    assert_eq!(retry.unwrap(), token);
    wait_until("the end of the nodes' leases", async || (data.leases().await.unwrap().len() == 1).then_some(())).await;
    assert!(unlock(node, lease, token).await.unwrap());
}

/// The calls of leases and the gets that a node has answered.
fn requests(node: &Kvd) -> u64 {
    let (_, page) = crate::cluster::http(node.ports.admin, "/metrics").unwrap();
    let series = ["kv_server_requests_total{op=\"lease\"", "kv_server_requests_total{op=\"get\""];
    let lines = page.lines().filter(|line| series.iter().any(|name| line.starts_with(name)));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

#[tokio::test]
async fn idle_waiters_share_their_renewals_and_send_no_requests() {
    const WAITERS: usize = 30;
    let (cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let node = &cluster.nodes[0];
    let holder = grant(&client).await;
    let token = lock(node.channel(), holder).await.unwrap();
    let mut waiters = Vec::new();
    for count in 1..=WAITERS {
        let lease = grant(&client).await;
        waiters.push((lease, wait_over_http(node, lease)));
        until_queued(&client, 1 + count).await;
    }
    let lists = Cell::new(0);
    let next_renewal = async |last: Option<Version>| {
        wait_until("one write that renews every waiter", async || {
            lists.set(lists.get() + 1);
            let leases = data.leases().await.unwrap();
            let mut renewals: Vec<_> = leases.iter().filter(|it| it.ttl < HOUR).map(|it| it.renewed).collect();
            let count = renewals.len();
            renewals.dedup();
            (count == WAITERS && renewals.len() == 1 && Some(renewals[0]) != last).then(|| renewals[0])
        })
        .await
    };
    let mut renewal = next_renewal(None).await;
    let before = requests(node) - lists.get();
    // Together these outlast the time to live of a waiter's lease.
    for _ in 0..4 {
        renewal = next_renewal(Some(renewal)).await;
    }
    let sent = (requests(node) - lists.get()).saturating_sub(before);
    assert!(sent < WAITERS as u64, "{sent} requests");

    // A waiter whose lease ends leaves, and the others keep their order.
    let (ended, connection) = waiters.remove(WAITERS / 2);
    data.revoke_lease(ended).await.unwrap();
    last_reply(connection).fails(404, "LEASE_NOT_FOUND");
    assert!(unlock(node.channel(), holder, token).await.unwrap());
    for (lease, connection) in waiters {
        let token = last_reply(connection).json()["token"].as_u64().unwrap();
        assert!(unlock(node.channel(), lease, token).await.unwrap());
    }
}

#[tokio::test]
async fn call_that_lost_its_ticket_does_not_acquire_later() {
    let (cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let node = cluster.nodes[0].channel();
    let holder = data.lock("job").ttl(HOUR).await.unwrap();
    let lease = grant(&client).await;
    let (ended, ()) = tokio::join!(lock(node.clone(), lease), async {
        until_queued(&client, 2).await;
        // As if it had expired while the node was paused.
        let node_lease = data.leases().await.unwrap().into_iter().find(|it| it.ttl < HOUR).unwrap();
        data.revoke_lease(node_lease.id).await.unwrap();
        holder.release().await.unwrap();
    });
    assert_eq!(refusal(ended).reason, "TXN_UNAVAILABLE");
    assert_eq!(data.leader("job").await.unwrap(), None);
    lock(node, lease).await.unwrap();
}

#[tokio::test]
async fn call_that_is_queued_behind_its_retry_does_not_acquire_after_the_unlock() {
    let (cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let node = cluster.nodes[0].channel();
    let holder = data.lock("job").ttl(HOUR).await.unwrap();
    let lease = grant(&client).await;
    let retry = async { unlock(node.clone(), lease, lock(node.clone(), lease).await.unwrap()).await.unwrap() };
    let late = async {
        until_queued(&client, 2).await;
        // The lock of the library keeps the late call waiting until the retry has unlocked.
        let between = async { data.lock("job").ttl(HOUR).await.unwrap().release().await.unwrap() };
        let call = async {
            until_queued(&client, 3).await;
            lock(node.clone(), lease).await
        };
        tokio::join!(Box::pin(between), Box::pin(call)).1
    };
    let release = async {
        until_queued(&client, 4).await;
        holder.release().await.unwrap();
    };
    let (is_released, _, ()) = tokio::join!(Box::pin(retry), Box::pin(late), Box::pin(release));
    assert!(is_released);
    // The late call was refused, or saw the token of the retry. Either way the lock is free.
    let _lock = data.lock("job").wait(WAIT_TIMEOUT).await.unwrap();
}

/// Sends each call to the first node that answers it.
struct Contender {
    nodes: Vec<(Channel, Curl)>,
    lease: LeaseId,
    uses_http: bool,
}

impl Contender {
    fn new(cluster: &Cluster, lease: LeaseId, uses_http: bool) -> Self {
        Contender {
            nodes: cluster.nodes.iter().map(|node| (node.channel(), Curl::of(node))).collect(),
            lease,
            uses_http,
        }
    }

    async fn post(&self, curl: &Curl, path: &str, members: Value) -> Option<Value> {
        let curl = curl.header("Content-Type", "application/json").with(&["--fail", "-d", &body(self.lease, members)]);
        let mut command = curl.command(&format!("{DATA}/{path}"));
        serde_json::from_slice(&spawn_blocking(move || command.output()).await.unwrap().unwrap().stdout).ok()
    }

    async fn run(&self, holders: &Holders) {
        let mut nodes = self.nodes.iter().cycle();
        let mut node = nodes.next().unwrap();
        let mut held = None;
        let mut released = 0;
        let mut rounds = 0;
        while rounds < ROUNDS {
            let (channel, curl) = node;
            let answer = match (held, self.uses_http) {
                (None, true) => self
                    .post(curl, "lock", json!({ "after_token": released }))
                    .await
                    .map(|reply| reply["token"].as_u64()),
                (None, false) => lock_after(channel.clone(), self.lease, released).await.ok().map(Some),
                (Some(token), false) => unlock(channel.clone(), self.lease, token).await.ok().map(|_| None),
                (Some(token), true) => self.post(curl, "unlock", json!({ "token": token })).await.map(|_| None),
            };
            match answer {
                Some(Some(token)) => holders.hold(token).await,
                Some(None) => {
                    released = held.unwrap();
                    rounds += 1;
                }
                None => node = nodes.next().unwrap(),
            }
            held = answer.unwrap_or(held);
        }
    }
}

const ROUNDS: usize = 8;

/// The tokens of all holders so far.
#[derive(Default)]
struct Holders(Mutex<Vec<u64>>);

impl Holders {
    async fn hold(&self, token: u64) {
        self.0.lock().push(token);
        sleep(Duration::from_millis(20)).await;
        assert_eq!(self.0.lock().last(), Some(&token), "another contender got the lock meanwhile");
    }
}

#[tokio::test]
async fn library_grpc_and_http_exclude_each_other_while_their_node_is_killed() {
    let (mut cluster, client) = start(3).await;
    let holders = Holders::default();
    let grpc = Contender::new(&cluster, grant(&client).await, false);
    let http = Contender::new(&cluster, grant(&client).await, true);
    let library = Box::pin(async {
        for _ in 0..ROUNDS {
            let held = client.keyspace("data").lock("job").ttl(HOUR).await.unwrap();
            holders.hold(held.token()).await;
            held.release().await.unwrap();
        }
    });
    let kill = async {
        wait_until("some holders", async || (holders.0.lock().len() >= 4).then_some(())).await;
        cluster.nodes[0].kill();
    };
    let all = futures::future::join4(library, Box::pin(grpc.run(&holders)), Box::pin(http.run(&holders)), kill);
    timeout(2 * WAIT_TIMEOUT, all).await.unwrap();
    let tokens = holders.0.into_inner();
    assert_eq!(tokens.len(), 3 * ROUNDS);
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}
