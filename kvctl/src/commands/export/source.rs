//! The scan behind an export: its snapshot and its read level.
//!
//! **Invariant.** Unless `--level` or `--per-shard` asks for less, the rows include every write that a majority
//! acknowledged before the export began, and in a CP keyspace they are of one moment. Otherwise the export fails.

use super::collection::{ExportRow, RowReader};
use crate::{
    args::{Export, Globals, parse},
    commands::{keyspace::is_leaderless, snapshot},
    exit::Usage,
    output::escaped,
    session::with_level,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, proto::KeyspaceDescription};
use kvorum_client::{Client, ClientError, FailureKind, ReadAt, ReadLevel, ReadScope, Scan, ScanStream, SnapshotId};

/// Where an export begins or continues.
#[derive(Debug, Default)]
pub struct Start {
    /// The last key that was checkpointed.
    pub after: Option<Bytes>,
    /// The snapshot that the checkpoint names.
    pub snapshot: Option<SnapshotId>,
    /// The moment that was asked for.
    pub requested: Option<ReadAt>,
}

/// The entries of an export, in placement order.
pub struct Source<'a> {
    client: &'a Client,
    globals: &'a Globals,
    export: &'a Export,
    keyspace: &'a KeyspaceDescription,
    /// `None` reads each shard at its own moment.
    moment: Option<ReadAt>,
    scope: ReadScope,
    stream: Option<ScanStream>,
    /// The last key that was returned or checkpointed.
    after: Option<Bytes>,
    /// Whether the current scan has returned an entry.
    has_progressed: bool,
}

/// The level that reads a majority, if the keyspace's own level does not.
fn raised_level(keyspace: &KeyspaceDescription) -> Option<ReadLevel> {
    let own = keyspace.spec.as_ref()?.read_level.as_str();
    match own {
        "session" | "one" | "local_quorum" if is_leaderless(keyspace) => Some(ReadLevel::Quorum),
        "session" | "local" | "bounded" if !is_leaderless(keyspace) => Some(ReadLevel::Linearizable),
        _ => None,
    }
}

fn is_unavailable(error: &ClientError) -> bool {
    error.failure().is_some_and(|failure| failure.kind == FailureKind::Unavailable)
}

fn lacks_majority(error: &ClientError) -> bool {
    error.failure().is_some_and(|failure| matches!(failure.reason.as_str(), "NO_QUORUM" | "NOT_LEADER"))
}

impl<'a> Source<'a> {
    pub fn new(
        client: &'a Client,
        globals: &'a Globals,
        export: &'a Export,
        keyspace: &'a KeyspaceDescription,
    ) -> Self {
        Source {
            client,
            globals,
            export,
            keyspace,
            moment: None,
            scope: ReadScope::default(),
            stream: None,
            after: None,
            has_progressed: false,
        }
    }

    /// Chooses the moment, and returns once the cluster has responded.
    pub async fn start(&mut self, start: Start) -> anyhow::Result<()> {
        self.after = start.after;
        let is_linearizable = self.globals.level.is_none_or(|level| level == ReadLevel::Linearizable);
        let takes_snapshot = is_linearizable && !self.export.per_shard && !is_leaderless(self.keyspace);
        self.moment = match (start.requested, start.snapshot) {
            (Some(_), Some(id)) => Some(id.into()),
            (Some(at), None) => Some(at),
            (None, _) if !takes_snapshot => None,
            (None, _) if self.after.is_none() => Some(self.take_snapshot().await?.into()),
            (None, Some(saved)) => Some(saved.into()),
            (None, None) => {
                let problem = "the export was begun without a snapshot: continue it with --per-shard, or start over \
                               with --overwrite";
                return Err(Usage(problem.to_owned()).into());
            }
        };
        self.open().await
    }

    async fn take_snapshot(&self) -> anyhow::Result<SnapshotId> {
        let error = match snapshot::take_default(self.client, self.globals, self.keyspace).await {
            Ok(id) => return Ok(id),
            Err(error) => error,
        };
        if error.failure().is_some_and(|failure| failure.reason == "UNKNOWN_KEYSPACE") {
            return Err(error.into());
        }
        Err(anyhow::Error::new(error).context(
            "cannot take a snapshot. --per-shard exports without one, and may show part of a transaction; --level \
             local needs no majority either, and may lack acknowledged writes",
        ))
    }

    /// Starts a scan after the last key.
    async fn open(&mut self) -> anyhow::Result<()> {
        self.has_progressed = false;
        // Once a scan has ended, the client refuses to resume it in another order of the keys.
        self.stream = None;
        let stream = Box::pin(self.scan().without_leased()).await.map_err(|error| self.explain(error))?;
        self.scope = stream.scope().clone();
        self.stream = Some(stream);
        Ok(())
    }

    /// Whether the rows are of one moment.
    pub fn scope(&self) -> &ReadScope {
        &self.scope
    }

    /// The next row; `None` at the end.
    pub async fn next(&mut self) -> anyhow::Result<Option<ExportRow>> {
        let reader = RowReader { client: self.client, globals: self.globals, keyspace: self.keyspace };
        while let Some(stream) = &mut self.stream {
            let next = stream.next().await;
            if let Some(key) = stream.leased_key().filter(|_| !self.export.skip_leased) {
                anyhow::bail!(
                    "the key {} has a lease, which an export cannot hold: --skip-leased leaves such keys out",
                    escaped(key)
                );
            }
            match next {
                Ok(None) => break,
                Ok(Some(entry)) => {
                    self.after = Some(entry.key.clone());
                    self.has_progressed = true;
                    if let Some(row) = reader.read(entry, self.scope.snapshot.as_ref()).await? {
                        return Ok(Some(row));
                    }
                }
                // The node that served the scan may be the only one that failed. A scan at a snapshot has tried the
                // others already.
                Err(error) if self.moment.is_none() && self.has_progressed && is_unavailable(&error) => {
                    self.open().await?;
                }
                Err(error) => return Err(self.explain(error)),
            }
        }
        Ok(None)
    }

    fn scan(&self) -> Scan {
        let mut scan = with_level(self.client.keyspace(&self.globals.keyspace), self.globals).scan();
        let level =
            if self.globals.level.is_some() { self.globals.request_level() } else { raised_level(self.keyspace) };
        scan = match (self.moment.clone(), level) {
            (Some(at), _) => scan.at(at),
            (None, Some(level)) => scan.per_shard().level(level),
            (None, None) => scan.per_shard(),
        };
        if let Some(prefix) = self.export.prefix.clone() {
            scan = scan.prefix(parse::key(prefix));
        }
        if let Some(from) = self.export.from.clone() {
            scan = scan.start(parse::key(from));
        }
        if let Some(to) = self.export.to.clone() {
            scan = scan.end(parse::key(to));
        }
        if self.export.full_scan {
            scan = scan.full_scan();
        }
        if let Some(after) = self.after.clone() {
            scan = scan.after(after).after_keyspace(KeyspaceId(self.keyspace.id));
        }
        scan
    }

    /// Names the level that needs no majority, if that is what the scan lacks.
    fn explain(&self, error: ClientError) -> anyhow::Error {
        if !lacks_majority(&error) || self.export.moment.at().is_some() {
            return error.into();
        }
        let level = if is_leaderless(self.keyspace) { ReadLevel::One } else { ReadLevel::Local };
        anyhow::Error::new(error).context(format!(
            "too few replicas answer. --level {level} exports from one, and may lack acknowledged writes and deletes"
        ))
    }
}
