//! The checkpoint of a restore: what it restores, and how much of that is loaded.
//!
//! It is one JSON row in a temporary keyspace of its own, so the same command finds it from any machine.
//!
//! **Invariant.** It counts only acknowledged rows. Every save is conditional on the last, so of two runs one stops.

use super::{choice::Request, target::is_converted, temporary};
use crate::{
    commands::backup::{Cluster, loader::ShardPosition},
    exit::{Conflict, Incomplete},
};
use kvorum_api::proto;
use kvorum_client::{ClientError, Condition, Version};
use parking_lot::Mutex;
use rand::{RngExt as _, rand_core::UnwrapErr, rngs::SysRng};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

const KEY: &str = "checkpoint";

/// Enough for as many shards as a cluster can have.
const VALUE_BYTES_MAX: u64 = 4 << 20;

/// Fields may be added with a default. A row that cannot be read means that the restore starts again.
#[derive(Clone, Default, Deserialize, Serialize)]
pub struct RestoreState {
    /// The run that wrote it.
    pub run: u64,
    /// The arguments that say what is restored, and under which name.
    pub target: String,
    /// The arguments that chose the backup and the time.
    pub selection: String,
    pub backup: String,
    pub time_ms: u64,
    /// Whether the backup was of another cluster, as found before the restore changed anything.
    pub is_other_cluster: bool,
    /// By their new names.
    pub keyspaces: BTreeMap<String, SavedKeyspace>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
pub struct SavedKeyspace {
    pub id: u32,
    /// The sum over its shards. An unsafe recovery raises it, and may have lost loaded rows.
    pub incarnations: u64,
    /// One for each shard of the backup.
    pub shards: Vec<ShardPosition>,
}

impl SavedKeyspace {
    pub fn is_loaded(&self) -> bool {
        self.shards.iter().all(|shard| shard.is_loaded)
    }
}

impl RestoreState {
    pub fn rows(&self) -> u64 {
        self.keyspaces.values().flat_map(|keyspace| &keyspace.shards).map(|shard| shard.rows).sum()
    }
}

pub struct Checkpoint<'a> {
    cluster: &'a Cluster,
    keyspace: proto::KeyspaceDescription,
    /// Of the row; `None` until it is written.
    version: Mutex<Option<Version>>,
    pub saved: Mutex<RestoreState>,
}

pub fn target_of(request: Request<'_>) -> String {
    let args = request.args;
    let mut target = serde_json::json!([request.only, args.name, args.replicas]);
    if is_converted(args) {
        target = serde_json::json!([target, args.mode, args.shard_by, args.split_at]);
    }
    if args.without_regions { format!("{target} without regions") } else { target.to_string() }
}

pub fn selection_of(request: Request<'_>) -> String {
    serde_json::json!([request.args.at, request.args.id]).to_string()
}

/// Restores to one name share a checkpoint, so that a later one cleans up after an earlier one.
fn name_of(request: Request<'_>) -> String {
    let target = request.args.name.as_deref().or(request.only).unwrap_or_default();
    format!("checkpoint-{:016x}", xxh3_64(target.as_bytes()))
}

impl<'a> Checkpoint<'a> {
    /// What an earlier restore to the same name left. The caller becomes its owner with the next save.
    pub async fn find(cluster: &'a Cluster, request: Request<'_>) -> anyhow::Result<Option<Self>> {
        let prefix = format!("{}{}-", temporary::PREFIX, name_of(request));
        let keyspaces = cluster.client.admin().keyspaces(&[]).await?;
        let Some(keyspace) = keyspaces.into_iter().find(|keyspace| keyspace.name.starts_with(&prefix)) else {
            return Ok(None);
        };
        let mut checkpoint = Checkpoint { cluster, keyspace, version: Mutex::new(None), saved: Mutex::default() };
        match checkpoint.read().await {
            Ok(Some((saved, version))) => {
                *checkpoint.saved.get_mut() = RestoreState { run: new_run(), ..saved };
                *checkpoint.version.get_mut() = Some(version);
            }
            Ok(None) => {}
            Err(_) if request.args.restart => {}
            Err(error) => {
                let problem = "cannot read the checkpoint of an earlier restore: try again, or pass --restart";
                return Err(anyhow::Error::from(error).context(problem));
            }
        }
        Ok(Some(checkpoint))
    }

    pub async fn create(cluster: &'a Cluster, request: Request<'_>, saved: RestoreState) -> anyhow::Result<Self> {
        let spec = proto::KeyspaceSpec { value_bytes_max: VALUE_BYTES_MAX, ..Default::default() };
        let settings = proto::BackupSettings { spec: Some(spec), options: None };
        let keyspace = temporary::create(cluster, &name_of(request), settings, proto::Placement::default()).await?;
        let saved = Mutex::new(RestoreState { run: new_run(), ..saved });
        Ok(Checkpoint { cluster, keyspace, version: Mutex::new(None), saved })
    }

    async fn read(&self) -> Result<Option<(RestoreState, Version)>, ClientError> {
        let keyspace = self.cluster.client.keyspace(&self.keyspace.name);
        let reply = keyspace.get(KEY).timeout(self.cluster.timeout).await?;
        Ok(reply.entry.map(|entry| (serde_json::from_slice(&entry.value).unwrap_or_default(), entry.version)))
    }

    /// After a failed or cancelled save, no other can succeed.
    pub async fn save(&self) -> anyhow::Result<()> {
        let value = serde_json::to_vec(&*self.saved.lock())?;
        let condition = match *self.version.lock() {
            Some(version) => Condition::Version(version),
            None => Condition::Absent,
        };
        let keyspace = self.cluster.client.keyspace(&self.keyspace.name);
        let taken_over = || Conflict("another restore to the same name has taken over".to_owned());
        match keyspace.put(KEY, value).condition(condition).timeout(self.cluster.timeout).await {
            Ok(written) => {
                *self.version.lock() = written.version();
                Ok(())
            }
            Err(ClientError::NotApplied(_)) => Err(taken_over().into()),
            Err(ClientError::Failed(failure)) if failure.reason == "UNKNOWN_KEYSPACE" => Err(taken_over().into()),
            // Its hint about a request id would not apply.
            Err(ClientError::Unknown(write)) => Err(Incomplete(format!("cannot save the checkpoint: {write}")).into()),
            Err(error) => Err(anyhow::Error::from(error).context("cannot save the checkpoint")),
        }
    }

    /// Whether no other run has saved it since this one did.
    pub async fn is_owned(&self) -> anyhow::Result<bool> {
        let run = self.saved.lock().run;
        Ok(self.read().await?.is_none_or(|(saved, _)| saved.run == run))
    }

    /// Drops the keyspaces that have no name yet, and then its own.
    pub async fn remove(&self) -> anyhow::Result<()> {
        let mut ids: Vec<u32> = self.saved.lock().keyspaces.values().map(|keyspace| keyspace.id).collect();
        ids.push(self.keyspace.id);
        temporary::drop_all(self.cluster, &ids).await
    }
}

fn new_run() -> u64 {
    UnwrapErr(SysRng).random()
}
