//! The scan behind an export, and its read level.
//!
//! **Invariant.** Without `--level`, the rows include every write that a majority acknowledged before the export
//! began, or a warning says from which key on they may not.

use crate::{
    TIMEOUT_DEFAULT,
    args::{Export, Globals, parse},
    commands::keyspace::is_leaderless,
    exit::print_stderr,
    output::escaped,
};
use bytes::Bytes;
use kvorum_api::proto::KeyspaceDescription;
use kvorum_client::{Client, ClientError, Entry, FailureKind, ReadLevel, Scan, ScanStream};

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

/// The entries of an export, in placement order.
pub struct Source<'a> {
    client: &'a Client,
    globals: &'a Globals,
    export: &'a Export,
    attempt: Attempt,
    stream: Option<ScanStream>,
    /// The last key that was returned or checkpointed.
    after: Option<Bytes>,
    /// Whether the current scan has returned an entry.
    has_progressed: bool,
    may_have_leased: bool,
}

/// The level that reads a majority, if the keyspace's own level does not.
fn raised_level(keyspace: &KeyspaceDescription) -> Option<ReadLevel> {
    let own = keyspace.wish.as_ref()?.read_level.as_str();
    match own {
        "session" | "one" if is_leaderless(keyspace) => Some(ReadLevel::Quorum),
        "session" | "local" | "bounded" if !is_leaderless(keyspace) => Some(ReadLevel::Linearizable),
        _ => None,
    }
}

impl<'a> Source<'a> {
    pub fn new(client: &'a Client, globals: &'a Globals, export: &'a Export, keyspace: &KeyspaceDescription) -> Self {
        let attempt = match raised_level(keyspace) {
            Some(level) if globals.level.is_none() => Attempt::Raised(level),
            Some(_) | None => Attempt::AsGiven,
        };
        Source {
            client,
            globals,
            export,
            attempt,
            stream: None,
            after: None,
            has_progressed: false,
            may_have_leased: false,
        }
    }

    /// Starts after the key `after`, and returns once the cluster has responded.
    pub async fn open(&mut self, after: Option<Bytes>) -> Result<(), ClientError> {
        self.after = after;
        self.has_progressed = false;
        loop {
            match self.scan().without_leased().await {
                Ok(stream) => {
                    self.stream = Some(stream);
                    return Ok(());
                }
                Err(error) => self.choose_next_attempt(error)?,
            }
        }
    }

    /// The next entry; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Entry>, ClientError> {
        while let Some(stream) = &mut self.stream {
            let next = stream.next().await;
            self.may_have_leased |= stream.may_have_leased();
            match next {
                Ok(None) => break,
                Ok(Some(entry)) => {
                    self.after = Some(entry.key.clone());
                    self.has_progressed = true;
                    return Ok(Some(entry));
                }
                Err(error) => self.choose_next_attempt(error)?,
            }
            self.open(self.after.clone()).await?;
        }
        Ok(None)
    }

    /// Whether a node of an older build served a shard, with its leased keys.
    pub fn may_have_leased(&self) -> bool {
        self.may_have_leased
    }

    fn scan(&self) -> Scan {
        let mut scan = self.client.keyspace(&self.globals.keyspace).scan();
        scan = match (self.attempt, self.globals.level) {
            (Attempt::AsGiven, None) => scan,
            (Attempt::AsGiven, Some(level)) | (Attempt::RaisedAgain(level), _) => scan.level(level),
            (Attempt::Raised(level), _) => scan.level(level).timeout(self.globals.timeout.unwrap_or(TIMEOUT_DEFAULT)),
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

    /// Decides how to go on after a failed scan, or returns its error.
    fn choose_next_attempt(&mut self, error: ClientError) -> Result<(), ClientError> {
        let Some(failure) = error.failure().filter(|failure| failure.kind == FailureKind::Unavailable) else {
            return Err(error);
        };
        let lacks_majority = matches!(failure.reason.as_str(), "NO_QUORUM" | "NOT_LEADER");
        self.attempt = match self.attempt {
            Attempt::AsGiven => return Err(error),
            // The node that served the scan may be the only one that failed.
            Attempt::Raised(level) | Attempt::RaisedAgain(level) if self.has_progressed => Attempt::Raised(level),
            Attempt::Raised(level) if !lacks_majority && self.globals.timeout.is_none() => Attempt::RaisedAgain(level),
            Attempt::Raised(level) | Attempt::RaisedAgain(level) => {
                let rows =
                    self.after.as_ref().map_or("the rows".to_owned(), |key| format!("the rows after {}", escaped(key)));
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
