//! `kvctl import redis://`: copies one database of a running Redis or Valkey, or all primaries of a cluster.
//!
//! ```text
//!   SCAN ─▶ TYPE ─▶ length and size ─▶ WATCH · value · PTTL · EXEC ─▶ rows ─▶ the lanes of an import
//!   └ each step is one pipeline for a page of keys ┘    a large collection: WATCH · part · part … EXEC
//! ```
//!
//! **Invariant.** The source is only read. A key that exists throughout is copied or reported. Unless
//! `--allow-stale` is given, each key is of one moment, and a source that reports a write meanwhile fails the copy.

mod cluster;
mod connection;
mod copier;
mod keys;
mod stream;
mod write_mark;

use super::{
    CHUNKS_WAITING_MAX, Target,
    checkpoint::{Checkpointer, ImportPosition},
    load,
    report::{Input, Report},
    rule_of,
};
use crate::{
    TIMEOUT_LONG,
    args::{Globals, Import},
    exit::{Usage, print_stderr},
    output::Output,
};
use connection::{Connection, Server};
use copier::Copier;
use kvorum_api::MergeRule;
use std::{path::Path, process::ExitCode, sync::Arc};
use tokio::{sync::mpsc, task::JoinSet};
use write_mark::WriteMark;

const SCHEMES: [&str; 4] = ["redis", "rediss", "valkey", "valkeys"];

/// The argument as a URL, if it names a Redis. A mistyped one counts, so that no error about a file shows its password.
pub fn url_of(argument: &Path) -> Option<&str> {
    let text = argument.to_str()?;
    let (scheme, _) = text.split_once(':')?;
    let is_redis = SCHEMES.iter().any(|known| scheme.trim().eq_ignore_ascii_case(known));
    if is_redis && !argument.exists() { Some(text) } else { None }
}

pub async fn run(globals: &Globals, output: &Output, import: &Import, url: &str) -> anyhow::Result<ExitCode> {
    check_flags(import)?;
    let server = Server::parse(url, globals.timeout.unwrap_or(TIMEOUT_LONG))?;
    let mut connection = Connection::open(&server).await?;
    let primaries = cluster::primaries(&mut connection).await?;
    // Of a cluster only the primaries are read.
    let checks_link = primaries.is_none() && !import.allow_stale;
    if checks_link {
        check_link(&mut connection).await?;
    }
    let mut keys = 0;
    let mut servers = Vec::new();
    match &primaries {
        None => {
            keys = count_keys(&mut connection, server.database).await?;
            servers.push(server.clone());
        }
        Some(primaries) => {
            for primary in primaries {
                let server = server.at(&primary.host, primary.port);
                keys += count_keys(&mut Connection::open(&server).await?, server.database).await?;
                servers.push(server);
            }
        }
    }
    drop(connection);

    let target = Target::find(globals).await?;
    let rule = rule_of(target.described.as_ref());
    if !matches!(rule, MergeRule::Lww | MergeRule::Typed) {
        let name = &globals.keyspace;
        return Err(Usage(format!(
            "{name} merges by {rule}: copy a Redis into a keyspace of mode cp, or one that merges by typed"
        ))
        .into());
    }
    let report = Report::start(output, Input::Redis { keys }, import.errors.as_deref())?;
    let checkpointer = Arc::new(Checkpointer::begin(None, ImportPosition::default()));
    let context = target.context(globals, import, report, checkpointer)?;

    let (chunks, parsed) = mpsc::channel(CHUNKS_WAITING_MAX);
    let watched = chunks.clone();
    let mut copier = Copier::new(context.clone(), chunks, target.value_bytes_max(), import.allow_stale);
    let allows_stale = import.allow_stale;
    let mut reader = JoinSet::new();
    reader.spawn(async move {
        let copy = async {
            let mut marks = Vec::new();
            for server in servers.iter().filter(|_| !allows_stale) {
                marks.push((server, WriteMark::of(server).await?));
            }
            for server in &servers {
                copier.copy(server).await?;
            }
            if checks_link {
                check_link(&mut Connection::open(&server).await?).await?;
            }
            cluster::check_unchanged(&server, primaries).await?;
            for (server, mark) in marks {
                mark.check_unchanged(server).await?;
            }
            anyhow::Ok(())
        };
        tokio::select! {
            biased;
            () = watched.closed() => Ok(()),
            outcome = Box::pin(copy) => outcome,
        }
    });
    let outcome = async { reader.join_next().await.expect("the reader was spawned")? };
    load(&target, &context, import, output, parsed, outcome).await
}

fn check_flags(import: &Import) -> Result<(), Usage> {
    if import.resume {
        return Err(Usage("--resume is for files: to continue a copy from Redis, repeat the command".to_owned()));
    }
    let flag = match import.reading.file_flag() {
        Some(flag) => flag,
        None if import.key.is_some() => "--key",
        None if import.allow_duplicates => "--allow-duplicates",
        None if import.reading.schema.is_some() => "--schema",
        None => return Ok(()),
    };
    Err(Usage(format!("{flag} is for files, and keys from Redis are copied as they are: leave it out")))
}

/// Fails if the server is a replica that does not follow its primary, and so may have old keys or none.
async fn check_link(connection: &mut Connection) -> anyhow::Result<()> {
    let info = connection.text(&["INFO", "replication"]).await?;
    let is_stale = info.lines().any(|line| matches!(line, "master_link_status:down" | "master_sync_in_progress:1"));
    anyhow::ensure!(
        !is_stale,
        "the Redis is a replica without a link to its primary, so its keys may be old or missing: name the primary, \
         repeat this once the link is up, or accept that with --allow-stale"
    );
    Ok(())
}

/// The number of keys in a database. Mentions the other databases that have keys.
async fn count_keys(connection: &mut Connection, database: i64) -> anyhow::Result<u64> {
    let info = connection.text(&["INFO", "keyspace"]).await?;
    let mut count = 0;
    let mut others = Vec::new();
    // db0:keys=3,expires=1,avg_ttl=5
    for line in info.lines() {
        let Some((number, fields)) = line.strip_prefix("db").and_then(|line| line.split_once(":keys=")) else {
            continue;
        };
        let keys: u64 = fields.split(',').next().and_then(|keys| keys.parse().ok()).unwrap_or(0);
        if number == database.to_string() {
            count = keys;
        } else if keys > 0 {
            others.push(format!("database {number} has {keys}"));
        }
    }
    if !others.is_empty() {
        print_stderr(&format!(
            "note: only the keys of database {database} are copied; {}. To copy another, end the URL with /NUMBER",
            others.join(", ")
        ));
    }
    Ok(count)
}
