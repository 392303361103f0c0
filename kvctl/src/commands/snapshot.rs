//! `kvctl snapshot`: creates, lists, renews and releases snapshots; and the snapshot that a bulk read takes by default.

use crate::{
    TIMEOUT_DEFAULT, TIMEOUT_LONG,
    args::{Globals, OutputFormat, parse},
    client,
    exit::{NotFound, UNAVAILABLE, print_stderr},
    output::{
        Output, escaped, non_empty,
        table::{table, text_or_dash},
        time_text,
    },
};
use clap::{Args, Subcommand};
use kvorum_api::{proto::KeyspaceDescription, snapshot, text};
use kvorum_client::{Client, ClientError, ReadAt, SnapshotId, snapshot::Snapshot};
use serde_json::{Value, json};
use std::{process::ExitCode, time::Duration};

/// How long a default snapshot is kept until the read renews it.
const DEFAULT_SNAPSHOT_KEEP: Duration = Duration::from_secs(60);

/// The time to take a default snapshot grows by this for each shard.
const TIME_PER_SHARD: Duration = Duration::from_millis(20);

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot and print its id; read it with `--at ID`
    Create {
        #[command(flatten)]
        keyspaces: KeyspaceList,
        #[command(flatten)]
        keep: Keep,
        /// Take it of an earlier moment that is still kept: a time, an age (-5m) or another snapshot [default: now]
        #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
        at: Option<ReadAt>,
    },
    /// List your snapshots; all of them for an administrator of the keyspace
    List(KeyspaceList),
    /// Keep a snapshot for longer
    Renew {
        id: SnapshotId,
        #[command(flatten)]
        keep: Keep,
    },
    /// End a snapshot; succeeds if it has ended already
    Release { id: SnapshotId },
}

// Takes the place of the global flag, which allows one keyspace.
#[derive(Debug, Args)]
pub struct KeyspaceList {
    /// Keyspaces, separated by commas; may be given more than once [default: all of mode cp]
    #[arg(short, long, value_name = "NAMES")]
    keyspace: Vec<String>,
}

impl KeyspaceList {
    /// Unless the flag is given, clap fills in the global flag's default.
    fn names(&self, is_given: bool) -> Vec<&str> {
        let given = if is_given { &self.keyspace[..] } else { &[] };
        given.iter().flat_map(|names| names.split(',')).map(str::trim).collect()
    }
}

#[derive(Debug, Args)]
pub struct Keep {
    /// How long to keep it from now, at most 1h
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse::duration)]
    keep: Duration,
}

pub async fn run(
    globals: &Globals,
    output: &Output,
    command: SnapshotCommand,
    is_keyspace_given: bool,
) -> anyhow::Result<ExitCode> {
    let client = client(globals, TIMEOUT_DEFAULT)?;
    match command {
        SnapshotCommand::Create { keyspaces, keep, at } => {
            let mut create = client.create_snapshot(keyspaces.names(is_keyspace_given)).keep(keep.keep);
            if let Some(at) = at {
                create = create.at(at);
            }
            let snapshot = create.timeout(globals.timeout.unwrap_or(TIMEOUT_LONG)).await?;
            print_one(output, &snapshot, &snapshot.id.to_string())?;
        }
        SnapshotCommand::List(keyspaces) => return list(&client, output, &keyspaces.names(is_keyspace_given)).await,
        SnapshotCommand::Renew { id, keep } => match client.renew_snapshot(&id, keep.keep).await {
            Ok(snapshot) => print_one(output, &snapshot, "OK")?,
            Err(error) if error.is_snapshot_not_found() => return Err(NotFound(error.to_string()).into()),
            Err(error) => return Err(error.into()),
        },
        SnapshotCommand::Release { id } => {
            let existed = client.release_snapshot(&id).await?;
            if output.format == OutputFormat::Json {
                output.json(&json!({ "id": id.to_string(), "released": existed }))?;
            } else if existed {
                output.line("OK")?;
            } else if id.hold.is_none() {
                output.line("OK (it was taken for one read, and ends by itself)")?;
            } else {
                output.line("OK (it had ended already)")?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print_one(output: &Output, snapshot: &Snapshot, line: &str) -> anyhow::Result<()> {
    if output.format == OutputFormat::Json {
        return output.json(&snapshot_json(snapshot));
    }
    if !output.quiet {
        print_stderr(&format!(
            "{} as of {} · kept until {}",
            escaped(snapshot.keyspaces.join(", ").as_bytes()),
            snapshot::time_text(snapshot.time_ms),
            time_text(snapshot.expires_ms)
        ));
    }
    output.line(line)
}

async fn list(client: &Client, output: &Output, keyspaces: &[&str]) -> anyhow::Result<ExitCode> {
    let listed = client.snapshots(keyspaces).await?;
    let unreachable: Vec<u64> = listed.unreachable_shards.iter().map(|shard| shard.0).collect();
    if output.format == OutputFormat::Json {
        let snapshots: Vec<Value> = listed.snapshots.iter().map(snapshot_json).collect();
        output.json(&json!({ "snapshots": snapshots, "unreachable_shards": unreachable }))?;
    } else {
        let row = |snapshot: &Snapshot| {
            [
                snapshot.id.to_string(),
                escaped(snapshot.keyspaces.join(",").as_bytes()),
                snapshot::time_text(snapshot.time_ms),
                time_text(snapshot.expires_ms),
                text_or_dash(&escaped(snapshot.owner.as_bytes())),
            ]
        };
        let header = ["SNAPSHOT", "KEYSPACES", "AS OF", "KEPT UNTIL", "OWNER"];
        output.line(&table(header, listed.snapshots.iter().map(row)))?;
    }
    if unreachable.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    print_stderr(&format!(
        "warning: the list may be incomplete: {} did not answer",
        text::named("shard", &unreachable)
    ));
    Ok(ExitCode::from(UNAVAILABLE))
}

fn snapshot_json(snapshot: &Snapshot) -> Value {
    json!({
        "id": snapshot.id.to_string(),
        "keyspaces": snapshot.keyspaces,
        "time_ms": snapshot.time_ms,
        "expires_ms": snapshot.expires_ms,
        "owner": non_empty(&snapshot.owner),
    })
}

/// Takes the snapshot of a read that can do without one, and so does not wait long for it.
pub async fn take_default(
    client: &Client,
    globals: &Globals,
    keyspace: &KeyspaceDescription,
) -> Result<SnapshotId, ClientError> {
    let timeout = globals.timeout.unwrap_or(TIMEOUT_DEFAULT + TIME_PER_SHARD * keyspace.shards.len() as u32);
    let create = client.create_snapshot([globals.keyspace.as_str()]).transient().keep(DEFAULT_SNAPSHOT_KEEP);
    Ok(create.timeout(timeout).await?.id)
}

/// Whether a read failed because its moment can no longer be read.
pub fn has_ended(error: &ClientError) -> bool {
    error.is_snapshot_not_found() || error.is_history_unavailable()
}
