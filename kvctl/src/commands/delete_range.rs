//! `kvctl del --prefix` and `--start`/`--end`: scans the keys a page at a time and deletes each. Not atomic.

use super::keyspace;
use crate::{
    TIMEOUT_LONG,
    args::{Delete, Globals, OutputFormat, parse},
    client,
    exit::{Usage, print_stderr},
    output::{Output, Stdout, field},
    session::KeyspaceAccess,
};
use anyhow::Context as _;
use bytes::Bytes;
use kvorum_api::MergeRule;
use kvorum_client::{ClientError, DELETE_PAGE_KEYS, Effect, Failure, FailureKind, ReadLevel, Routing, WriteAck};
use serde_json::json;
use std::{ffi::OsString, process::ExitCode};

struct Deleter {
    access: KeyspaceAccess,
    /// Prefix, start and end.
    bounds: [Bytes; 3],
    full_scan: bool,
    is_dry_run: bool,
    lists_keys: bool,
    ack: Option<WriteAck>,
    /// The keys that were deleted, or found by a dry run.
    count: u64,
    /// The last key of the last page that is done.
    after: Option<Bytes>,
}

pub async fn run(globals: &Globals, output: &Output, flags: Delete) -> anyhow::Result<ExitCode> {
    let range = flags.range;
    let bounds = bounds([range.prefix, range.start, range.end]).map_err(|problem| Usage(problem.to_owned()))?;
    let described = keyspace::target(&client(globals, TIMEOUT_LONG)?.admin(), &globals.keyspace).await?;
    let is_ap = keyspace::is_leaderless(&described);
    if flags.ack.is_some() && !is_ap {
        return Err(Usage(format!("--ack is for ap keyspaces, and {} is cp: leave it out", described.name)).into());
    }
    let rule = keyspace::merge_rule(&described);
    let has_siblings = rule == Some(MergeRule::Siblings.as_str());
    // A delete of siblings names what it removes.
    let ack =
        if rule.is_some() && !has_siblings { Some(keyspace::removal_ack(&described, flags.ack)) } else { flags.ack };
    let mut deleter = Deleter {
        access: KeyspaceAccess::open(globals)?,
        bounds,
        full_scan: range.full_scan,
        is_dry_run: range.dry_run,
        lists_keys: range.dry_run && output.format != OutputFormat::Json,
        ack,
        count: 0,
        after: None,
    };
    if !is_ap {
        deleter.pass(ReadLevel::Linearizable).await?;
    } else if keyspace::effective_ack(&described, flags.ack) == WriteAck::All {
        deleter.pass_at_all().await?;
    } else {
        deleter.pass_at_quorum().await?;
    }
    let count = deleter.count;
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
    if is_dry_run {
        format!("the list is incomplete after {count} keys")
    } else {
        format!("stopped after at least {count} keys were deleted; run the command again for the rest")
    }
}

/// The failure, if a request had no effect because replicas were unavailable.
fn unavailable(outcome: &anyhow::Result<()>) -> Option<&Failure> {
    let failure = outcome.as_ref().err()?.downcast_ref::<ClientError>()?.failure()?;
    if failure.kind == FailureKind::Unavailable && failure.effect == Effect::None { Some(failure) } else { None }
}

impl Deleter {
    /// A full replica that has missed a write takes deletes, but fails a read of all replicas. So that read is repeated
    /// once the keys that a quorum lists are deleted.
    async fn pass_at_all(&mut self) -> anyhow::Result<()> {
        let mut outcome = self.pass(ReadLevel::All).await;
        if unavailable(&outcome).is_some() && !self.is_dry_run {
            let confirmed = self.after.clone();
            self.pass_at_quorum().await?;
            self.after = confirmed;
            outcome = self.pass(ReadLevel::All).await;
        }
        if unavailable(&outcome).is_none() {
            return outcome;
        }
        outcome.context("not every replica lists its keys: --ack quorum accepts that a key on a minority may remain")
    }

    /// A full replica refuses the read repair of a value, but not of a tombstone. So a quorum that needs it can confirm
    /// the range once the keys that one replica lists are deleted.
    async fn pass_at_quorum(&mut self) -> anyhow::Result<()> {
        let outcome = self.pass(ReadLevel::Quorum).await;
        // Without a quorum nothing may be deleted.
        let is_unrepaired = unavailable(&outcome).is_some_and(Failure::is_failed_read_repair);
        if !is_unrepaired || self.is_dry_run {
            return outcome;
        }
        let confirmed = self.after.clone();
        // The failed scan may have made the endpoint look slow, and the client would then ask the full replica.
        self.access.client = self.access.client.clone().with_routing(Routing::Endpoints);
        self.pass(ReadLevel::One).await?;
        self.after = confirmed;
        self.pass(ReadLevel::Quorum).await.context("keys may remain: give --endpoints only a node that has disk space")
    }

    /// Deletes or lists the rest of the range, as a scan at `level` finds it.
    async fn pass(&mut self, level: ReadLevel) -> anyhow::Result<()> {
        let mut stdout = Stdout::new();
        loop {
            let page = self.page(level).await;
            let page =
                if self.count == 0 { page? } else { page.with_context(|| progress(self.count, self.is_dry_run))? };
            if self.lists_keys {
                for key in &page {
                    stdout.line(&field(key))?;
                }
            } else if !self.is_dry_run {
                let deleted = self.access.delete_listed(&page, Some(level), self.ack).await;
                deleted.with_context(|| progress(self.count, false))?;
            }
            self.count += page.len() as u64;
            if (page.len() as u64) < DELETE_PAGE_KEYS {
                return stdout.flush();
            }
            self.after = page.last().cloned();
        }
    }

    async fn page(&self, level: ReadLevel) -> Result<Vec<Bytes>, ClientError> {
        let [prefix, start, end] = &self.bounds;
        let mut scan = self.access.scan().level(level);
        scan = if prefix.is_empty() { scan.start(start.clone()).end(end.clone()) } else { scan.prefix(prefix.clone()) };
        if self.full_scan {
            scan = scan.full_scan();
        }
        if let Some(after) = self.after.clone() {
            scan = scan.after(after);
        }
        scan.keys_to_delete().await
    }
}
