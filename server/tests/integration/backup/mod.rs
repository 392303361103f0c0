//! `kvctl backup` against real nodes.

mod bank;
mod checks;
mod converting;
mod failures;
mod ingestion;
mod mock_s3;
mod moments;
mod restoring;
pub(crate) mod resuming;
mod s3;
mod schedules;
mod tokens;

use crate::cluster::{
    Cluster, calls,
    program::{Run, kvctl, kvctl_json, kvctl_with, program},
    wait_until,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_client::{Client, Entry, Options, ReadLevel, admin::KeyspaceSpec};
use rand::{
    Rng as _, SeedableRng as _,
    rand_core::UnwrapErr,
    rngs::{SmallRng, SysRng},
};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

const HOUR: Duration = Duration::from_secs(3_600);

async fn start(nodes: u64) -> (Cluster, Client) {
    let cluster = Cluster::start_with(nodes, |_| crate::cluster::FAST_ELECTIONS.to_owned()).await;
    let client = connect(&cluster);
    (cluster, client)
}

pub(crate) fn connect(cluster: &Cluster) -> Client {
    Client::new(cluster.endpoints(), Options { timeout: Duration::from_secs(30), ..Options::default() }).unwrap()
}

fn ap(merge: &str) -> KeyspaceSpec {
    KeyspaceSpec { mode: "ap".into(), merge: merge.into(), ..calls::hash(2).unwrap() }
}

/// A directory for backups, as an argument.
pub(crate) fn destination(cluster: &Cluster) -> String {
    cluster.root().join("backups").display().to_string()
}

/// Puts values that do not compress.
pub(crate) async fn fill(client: &Client, keyspace: &str, numbers: impl Iterator<Item = u64>, value_bytes: usize) {
    let is_ap = client.admin().keyspaces(&[keyspace]).await.unwrap()[0].spec.as_ref().unwrap().mode == "ap";
    let keyspace = client.keyspace(keyspace);
    let mut rng = SmallRng::from_rng(&mut UnwrapErr(SysRng));
    let put = |number| {
        let key = format!("key/{number:06}");
        let mut value = vec![0; value_bytes];
        let keyspace = &keyspace;
        rng.fill_bytes(&mut value);
        async move { if is_ap { keyspace.leaderless().put(key, value).await } else { keyspace.put(key, value).await } }
    };
    stream::iter(numbers).map(put).buffer_unordered(64).try_for_each(|_| async { Ok(()) }).await.unwrap();
}

pub(crate) async fn entries(client: &Client, keyspace: &str) -> Vec<Entry> {
    let is_ap = client.admin().keyspaces(&[keyspace]).await.unwrap()[0].spec.as_ref().unwrap().mode == "ap";
    let level = if is_ap { ReadLevel::Quorum } else { ReadLevel::Linearizable };
    let scan = client.keyspace(keyspace).scan().full_scan().level(level).await.unwrap();
    let mut entries: Vec<Entry> = scan.into_stream().try_collect().await.unwrap();
    entries.sort_by(|left, right| left.key.cmp(&right.key));
    entries
}

/// Keys with their values, and whether they expire.
async fn content(client: &Client, keyspace: &str) -> Vec<(Bytes, Bytes, Vec<Bytes>, bool)> {
    let entries = entries(client, keyspace).await.into_iter();
    entries.map(|entry| (entry.key, entry.value, entry.values, entry.expires_ms.is_some())).collect()
}

async fn keyspace_names(client: &Client) -> Vec<String> {
    client.admin().keyspaces(&[]).await.unwrap().into_iter().map(|keyspace| keyspace.name).collect()
}

pub(crate) fn files_of(destination: &str, backup: &Value) -> Vec<PathBuf> {
    let files = fs::read_dir(Path::new(destination).join(backup["id"].as_str().unwrap())).unwrap();
    files.map(|file| file.unwrap().path()).collect()
}

/// A `kvctl` that runs beside the test, and is killed when it is dropped.
pub(crate) struct Background(Child);

impl Background {
    pub(crate) fn start(cluster: &Cluster, arguments: &[&str], environment: &[(&str, &str)]) -> Self {
        let mut command = Command::new(program());
        command.env_clear().envs(environment.iter().copied()).env("KVCTL_ENDPOINTS", cluster.endpoints().join(","));
        Background(command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap())
    }

    async fn exit_code(&mut self) -> i32 {
        let status = wait_until("kvctl to end", || std::future::ready(self.0.try_wait().unwrap())).await;
        status.code().unwrap()
    }

    pub(crate) async fn terminate(mut self) -> i32 {
        rustix::process::kill_process(rustix::process::Pid::from_child(&self.0), rustix::process::Signal::TERM)
            .unwrap();
        self.exit_code().await
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

/// Waits until `backup list` shows this many finished backups, and returns them.
pub(crate) async fn finished(destination: &str, count: usize) -> Vec<Value> {
    wait_until("a finished backup", || async {
        let listed = kvctl_with(&[], &["backup", "list", destination, "-o", "json"]).await;
        let listed: Value = serde_json::from_str(&listed.out).ok()?;
        let backups = listed["backups"].as_array()?.iter().filter(|backup| backup["state"] == "finished");
        Some(backups.cloned().collect::<Vec<_>>()).filter(|backups| backups.len() >= count)
    })
    .await
}

#[track_caller]
pub(crate) fn assert_fails(run: Run, code: i32, parts: &[&str]) {
    assert_eq!(run.code, code, "{run:?}");
    for part in parts {
        assert!(run.err.contains(part), "{part} is not named: {run:?}");
    }
}

pub(crate) fn time_text(unix_ms: u64) -> String {
    let time = time::OffsetDateTime::from_unix_timestamp_nanos(i128::from(unix_ms) * 1_000_000).unwrap();
    time.format(&time::format_description::well_known::Rfc3339).unwrap()
}
