//! Evaluates commands against a view, and turns the result into a commit that checks every read.

use super::table::{Command, Flag, Handler, Spec};
use crate::{
    Server,
    publication::Publication,
    reply::{REPLY_BYTES_MAX, REPLY_TOO_LARGE, Reply, Result},
    statistics::Lookups,
    store::Commit,
    view::{self, Content, EditLog, Entries, Fetched, Item, Key, PageMap, View},
};
use bytes::Bytes;
use kvorum_api::{
    Expiry, Version,
    collection::{Descriptor, Kind},
    frame::{
        Condition, Entry, Operation,
        edit::{Action, Step as EditStep},
    },
};
use kvorum_collections::Collection;
use kvorum_server_core::{
    frontend::KeyRange,
    services::txn::{CollectionWrite, Step},
};
use kvorum_storage::splice::SpliceBase;
use std::collections::{BTreeMap, BTreeSet};

/// A stream's groups may grow to this size under a full quota, because deliveries precede the trim that frees room.
const FREE_GROUP_BYTES_MAX: u64 = 1 << 20;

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
    /// As [`View::collection_kind`].
    pub collection_kind: Option<Kind>,
    /// As [`View::has_conditions`].
    pub has_conditions: bool,
    tested: BTreeSet<Key>,
    writes: BTreeMap<Key, Option<Item>>,
    edit_log: Option<EditLog>,
    discarded: BTreeSet<Key>,
    /// The stored pages that were read; empty unless the commands write.
    pages: PageMap,
}

/// The replies to the commands that have run so far.
#[derive(Default)]
pub struct Replies {
    replies: Vec<Reply>,
    bytes: usize,
    publications: usize,
}

/// Runs a command whose handler is a function over the view.
pub fn run_pure(view: &mut View<'_>, Command { spec, args }: &Command) -> Reply {
    let (Handler::Read(run) | Handler::Write(run) | Handler::Local(run)) = spec.handler else {
        unreachable!("{} is not a function over the view", spec.name)
    };
    let lookups_before = view.lookups;
    view.reads_only_heads = reads_only_heads(spec);
    view.argument_bytes = args.iter().skip(2).map(Bytes::len).max().unwrap_or(0);
    let reply = Reply::from(run(view, args));
    if spec.is_write() {
        view.lookups = lookups_before;
    }
    reply
}

/// Whether a command uses only the existence and the expiry of its keys.
pub fn reads_only_heads(spec: &Spec) -> bool {
    matches!(spec.name, "del" | "unlink" | "exists" | "touch" | "ttl" | "pttl" | "expiretime" | "pexpiretime")
}

/// Whether a command needs no fetch, and changes a buffered string in place unless a savepoint holds that too.
pub fn edits_in_place(view: &View<'_>, command: &Command) -> bool {
    command.spec.has(Flag::EditsInPlace) && view.writes.contains_key(&(view.db, command.args[1].clone()))
}

/// Whether only a node that knows the time can run a command. `has_expiry` says that a fetched key expires.
pub fn needs_time(Command { spec, args }: &Command, has_expiry: bool) -> bool {
    // A write may keep or compare the time of expiry.
    let uses_expiry = spec.is_write() || spec.has(Flag::ReadsTtl);
    (has_expiry && uses_expiry) || spec.uses_unix_time(args)
}

pub fn has_expiry(entries: &Entries) -> bool {
    entries.values().flatten().any(|entry| Expiry::own_ms(entry.expires_ms).is_some())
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

/// The size of a collection's row and pages.
fn stored_bytes(value: &[u8], descriptor: &Descriptor) -> u64 {
    let page_bytes = descriptor.paging.as_ref().map_or(0, |paging| paging.page_bytes);
    (value.len() + descriptor.encoded_bytes()) as u64 + page_bytes
}

/// The write of an item, if that is a collection. `old` is the row that it replaces.
fn collection_write(
    key: &Bytes,
    item: &Item,
    old: Option<&Entry>,
    condition: Condition,
    server: &Server,
) -> Option<CollectionWrite> {
    let new = item.collection()?.finish(server.random())?;
    let mut is_shrinking = false;
    if let Some(old) = old
        && let Some(descriptor) = old.descriptor()
    {
        // The size alone does not show whether a write shrinks a collection, because a removal can add bytes, as when
        // pages become JSON again.
        let only_removes = item.element_bytes == 0 && new.descriptor.count < descriptor.count;
        let drains_stream = new.descriptor.only_consumes(&descriptor)
            && matches!(item.collection(), Some(Collection::Stream(it)) if it.group_bytes() <= FREE_GROUP_BYTES_MAX);
        is_shrinking = only_removes
            || drains_stream
            || stored_bytes(&new.value, &new.descriptor) <= stored_bytes(&old.value, &descriptor);
    }
    let write = CollectionWrite::new(key.clone(), new, item.expiry.map(Expiry::ttl_ms), condition);
    Some(CollectionWrite { element_bytes: item.element_bytes, is_shrinking, ..write })
}

/// The row that a write replaces, with the replaced pages that were read.
fn splice_base(old: &Entry, write: &CollectionWrite, fetched: &PageMap) -> Option<SpliceBase> {
    let descriptor = old.descriptor()?;
    let mut pages = Vec::new();
    if let Some(paging) = &descriptor.paging {
        for id in &write.edits.removed {
            if let Some(page) = fetched.get(&(paging.generation, *id)) {
                pages.push((*id, page.clone()));
            }
        }
    }
    Some(SpliceBase { value: old.value.clone(), descriptor, pages })
}

impl Replies {
    /// Adds the reply to the command that has just run. An error from this method fails the whole transaction.
    pub fn add(&mut self, view: &mut View<'_>, command: &Command, reply: Reply) -> Result<()> {
        for publication in view.publications.iter_mut().skip(self.publications) {
            publication.command = self.replies.len();
            if !command.spec.is_eval() {
                publication.reply = Some(self.replies.len() as u32);
            }
        }
        self.publications = view.publications.len();
        self.bytes += reply.bytes();
        if self.bytes > REPLY_BYTES_MAX {
            return Err(REPLY_TOO_LARGE);
        }
        self.replies.push(reply);
        // A transaction that ran out of working memory fails as a whole.
        view.charge(0)
    }
}

impl Evaluation {
    pub fn new(mut view: View<'_>, replies: Replies) -> Evaluation {
        let edit_log = view.edit_log.take();
        let has_conditions = view.has_conditions;
        let View { db, reads, tested, writes, discarded, publications, lookups, collection_kind, pages, .. } = view;
        let pages = if writes.is_empty() { PageMap::new() } else { pages };
        let replies = replies.replies;
        let tracked = BTreeSet::new();
        Evaluation {
            replies,
            db,
            reads,
            tracked,
            publications,
            lookups,
            collection_kind,
            has_conditions,
            tested,
            writes,
            edit_log,
            discarded,
            pages,
        }
    }

    /// A watch is a read, and a test that an absent key stays so.
    pub fn add_watches(&mut self, keys: impl Iterator<Item = Key>) {
        for key in keys {
            self.reads.insert(key.clone());
            self.tested.insert(key);
        }
    }

    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// The keys that it reads or writes, in no order and each once.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.writes.keys().chain(self.reads.iter().filter(|key| !self.writes.contains_key(*key)))
    }

    /// The writes to an AP keyspace, which checks no read.
    pub fn take_ap_writes(&mut self, stored: &Entries) -> Vec<Operation> {
        match self.edit_log.take() {
            Some(log) => self.edits(log, stored),
            None => self.blind_writes(stored),
        }
    }

    fn edits(&self, log: EditLog, stored: &Entries) -> Vec<Operation> {
        let mut operations = Vec::new();
        for (key, mut edit) in log.into_edits() {
            let old = stored.get(&key).and_then(Option::as_ref);
            let expiry = match self.writes.get(&key).and_then(Option::as_ref) {
                Some(item) => {
                    if let Content::String(bytes) = &item.content
                        && edit.replaces
                        && edit.steps.is_empty()
                    {
                        edit.steps.push(EditStep { name: Bytes::new(), action: Action::Put(bytes.clone()) });
                    }
                    item.expiry
                }
                None if edit.replaces && edit.steps.is_empty() => {
                    operations.push(view::operation(key.1, None, Condition::None));
                    continue;
                }
                // The elements that other clients have added meanwhile keep their expiry.
                None => {
                    edit.sets_expiry = false;
                    None
                }
            };
            edit.has_seen_key = old.is_some();
            operations.push(Operation::Edit { key: key.1, changes: edit.encode(), ttl_ms: expiry.map(Expiry::ttl_ms) });
        }
        operations
    }

    /// Under `lww`, a new expiry is a touch, because writing the value again could undo another client's write. It
    /// applies only to the version that was read.
    fn blind_writes(&self, stored: &Entries) -> Vec<Operation> {
        let operation = |(stored_key @ (_, key), write): (&Key, &Option<Item>)| match write {
            Some(Item { is_touch: true, expiry, .. }) => {
                let if_version = version_of(stored, stored_key);
                Operation::Touch { key: key.clone(), ttl_ms: expiry.map(Expiry::ttl_ms), if_version }
            }
            _ => view::operation(key.clone(), write.as_ref(), Condition::None),
        };
        self.writes.iter().map(operation).collect()
    }

    pub fn commit(&self, fetched: &Fetched, server: &Server) -> Commit {
        let stored = &fetched.entries;
        let mut commit = Commit::default();
        if self.writes.is_empty() {
            // Without writes no read needs a check, because the reads came from a snapshot.
            return commit;
        }
        for (key, write) in &self.writes {
            let mut condition = if self.reads.contains(key) { unchanged(stored, key) } else { Condition::None };
            let (db, name) = key;
            let old = stored.get(key).and_then(Option::as_ref);
            match write {
                None if self.discarded.contains(key) && old.is_none() => commit.discarded.push(key.clone()),
                None => {}
                Some(Item { content: Content::String(_), expiry, .. }) => {
                    // A bounded keyspace may treat a put on condition of absence as a lock, and never evict the key.
                    // That suits a string with its own expiry, or one whose absence was tested. For any other, such as
                    // a counter, the condition moves into a separate check.
                    let may_be_lock = expiry.is_some() || self.tested.contains(key);
                    if condition == Condition::Absent && !may_be_lock && server.max_bytes(*db) > 0 {
                        commit.checks.push((key.clone(), Condition::Absent));
                        condition = Condition::None;
                    }
                }
                Some(item) => {
                    if let Some(mut write) = collection_write(name, item, old, condition.clone(), server) {
                        write.base = old.and_then(|old| splice_base(old, &write, &self.pages));
                        commit.collections.push((*db, write));
                        continue;
                    }
                }
            }
            commit.writes.push((*db, view::operation(name.clone(), write.as_ref(), condition)));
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
