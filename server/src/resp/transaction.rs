//! Runs commands as an optimistic transaction: read, evaluate, and commit if nothing that was read has changed.
//!
//! **Invariant.** Replies come from one consistent state: the commit checks every read, and commands that write nothing
//! are evaluated on a snapshot.

use super::{
    commands::{Handler, Spec, uses_unix_time},
    reply::{Error, REPLY_BYTES_MAX, REPLY_TOO_LARGE, Reply, Result},
    store::{Commit, Store},
    view::{self, Key, Stored, Value, View},
};
use crate::frontend::convert::{to_proto, txn::check_count};
use bytes::Bytes;
use kvorum_api::{
    Mode, Version,
    proto::{self, condition},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// After so many lost conflicts the keys are reserved. One is often the last: the command may then write nothing.
const CONFLICTS_BEFORE_RESERVING: u32 = 2;
const BACKOFF_STEP: Duration = Duration::from_millis(2);

pub type Command = (&'static Spec, Vec<Bytes>);
/// The version of each watched key; `None` for one that was absent.
pub type Watched = BTreeMap<Key, Option<Version>>;

/// What the commands do, given the keys that were fetched.
pub struct Evaluation {
    pub replies: Vec<Reply>,
    /// The database that is selected afterwards.
    pub db: usize,
    reads: BTreeSet<Key>,
    writes: BTreeMap<Key, Option<Value>>,
    now_ms: i64,
}

pub struct Transaction<'a> {
    pub db: usize,
    pub commands: &'a [Command],
    /// `None` for a command outside `MULTI`.
    pub watched: Option<&'a Watched>,
}

/// The refusal of `what` in an AP keyspace.
pub fn needs_cp(what: &str, keyspace: &str) -> Error {
    Error::new(format!("{what} needs consensus, and {keyspace} is an AP keyspace: select a database that is CP"))
}

impl Transaction<'_> {
    /// `None` if a watched key has changed.
    pub async fn run(&self, store: &mut Store) -> Result<Option<Evaluation>> {
        let mut reservation = None;
        let result = self.attempts(store, &mut reservation).await;
        store.release(reservation).await;
        result
    }

    async fn attempts(
        &self,
        store: &mut Store,
        reservation: &mut Option<proto::Reservation>,
    ) -> Result<Option<Evaluation>> {
        let deadline = Instant::now() + store.timeout();
        let mut conflicts = 0;
        let may_write = self.commands.iter().any(|(spec, _)| spec.is_write());
        let mut stored = Stored::new();
        let mut is_snapshot = true;
        loop {
            let evaluation = self.evaluate(store, &stored)?;
            let touched: BTreeSet<Key> = evaluation.reads.iter().chain(evaluation.writes.keys()).cloned().collect();
            let is_strict = self.check_keyspaces(store, &touched, may_write).await?;
            if evaluation.reads.iter().any(|key| !stored.contains_key(key)) {
                // Keys of earlier passes stay, so that the passes end however the values change.
                let keys: BTreeSet<Key> = evaluation.reads.into_iter().chain(stored.into_keys()).collect();
                is_snapshot = keys.len() == 1 || !may_write;
                stored = fetch(store, keys, is_strict, is_strict && !may_write).await?;
                continue;
            }
            let has_changed = |(key, version): (&Key, &Option<Version>)| version_of(&stored, key) != *version;
            if self.watched.is_some_and(|watched| watched.iter().any(has_changed)) {
                return Ok(None);
            }
            if evaluation.writes.is_empty() && is_snapshot {
                return Ok(Some(evaluation));
            }
            if evaluation.writes.is_empty() {
                store.release(reservation.take()).await;
                stored = fetch(store, stored.into_keys().collect(), true, true).await?;
                is_snapshot = true;
                continue;
            }
            let commit = Commit { reservation: reservation.clone(), ..evaluation.commit(&stored) };
            if store.commit(commit).await?.is_some() {
                // The commit has released it.
                *reservation = None;
                return Ok(Some(evaluation));
            }
            conflicts += 1;
            store.release(reservation.take()).await;
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(Error::fixed("TRYAGAIN", "other clients kept changing its keys: send the command again"));
            }
            if conflicts >= CONFLICTS_BEFORE_RESERVING {
                sleep(BACKOFF_STEP * (conflicts - CONFLICTS_BEFORE_RESERVING)).await;
                *reservation = store.reserve(&touched, left).await;
            }
            stored = Stored::new();
            is_snapshot = true;
        }
    }

    fn evaluate(&self, store: &Store, stored: &Stored) -> Result<Evaluation> {
        store.check_time(|| {
            let has_expiry = stored.values().flatten().any(|entry| entry.expires_ms.is_some());
            self.commands.iter().any(|(spec, args)| {
                // A write stores the expiry that it keeps as a new time to live.
                let uses_expiry = spec.is_write() || matches!(spec.name, "ttl" | "pttl");
                (has_expiry && uses_expiry) || uses_unix_time(spec.name, args)
            })
        })?;
        let mut view = View::new((self.db, store.server.databases.len()), store.now_ms(), stored);
        let mut replies = Vec::with_capacity(self.commands.len());
        let mut bytes = 0;
        for (spec, args) in self.commands {
            let (Handler::Read(run) | Handler::Write(run) | Handler::Local(run)) = spec.handler else {
                unreachable!("only pure commands are queued")
            };
            let reply = Reply::from(run(&mut view, args));
            bytes += reply.bytes();
            if bytes > REPLY_BYTES_MAX {
                return Err(REPLY_TOO_LARGE);
            }
            replies.push(reply);
        }
        // A transaction that ran out of working memory fails as a whole.
        view.charge(0)?;
        let View { db, mut reads, writes, now_ms, .. } = view;
        reads.extend(self.watched.into_iter().flat_map(Watched::keys).cloned());
        Ok(Evaluation { replies, db, reads, writes, now_ms })
    }

    /// Refuses what the keyspaces of `keys` cannot do, and returns whether the reads must be linearizable.
    async fn check_keyspaces(&self, store: &Store, keys: &BTreeSet<Key>, may_write: bool) -> Result<bool> {
        check_count(keys.len())?;
        let needs_consensus = may_write || self.watched.is_some();
        let mut is_strict = needs_consensus;
        let databases: BTreeSet<usize> = keys.iter().map(|(db, _)| *db).collect();
        for db in databases {
            let keyspace = store.keyspace(db).await?;
            if needs_consensus && keyspace.row.mode == Mode::Ap {
                let what = match self.commands.first().filter(|_| self.watched.is_none()).map(|(spec, _)| spec.name) {
                    None => "MULTI".to_owned(),
                    Some("set") => "SET with NX, XX, IFEQ, GET or KEEPTTL".to_owned(),
                    Some(name) => name.to_uppercase(),
                };
                return Err(needs_cp(&what, &keyspace.row.name));
            }
            is_strict |= store.is_strict(&keyspace);
        }
        Ok(is_strict)
    }
}

impl Evaluation {
    fn commit(&self, stored: &Stored) -> Commit {
        let unchanged = |key: &Key| proto::Condition {
            kind: Some(match version_of(stored, key) {
                Some(version) => condition::Kind::Version(to_proto::version(version)),
                None => condition::Kind::Absent(condition::Absent {}),
            }),
        };
        let writes = self.writes.iter().map(|(key, value)| {
            let condition = self.reads.get(key).map(unchanged);
            (key.0, view::operation((key.1.clone(), value.clone()), condition, self.now_ms))
        });
        let checks = self.reads.iter().filter(|key| !self.writes.contains_key(*key));
        let checks = checks.map(|key| (key.clone(), unchanged(key))).collect();
        Commit { writes: writes.collect(), checks, reservation: None }
    }
}

fn version_of(stored: &Stored, key: &Key) -> Option<Version> {
    Some(stored.get(key)?.as_ref()?.version)
}

async fn fetch(store: &mut Store, keys: BTreeSet<Key>, is_strict: bool, is_together: bool) -> Result<Stored> {
    let keys = Vec::from_iter(keys);
    let mut entries = Vec::with_capacity(keys.len());
    if is_together && keys.len() > 1 {
        entries = store.read_together(keys.clone()).await?;
    } else {
        let databases: Vec<&[Key]> = keys.chunk_by(|left, right| left.0 == right.0).collect();
        for keys in databases {
            let names: Vec<Bytes> = keys.iter().map(|(_, key)| key.clone()).collect();
            entries.extend(store.read_each(keys[0].0, &names, is_strict).await?);
        }
    }
    Ok(keys.into_iter().zip(entries).collect())
}
