//! One client of a workload: its connections, its process id in the history and its RNG.
//!
//! **Invariant.** A process has one operation in flight. After an unknown outcome a caller continues under a new
//! process id, because the old operation may still take effect.

use super::{Adapters, recorder::Recorder};
use crate::history::{Process, Rank, Receipt, Record, RecordKind, Value};
use anyhow::{Result, bail};
use futures::TryFutureExt as _;
use kvorum_client::{
    Admin, Client, ClientError, Cp, Effect, Keyspace, Options, ReadLevel, Security,
    admin::{KeyspaceSettings, KeyspaceSpec},
};
use rand::{RngExt as _, rngs::SmallRng};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Timeout of one attempt as a share of the operation's timeout, as in the client's defaults.
const ATTEMPT_PART: f64 = 0.4;
const CONNECT_MAX: Duration = Duration::from_millis(500);

/// How long a final read is retried. All faults are healed by then.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Configuration shared by all callers of a workload.
#[derive(Clone)]
pub struct CallerConfig {
    /// Client address of each node, in node order.
    pub endpoints: Vec<String>,
    pub adapters: Adapters,
    /// Whether each client also knows the other nodes' addresses.
    pub knows_all: bool,
    /// Whether clients route requests themselves or have their node forward them.
    pub routing: kvorum_client::Routing,
    /// Timeout of one operation.
    pub deadline: Duration,
    pub recorder: Arc<Recorder>,
    /// Number of callers that write to this history.
    pub callers: u64,
    /// For reads and writes.
    pub security: Security,
    /// For creating and altering keyspaces, if `security` does not allow that.
    pub admin_security: Option<Security>,
}

/// An operation to invoke and record.
#[derive(Clone, Debug, Default)]
pub struct Call {
    /// `read`, `write`, …
    pub operation: &'static str,
    pub key: Option<String>,
    /// The argument.
    pub value: Value,
    /// The read level, if the call specifies one.
    pub level: Option<ReadLevel>,
    /// The session's name.
    pub session: Option<String>,
    pub is_write: bool,
}

impl Call {
    #[must_use]
    pub fn read(key: impl Into<String>) -> Self {
        Call { operation: "read", key: Some(key.into()), ..Call::default() }
    }

    #[must_use]
    pub fn write(operation: &'static str, key: impl Into<String>, value: impl Into<Value>) -> Self {
        Call { operation, key: Some(key.into()), value: value.into(), is_write: true, ..Call::default() }
    }

    fn record(&self, process: u64, kind: RecordKind) -> Record {
        Record {
            key: self.key.clone(),
            session: self.session.clone(),
            ..Record::new(0, Process::Client(process), kind, self.operation)
        }
    }
}

/// A call that is in flight.
struct Invocation<'a> {
    call: &'a Call,
    process: u64,
    invoked_ns: u64,
}

/// `Ok(None)` if the call's condition failed.
type CallOutcome = Result<Option<(Value, Option<kvorum_client::Receipt>)>, CallError>;

/// The result of a call: its value and receipt.
pub type CallResult = Result<(Value, Option<kvorum_client::Receipt>), ClientError>;

/// The error of a failed operation.
#[derive(Clone, Debug)]
pub struct CallError {
    pub reason: String,
    /// Whether a write may have happened.
    pub effect: Effect,
}

impl From<ClientError> for CallError {
    fn from(error: ClientError) -> Self {
        let reason = error.failure().map(|failure| format!("{}: ", failure.reason)).unwrap_or_default();
        let attempts = error.failure().and_then(|failure| failure.attempts()).unwrap_or_default();
        CallError { reason: format!("{reason}{error}\n{attempts}").trim_end().to_owned(), effect: error.effect() }
    }
}

/// One client of a workload.
pub struct Caller {
    /// Its number among all callers, from 0.
    pub number: u64,
    pub rng: SmallRng,
    config: CallerConfig,
    process: u64,
    clients: Vec<Client>,
    /// The client with `admin_security`.
    administrator: Option<Client>,
    values: i64,
}

impl Caller {
    /// Creates a caller with a separate client for each node.
    pub fn new(number: u64, rng: SmallRng, config: CallerConfig) -> Result<Self> {
        let options = Options {
            timeout: config.deadline,
            attempt_timeout: config.deadline.mul_f64(ATTEMPT_PART),
            connect_timeout: CONNECT_MAX,
            ..Options::default()
        };
        let connect = |endpoint: &String, security: &Security| {
            let others = config.endpoints.iter().filter(|other| config.knows_all && *other != endpoint);
            let endpoints = [endpoint].into_iter().chain(others).map(String::as_str);
            let client = Client::new_secure(endpoints, options.clone(), security.clone());
            client.map(|client| client.with_routing(config.routing))
        };
        let clients = config.endpoints.iter().map(|endpoint| connect(endpoint, &config.security));
        let clients = clients.collect::<Result<Vec<_>, _>>()?;
        let administrator = match &config.admin_security {
            Some(security) => Some(connect(&config.endpoints[number as usize % clients.len()], security)?),
            None => None,
        };
        Ok(Caller { number, rng, process: number, clients, administrator, config, values: 0 })
    }

    /// A keyspace handle on this caller's own node.
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Keyspace<Cp> {
        self.keyspace_at(name, self.number as usize)
    }

    /// A keyspace handle on the node with this zero-based index, modulo the number of nodes.
    #[must_use]
    pub fn keyspace_at(&self, name: &str, node: usize) -> Keyspace<Cp> {
        self.clients[node % self.clients.len()].keyspace(name)
    }

    /// An admin client on this caller's own node.
    #[must_use]
    pub fn admin(&self) -> Admin {
        self.administrator().admin()
    }

    /// A client on this caller's own node that may administer the cluster.
    #[must_use]
    pub fn administrator(&self) -> &Client {
        self.administrator.as_ref().unwrap_or(self.client())
    }

    /// The client on this caller's own node.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.clients[self.number as usize % self.clients.len()]
    }

    /// A new client like an application's: it knows every node, and has the default options but for `timeout`.
    #[must_use]
    pub fn application_client(&self, timeout: Duration) -> Client {
        let mut endpoints = self.config.endpoints.clone();
        endpoints.rotate_left(self.number as usize % self.clients.len());
        let options = Options { timeout, ..Options::default() };
        let client = Client::new_secure(endpoints, options, self.config.security.clone());
        client.expect("the other clients have the same settings").with_routing(self.config.routing)
    }

    /// One client per node.
    #[must_use]
    pub fn clients(&self) -> &[Client] {
        &self.clients
    }

    #[must_use]
    pub fn adapters(&self) -> &Adapters {
        &self.config.adapters
    }

    /// The settings of a new keyspace, with this run's placement of leaders.
    #[must_use]
    pub fn settings(&self, spec: KeyspaceSpec) -> KeyspaceSettings {
        KeyspaceSettings::from(spec).placement(self.config.adapters.placement.clone())
    }

    /// Timeout of one operation.
    #[must_use]
    pub fn deadline(&self) -> Duration {
        self.config.deadline
    }

    #[must_use]
    pub fn nodes(&self) -> usize {
        self.clients.len()
    }

    /// A random node index.
    pub fn any_node(&mut self) -> usize {
        self.rng.random_range(0..self.clients.len())
    }

    /// A value that is unique across all callers.
    pub fn unique(&mut self) -> i64 {
        self.values += 1;
        self.values * 10_000 + i64::try_from(self.number).unwrap_or_default()
    }

    /// Records the invocation, runs the call and records its completion.
    pub fn record(
        &mut self,
        call: Call,
        future: impl Future<Output = CallResult>,
    ) -> impl Future<Output = Option<Value>> {
        self.record_with(call, future.err_into())
    }

    /// As [`Caller::record`], for an operation that has other errors than the client library's.
    pub async fn record_with(
        &mut self,
        call: Call,
        future: impl Future<Output = Result<(Value, Option<kvorum_client::Receipt>), CallError>>,
    ) -> Option<Value> {
        Box::pin(self.record_outcome(call, future.map_ok(Some))).await
    }

    /// As [`Caller::record_with`], for an operation that returns `None` if its condition failed. The history has that
    /// as `fail`, but the probes do not count it as an error.
    pub async fn record_conditional(
        &mut self,
        call: Call,
        future: impl Future<Output = Result<Option<Value>, CallError>>,
    ) -> Option<Value> {
        self.record_outcome(call, future.map_ok(|value| Some((value?, None)))).await
    }

    /// Records calls that are in flight together, each as a process of its own. The future gives the outcome of each.
    /// Returns the results of those that succeeded.
    pub async fn record_pipeline(
        &mut self,
        calls: &[Call],
        future: impl Future<Output = Vec<Result<Value, CallError>>>,
    ) -> Vec<Value> {
        let mut invocations = Vec::new();
        let mut process = self.process;
        for call in calls {
            invocations.push(self.invoke(call, process));
            process += self.config.callers;
        }
        let outcomes = Box::pin(future).await;
        let mut results = Vec::new();
        for (invocation, outcome) in invocations.into_iter().zip(outcomes) {
            if let Some(result) = self.complete(invocation, outcome.map(|value| Some((value, None)))) {
                results.push(result);
            }
        }
        results
    }

    async fn record_outcome(&mut self, call: Call, future: impl Future<Output = CallOutcome>) -> Option<Value> {
        let invocation = self.invoke(&call, self.process);
        let outcome = future.await;
        self.complete(invocation, outcome)
    }

    fn invoke<'a>(&self, call: &'a Call, process: u64) -> Invocation<'a> {
        let invoked =
            Record { value: call.value.clone(), level: call.level, ..call.record(process, RecordKind::Invoke) };
        Invocation { call, process, invoked_ns: self.config.recorder.write(invoked) }
    }

    fn complete(&mut self, invocation: Invocation<'_>, outcome: CallOutcome) -> Option<Value> {
        let Invocation { call, process, invoked_ns } = invocation;
        let record = |kind| call.record(process, kind);
        let (ended, shard, result) = match outcome {
            Ok(None) => (record(RecordKind::Fail), None, None),
            Ok(Some((value, receipt))) => {
                let shard = receipt.as_ref().map(|receipt| receipt.shard.0);
                let receipt = receipt.as_ref().map(receipt_of);
                (Record { value: value.clone(), receipt, ..record(RecordKind::Ok) }, shard, Some(value))
            }
            Err(CallError { reason, effect }) => {
                // A failed read never has an effect.
                let effect = if call.is_write { effect } else { Effect::None };
                let kind = if effect == Effect::None { RecordKind::Fail } else { RecordKind::Info };
                (Record { error: Some(reason), effect: Some(effect), ..record(kind) }, None, None)
            }
        };
        let is_unknown = ended.kind == RecordKind::Info;
        self.config.recorder.end(ended, invoked_ns, call.is_write, shard);
        if is_unknown {
            self.process = process + self.config.callers;
        }
        result
    }

    /// Retries a final read until it succeeds.
    pub async fn retry_until_ok<
        E: Into<CallError>,
        F: Future<Output = Result<(Value, Option<kvorum_client::Receipt>), E>>,
    >(
        &mut self,
        call: Call,
        make: impl Fn(&Self) -> F,
    ) -> Result<Value> {
        let until = Instant::now() + FINAL_READ_TIMEOUT;
        loop {
            let future = make(self);
            if let Some(value) = self.record_with(call.clone(), future.err_into()).await {
                return Ok(value);
            }
            if Instant::now() > until {
                let key = call.key.unwrap_or_default();
                bail!("{} of {key:?} did not succeed within {} s", call.operation, FINAL_READ_TIMEOUT.as_secs());
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Converts a receipt to its history form.
#[must_use]
pub fn receipt_of(receipt: &kvorum_client::Receipt) -> Receipt {
    // Round up, so that recording never strengthens the claim.
    let within_ms = receipt.staleness.map(|staleness| staleness.as_micros().div_ceil(1_000) as u64);
    let version = receipt.version.map(|version| {
        let actor = version.actor;
        Rank(vec![version.stamp.0, actor.node.0, actor.start.0])
    });
    Receipt {
        level: receipt.level,
        within_ms,
        version,
        shard: Some(format!("s{}", receipt.shard.0)),
        position: Some(Rank(vec![receipt.position.term, receipt.position.index])),
        node: Some(format!("n{}", receipt.node.0)),
    }
}

/// Decodes a stored value as a number, or as text if it is garbage.
#[must_use]
pub fn value_of(bytes: &[u8]) -> Value {
    let text = String::from_utf8_lossy(bytes);
    text.parse::<i64>().map_or_else(|_| Value::Text(text.into_owned()), Value::Int)
}

/// Runs a get and converts its result.
pub async fn run_get(get: kvorum_client::Get) -> CallResult {
    let reply = get.await?;
    let value = reply.entry.map(|entry| value_of(&entry.value)).unwrap_or_default();
    Ok((value, Some(reply.receipt)))
}

/// Runs a write and converts its result, which has no value.
pub async fn run_write<F: Future<Output = Result<kvorum_client::Written, ClientError>>>(
    write: impl IntoFuture<IntoFuture = F, Output = Result<kvorum_client::Written, ClientError>>,
) -> CallResult {
    let written = write.await?;
    Ok((Value::Nil, Some(written.receipt)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_numeric_value_is_recorded_as_text() {
        assert_eq!(value_of(b"-12"), Value::Int(-12));
        assert_eq!(value_of(b"1x\xff"), Value::Text("1x\u{fffd}".to_owned()));
    }
}
