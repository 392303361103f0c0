//! Benchmark drivers: one `Caller` per client, for each system under test.
//!
//! ```text
//!   Request ─▶ Caller ─┬─ unary.rs      Kvorum, one gRPC call per request
//!                      ├─ library.rs    Kvorum's client library: a framed stream, batched naturally
//!                      ├─ http.rs       Kvorum's HTTP port
//!                      ├─ etcd.rs       gRPC; many keys in one transaction
//!                      └─ redis.rs      Redis, where a put waits for a replica, and Kvorum's Redis port
//! ```
//!
//! **Invariant.** All drivers in a comparison request the same guarantee, or the table names the difference. Without a
//! level, a put is durable on a majority and a get is the strongest that the driver has. Requests are never forwarded:
//! they go to the leader, or to any replica if there is none.

pub mod etcd;
mod http;
mod library;
mod redis;
mod unary;
mod values;

pub use values::Values;

use crate::{
    targets::System,
    workload::{Level, Operation, Request, Workload},
};
use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use clap::ValueEnum;
use futures::future::try_join_all;
use kvorum_client::{Security, bench::Channel};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};
use tonic::transport::Endpoint;

/// The most connections that a case's clients share, for protocols that multiplex requests.
pub const CONNECTIONS_MAX: usize = 8;

/// A request that takes longer counts as an error.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The system and protocol that requests are sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Driver {
    /// Kvorum, one gRPC call per request.
    Unary,
    /// Kvorum, the client library's framed stream, batched naturally.
    Stream,
    /// Like `unary`, on a leaderless keyspace.
    ApUnary,
    /// Like `stream`, on a leaderless keyspace.
    ApStream,
    /// Kvorum's HTTP port.
    Http,
    /// Kvorum's Redis port.
    Resp,
    /// Like `resp`, on a leaderless keyspace.
    ApResp,
    /// etcd's gRPC API.
    Etcd,
    /// Redis' own protocol; a put waits for one replica.
    Redis,
}

impl Driver {
    /// The driver's name in suites and reports.
    pub fn name(self) -> &'static str {
        match self {
            Driver::Unary => "unary",
            Driver::Stream => "stream",
            Driver::ApUnary => "ap-unary",
            Driver::ApStream => "ap-stream",
            Driver::Http => "http",
            Driver::Resp => "resp",
            Driver::ApResp => "ap-resp",
            Driver::Etcd => "etcd",
            Driver::Redis => "redis",
        }
    }

    /// The system that it drives.
    pub fn system(self) -> System {
        match self {
            Driver::Unary | Driver::Stream | Driver::ApUnary | Driver::ApStream => System::Kvorum,
            Driver::Http | Driver::Resp | Driver::ApResp => System::Kvorum,
            Driver::Etcd => System::Etcd,
            Driver::Redis => System::Redis,
        }
    }

    /// The fastest driver for preloading the same keys.
    pub fn preload_driver(self) -> Driver {
        match self {
            Driver::Unary | Driver::Stream | Driver::Http | Driver::Resp => Driver::Stream,
            Driver::ApUnary | Driver::ApStream | Driver::ApResp => Driver::ApStream,
            Driver::Etcd | Driver::Redis => self,
        }
    }

    /// The levels that can be requested explicitly.
    fn levels(self) -> &'static [Level] {
        match self {
            Driver::Unary => &[Level::Linearizable, Level::Bounded, Level::Local],
            Driver::Stream => &[Level::Linearizable, Level::Session, Level::Bounded, Level::Local],
            Driver::ApUnary => &[Level::One, Level::Quorum, Level::All],
            Driver::ApStream => &[Level::Session, Level::Bounded, Level::One, Level::Quorum, Level::All],
            Driver::Etcd => &[Level::Linearizable, Level::Local],
            Driver::Http | Driver::Resp | Driver::ApResp | Driver::Redis => &[],
        }
    }

    /// Fails if the driver does not support the workload.
    pub fn check(self, workload: &Workload) -> Result<()> {
        let name = self.name();
        if let Some(level) = workload.level.filter(|level| !self.levels().contains(level)) {
            let known: Vec<&str> = self.levels().iter().map(|level| level.name()).collect();
            let known = if known.is_empty() { "none at all".to_owned() } else { known.join(", ") };
            bail!("{name} has no level {:?}: {known}", level.name());
        }
        let has_ranges_and_transactions = matches!(self, Driver::Unary | Driver::Stream | Driver::Etcd);
        if !has_ranges_and_transactions && workload.kind.includes(Operation::Scan) {
            bail!("{name} has no scan in key order: leave it out of {}", workload.kind.name);
        }
        if !has_ranges_and_transactions && workload.kind.includes(Operation::Transfer) {
            bail!("{name} has no transactions: run transfer with unary, stream or etcd");
        }
        if !matches!(self, Driver::Stream | Driver::Etcd) && workload.kind.includes(Operation::Swap) {
            bail!("{name} has no interactive transactions: run swap with stream or etcd");
        }
        let needs_redis = workload.kind.mix.iter().any(|(operation, _)| matches!(operation, Operation::Redis(_)));
        if needs_redis && !matches!(self, Driver::Resp | Driver::Redis) {
            bail!("{name} has no collections or scripts: run {} with resp or redis", workload.kind.name);
        }
        if self == Driver::Http && workload.batch > 1 {
            bail!("a batch of {}: http sends one key a request", workload.batch);
        }
        if self == Driver::ApUnary && workload.batch > 1 {
            bail!("a batch of {}: a leaderless keyspace has no atomic batches, use ap-stream", workload.batch);
        }
        Ok(())
    }
}

/// A cluster under load.
#[derive(Clone, Debug)]
pub struct Target {
    /// The driver to use.
    pub driver: Driver,
    /// Client addresses; for Redis, the primary first.
    pub endpoints: Vec<String>,
    /// The HTTP and Redis addresses of Kvorum's nodes, by client address.
    pub adapters: BTreeMap<String, (String, String)>,
    /// Keyspace, for Kvorum.
    pub keyspace: String,
    /// TLS, and for Kvorum credentials.
    pub security: Security,
    /// The server processes whose CPU time is measured.
    pub server_pids: Vec<u32>,
    /// The servers' metrics addresses; empty if they have none.
    pub metrics: Vec<String>,
}

/// One client.
pub enum Caller {
    Unary(unary::Unary),
    Library(library::Library),
    Http(http::Http),
    Etcd(etcd::Etcd),
    Redis(redis::Redis),
}

impl Target {
    /// One caller per client.
    pub async fn callers(&self, workload: &Workload, clients: usize) -> Result<Vec<Caller>> {
        let values = Values::of(workload.value_bytes);
        Ok(match self.driver {
            Driver::Unary | Driver::ApUnary => {
                unary::callers(self, workload, clients).await?.into_iter().map(Caller::Unary).collect()
            }
            Driver::Stream | Driver::ApStream => {
                library::callers(self, workload, clients).await?.into_iter().map(Caller::Library).collect()
            }
            Driver::Http | Driver::Resp | Driver::ApResp => {
                // One node for all, as with Redis. Several busy nodes on one core wait for each other's time slices.
                let node = unary::first_leader(self).await?;
                try_join_all((0..clients).map(|_| self.adapter_caller(&node, values))).await?
            }
            Driver::Etcd => {
                let is_local = workload.level == Some(Level::Local);
                etcd::callers(self, values, is_local, clients).await?.into_iter().map(Caller::Etcd).collect()
            }
            Driver::Redis => {
                let primary = self.endpoints.first().context("no endpoint was given")?;
                // Without replicas there is nothing to wait for.
                let replicas = u8::from(self.endpoints.len() > 1);
                let mut callers = Vec::new();
                for _ in 0..clients {
                    callers
                        .push(Caller::Redis(redis::Redis::connect(primary, &self.security, values, replicas).await?));
                }
                callers
            }
        })
    }

    /// A client of the node with this client address.
    async fn adapter_caller(&self, node: &str, values: Values) -> Result<Caller> {
        let unlisted = || format!("a node is at {node}: name it so in --endpoints, and add it to --adapters");
        let (http, redis) = self.adapters.get(node).with_context(unlisted)?;
        if self.driver == Driver::Http {
            return Ok(Caller::Http(http::Http::connect(http, &self.keyspace, values).await?));
        }
        let mut caller = redis::Redis::connect(redis, &self.security, values, 0).await?;
        caller.select(u8::from(self.driver == Driver::ApResp)).await?;
        Ok(Caller::Redis(caller))
    }

    /// The client address of the leader: for Kvorum, of the first shard's.
    pub async fn leader(&self) -> Result<String> {
        match self.driver.system() {
            System::Kvorum => unary::first_leader(self).await,
            System::Etcd => etcd::leader(self).await,
            System::Redis => self.endpoints.first().cloned().context("no endpoint was given"),
        }
    }

    /// Succeeds if the cluster accepts writes and all members are up.
    pub async fn is_ready(&self) -> Result<()> {
        match self.driver {
            Driver::Unary | Driver::Stream | Driver::ApUnary | Driver::ApStream => unary::is_ready(self).await,
            Driver::Http | Driver::Resp | Driver::ApResp => unary::is_ready(self).await,
            Driver::Etcd => etcd::is_ready(self).await,
            Driver::Redis => redis::is_ready(self).await,
        }
    }
}

impl Caller {
    /// Sends one request and waits for the response. The error is a short reason.
    pub async fn send(&mut self, request: &Request) -> Result<(), String> {
        match request {
            Request::Put(keys) => self.put(keys).await,
            Request::Get(keys) => self.get(keys).await,
            Request::ReadThenPut(keys) => {
                self.get(keys).await?;
                self.put(keys).await
            }
            Request::Scan { from, limit } => match self {
                Caller::Unary(unary) => unary.scan(*from, *limit).await,
                Caller::Library(library) => library.scan(*from, *limit).await,
                Caller::Etcd(etcd) => etcd.scan(*from, *limit).await,
                Caller::Http(_) | Caller::Redis(_) => Err("no scan in key order".to_owned()),
            },
            Request::Transfer(keys) => match self {
                Caller::Unary(unary) => unary.transfer(*keys).await,
                Caller::Library(library) => library.transfer(*keys).await,
                Caller::Etcd(etcd) => etcd.transfer(*keys).await,
                Caller::Http(_) | Caller::Redis(_) => Err("no transactions".to_owned()),
            },
            Request::Swap(keys) => match self {
                Caller::Library(library) => library.swap(*keys).await,
                Caller::Etcd(etcd) => etcd.swap(*keys).await,
                Caller::Unary(_) | Caller::Http(_) | Caller::Redis(_) => Err("no transactions".to_owned()),
            },
            Request::Redis(write, keys) => match self {
                Caller::Redis(redis) => {
                    redis.write(*write, keys).await.map_err(|error| error_reason(&format!("{error:#}")))
                }
                _ => Err("no collections or scripts".to_owned()),
            },
        }
    }

    /// Stores a value under every key, in one request.
    pub async fn put(&mut self, keys: &[u64]) -> Result<(), String> {
        match self {
            Caller::Unary(unary) => unary.put(keys).await,
            Caller::Library(library) => library.put(keys).await,
            Caller::Http(http) => http.put(keys[0]).await.map_err(|error| error_reason(&format!("{error:#}"))),
            Caller::Etcd(etcd) => etcd.put(keys).await,
            Caller::Redis(redis) => redis.put(keys).await.map_err(|error| error_reason(&format!("{error:#}"))),
        }
    }

    /// Reads the keys, all of which must exist.
    async fn get(&mut self, keys: &[u64]) -> Result<(), String> {
        let are_found = match self {
            Caller::Unary(unary) => unary.get(keys).await?,
            Caller::Library(library) => library.get(keys).await?,
            Caller::Http(http) => http.get(keys[0]).await.map_err(|error| error_reason(&format!("{error:#}")))?,
            Caller::Etcd(etcd) => etcd.get(keys).await?,
            Caller::Redis(redis) => redis.get(keys).await.map_err(|error| error_reason(&format!("{error:#}")))?,
        };
        if are_found { Ok(()) } else { Err("not found".to_owned()) }
    }
}

/// The 16-byte key with this number.
pub fn key(number: u64) -> Bytes {
    // Cheaper than formatting, which would show in the client CPU of every driver.
    let mut key = *b"key-000000000000";
    let mut rest = number;
    for digit in key[4..].iter_mut().rev() {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    Bytes::copy_from_slice(&key)
}

/// Shortens an error message to its first words, so that errors can be counted by reason.
pub fn error_reason(sentence: &str) -> String {
    sentence.split([':', ',']).next().unwrap_or(sentence).chars().take(60).collect()
}

/// A gRPC channel that connects on first use.
pub fn channel(address: &str, security: &Security) -> Result<Channel> {
    Ok(kvorum_client::bench::channel(address, endpoint(address)?, security)?)
}

fn endpoint(address: &str) -> Result<Endpoint> {
    Ok(Endpoint::from_shared(format!("http://{address}"))
        .with_context(|| format!("{address:?} is not host:port"))?
        .tcp_nodelay(true)
        .timeout(REQUEST_TIMEOUT)
        .connect_timeout(Duration::from_secs(5)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Mix;

    #[test]
    fn unsupported_workloads_are_rejected() {
        let of = |name, level, batch| {
            let kind = Mix::parse(name).unwrap();
            Workload { kind, distribution: kind.distribution, keys: 1, value_bytes: 1, batch, level }
        };
        let error_of = |driver: Driver, workload| driver.check(&workload).unwrap_err().to_string();
        assert!(error_of(Driver::Redis, of("scan", None, 1)).contains("no scan"));
        assert!(error_of(Driver::Etcd, of("get", Some(Level::Quorum), 1)).contains("linearizable, local"));
        assert!(error_of(Driver::Unary, of("get", Some(Level::Session), 1)).contains("no level \"session\""));
        assert!(error_of(Driver::ApUnary, of("put", None, 2)).contains("no atomic batches"));
        assert!(error_of(Driver::Redis, of("transfer", None, 1)).contains("no transactions"));
        assert!(error_of(Driver::Unary, of("swap", None, 1)).contains("with stream or etcd"));
        assert!(error_of(Driver::Stream, of("hset", None, 1)).contains("with resp or redis"));
        Driver::ApStream.check(&of("put", Some(Level::Quorum), 16)).unwrap();
    }
}
