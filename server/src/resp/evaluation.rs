//! Evaluates commands against a view, and turns the result into a commit that checks every read. Pure.

use super::{
    commands::{Command, Handler, uses_unix_time},
    pubsub::Publication,
    reply::{REPLY_BYTES_MAX, REPLY_TOO_LARGE, Reply, Result},
    statistics::Lookups,
    store::Commit,
    view::{self, Entries, Fetched, Key, Value, View},
};
use crate::{frontend::KeyRange, services::txn::Step};
use kvorum_api::{Version, frame::Condition};
use std::collections::{BTreeMap, BTreeSet};

/// What commands do, given the state that was fetched.
pub struct Evaluation {
    pub replies: Vec<Reply>,
    /// The database that is selected afterwards.
    pub db: usize,
    pub reads: BTreeSet<Key>,
    /// The keys that scripts have read with commands that only read, if the connection tracks keys.
    pub tracked: BTreeSet<Key>,
    pub publications: Vec<Publication>,
    pub lookups: Lookups,
    writes: BTreeMap<Key, Option<Value>>,
    discarded: BTreeSet<Key>,
}

/// Runs a command whose handler is a function over the view.
pub fn run_pure(view: &mut View<'_>, Command { spec, args }: &Command) -> Reply {
    let (Handler::Read(run) | Handler::Write(run) | Handler::Local(run)) = spec.handler else {
        unreachable!("{} is not a function over the view", spec.name)
    };
    let lookups_before = view.lookups;
    let reply = Reply::from(run(view, args));
    if spec.is_write() {
        view.lookups = lookups_before;
    }
    reply
}

/// Whether only a node that knows the time can run a command. `has_expiry` says that a fetched key expires.
pub fn needs_time(Command { spec, args }: &Command, has_expiry: bool) -> bool {
    // A write may keep or compare the time of expiry.
    let uses_expiry = spec.is_write() || matches!(spec.name, "ttl" | "pttl");
    (has_expiry && uses_expiry) || uses_unix_time(spec.name, args)
}

pub fn has_expiry(entries: &Entries) -> bool {
    entries.values().flatten().any(|entry| entry.expires_ms.is_some())
}

pub fn version_of(stored: &Entries, key: &Key) -> Option<Version> {
    Some(stored.get(key)?.as_ref()?.version)
}

/// The condition that a key is still as it was fetched.
fn unchanged(stored: &Entries, key: &Key) -> Condition {
    match version_of(stored, key) {
        Some(version) => Condition::Version(version),
        None => Condition::Absent,
    }
}

impl Evaluation {
    /// `run` gives the reply to each command. Its error fails all of them.
    pub fn of<'a>(
        mut view: View<'a>,
        commands: &[Command],
        mut run: impl FnMut(&mut View<'a>, &Command) -> Result,
    ) -> Result<Evaluation> {
        let mut replies = Vec::with_capacity(commands.len());
        let mut bytes = 0;
        for command in commands {
            let published = view.publications.len();
            let reply = run(&mut view, command)?;
            if let Some(publication) = view.publications.get_mut(published)
                && !command.spec.is_eval()
            {
                publication.reply = Some(replies.len());
            }
            bytes += reply.bytes();
            if bytes > REPLY_BYTES_MAX {
                return Err(REPLY_TOO_LARGE);
            }
            replies.push(reply);
        }
        // A transaction that ran out of working memory fails as a whole.
        view.charge(0)?;
        let View { db, reads, writes, discarded, publications, lookups, .. } = view;
        Ok(Evaluation { replies, db, reads, tracked: BTreeSet::new(), publications, lookups, writes, discarded })
    }

    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// The keys that it reads or writes, in no order and each once.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.writes.keys().chain(self.reads.iter().filter(|key| !self.writes.contains_key(*key)))
    }

    pub fn commit(&self, fetched: &Fetched) -> Commit {
        let stored = &fetched.entries;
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
        for ((db, prefix), listing) in &fetched.listings {
            let range = KeyRange::of_prefix(prefix.clone());
            commit.range_checks.push((*db, Step::CheckRange { range, fingerprint: listing.fingerprint.clone() }));
        }
        commit
    }
}
