//! Connections for HTTP and the Redis protocol, and the register and increment workloads through them.
//!
//! **Invariant.** A request is sent once. It counts as failed only if it was never sent, or its error states that it
//! had no effect.

use super::{Call, CallError, Caller, Workload, keys::KeyRing, value_of};
use crate::{
    history::Value,
    real::{
        administrator::Administrator,
        cluster::{CARTS, SPREAD},
        webhook::Webhook,
    },
};
use anyhow::{Result, ensure};
use futures::future::BoxFuture;
use kvorum_client::{Effect, Io, admin::PlacementOptions};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufStream},
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::TlsConnector;
use tonic::transport::Channel;

const FINAL_READ_ATTEMPTS: usize = 100;
const FINAL_READ_PAUSE: Duration = Duration::from_millis(100);

/// The Redis database of [`CARTS`].
const CARTS_DATABASE: u8 = 4;

/// How to reach a cluster other than through the client library.
#[derive(Clone, Default)]
pub struct Adapters {
    /// The HTTP and the Redis address of each node.
    pub addresses: Vec<(SocketAddr, SocketAddr)>,
    /// TLS and a token, in a secure run.
    pub security: Option<(TlsConnector, String)>,
    /// An administrator's channel to each node's client port, which serves Arrow Flight.
    pub channels: Vec<Channel>,
    /// Runs the `kvctl` of this build.
    pub kvctl: Option<Arc<Administrator>>,
    /// The receiver of the nodes' sink, if they have one.
    pub webhook: Option<Arc<Webhook>>,
    /// The zone of each node; empty if they have none.
    pub zones: Vec<String>,
    /// For new keyspaces.
    pub placement: PlacementOptions,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Http,
    Redis,
}

#[derive(Clone, Copy)]
enum Request {
    Get,
    Put(i64),
    Increment(i64),
}

/// The bytes of a successful reply, or the error that the node reported.
pub(super) type Reply = Result<Option<Vec<u8>>, CallError>;

/// Registers or counters, used through one protocol.
pub struct ViaAdapter {
    protocol: Protocol,
    keyspace: &'static str,
    has_counters: bool,
    keys: KeyRing,
    connections: Connections,
}

impl ViaAdapter {
    pub fn registers(protocol: Protocol) -> Self {
        let prefix = if protocol == Protocol::Http { "http-register-" } else { "redis-register-" };
        let keys = KeyRing::new(prefix, 8, 300);
        ViaAdapter { protocol, keyspace: SPREAD, has_counters: false, keys, connections: Connections::default() }
    }

    /// Registers in an AP keyspace with default levels. No request has a token, and they must be linearizable even so.
    pub fn ap_registers(protocol: Protocol) -> Self {
        let prefix = if protocol == Protocol::Http { "http-default-" } else { "redis-default-" };
        ViaAdapter { keyspace: CARTS, keys: KeyRing::new(prefix, 2, 200), ..ViaAdapter::registers(protocol) }
    }

    pub fn counters(protocol: Protocol) -> Self {
        let prefix = if protocol == Protocol::Http { "http-counter-" } else { "redis-counter-" };
        let keys = KeyRing::new(prefix, 6, 150);
        ViaAdapter { protocol, keyspace: SPREAD, has_counters: true, keys, connections: Connections::default() }
    }

    async fn record(&self, caller: &mut Caller, key: &str, request: Request) -> Option<Value> {
        let call = match request {
            Request::Get => Call::read(key),
            Request::Put(value) => Call::write("write", key, value),
            Request::Increment(step) => Call::write("increment", key, step),
        };
        let mut route = Route::of(caller, self.protocol);
        if self.protocol == Protocol::Redis && self.keyspace == CARTS {
            route = route.in_database(CARTS_DATABASE);
        }
        let run = async {
            let mut connection = self.connections.take(&route).await?;
            let sending = connection.send(self.protocol, self.keyspace, key, request);
            let reply = within(route.deadline, Effect::Unknown, sending).await?;
            if reply.is_ok() {
                self.connections.put_back(&route, connection);
            }
            let value = match (request, reply?) {
                (Request::Put(_), _) => Value::Nil,
                (_, Some(bytes)) => value_of(&bytes),
                (_, None) if self.has_counters => Value::Int(0),
                (_, None) => Value::Nil,
            };
            Ok((value, None))
        };
        caller.record_with(call, run).await
    }
}

impl Workload for ViaAdapter {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let key = self.keys.pick(&mut caller.rng);
            if caller.rng.random_bool(0.4) {
                self.record(caller, &key, Request::Get).await;
                return;
            }
            let write = match self.has_counters {
                true => Request::Increment(caller.rng.random_range(1..=5)),
                false => Request::Put(caller.unique()),
            };
            let result = self.record(caller, &key, write).await;
            self.keys.record_result(&key, result.as_ref());
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for key in self.keys.names() {
                let mut attempts = 1;
                while self.record(caller, &key, Request::Get).await.is_none() {
                    attempts += 1;
                    ensure!(attempts <= FINAL_READ_ATTEMPTS, "{FINAL_READ_ATTEMPTS} reads of {key:?} failed");
                    sleep(FINAL_READ_PAUSE).await;
                }
            }
            Ok(())
        })
    }
}

/// A timeout or an I/O error has `effect`.
pub(super) async fn within<T>(
    deadline: Duration,
    effect: Effect,
    future: impl Future<Output = io::Result<T>>,
) -> Result<T, CallError> {
    let result = timeout(deadline, Box::pin(future)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    result.map_err(|error| CallError { reason: error.to_string(), effect })
}

/// How a caller reaches its node.
pub(super) struct Route {
    adapters: Adapters,
    protocol: Protocol,
    caller: u64,
    /// The Redis database that a new connection selects.
    database: u8,
    /// Timeout of one request.
    pub(super) deadline: Duration,
}

impl Route {
    pub(super) fn of(caller: &Caller, protocol: Protocol) -> Self {
        let adapters = caller.adapters().clone();
        Route { adapters, protocol, caller: caller.number, database: 0, deadline: caller.deadline() }
    }

    /// Goes to the node with this index, over a connection of its own.
    pub(super) fn through(self, node: usize) -> Self {
        Route { caller: self.caller * self.adapters.addresses.len() as u64 + node as u64, ..self }
    }

    pub(super) fn in_database(self, database: u8) -> Self {
        Route { database, ..self }
    }
}

/// The connection of each caller, between its requests. One that failed is not put back.
#[derive(Default)]
pub(super) struct Connections(Mutex<BTreeMap<u64, Connection>>);

impl Connections {
    /// Takes the caller's connection, or opens one.
    pub(super) async fn take(&self, route: &Route) -> Result<Connection, CallError> {
        let idle = self.0.lock().remove(&route.caller);
        if let Some(connection) = idle {
            return Ok(connection);
        }
        let open = async {
            let mut connection = Connection::open(&route.adapters, route.protocol, route.caller).await?;
            if route.database != 0 {
                let selected = connection.redis(&format!("SELECT {}", route.database)).await?;
                selected.map_err(|error| io::Error::other(error.reason))?;
            }
            Ok(connection)
        };
        within(route.deadline, Effect::None, open).await
    }

    pub(super) fn is_open(&self, route: &Route) -> bool {
        self.0.lock().contains_key(&route.caller)
    }

    pub(super) fn put_back(&self, route: &Route, connection: Connection) {
        self.0.lock().insert(route.caller, connection);
    }
}

/// Just enough of a client for the workloads.
pub(super) struct Connection {
    socket: BufStream<Box<dyn Io>>,
    /// The header lines of every HTTP request.
    headers: String,
}

impl Connection {
    pub(super) async fn open(adapters: &Adapters, protocol: Protocol, caller: u64) -> io::Result<Self> {
        let (http, redis) = adapters.addresses[caller as usize % adapters.addresses.len()];
        let address = if protocol == Protocol::Http { http } else { redis };
        let socket = TcpStream::connect(address).await?;
        let headers = format!("host: {address}\r\n");
        let Some((tls, token)) = &adapters.security else {
            return Ok(Connection { socket: BufStream::new(Box::new(socket)), headers });
        };
        let socket: Box<dyn Io> = Box::new(tls.connect(address.ip().into(), socket).await?);
        let headers = format!("{headers}authorization: Bearer {token}\r\n");
        let mut connection = Connection { socket: BufStream::new(socket), headers };
        if protocol == Protocol::Redis {
            connection.redis(&format!("AUTH {token}")).await?.map_err(|error| io::Error::other(error.reason))?;
        }
        Ok(connection)
    }

    async fn send(&mut self, protocol: Protocol, keyspace: &str, key: &str, request: Request) -> io::Result<Reply> {
        let path = format!("/v1/keyspaces/{keyspace}/keys/{key}");
        match (protocol, request) {
            (Protocol::Redis, Request::Get) => self.redis(&format!("GET {key}")).await,
            (Protocol::Redis, Request::Put(value)) => self.redis(&format!("SET {key} {value}")).await,
            (Protocol::Redis, Request::Increment(step)) => self.redis(&format!("INCRBY {key} {step}")).await,
            (Protocol::Http, Request::Get) => self.http(&format!("GET {path}"), "").await,
            (Protocol::Http, Request::Put(value)) => self.http(&format!("PUT {path}"), &value.to_string()).await,
            (Protocol::Http, Request::Increment(step)) => {
                let reply = self.http(&format!("POST {path}?increment={step}"), "").await?;
                let Ok(Some(body)) = reply else { return Ok(reply) };
                Ok(Ok(Some(serde_json::from_slice::<serde_json::Value>(&body)?["number"].to_string().into())))
            }
        }
    }

    pub(super) async fn redis(&mut self, command: &str) -> io::Result<Reply> {
        self.write(&format!("{command}\r\n")).await?;
        Ok(self.redis_reply().await?.map(|value| match value {
            Value::Nil => None,
            value => Some(value.to_name().into_bytes()),
        }))
    }

    /// Reads one RESP2 reply. After an error inside an array the rest is unread, so the connection must be dropped.
    pub(super) async fn redis_reply(&mut self) -> io::Result<Result<Value, CallError>> {
        let line = self.line().await?;
        let value = match line.split_at_checked(1) {
            Some(("+" | ":", text)) => value_of(text.as_bytes()),
            Some(("$" | "*", "-1")) => Value::Nil,
            // No workload stores a line break.
            Some(("$", _)) => value_of(self.line().await?.as_bytes()),
            Some(("*", count)) => {
                let mut members = Vec::new();
                for _ in 0..count.parse::<usize>().map_err(io::Error::other)? {
                    match self.redis_member().await? {
                        Ok(member) => members.push(member),
                        Err(error) => return Ok(Err(reported(false, error.reason))),
                    }
                }
                Value::List(members)
            }
            _ => return Ok(Err(reported(line.starts_with("-TRYAGAIN") || line.starts_with("-LOADING"), line))),
        };
        Ok(Ok(value))
    }

    /// The recursion needs a future whose type is named.
    fn redis_member(&mut self) -> BoxFuture<'_, io::Result<Result<Value, CallError>>> {
        Box::pin(self.redis_reply())
    }

    async fn http(&mut self, target: &str, body: &str) -> io::Result<Reply> {
        self.http_in_session(target, body, &mut String::new()).await
    }

    /// Sends the session token unless it is empty, and replaces it by that of the response.
    pub(super) async fn http_in_session(&mut self, target: &str, body: &str, token: &mut String) -> io::Result<Reply> {
        let mut headers = self.headers.clone();
        if !token.is_empty() {
            headers = format!("{headers}kvorum-session: {token}\r\n");
        }
        if body.starts_with('{') {
            headers.push_str("content-type: application/json\r\n");
        }
        let length = body.len();
        self.write(&format!("{target} HTTP/1.1\r\n{headers}content-length: {length}\r\n\r\n{body}")).await?;
        let status = self.line().await?;
        let mut body = Vec::new();
        while let Some((name, value)) = self.line().await?.split_once(": ") {
            if name.eq_ignore_ascii_case("content-length") {
                body.resize(value.parse().map_err(io::Error::other)?, 0);
            } else if name.eq_ignore_ascii_case("kvorum-session") {
                value.clone_into(token);
            }
        }
        self.socket.read_exact(&mut body).await?;
        if status.starts_with("HTTP/1.1 2") {
            return Ok(Ok(Some(body)));
        }
        let problem: serde_json::Value = serde_json::from_slice(&body)?;
        Ok(match problem["reason"] == "KEY_NOT_FOUND" {
            true => Ok(None),
            false => Err(reported(problem["effect"] == "none", problem.to_string())),
        })
    }

    pub(super) async fn write(&mut self, text: &str) -> io::Result<()> {
        self.socket.write_all(text.as_bytes()).await?;
        self.socket.flush().await
    }

    async fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.socket.read_line(&mut line).await?;
        line.strip_suffix("\r\n").map(str::to_owned).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

fn reported(has_no_effect: bool, reason: String) -> CallError {
    CallError { reason, effect: if has_no_effect { Effect::None } else { Effect::Unknown } }
}
