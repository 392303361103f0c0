//! The store of the `snapshot` workload on real nodes: the client library, `kvctl` and Arrow Flight.
//!
//! The range keyspace keeps a history. The hash keyspace records only for snapshots, and has columnar mirrors.

use super::{
    Ack, Failure, History, MARK, Path, Read, Replay, Rows, Settings, Snapshots, Store, View, Write, flight, keys_of,
    number_of,
};
use crate::{
    real::administrator::Administrator,
    workload::{CallError, Caller, txn::text},
};
use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use kvorum_api::{Effect, ReadAt, Sharding, SnapshotId, snapshot::PER_SHARD_ADVICE, snapshot::time_text};
use kvorum_client::{
    Client, ClientError, Cp, Entry, Keyspace, Put, ReadScope,
    admin::{KeyspaceOptions, KeyspaceSpec},
    snapshot::HistoryOptions,
    txn::{Transaction, TxnError},
    watch::{Change, ChangeKind, Event},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Channel;

/// The name of the range-sharded keyspace.
pub const SNAPSHOT_RANGE: &str = "snapshot-range";
/// The name of the hash-sharded keyspace.
pub const SNAPSHOT_HASH: &str = "snapshot-hash";

const CREATE_TIMEOUT: Duration = Duration::from_secs(30);
const HISTORY_KEEP: Duration = Duration::from_secs(15);
const SNAPSHOT_KEEP_MS_MAX: u64 = 15_000;

/// Exit codes of `kvctl`.
const EXIT_USAGE: i32 = 2;
const EXIT_NOT_FOUND: i32 = 3;

/// The workload's keyspaces on real nodes.
pub struct ClusterStore;

/// One caller's ways to a random node.
pub struct ClusterClient {
    client: Client,
    administrator: Client,
    channel: Channel,
    kvctl: Arc<Administrator>,
    deadline: Duration,
}

impl ClusterStore {
    /// The workload on these keyspaces.
    #[must_use]
    pub fn workload() -> Snapshots<ClusterStore> {
        let histories = vec![History { keyspace: Sharding::Range, keep: HISTORY_KEEP, bytes_max: None }];
        Snapshots::new(ClusterStore, Settings { histories, keep_ms_max: SNAPSHOT_KEEP_MS_MAX, reads_present: true })
    }
}

fn name(keyspace: Sharding) -> &'static str {
    if keyspace == Sharding::Range { SNAPSHOT_RANGE } else { SNAPSHOT_HASH }
}

fn error(reason: impl ToString) -> Failure {
    Failure::Error(CallError { reason: reason.to_string(), effect: Effect::None })
}

/// Whether a read has lost a snapshot that it took by itself. No promise keeps such a snapshot.
pub(super) fn is_of_own_snapshot(message: &str) -> bool {
    message.contains(PER_SHARD_ADVICE)
}

/// Sorts an error of the library by its text, which has the reason.
fn classify(error: impl Into<CallError>) -> Failure {
    let error: CallError = error.into();
    let has = |word: &str| error.reason.contains(word);
    if (has("SNAPSHOT_NOT_FOUND") || has("HISTORY_UNAVAILABLE")) && !is_of_own_snapshot(&error.reason) {
        Failure::Refused(error.reason)
    } else {
        Failure::Error(error)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        classify(error)
    }
}

impl From<TxnError> for Failure {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::Client(error) => error.into(),
            error => Failure::Error(error.into()),
        }
    }
}

impl Store for ClusterStore {
    type Client = ClusterClient;

    /// Uses only what every release has, so that a cluster can be upgraded under the workload.
    async fn prepare(&self, caller: &Caller) -> Result<()> {
        if let Some(why) = caller.adapters().kvctl.as_ref().context("there is no cluster")?.missing_kvctl() {
            bail!("{why}: build it with `./dev build`");
        }
        let admin = caller.admin().with_timeout(CREATE_TIMEOUT);
        let range = KeyspaceSpec { split_at: vec!["h".into(), "p".into()], ..KeyspaceSpec::default() };
        let hash = KeyspaceSpec { shard_by: "hash".to_owned(), shards: 3, ..KeyspaceSpec::default() };
        for (keyspace, spec) in [(Sharding::Range, range), (Sharding::Hash, hash)] {
            admin.create_keyspace_from(name(keyspace), caller.settings(spec)).await?;
            let handle = caller.keyspace(name(keyspace)).with_timeout(CREATE_TIMEOUT);
            // A query needs a row that has its column.
            handle.put(format!("a{MARK}zero"), "0").await?;
            // Waits until every shard serves.
            for key in keys_of(keyspace) {
                handle.get(key).await?;
            }
        }
        Ok(())
    }

    fn paths(&self, keyspace: Sharding) -> &'static [Path] {
        match keyspace {
            Sharding::Range => &[Path::Get, Path::Scan, Path::Txn, Path::Aggregate, Path::Export, Path::Flight],
            Sharding::Hash | Sharding::Partitioned(_) => {
                &[Path::Get, Path::Scan, Path::Txn, Path::Mirror, Path::Export, Path::Flight]
            }
        }
    }

    fn client(&self, caller: &mut Caller) -> ClusterClient {
        let node = caller.any_node();
        ClusterClient {
            client: caller.clients()[node].clone(),
            administrator: caller.administrator().clone(),
            channel: caller.adapters().channels[node].clone(),
            kvctl: caller.adapters().kvctl.clone().expect("`prepare` has found it"),
            deadline: caller.deadline(),
        }
    }
}

fn row(entry: Entry) -> (String, i64) {
    (text(&entry.key), number_of(&entry.value))
}

fn view_of(rows: Rows, scope: &ReadScope) -> Result<View, Failure> {
    if !scope.across_shards {
        return Err(Failure::PerShard(format!("{scope:?}")));
    }
    Ok(View::new(rows, scope.snapshot.clone()))
}

/// The form of `--at` and of Flight's `at`.
fn at_text(at: &ReadAt) -> String {
    match at {
        ReadAt::Snapshot(id) => id.to_string(),
        ReadAt::UnixMs(time_ms) => time_text(*time_ms),
        _ => "now".to_owned(),
    }
}

/// A change's key and new value; `None` if the value was not kept.
fn new_value(change: &Change) -> Option<(String, Option<i64>)> {
    let value = change.entry.entry().map(|entry| number_of(&entry.value));
    let is_put = matches!(change.kind, ChangeKind::Insert | ChangeKind::Modify);
    if is_put && value.is_none() { None } else { Some((text(&change.key), value)) }
}

impl ClusterClient {
    fn keyspace(&self, keyspace: Sharding) -> Keyspace<Cp> {
        self.client.keyspace(name(keyspace))
    }

    async fn commit(&self, transaction: Transaction) -> Result<Option<Ack>, Failure> {
        let committed = transaction.await?;
        let seen = committed.results.first().and_then(|result| result.entry.as_ref());
        let seen = seen.map(|entry| number_of(&entry.value));
        Ok(committed.version.map(|version| Ack { stamp: version.stamp, seen }))
    }

    async fn get(&self, keyspace: Sharding, at: ReadAt) -> Result<View, Failure> {
        let replies = self.keyspace(keyspace).get_many_at(keys_of(keyspace), at).await?;
        let rows = replies.iter().filter_map(|reply| reply.entry.clone()).map(row).collect();
        view_of(rows, &replies[0].scope)
    }

    async fn scan(&self, keyspace: Sharding, at: ReadAt) -> Result<View, Failure> {
        let mut request = self.keyspace(keyspace).scan();
        // The hash keyspace always has several shards, so a scan of the present must take a snapshot by itself.
        if keyspace == Sharding::Range || at != ReadAt::NewSnapshot {
            request = request.at(at);
        }
        let mut scan = request.await?;
        let mut rows = Rows::new();
        while let Some(entry) = scan.next().await? {
            rows.extend([row(entry)]);
        }
        view_of(rows, scan.scope())
    }

    async fn transact(&self, keyspace: Sharding, at: ReadAt) -> Result<View, Failure> {
        let mut transaction = self.client.transaction().at(at);
        for key in keys_of(keyspace) {
            transaction = transaction.get(name(keyspace), key);
        }
        let committed = transaction.await?;
        let rows = committed.results.into_iter().filter_map(|result| result.entry).map(row).collect();
        view_of(rows, &committed.scope.unwrap_or_default())
    }

    async fn aggregate(&self, keyspace: Sharding, at: Option<ReadAt>) -> Result<View, Failure> {
        let mut query = self.keyspace(keyspace).aggregate("sum(_value)").group_by("_key").timeout(self.deadline);
        if let Some(at) = at {
            query = query.at(at);
        }
        let answer = query.await?;
        let mut rows = Rows::new();
        for group in &answer.rows {
            let [key, sum] = &group[..] else { return Err(error(format!("a row has another shape: {group:?}"))) };
            rows.insert(key.as_str().unwrap_or_default().to_owned(), sum.as_i64().unwrap_or(i64::MIN));
        }
        let is_mirrored = answer.shards.iter().any(|shard| shard.source == "mirror");
        Ok(View { is_mirrored, ..view_of(rows, &answer.scope)? })
    }

    async fn export(&self, keyspace: Sharding, at: Option<ReadAt>) -> Result<View, Failure> {
        let flag = at.as_ref().map(|at| format!(" --at {}", at_text(at))).unwrap_or_default();
        let output = self.kvctl.kvctl_output(&format!("-k {} export{flag}", name(keyspace))).await.map_err(error)?;
        let remarks = text(&output.stderr);
        match output.status.code() {
            Some(0) if remarks.contains("part of a transaction") => return Err(Failure::PerShard(remarks)),
            Some(0) => {}
            Some(EXIT_USAGE | EXIT_NOT_FOUND) if at.is_some() => return Err(Failure::Refused(remarks)),
            _ => return Err(error(remarks)),
        }
        let mut rows = Rows::new();
        for line in text(&output.stdout).lines() {
            let line: serde_json::Value = serde_json::from_str(line).map_err(error)?;
            let field = |name: &str| line[name].as_str().unwrap_or_default();
            rows.insert(field("key").to_owned(), number_of(field("value").as_bytes()));
        }
        Ok(View::new(rows, remarks.split_whitespace().find_map(|word| word.parse().ok())))
    }

    async fn flight(&self, keyspace: Sharding, at: Option<ReadAt>) -> Result<View, Failure> {
        let mut command = serde_json::json!({ "keyspace": name(keyspace) });
        match keyspace {
            Sharding::Range => command["raw"] = true.into(),
            // Columns can come from the mirror.
            Sharding::Hash | Sharding::Partitioned(_) => command["columns"] = serde_json::json!(["_key", "_value"]),
        }
        if let Some(at) = at {
            command["at"] = at_text(&at).into();
        }
        timeout(self.deadline, Box::pin(flight::read(&self.channel, command))).await.map_err(error)?
    }

    async fn flight_sql(&self, keyspace: Sharding, at: Option<ReadAt>) -> Result<View, Failure> {
        let sql = format!(r#"SELECT _key, sum(_value) FROM "{}" GROUP BY _key"#, name(keyspace));
        let select = Box::pin(flight::select(&self.channel, sql, at.as_ref().map(at_text)));
        match timeout(self.deadline, select).await.map_err(error)? {
            // A release without Flight SQL must still pass the workload.
            Err(Failure::Error(failed)) if failed.reason.contains("take the tickets from GetFlightInfo") => {
                self.flight(keyspace, at).await
            }
            outcome => outcome,
        }
    }
}

impl super::Client for ClusterClient {
    /// Also switches the mirrors on, which the first release does not have.
    async fn configure(&self, history: History) -> Result<(), Failure> {
        let admin = self.administrator.admin().with_timeout(self.deadline);
        let columnar = KeyspaceOptions::default().columnar(true);
        let options = HistoryOptions::default().keep(history.keep).bytes_max(history.bytes_max.unwrap_or(0));
        admin.configure_history(name(history.keyspace), options).await?;
        admin.alter_keyspace(SNAPSHOT_HASH, columnar.into()).await?;
        let described = admin.describe_history(name(history.keyspace)).await?;
        if described.oldest_ms.is_none() || !described.unreachable_shards.is_empty() {
            return Err(error("not every shard records yet"));
        }
        Ok(())
    }

    async fn write(&self, write: &Write) -> Result<Option<Ack>, Failure> {
        let mut transaction = self.client.transaction();
        match write.clone() {
            Write::Batch { keys, value, ttl } => {
                let mut batch = self.keyspace(keys[0].keyspace).batch();
                for key in keys {
                    batch = match (value.map(|value| value.to_string()), ttl) {
                        (Some(value), Some(ttl)) => batch.operation(Put::new(key.name, value).ttl(ttl)),
                        (Some(value), None) => batch.put(key.name, value),
                        (None, _) => batch.delete(key.name),
                    };
                }
                let version = batch.await?.results.iter().filter_map(|result| result.version).max();
                return Ok(version.map(|version| Ack { stamp: version.stamp, seen: None }));
            }
            Write::Transaction { keys, value, get } => {
                if let Some(key) = get {
                    transaction = transaction.get(name(key.keyspace), key.name);
                }
                for key in keys {
                    transaction = match value {
                        Some(value) => transaction.put(name(key.keyspace), key.name, value.to_string()),
                        None => transaction.delete(name(key.keyspace), key.name),
                    };
                }
            }
            Write::Transfer { from, to, amount } => {
                transaction = transaction.increment(name(from.keyspace), from.name, -amount);
                transaction = transaction.increment(name(to.keyspace), to.name, amount);
            }
        }
        self.commit(transaction).await
    }

    async fn open(&self, keep: Duration, is_named: bool) -> Result<SnapshotId, Failure> {
        let create = self.client.create_snapshot([SNAPSHOT_RANGE, SNAPSHOT_HASH]).keep(keep);
        Ok(if is_named { create } else { create.transient() }.await?.id)
    }

    async fn renew(&self, id: &SnapshotId, keep: Duration) -> Result<(), Failure> {
        self.client.renew_snapshot(id, keep).await?;
        Ok(())
    }

    async fn release(&self, id: &SnapshotId) -> Result<(), Failure> {
        self.client.release_snapshot(id).await?;
        Ok(())
    }

    async fn read(&self, read: &Read) -> Result<View, Failure> {
        let Read { path, keyspace, at } = read.clone();
        let named = at.clone().unwrap_or(ReadAt::NewSnapshot);
        match path {
            Path::Get => Box::pin(self.get(keyspace, named)).await,
            Path::Scan => Box::pin(self.scan(keyspace, named)).await,
            Path::Txn => Box::pin(self.transact(keyspace, named)).await,
            Path::Aggregate | Path::Mirror => Box::pin(self.aggregate(keyspace, at)).await,
            Path::Export => Box::pin(self.export(keyspace, at)).await,
            Path::Flight => Box::pin(self.flight(keyspace, at)).await,
            Path::FlightSql => Box::pin(self.flight_sql(keyspace, at)).await,
        }
    }

    async fn watch(&self, keyspace: Sharding, length: Duration) -> Result<Replay, Failure> {
        let mut until = Instant::now() + self.deadline;
        let mut stream = self
            .keyspace(keyspace)
            .watch_prefix("")
            .allow_missing_values()
            .initial()
            .transactions()
            .await
            .map_err(classify)?;
        let mut initial = Rows::new();
        let mut replay = None;
        while let Ok(Some(event)) = timeout_at(until, stream.next()).await {
            match (event.map_err(classify)?, &mut replay) {
                (Event::Change(change), None) => initial.extend(change.entry.entry().cloned().map(row)),
                (Event::SnapshotDone, None) => {
                    replay = Some(Replay::new(std::mem::take(&mut initial)));
                    until = Instant::now() + length;
                }
                (Event::Transaction(transaction), Some(replay)) => {
                    let Some(changes) = transaction.changes.iter().map(new_value).collect() else { break };
                    replay.apply(transaction.version.stamp, changes);
                }
                _ => {}
            }
        }
        replay.ok_or_else(|| error("the initial rows did not arrive in time"))
    }
}
