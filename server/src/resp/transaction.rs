//! Runs commands as one attempt at an optimistic transaction: read, evaluate, and commit if nothing read has changed.
//!
//! **Invariant.** Replies come from one consistent state: the commit checks every read, and commands that write nothing
//! are evaluated on a snapshot.

use super::{
    commands::{Command, Handler, uses_unix_time},
    reply::{Code, Error, REPLY_BYTES_MAX, REPLY_TOO_LARGE, Reply, Result},
    statistics::Lookups,
    store::{Commit, Outcome, Store},
    view::{self, Entries, Key, Value, View},
};
use crate::services::txn::{
    Step, TxnCall, check_count,
    optimistic::{self, Attempt, Optimistic},
};
use bytes::Bytes;
use kvorum_api::{Mode, ReadLevel, Version, frame::Condition};
use std::collections::{BTreeMap, BTreeSet};

/// What `WATCH` found.
#[derive(Clone, Copy, Debug)]
pub enum Watch {
    Present(Version),
    /// With the version of its marker. Without one, before feature version 5, a key that is created and deleted again
    /// goes unnoticed.
    Absent(Option<Version>),
    /// It changed while `WATCH` ran, or `WATCH` failed.
    Broken,
}

pub type Watches = BTreeMap<Key, Watch>;

/// What the commands do, given the keys that were fetched.
pub struct Evaluation {
    pub replies: Vec<Reply>,
    /// The database that is selected afterwards.
    pub db: usize,
    reads: BTreeSet<Key>,
    writes: BTreeMap<Key, Option<Value>>,
    discarded: BTreeSet<Key>,
    lookups: Lookups,
}

pub struct Transaction<'a> {
    pub store: &'a mut Store,
    pub db: usize,
    pub commands: &'a [Command],
    /// `None` for a command outside `MULTI`.
    pub watches: Option<&'a Watches>,
}

/// The refusal of `what` in an AP keyspace.
pub fn needs_cp(what: &str, keyspace: &str) -> Error {
    Error::new(format!("{what} needs consensus, and {keyspace} is an AP keyspace: select a database that is CP"))
}

/// Runs a command outside `MULTI`.
pub async fn run_one(store: &mut Store, db: usize, command: Command) -> Result<Evaluation> {
    let commands = [command];
    let evaluation = Transaction { store, db, commands: &commands, watches: None }.run().await?;
    Ok(evaluation.expect("no key is watched"))
}

impl Optimistic for Transaction<'_> {
    type Output = Result<Option<Evaluation>>;

    fn call(&self) -> TxnCall<'_> {
        TxnCall::new(&self.store.server.frontend, &self.store.caller)
    }

    async fn attempt(&mut self, reservation: &mut Option<Bytes>) -> Attempt<Self::Output> {
        match self.read_and_commit(reservation).await {
            Ok(Attempt::Done(evaluation)) => Attempt::Done(Ok(evaluation)),
            Ok(Attempt::Conflict(keys)) => Attempt::Conflict(keys),
            Err(error) => Attempt::Done(Err(error)),
        }
    }
}

impl Transaction<'_> {
    /// `None` if a watched key has changed.
    pub async fn run(mut self) -> Result<Option<Evaluation>> {
        let timeout = self.store.timeout();
        let Some(output) = optimistic::run(&mut self, timeout).await else {
            return Err(Error::coded(Code::TryAgain, "other clients kept changing its keys: send the command again"));
        };
        if let Ok(Some(evaluation)) = &output {
            self.store.server.statistics.add_lookups(evaluation.lookups);
        }
        output
    }

    async fn read_and_commit(&mut self, reservation: &mut Option<Bytes>) -> Result<Attempt<Option<Evaluation>>> {
        let may_write = self.commands.iter().any(|command| command.spec.is_write());
        let mut stored = Entries::new();
        let mut is_snapshot = true;
        // Which keys the commands read may depend on values, so they are evaluated until every key is fetched.
        let evaluation = loop {
            let evaluation = self.evaluate(&stored)?;
            let level = self.check_keyspaces(&evaluation.keys(), may_write).await?;
            if evaluation.reads.iter().any(|key| !stored.contains_key(key)) {
                // Keys of earlier passes stay, so that the passes end however the values change.
                let keys: BTreeSet<Key> = evaluation.reads.into_iter().chain(stored.into_keys()).collect();
                is_snapshot = keys.len() == 1 || !may_write;
                stored = if keys.len() > 1 && !may_write && level.is_some() {
                    fetch_together(self.store, keys).await?
                } else {
                    fetch_each(self.store, keys, level).await?
                };
            } else if self.has_watched_change(&stored) {
                return Ok(Attempt::Done(None));
            } else if evaluation.writes.is_empty() && !is_snapshot {
                // The snapshot would wait for the reservation.
                optimistic::release(&self.call(), reservation).await;
                stored = fetch_together(self.store, stored.into_keys().collect()).await?;
                is_snapshot = true;
            } else {
                break evaluation;
            }
        };
        let watches = self.absent_watches();
        if evaluation.writes.is_empty() && watches.is_empty() {
            return Ok(Attempt::Done(Some(evaluation)));
        }
        let mut commit = Commit { watches, reservation: reservation.clone(), ..evaluation.commit(&stored) };
        if !self.store.can_watch_absent() {
            commit.discarded.clear();
        }
        match self.store.commit(commit).await? {
            Outcome::Committed(_) => {
                // The commit has released it.
                *reservation = None;
                Ok(Attempt::Done(Some(evaluation)))
            }
            Outcome::WatchBroken => Ok(Attempt::Done(None)),
            Outcome::Conflict => {
                let gets = evaluation.keys().into_iter().map(|(db, key)| self.store.operation(db, Step::Get(key)));
                Ok(Attempt::Conflict(gets.collect()))
            }
        }
    }

    fn has_watched_change(&self, stored: &Entries) -> bool {
        self.watches.into_iter().flatten().any(|(key, watch)| match watch {
            Watch::Present(version) => version_of(stored, key) != Some(*version),
            Watch::Absent(_) => version_of(stored, key).is_some(),
            Watch::Broken => true,
        })
    }

    fn absent_watches(&self) -> Vec<(Key, Version)> {
        let mut absent = Vec::new();
        for (key, watch) in self.watches.into_iter().flatten() {
            if let Watch::Absent(Some(marker)) = watch {
                absent.push((key.clone(), *marker));
            }
        }
        absent
    }

    fn evaluate(&self, stored: &Entries) -> Result<Evaluation> {
        self.store.check_time(|| {
            let has_expiry = stored.values().flatten().any(|entry| entry.expires_ms.is_some());
            self.commands.iter().any(|Command { spec, args }| {
                // A write may keep or compare the time of expiry.
                let uses_expiry = spec.is_write() || matches!(spec.name, "ttl" | "pttl");
                (has_expiry && uses_expiry) || uses_unix_time(spec.name, args)
            })
        })?;
        let mut view = View::new(self.db, self.store.server.databases.len(), self.store.now_ms(), stored);
        let mut replies = Vec::with_capacity(self.commands.len());
        let mut bytes = 0;
        for Command { spec, args } in self.commands {
            let (Handler::Read(run) | Handler::Write(run) | Handler::Local(run)) = spec.handler else {
                unreachable!("only pure commands are queued")
            };
            let lookups_before = view.lookups;
            let reply = Reply::from(run(&mut view, args));
            if spec.is_write() {
                view.lookups = lookups_before;
            }
            bytes += reply.bytes();
            if bytes > REPLY_BYTES_MAX {
                return Err(REPLY_TOO_LARGE);
            }
            replies.push(reply);
        }
        // A transaction that ran out of working memory fails as a whole.
        view.charge(0)?;
        let View { db, mut reads, writes, discarded, lookups, .. } = view;
        if let Some(watches) = self.watches {
            reads.extend(watches.keys().cloned());
        }
        Ok(Evaluation { replies, db, reads, writes, discarded, lookups })
    }

    /// Refuses what the keyspaces of `keys` cannot do, and returns the level of the reads; `None` for the default.
    async fn check_keyspaces(&self, keys: &BTreeSet<Key>, may_write: bool) -> Result<Option<ReadLevel>> {
        check_count(keys.len())?;
        let needs_consensus = may_write || self.watches.is_some();
        let mut level = None;
        let databases: BTreeSet<usize> = keys.iter().map(|(db, _)| *db).collect();
        for db in databases {
            let keyspace = self.store.keyspace(db).await?;
            if needs_consensus && keyspace.row.mode == Mode::Ap {
                return Err(needs_cp(&self.name(), &keyspace.row.name));
            }
            if needs_consensus || self.store.is_strict(&keyspace) {
                level = Some(ReadLevel::Linearizable);
            }
        }
        Ok(level)
    }

    /// For an error message.
    fn name(&self) -> String {
        if self.watches.is_some() {
            return "MULTI".to_owned();
        }
        match self.commands[0].spec.name {
            "set" => "SET with NX, XX, IFEQ, GET or KEEPTTL".to_owned(),
            name => name.to_uppercase(),
        }
    }
}

impl Evaluation {
    /// The keys that it reads or writes.
    fn keys(&self) -> BTreeSet<Key> {
        self.reads.iter().chain(self.writes.keys()).cloned().collect()
    }

    fn commit(&self, stored: &Entries) -> Commit {
        let mut commit = Commit::default();
        if self.writes.is_empty() {
            // The reads were a snapshot.
            return commit;
        }
        for (key, value) in &self.writes {
            let condition = if self.reads.contains(key) { unchanged(stored, key) } else { Condition::None };
            let (db, name) = key;
            if value.is_none() && self.discarded.contains(key) && version_of(stored, key).is_none() {
                commit.discarded.push(key.clone());
            }
            commit.writes.push((*db, view::operation(name.clone(), value.clone(), condition)));
        }
        for key in &self.reads {
            if !self.writes.contains_key(key) {
                commit.checks.push((key.clone(), unchanged(stored, key)));
            }
        }
        commit
    }
}

fn version_of(stored: &Entries, key: &Key) -> Option<Version> {
    Some(stored.get(key)?.as_ref()?.version)
}

/// The condition that a key is still as it was fetched.
fn unchanged(stored: &Entries, key: &Key) -> Condition {
    match version_of(stored, key) {
        Some(version) => Condition::Version(version),
        None => Condition::Absent,
    }
}

async fn fetch_together(store: &mut Store, keys: BTreeSet<Key>) -> Result<Entries> {
    let entries = store.read_together(keys.iter().cloned().collect()).await?;
    Ok(keys.into_iter().zip(entries).collect())
}

async fn fetch_each(store: &mut Store, keys: BTreeSet<Key>, level: Option<ReadLevel>) -> Result<Entries> {
    let keys = Vec::from_iter(keys);
    let databases: Vec<&[Key]> = keys.chunk_by(|left, right| left.0 == right.0).collect();
    let mut entries = Vec::with_capacity(keys.len());
    for keys in databases {
        let names: Vec<Bytes> = keys.iter().map(|(_, key)| key.clone()).collect();
        entries.extend(store.read_each(keys[0].0, &names, level).await?);
    }
    Ok(keys.into_iter().zip(entries).collect())
}
