//! Kvorum driver that uses the client library with its defaults.
//!
//! **Invariant.** All callers of a case share one client, like the tasks of one program. At session level each has its
//! own session.

use super::{Driver, REQUEST_TIMEOUT, Target, Values, error_reason, key};
use crate::workload::{Level, Workload};
use anyhow::Result;
use kvorum_api::{ReadLevel, WriteAck};
use kvorum_client::{
    Ap, Client, Condition, Cp, Keyspace, Options, Put,
    txn::{TransactOptions, Txn, TxnError},
};
use std::time::Duration;

/// One client.
pub struct Library {
    client: Client,
    name: String,
    keyspace: Mode,
    values: Values,
}

enum Mode {
    Cp(Keyspace<Cp>),
    Ap(Keyspace<Ap>, WriteAck),
}

/// One caller per client.
pub async fn callers(target: &Target, workload: &Workload, clients: usize) -> Result<Vec<Library>> {
    // One process simulates many clients, whose combined puts may exceed the default in-flight limit.
    let mut options = Options::default();
    options.in_flight_operations_max = options.in_flight_operations_max.max(clients * workload.batch);
    let client = Client::connect_secure(target.endpoints.clone(), options, target.security.clone()).await?;
    let keyspace = client.keyspace(&target.keyspace).with_timeout(REQUEST_TIMEOUT);
    let values = Values::of(workload.value_bytes);
    let caller = |_| {
        let keyspace = if target.driver == Driver::ApStream {
            let (read, ack) = ap_levels(workload.level);
            let keyspace = keyspace.leaderless();
            Mode::Ap(
                read.map_or_else(|| Keyspace::clone(&keyspace.session()), |read| keyspace.clone().with_level(read)),
                ack,
            )
        } else {
            let read = cp_level(workload.level);
            Mode::Cp(
                read.map_or_else(|| Keyspace::clone(&keyspace.session()), |read| keyspace.clone().with_level(read)),
            )
        };
        Library { client: client.clone(), name: target.keyspace.clone(), keyspace, values }
    };
    Ok((0..clients).map(caller).collect())
}

const BOUNDED: ReadLevel = ReadLevel::Bounded(Duration::from_millis(200));

/// The read level for a CP keyspace; `None` means session reads.
fn cp_level(level: Option<Level>) -> Option<ReadLevel> {
    match level {
        Some(Level::Session) => None,
        Some(Level::Bounded) => Some(BOUNDED),
        Some(Level::Local) => Some(ReadLevel::Local),
        None | Some(Level::Linearizable | Level::One | Level::Quorum | Level::All) => Some(ReadLevel::Linearizable),
    }
}

/// The read level (`None` means session reads) and write acknowledgement for an AP keyspace.
fn ap_levels(level: Option<Level>) -> (Option<ReadLevel>, WriteAck) {
    match level {
        Some(Level::Session) => (None, WriteAck::Quorum),
        Some(Level::Bounded) => (Some(BOUNDED), WriteAck::Quorum),
        Some(Level::One) => (Some(ReadLevel::One), WriteAck::One),
        Some(Level::All) => (Some(ReadLevel::All), WriteAck::All),
        None | Some(Level::Quorum | Level::Linearizable | Level::Local) => (Some(ReadLevel::Quorum), WriteAck::Quorum),
    }
}

fn reason(error: impl std::error::Error) -> String {
    error_reason(&error.to_string())
}

impl Library {
    /// Writes the keys as concurrent single puts.
    pub async fn put(&self, keys: &[u64]) -> Result<(), String> {
        let values = self.values;
        let done = match &self.keyspace {
            Mode::Cp(keyspace) => {
                let puts = keys.iter().map(|number| {
                    let put = keyspace.put(key(*number), values.next_value());
                    async move { put.await.map(drop) }
                });
                futures::future::try_join_all(puts).await
            }
            Mode::Ap(keyspace, ack) => {
                let puts = keys.iter().map(|number| {
                    let put = keyspace.put(key(*number), values.next_value()).ack(*ack);
                    async move { put.await.map(drop) }
                });
                futures::future::try_join_all(puts).await
            }
        };
        done.map(drop).map_err(reason)
    }

    /// Writes both keys if both exist, in one transaction.
    pub async fn transfer(&self, keys: [u64; 2]) -> Result<(), String> {
        let [from, to] =
            keys.map(|number| Put::new(key(number), self.values.next_value()).condition(Condition::Present));
        let transaction = self.client.transaction().operation(&self.name, from).operation(&self.name, to);
        transaction.timeout(REQUEST_TIMEOUT).await.map(drop).map_err(reason)
    }

    /// Exchanges two values in an interactive transaction.
    pub async fn swap(&self, keys: [u64; 2]) -> Result<(), String> {
        let body = |txn: Txn| async move {
            let [from, to] = keys.map(key);
            let read = futures::try_join!(txn.get(&self.name, from.clone()), txn.get(&self.name, to.clone()))?;
            let (Some(first), Some(second)) = read else { return Ok(false) };
            txn.put(&self.name, from, second);
            txn.put(&self.name, to, first);
            Ok::<_, TxnError>(true)
        };
        let swapped = self.client.transact_with(TransactOptions::default().timeout(REQUEST_TIMEOUT), body).await;
        if swapped.map_err(reason)?.value { Ok(()) } else { Err("not found".to_owned()) }
    }

    /// Reads one key with a get, or several with a multi-get, and returns whether all exist.
    pub async fn get(&self, keys: &[u64]) -> Result<bool, String> {
        let all = keys.iter().copied().map(key);
        let found = match (&self.keyspace, keys) {
            (Mode::Cp(keyspace), [one]) => vec![keyspace.get(key(*one)).await],
            (Mode::Ap(keyspace, _), [one]) => vec![keyspace.get(key(*one)).await],
            (Mode::Cp(keyspace), _) => keyspace.get_many(all).await,
            (Mode::Ap(keyspace, _), _) => keyspace.get_many(all).await,
        };
        found.into_iter().try_fold(true, |all_exist, found| Ok(found.map_err(reason)?.entry.is_some() && all_exist))
    }

    /// Reads up to `limit` entries starting at key `from`.
    pub async fn scan(&self, from: u64, limit: u64) -> Result<(), String> {
        let scan = match &self.keyspace {
            Mode::Cp(keyspace) => keyspace.scan(),
            Mode::Ap(keyspace, _) => keyspace.scan(),
        };
        let mut scan = scan.start(key(from)).end(key(from + limit)).limit(limit).await.map_err(reason)?;
        let mut entries = 0;
        while scan.next().await.map_err(reason)?.is_some() {
            entries += 1;
        }
        if entries == 0 { Err("not found".to_owned()) } else { Ok(()) }
    }
}
