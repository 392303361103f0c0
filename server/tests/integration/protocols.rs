//! One write fails in the same way through gRPC, HTTP, Redis and Arrow Flight.

use crate::{
    cluster::{
        Cluster, Kvd, WAIT_TIMEOUT,
        calls::{self, ErrorDetails},
        kvd, wait_until,
    },
    flight,
};
use kvorum_api::proto::Action;
use kvorum_client::{Client, Options, Security, auth::grant};
use rustix::process::Signal;
use serde_json::Value;
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{Instant, timeout},
};
use tonic::{Request, Status};

const DATABASES: [&str; 3] = ["default", "everywhere", "missing"];

/// A put of one key.
#[derive(Clone, Copy)]
struct Put<'a> {
    node: &'a Kvd,
    keyspace: &'a str,
    key: &'a str,
    token: Option<&'a str>,
}

/// What a protocol says about a put; all empty if it succeeded.
#[derive(Debug, Default)]
struct Verdict {
    reason: String,
    effect: String,
    message: String,
}

#[derive(Debug)]
struct Verdicts {
    grpc: Verdict,
    http: Verdict,
    flight: Verdict,
    /// Redis has no field for the reason: the first word states the effect, and the message follows.
    redis: String,
}

impl Verdict {
    fn of<T>(result: Result<T, Status>) -> Verdict {
        let Err(status) = result else { return Verdict::default() };
        let details = ErrorDetails::of(&status);
        Verdict { effect: details.effect().to_owned(), reason: details.reason, message: details.message }
    }
}

/// Sends `request`, and reads until the node closes the connection.
async fn exchange(address: String, request: String) -> String {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    timeout(WAIT_TIMEOUT, socket.read_to_string(&mut response)).await.unwrap().unwrap();
    response
}

impl Put<'_> {
    fn signed<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = self.token {
            request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        }
        request
    }

    async fn by_grpc(&self) -> Verdict {
        Verdict::of(self.node.kv().put(self.signed(calls::put_in(self.keyspace, self.key, "v"))).await)
    }

    async fn by_flight(&self) -> Verdict {
        Verdict::of(flight::put_row(self.node.channel(), self.keyspace, self.signed([self.key, "v"])).await)
    }

    async fn by_http(&self) -> Verdict {
        let Put { keyspace, key, .. } = self;
        let authorization = self.token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
        let request = format!(
            "PUT /v1/keyspaces/{keyspace}/keys/{key} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             {authorization}Content-Length: 1\r\n\r\nv"
        );
        let response = exchange(self.node.http_address(), request).await;
        if response.starts_with("HTTP/1.1 204") {
            return Verdict::default();
        }
        let problem: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
        let member = |name: &str| problem[name].as_str().unwrap().to_owned();
        Verdict { reason: member("reason"), effect: member("effect"), message: member("detail") }
    }

    async fn by_redis(&self) -> String {
        let db = DATABASES.iter().position(|name| *name == self.keyspace).unwrap();
        let auth = self.token.map(|token| format!("AUTH {token}\r\n")).unwrap_or_default();
        let commands = format!("{auth}SELECT {db}\r\nSET {} v\r\nQUIT\r\n", self.key);
        let replies = exchange(self.node.redis_address(), commands).await;
        replies.lines().find(|reply| *reply != "+OK").unwrap_or_default().to_owned()
    }

    /// All at once, so that they meet the same state of the cluster.
    async fn by_all(&self) -> Verdicts {
        let all = Box::pin(async { tokio::join!(self.by_grpc(), self.by_http(), self.by_flight(), self.by_redis()) });
        let (grpc, http, flight, redis) = all.await;
        Verdicts { grpc, http, flight, redis }
    }
}

impl Verdicts {
    fn are(&self, reason: &str, effect: &str, redis_code: &str) -> bool {
        let is_expected = |verdict: &Verdict| verdict.reason == reason && verdict.effect == effect;
        [&self.grpc, &self.http, &self.flight].into_iter().all(is_expected)
            && self.redis.starts_with(&format!("-{redis_code} "))
    }

    /// Asserts a refusal without effect, in the same words. A load adds how many rows it stored.
    #[track_caller]
    fn assert_refused(&self, reason: &str, redis_code: &str) {
        let message = &self.grpc.message;
        assert!(self.are(reason, "none", redis_code), "{self:#?}");
        assert!(self.http.message == *message && self.redis.ends_with(message), "{self:#?}");
        assert!(self.flight.message.starts_with(message), "{self:#?}");
    }
}

async fn start(nodes: u64, extra: &str) -> Cluster {
    Cluster::start_with(nodes, |_| format!("[redis]\ndatabases = {DATABASES:?}\n{extra}")).await
}

#[tokio::test]
async fn refusals_are_the_same_in_every_protocol() {
    let cluster = start(1, "").await;
    let node = &cluster.nodes[0];
    let put = Put { node, keyspace: "default", key: "k", token: None };
    let missing = Put { keyspace: "missing", ..put };
    let confirmed = || async { Some(missing.by_all().await).filter(|all| !format!("{all:?}").contains("not confirm")) };
    wait_until("a confirmed map", confirmed).await.assert_refused("UNKNOWN_KEYSPACE", "ERR");
    Put { key: &"k".repeat(5_000), ..put }.by_all().await.assert_refused("OVER_LIMIT", "ERR");

    let printed = kvd().arg("--config").arg(node.directory.join("node.toml")).arg("--admin-token").output().unwrap();
    let security = Security::default().token(str::from_utf8(&printed.stdout).unwrap().trim());
    let options = Options { timeout: WAIT_TIMEOUT, ..Options::default() };
    let admin = Client::new_secure(cluster.endpoints(), options, security).unwrap();
    let auth = admin.auth();
    auth.add_role("app").await.unwrap();
    auth.grant("app", vec![grant(Action::Write, "default", "app/")]).await.unwrap();
    auth.add_user("app", &["app"], None).await.unwrap();
    auth.add_user("root", &["admin"], Some("a-long-password")).await.unwrap();
    auth.enable().await.unwrap();
    let token = auth.create_token(Some("app"), Duration::from_secs(3_600), Vec::new()).await.unwrap().secret;
    Put { token: Some(&token), ..put }.by_all().await.assert_refused("DENIED", "NOPERM");
}

#[tokio::test]
async fn lost_replica_has_the_same_effect_in_every_protocol() {
    // In clock order a write is sent at once.
    assert_effects_of_lost_replica("clock", "unknown", "UNKNOWN").await;
}

#[tokio::test]
async fn write_that_times_out_in_its_version_round_has_no_effect_in_every_protocol() {
    assert_effects_of_lost_replica("quorum", "none", "TRYAGAIN").await;
}

/// The effect and the Redis error are those of a write that waits for a paused replica.
async fn assert_effects_of_lost_replica(write_order: &str, effect: &str, redis_error: &str) {
    let extra = format!(
        "[limits]\nrequest_timeout_default = \"1s\"\n\
         [[keyspaces]]\nname = \"everywhere\"\nmode = \"ap\"\nwrite_ack = \"all\"\nwrite_order = \"{write_order}\"\n"
    );
    let mut cluster = start(3, &extra).await;
    let put = Put { node: &cluster.nodes[0], keyspace: "everywhere", key: "k", token: None };
    let other = &cluster.nodes[1];

    // A write waits only until the pause is noticed, which a busy machine may do first.
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        wait_until("a write to succeed", || async { put.by_grpc().await.reason.is_empty().then_some(()) }).await;
        other.signal(Signal::STOP);
        let verdicts = put.by_all().await;
        if verdicts.are("DEADLINE_EXCEEDED", effect, redis_error) {
            break;
        }
        assert!(Instant::now() < deadline, "{verdicts:#?}");
        other.signal(Signal::CONT);
    }

    cluster.nodes[1].kill();
    let put = Put { node: &cluster.nodes[0], keyspace: "everywhere", key: "k", token: None };
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let verdicts = put.by_all().await;
        if verdicts.are("NO_QUORUM", "none", "TRYAGAIN") {
            break;
        }
        assert!(Instant::now() < deadline, "{verdicts:#?}");
    }
}
