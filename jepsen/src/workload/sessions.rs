//! The session workloads of CP keyspaces, through the library, HTTP and the Redis protocol.
//!
//! A step reads or writes one key, on its own or in a transaction. A transaction that writes also sets a key that is
//! never read, so that most span two shards.

use super::{
    Call, CallError, Caller, Workload,
    adapter::{Connections, Protocol, Route, within},
    caller::{run_get, run_write},
    value_of,
};
use crate::{history::Value, real::cluster::SPREAD};
use anyhow::Result;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::proto::KeyspaceSpec;
use kvorum_client::{ClientError, Cp, Effect, ReadLevel, Session};
use parking_lot::Mutex;
use rand::RngExt as _;
use serde_json::json;
use std::{collections::BTreeMap, time::Duration};

/// The keyspace of the Redis sessions, whose default level is `session`, and its number on the Redis port.
pub const REDIS_SESSIONS: &str = "redis-sessions";
const DATABASE: u8 = 2;

const CREATE_TIMEOUT: Duration = Duration::from_secs(30);

/// Keys all sessions share.
const KEYS: u32 = 6;

/// One operation of a session.
struct Step {
    key: String,
    /// `None` for a read.
    value: Option<i64>,
    is_transaction: bool,
    /// The second key of a transaction that writes.
    unread_key: String,
}

impl Step {
    fn draw(prefix: &str, caller: &mut Caller) -> Step {
        Step {
            key: format!("{prefix}/{}", caller.rng.random_range(0..KEYS)),
            value: if caller.rng.random_bool(0.6) { None } else { Some(caller.unique()) },
            is_transaction: caller.rng.random_bool(0.25),
            unread_key: format!("{prefix}/unread/{}", caller.number),
        }
    }

    fn call(&self, session: impl std::fmt::Display) -> Call {
        let session = Some(format!("session {session}"));
        match self.value {
            Some(value) => Call { session, ..Call::write("write", self.key.as_str(), value) },
            None => Call { session, level: Some(ReadLevel::Session), ..Call::read(self.key.as_str()) },
        }
    }
}

/// Each operation goes to a random node, and carries the session's token.
#[derive(Default)]
pub struct Sessions {
    tokens: Mutex<BTreeMap<u64, Bytes>>,
}

impl Sessions {
    /// Restores this caller's session from its token on a random node, as another process would.
    fn resume(&self, caller: &mut Caller) -> Result<Session<Cp>, ClientError> {
        let node = caller.any_node();
        let keyspace = caller.keyspace_at(SPREAD, node);
        match self.tokens.lock().get(&caller.number).filter(|token| !token.is_empty()) {
            Some(token) => Session::from_token(&keyspace, token),
            None => Ok(keyspace.session()),
        }
    }
}

impl Workload for Sessions {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let step = Step::draw("session", caller);
            let call = step.call(caller.number);
            let key = step.key.as_str();
            let session = self.resume(caller).expect("the token came from a session");
            if step.is_transaction {
                let transaction = caller.client().transaction();
                let transaction = match step.value {
                    Some(value) => transaction.put(&session, key, value.to_string()).put(&session, step.unread_key, ""),
                    None => transaction.get(&session, key),
                };
                let run = async {
                    let committed = transaction.await?;
                    let entry = committed.results.first().and_then(|result| result.entry.as_ref());
                    Ok((entry.map(|entry| value_of(&entry.value)).unwrap_or_default(), None))
                };
                caller.record_with(call, run).await;
            } else if let Some(value) = step.value {
                caller.record(call, run_write(session.put(key, value.to_string()))).await;
            } else {
                caller.record(call, run_get(session.get(key))).await;
            }
            self.tokens.lock().insert(caller.number, session.token());
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(read_finally(caller, SPREAD, "session"))
    }
}

async fn read_finally(caller: &mut Caller, keyspace: &str, prefix: &str) -> Result<()> {
    for key in (0..KEYS).map(|key| format!("{prefix}/{key}")) {
        let read =
            |caller: &Caller| run_get(caller.keyspace(keyspace).get(key.as_str()).level(ReadLevel::Linearizable));
        caller.retry_until_ok(Call::read(key.as_str()), read).await?;
    }
    Ok(())
}

/// Each request goes to a random node, and carries the token of the last response.
#[derive(Default)]
pub struct HttpSessions {
    tokens: Mutex<BTreeMap<u64, String>>,
    connections: Connections,
}

impl HttpSessions {
    async fn send(&self, route: &Route, step: &Step, token: &mut String) -> Result<Value, CallError> {
        let path = format!("/v1/keyspaces/{SPREAD}/keys/{}", step.key);
        let transaction = |operations: serde_json::Value| {
            ("POST /v1/transactions".to_owned(), json!({ "keyspace": SPREAD, "operations": operations }).to_string())
        };
        let put = |key: &str, value: i64| json!({ "op": "put", "key": key, "value": value.to_string() });
        let (target, body) = match (step.value, step.is_transaction) {
            (None, false) if token.is_empty() => (format!("GET {path}"), String::new()),
            (None, false) => (format!("GET {path}?level=session"), String::new()),
            (Some(value), false) => (format!("PUT {path}"), value.to_string()),
            (None, true) => transaction(json!([{ "op": "get", "key": step.key }])),
            (Some(value), true) => transaction(json!([put(&step.key, value), put(&step.unread_key, value)])),
        };
        let mut connection = self.connections.take(route).await?;
        let reply =
            within(route.deadline, Effect::Unknown, connection.http_in_session(&target, &body, token)).await??;
        self.connections.put_back(route, connection);
        let Some(body) = reply.filter(|body| !body.is_empty()) else { return Ok(Value::Nil) };
        if !step.is_transaction {
            return Ok(value_of(&body));
        }
        let document: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        if let Some(newer) = document["sessions"][SPREAD].as_str() {
            newer.clone_into(token);
        }
        Ok(document["results"][0]["value"].as_str().map(|text| value_of(text.as_bytes())).unwrap_or_default())
    }
}

impl Workload for HttpSessions {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let step = Step::draw("http-session", caller);
            let route = Route::of(caller, Protocol::Http).through(caller.any_node());
            let mut token = self.tokens.lock().remove(&caller.number).unwrap_or_default();
            let run = async { Ok((self.send(&route, &step, &mut token).await?, None)) };
            caller.record_with(step.call(caller.number), run).await;
            self.tokens.lock().insert(caller.number, token);
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(read_finally(caller, SPREAD, "http-session"))
    }
}

/// Each connection is a session, which its node keeps.
#[derive(Default)]
pub struct RedisSessions {
    /// The name of each caller's session, until its connection fails.
    names: Mutex<BTreeMap<u64, i64>>,
    connections: Connections,
}

impl RedisSessions {
    async fn send(&self, route: &Route, step: &Step) -> Result<Value, CallError> {
        let Step { key, unread_key, .. } = step;
        let commands = match (step.value, step.is_transaction) {
            (None, false) => format!("GET {key}\r\n"),
            (Some(value), false) => format!("SET {key} {value}\r\n"),
            (None, true) => format!("MULTI\r\nGET {key}\r\nGET {unread_key}\r\nEXEC\r\n"),
            (Some(value), true) => format!("MULTI\r\nSET {key} {value}\r\nSET {unread_key} 0\r\nEXEC\r\n"),
        };
        let mut connection = self.connections.take(route).await?;
        within(route.deadline, Effect::Unknown, connection.write(&commands)).await?;
        let mut reply = Value::Nil;
        for _ in commands.lines() {
            reply = within(route.deadline, Effect::Unknown, connection.redis_reply()).await??;
        }
        self.connections.put_back(route, connection);
        Ok(match reply {
            _ if step.value.is_some() => Value::Nil,
            Value::List(replies) => replies.into_iter().next().unwrap_or_default(),
            value => value,
        })
    }
}

impl Workload for RedisSessions {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let shard_by = "hash".to_owned();
            let spec =
                KeyspaceSpec { shard_by, shards: 3, read_level: "session".to_owned(), ..KeyspaceSpec::default() };
            let admin = caller.admin().with_timeout(CREATE_TIMEOUT);
            admin.create_keyspace_from(REDIS_SESSIONS, caller.settings(spec)).await?;
            Ok(())
        })
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let step = Step::draw("session", caller);
            let route = Route::of(caller, Protocol::Redis).in_database(DATABASE);
            let name = self.names.lock().remove(&caller.number).unwrap_or_else(|| caller.unique());
            let run = async { Ok((self.send(&route, &step).await?, None)) };
            if caller.record_with(step.call(name), run).await.is_some() {
                self.names.lock().insert(caller.number, name);
            }
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(read_finally(caller, REDIS_SESSIONS, "session"))
    }
}
