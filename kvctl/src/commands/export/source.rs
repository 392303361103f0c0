//! The scan behind an export: its snapshot and its read level.
//!
//! **Invariant.** Without `--level`, the rows include every write that a majority acknowledged before the export
//! began, and in a CP keyspace they are of one moment; or a warning says from which key on that may not hold. A moment
//! that the command line asks for is never given up.

use super::collection::{ExportRow, RowReader};
use crate::{
    TIMEOUT_DEFAULT,
    args::{Export, Globals, parse},
    commands::{keyspace::is_leaderless, snapshot},
    exit::print_stderr,
    output::escaped,
    session::with_level,
};
use bytes::Bytes;
use kvorum_api::proto::KeyspaceDescription;
use kvorum_client::{Client, ClientError, FailureKind, ReadAt, ReadLevel, ReadScope, Scan, ScanStream, SnapshotId};

/// How the next scan is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    /// At `--level`, or else the keyspace's level. A failure ends the export.
    AsGiven,
    /// At this level instead of the keyspace's, with a short timeout, so that a missing majority delays little.
    Raised(ReadLevel),
    /// The same with the full timeout, after a failure that did not show whether there is a majority.
    RaisedAgain(ReadLevel),
}

/// The moment that the next scan reads.
#[derive(Clone, Debug)]
enum Moment {
    /// Each shard at its own.
    Present,
    /// If it fails, the export goes on in the present.
    Default(SnapshotId),
    /// If it fails, the export does.
    Requested(ReadAt),
}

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
    attempt: Attempt,
    moment: Moment,
    /// Why the default snapshot was given up, until a scan of the present has started.
    snapshot_failure: Option<String>,
    /// Of all rows so far.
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

impl<'a> Source<'a> {
    pub fn new(
        client: &'a Client,
        globals: &'a Globals,
        export: &'a Export,
        keyspace: &'a KeyspaceDescription,
    ) -> Self {
        let attempt = match raised_level(keyspace) {
            Some(level) if globals.level.is_none() => Attempt::Raised(level),
            Some(_) | None => Attempt::AsGiven,
        };
        Source {
            client,
            globals,
            export,
            keyspace,
            attempt,
            moment: Moment::Present,
            snapshot_failure: None,
            scope: ReadScope::default(),
            stream: None,
            after: None,
            has_progressed: false,
        }
    }

    /// Chooses the moment, and returns once the cluster has responded.
    pub async fn start(&mut self, start: Start) -> Result<(), ClientError> {
        let keyspace = self.keyspace;
        self.after = start.after;
        let is_linearizable = self.globals.level.is_none_or(|level| level == ReadLevel::Linearizable);
        match (start.requested, start.snapshot) {
            (Some(_), Some(id)) => self.moment = Moment::Requested(id.into()),
            (Some(at), None) => self.moment = Moment::Requested(at),
            (None, _) if is_leaderless(keyspace) || !is_linearizable => {}
            (None, _) if self.after.is_none() => {
                match snapshot::take_default(self.client, self.globals, keyspace).await {
                    Ok(id) => self.moment = Moment::Default(id),
                    Err(error) => self.snapshot_failure = Some(error.to_string()),
                }
            }
            (None, Some(id)) => self.moment = Moment::Default(id),
            (None, None) => self.snapshot_failure = Some("the saved rows are not of a snapshot".to_owned()),
        }
        self.open().await
    }

    /// Starts a scan after the last key.
    async fn open(&mut self) -> Result<(), ClientError> {
        self.has_progressed = false;
        // Once a scan has ended, the client refuses to resume it in another order of the keys.
        self.stream = None;
        let stream = loop {
            match Box::pin(self.scan().without_leased()).await {
                Ok(stream) => break stream,
                Err(error) => self.choose_next_attempt(error)?,
            }
        };
        let mut warning = self.scope.warning.take();
        // Only now, because an export that fails anyway keeps its snapshot for `--resume`.
        if let Some(cause) = self.snapshot_failure.take() {
            let text = snapshot::per_shard_warning(&self.rows_text(), &cause);
            print_stderr(&format!("warning: {text}"));
            warning = Some(text);
        }
        self.scope = stream.scope().clone();
        self.scope.warning = warning;
        self.stream = Some(stream);
        Ok(())
    }

    /// Whether the rows so far are of one moment. Its warning has been printed.
    pub fn scope(&self) -> &ReadScope {
        &self.scope
    }

    /// The rows that remain, for a warning.
    fn rows_text(&self) -> String {
        self.after.as_ref().map_or("the rows".to_owned(), |key| format!("the rows after {}", escaped(key)))
    }

    /// The next row; `None` at the end. If the scan has to start again, so has a collection that was being read.
    pub async fn next(&mut self) -> anyhow::Result<Option<ExportRow>> {
        let reader = RowReader { client: self.client, globals: self.globals, keyspace: self.keyspace };
        while let Some(stream) = &mut self.stream {
            match stream.next().await {
                Ok(None) => break,
                Ok(Some(entry)) => {
                    let key = entry.key.clone();
                    match reader.read(entry, self.scope.snapshot.as_ref()).await {
                        Ok(row) => {
                            self.after = Some(key);
                            self.has_progressed = true;
                            if row.is_some() {
                                return Ok(row);
                            }
                            continue;
                        }
                        Err(error) if self.is_default_snapshot_lost(error.downcast_ref()) => {
                            self.give_up_snapshot(format!("{error:#}"));
                        }
                        Err(error) => return Err(error),
                    }
                }
                Err(error) => self.choose_next_attempt(error)?,
            }
            self.open().await?;
        }
        Ok(None)
    }

    fn scan(&self) -> Scan {
        let mut scan = with_level(self.client.keyspace(&self.globals.keyspace), self.globals).scan();
        scan = match (&self.moment, self.attempt, self.globals.request_level()) {
            (Moment::Default(id), ..) => scan.at(id.clone()),
            (Moment::Requested(at), ..) => scan.at(at.clone()),
            (_, Attempt::AsGiven, None) => scan,
            (_, Attempt::AsGiven, Some(level)) | (_, Attempt::RaisedAgain(level), _) => scan.level(level),
            (_, Attempt::Raised(level), _) => {
                scan.level(level).timeout(self.globals.timeout.unwrap_or(TIMEOUT_DEFAULT))
            }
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
            scan = scan.after(after);
        }
        scan
    }

    /// Whether the export can go on in the present after this error.
    fn is_default_snapshot_lost(&self, error: Option<&ClientError>) -> bool {
        let Some(error) = error else { return false };
        let is_unavailable = error.failure().is_some_and(|failure| failure.kind == FailureKind::Unavailable);
        matches!(self.moment, Moment::Default(_)) && (is_unavailable || snapshot::has_ended(error))
    }

    fn give_up_snapshot(&mut self, cause: String) {
        self.moment = Moment::Present;
        self.snapshot_failure = Some(cause);
    }

    /// Decides how to go on after a failed scan, or returns its error.
    fn choose_next_attempt(&mut self, error: ClientError) -> Result<(), ClientError> {
        if self.is_default_snapshot_lost(Some(&error)) {
            self.give_up_snapshot(error.to_string());
            return Ok(());
        }
        let unavailable = error.failure().filter(|failure| failure.kind == FailureKind::Unavailable);
        let (Moment::Present, Some(failure)) = (&self.moment, unavailable) else { return Err(error) };
        let lacks_majority = matches!(failure.reason.as_str(), "NO_QUORUM" | "NOT_LEADER");
        self.attempt = match self.attempt {
            Attempt::AsGiven => return Err(error),
            // The node that served the scan may be the only one that failed.
            Attempt::Raised(level) | Attempt::RaisedAgain(level) if self.has_progressed => Attempt::Raised(level),
            Attempt::Raised(level) if !lacks_majority && self.globals.timeout.is_none() => Attempt::RaisedAgain(level),
            Attempt::Raised(level) | Attempt::RaisedAgain(level) => {
                let rows = self.rows_text();
                print_stderr(&format!(
                    "warning: no quorum of replicas answers, so {rows} are read from one replica, and may lack \
                     acknowledged writes and deletes: use --level {level} to fail instead ({})",
                    failure.message
                ));
                Attempt::AsGiven
            }
        };
        Ok(())
    }
}
