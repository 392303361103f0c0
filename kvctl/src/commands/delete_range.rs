//! `kvctl del --prefix` and `--start`/`--end`: scans the keys a page at a time and deletes each. Not atomic.

use super::keyspace;
use crate::{
    TIMEOUT_LONG,
    args::{Delete, Globals, OutputFormat, parse},
    client,
    exit::{Usage, print_stderr},
    output::{Output, Stdout, escaped},
    session::KeyspaceAccess,
};
use anyhow::Context as _;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kvorum_api::MergeRule;
use kvorum_client::{ClientError, ReadLevel, WriteAck};
use serde_json::json;
use std::{ffi::OsString, process::ExitCode};

/// Keys of one scan, so that none stays open for long.
const PAGE_KEYS: u64 = 4_096;
const CONCURRENT_DELETES_MAX: usize = 256;

struct Deleter {
    access: KeyspaceAccess,
    /// Sees every write that was acknowledged before the command started.
    level: ReadLevel,
    has_siblings: bool,
    ack: Option<WriteAck>,
}

pub async fn run(globals: &Globals, output: &Output, flags: Delete) -> anyhow::Result<ExitCode> {
    let range = flags.range;
    let bounds = bounds([range.prefix, range.start, range.end]).map_err(|problem| Usage(problem.to_owned()))?;
    let described = keyspace::target(&client(globals, TIMEOUT_LONG)?.admin(), &globals.keyspace).await?;
    let is_ap = keyspace::is_leaderless(&described);
    if flags.ack.is_some() && !is_ap {
        return Err(Usage(format!("--ack is for ap keyspaces, and {} is cp: leave it out", described.name)).into());
    }
    let acks_all = match flags.ack {
        Some(ack) => ack == WriteAck::All,
        None => described.wish.as_ref().is_some_and(|spec| spec.write_ack == WriteAck::All.as_str()),
    };
    let level = match (is_ap, acks_all) {
        (false, _) => ReadLevel::Linearizable,
        (true, false) => ReadLevel::Quorum,
        (true, true) => ReadLevel::All,
    };
    let deleter = Deleter {
        access: KeyspaceAccess::open(globals)?,
        level,
        has_siblings: keyspace::merge_rule(&described) == Some(MergeRule::Siblings.as_str()),
        ack: flags.ack,
    };
    let (mut count, mut after, mut stdout) = (0_u64, None, Stdout::new());
    loop {
        let page = deleter.page(&bounds, range.full_scan, after).await;
        let page = if count == 0 { page? } else { page.with_context(|| progress(count, range.dry_run))? };
        after = page.last().cloned();
        if range.dry_run && output.format != OutputFormat::Json {
            page.iter().try_for_each(|key| stdout.line(&escaped(key)))?;
        } else if !range.dry_run {
            deleter.delete_all(&page).await.with_context(|| progress(count, false))?;
        }
        count += page.len() as u64;
        if (page.len() as u64) < PAGE_KEYS {
            break;
        }
    }
    stdout.flush()?;
    drop(stdout);
    deleter.access.save_session()?;
    let keys = if count == 1 { "key" } else { "keys" };
    match (output.format, range.dry_run) {
        (OutputFormat::Json, dry_run) => {
            output
                .json(&json!({ "matched": count, "deleted": if dry_run { 0 } else { count }, "dry_run": dry_run }))?;
        }
        (OutputFormat::Table | OutputFormat::Raw, true) => print_stderr(&format!("would delete {count} {keys}")),
        (OutputFormat::Table | OutputFormat::Raw, false) => output.line(&format!("deleted {count} {keys}"))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Checks prefix, start and end. An empty one is more likely an unset variable than a request to delete everything.
fn bounds(given: [Option<OsString>; 3]) -> Result<[Bytes; 3], &'static str> {
    if given.iter().all(Option::is_none) {
        return Err("--dry-run and --full-scan need --prefix, --start or --end");
    }
    if given.iter().flatten().any(|bound| bound.is_empty()) {
        return Err("a bound is empty: leave it out, or use `kvctl keyspace drop` to remove every key");
    }
    let [prefix, start, end] = given.map(|bound| Bytes::from(bound.map(parse::key).unwrap_or_default()));
    if !end.is_empty() && end < start {
        return Err("--end is below --start: swap them");
    }
    Ok([prefix, start, end])
}

fn progress(count: u64, is_dry_run: bool) -> String {
    match is_dry_run {
        true => format!("the list is incomplete after {count} keys"),
        false => format!("stopped after at least {count} keys were deleted; run the command again for the rest"),
    }
}

impl Deleter {
    async fn page(
        &self,
        [prefix, start, end]: &[Bytes; 3],
        full_scan: bool,
        after: Option<Bytes>,
    ) -> Result<Vec<Bytes>, ClientError> {
        let mut scan = self.access.scan().level(self.level).keys_only().limit(PAGE_KEYS);
        scan = if prefix.is_empty() { scan.start(start.clone()).end(end.clone()) } else { scan.prefix(prefix.clone()) };
        if full_scan {
            scan = scan.full_scan();
        }
        if let Some(after) = after {
            scan = scan.after(after);
        }
        let (mut rows, mut keys) = (scan.await?, Vec::new());
        while let Some(entry) = rows.next().await? {
            keys.push(entry.key);
        }
        Ok(keys)
    }

    async fn delete_all(&self, keys: &[Bytes]) -> Result<(), ClientError> {
        let mut deletes = stream::iter(keys).map(|key| self.delete(key)).buffer_unordered(CONCURRENT_DELETES_MAX);
        while let Some(deleted) = deletes.next().await {
            // Without the request id: it is the command that is repeated, not one delete.
            deleted.map_err(|error| error.failure().cloned().map_or(error, ClientError::from))?;
        }
        Ok(())
    }

    async fn delete(&self, key: &Bytes) -> Result<(), ClientError> {
        let write = match (self.has_siblings, self.ack) {
            (true, _) => {
                self.access.siblings().delete(key.clone(), self.access.get(key).level(self.level).await?.context)
            }
            (false, Some(_)) => self.access.leaderless().delete(key.clone()),
            (false, None) => return self.access.delete(key.clone()).await.map(drop),
        };
        match self.ack {
            Some(ack) => write.ack(ack).await.map(drop),
            None => write.await.map(drop),
        }
    }
}
