//! Runs commands as one attempt at an optimistic transaction: read, evaluate, and commit if nothing read has changed.
//!
//! The replies exist only here, and may hold what the commit removes. So a commit in doubt waits for its outcome as
//! long as one of its clients does.
//!
//! **Invariant.** Replies come from one consistent state: the commit checks every read, and commands that write nothing
//! are evaluated on a snapshot.

use super::{
    evaluation::{Evaluation, Replies, edits_in_place, has_expiry, needs_time, run_pure, version_of},
    forward,
    group_commit::{Batch, WITHDRAWN, during_turn},
    large_reads::{fetch_apart, fetch_together},
    leaderless, scripts,
    table::{Command, Shortcut},
};
use crate::{
    Server,
    pages::PageReads,
    pubsub,
    reply::{Code, Error, Result},
    store::{Commit, Outcome, Store},
    view::{EditLog, Entries, Fetched, Key, View, can_exist},
};
use bytes::Bytes;
use kvorum_api::{
    Mode, ReadLevel, Version,
    frame::{Condition, Entry, Operation},
    limits::TXN_OPERATIONS_MAX,
};
use kvorum_consensus::txn::{Note, yield_if_large};
use kvorum_server_core::{
    access::Caller,
    frontend::KeyRange,
    services::{
        outcome::OutcomeWait,
        txn::{
            Step, TxnCall, TxnOperation, check_count,
            optimistic::{self, Attempt, Optimistic},
        },
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::{sleep, timeout_at};

/// How often a slow attempt renews its reservation, which lapses after two seconds without renewal.
const RENEW_INTERVAL: Duration = Duration::from_millis(250);

/// What `WATCH` found.
#[derive(Clone, Copy, Debug)]
pub enum Watch {
    Present(Version),
    /// The key was absent. The version of its marker reveals a key that was created and deleted again.
    Absent(Version),
    /// The key changed while `WATCH` ran, or `WATCH` failed.
    Broken,
}

pub type Watches = BTreeMap<Key, Watch>;

pub struct Transaction<'a> {
    pub store: &'a mut Store,
    pub db: usize,
    pub commands: &'a [Command],
    /// `None` outside `MULTI`: for one command, or for those that are committed together.
    pub watches: Option<&'a Watches>,
    /// The batches whose commands these are, in order; none for a command that needs no queue.
    pub batches: &'a [Arc<Batch>],
}

/// A transaction that has committed, or had nothing to commit.
pub struct Execution {
    pub evaluation: Evaluation,
    /// One for each forwarded batch.
    pub notes: Vec<Arc<Note>>,
    /// Empty unless there are notes.
    pub written: Written,
}

#[derive(Default)]
pub struct Written {
    pub keys: BTreeSet<Bytes>,
    pub version: Option<Version>,
}

/// The refusal of `what` in an AP keyspace.
pub fn needs_cp(what: &str, keyspace: &str) -> Error {
    Error::new(format!("{what} needs consensus, and {keyspace} is an AP keyspace: select a database that is CP"))
}

/// Whether a command is no use of its keys for eviction, as in Redis.
fn is_inspection(Command { spec, .. }: &Command, is_no_touch: bool) -> bool {
    match spec.name {
        "exists" | "type" | "object|encoding" | "ttl" | "pttl" | "expiretime" | "pexpiretime" => true,
        "touch" => false,
        _ => is_no_touch && !spec.is_write(),
    }
}

/// Runs a command outside `MULTI`.
pub async fn run_one(store: &mut Store, db: usize, command: Command) -> Result<Evaluation> {
    let commands = [command];
    let execution = Transaction { store, db, commands: &commands, watches: None, batches: &[] }.run().await?;
    Ok(execution.expect("no key is watched").evaluation)
}

impl Optimistic for Transaction<'_> {
    type Output = Result<Option<Execution>>;

    fn call(&self) -> TxnCall<'_> {
        TxnCall::new(&self.store.server.frontend, &self.store.caller)
    }

    fn contended_keys(&self) -> Vec<TxnOperation> {
        if !self.store.server.contention.includes_any(self.keys_to_write()) {
            return Vec::new();
        }
        let keys: BTreeSet<Key> = self.keys_to_write().collect();
        keys.into_iter().map(|(db, key)| self.store.operation(db, Step::Get(key))).collect()
    }

    async fn attempt(&mut self, reservation: &mut Option<Bytes>) -> Attempt<Self::Output> {
        let mut pages = PageReads::new();
        let result = match reservation.clone() {
            None => self.read_and_commit(&mut pages, reservation).await,
            Some(token) => {
                let caller = self.store.new_caller();
                let renewals = keep_renewing(self.store.server.clone(), caller, token, pages.watch_progress());
                tokio::select! {
                    biased;
                    result = self.read_and_commit(&mut pages, reservation) => result,
                    never = Box::pin(renewals) => match never {},
                }
            }
        };
        match result {
            Ok(Attempt::Done(execution)) => Attempt::Done(Ok(execution)),
            Ok(Attempt::Conflict(keys)) => Attempt::Conflict(keys),
            // All large collections of the attempt are reserved. If only the changed one were, attempts could lose
            // alternately to the writers of two collections.
            Err(_) if !pages.contended.is_empty() => {
                let reads = pages.contended.into_iter().map(|(db, key)| self.store.operation(db, Step::Get(key)));
                Attempt::Conflict(reads.collect())
            }
            Err(error) => Attempt::Done(Err(error)),
        }
    }
}

/// Renews the reservation of a slow attempt as long as the attempt makes progress. An attempt that only waits, for a
/// large-read permit or a script's thread, loses its reservation, because it may be waiting for the very writers that
/// the reservation blocks.
async fn keep_renewing(
    server: Arc<Server>,
    caller: Arc<Caller>,
    token: Bytes,
    has_progressed: Arc<AtomicBool>,
) -> Infallible {
    loop {
        sleep(RENEW_INTERVAL).await;
        if has_progressed.swap(false, Ordering::Relaxed) {
            // A failed renewal is ignored, because without its reservation the attempt can at worst lose one more
            // conflict.
            drop(TxnCall::new(&server.frontend, &caller).renew(token.clone()).await);
        }
    }
}

impl Transaction<'_> {
    /// `None` if a watched key has changed.
    pub async fn run(mut self) -> Result<Option<Execution>> {
        let waited = self.batches.iter().filter_map(|batch| batch.admission_wait.get().copied()).max();
        let timeout = self.store.timeout().saturating_sub(waited.unwrap_or_default());
        self.store.session.is_inspecting = self.commands.iter().all(|it| is_inspection(it, self.store.is_no_touch));
        let output = self.run_until_decided(timeout).await;
        self.store.session.is_inspecting = self.store.is_no_touch;
        output
    }

    async fn run_until_decided(&mut self, timeout: Duration) -> Result<Option<Execution>> {
        let mut output = loop {
            let table = self.store.server.frontend.router.table();
            let output = match leaderless::keyspace_of(self) {
                Some(keyspace) => Some(Box::pin(leaderless::run(self, &keyspace)).await.map(Some)),
                None => optimistic::run(self, timeout).await,
            };
            let Some(output) = output else {
                return Err(Error::coded(
                    Code::TryAgain,
                    "other clients kept changing its keys: send the command again",
                ));
            };
            match &output {
                Err(error) if *error != WITHDRAWN && self.store.server.must_repeat(self.db, &table, error) => {}
                _ => break output,
            }
        };
        if let Ok(Some(Execution { evaluation, .. })) = &mut output {
            self.store.server.add_lookups(evaluation.db, evaluation.lookups);
            if !evaluation.publications.is_empty() {
                let publications = std::mem::take(&mut evaluation.publications);
                pubsub::send(self.store, publications, &mut evaluation.replies).await;
            }
        }
        output
    }

    async fn read_and_commit(
        &mut self,
        pages: &mut PageReads,
        reservation: &mut Option<Bytes>,
    ) -> Result<Attempt<Option<Execution>>> {
        let deadline = self.batches.iter().filter_map(|batch| batch.deadline()).min();
        let (mut evaluation, fetched) = match deadline {
            Some(deadline) => {
                timeout_at(deadline, Box::pin(self.read(pages, reservation))).await.unwrap_or(Err(WITHDRAWN))?
            }
            None => Box::pin(self.read(pages, reservation)).await?,
        };
        if self.has_watched_change(&fetched.entries) {
            return Ok(Attempt::Done(None));
        }
        pubsub::authorize(self.store, &mut evaluation.publications)?;
        let notes = forward::take_notes(&self.store.server, self.batches, &mut evaluation, &fetched)?;
        let mut written = Written::default();
        let watches = self.absent_watches();
        if !evaluation.has_writes() && watches.is_empty() {
            return Ok(Attempt::Done(Some(Execution { evaluation, notes, written })));
        }
        let writes = evaluation.commit(&fetched, &self.store.server);
        let has_pops = self.batches.iter().any(|batch| !batch.pops.is_empty());
        let mut commit = Commit { watches, has_pops, reservation: reservation.clone(), ..writes };
        self.keep_plain_writes_evictable(&mut commit);
        if evaluation.has_writes() && !notes.is_empty() {
            commit.notes = notes.iter().map(|note| (self.db, note.clone())).collect();
            written.keys.extend(commit.writes.iter().map(|(_, write)| write.key().clone()));
            written.keys.extend(commit.collections.iter().map(|(_, write)| write.operation.key().clone()));
        }
        if self.batches.iter().any(|batch| batch.is_withdrawn()) {
            return Err(WITHDRAWN);
        }
        let batches = self.batches;
        let is_awaited = || batches.iter().filter(|batch| batch.watch_clients()).count() > 0;
        // A commit that only checks watches has no outcome that a client could lose.
        let wait = if evaluation.has_writes() { Some(OutcomeWait::new(&is_awaited)) } else { None };
        // A commit in doubt must not keep the node's few permits for large reads.
        let large_read = pages.large_read.take();
        let commit = self.store.commit(commit, wait);
        let outcome = match large_read {
            Some(permit) => Box::pin(during_turn(permit, commit)).await,
            None => commit.await,
        };
        match outcome? {
            Outcome::Committed(results) => {
                // The commit has released the reservation.
                *reservation = None;
                written.version = results.first().and_then(|result| result.commit);
                Ok(Attempt::Done(Some(Execution { evaluation, notes, written })))
            }
            Outcome::NoteRefused(index) => {
                forward::withdraw_settled(self.batches, index);
                Err(WITHDRAWN)
            }
            Outcome::WatchBroken => Ok(Attempt::Done(None)),
            Outcome::Conflict => {
                self.store.server.contention.note_conflict(self.keys_to_write());
                Ok(Attempt::Conflict(self.to_reserve(&evaluation, &fetched)))
            }
        }
    }

    async fn read(&mut self, pages: &mut PageReads, reservation: &mut Option<Bytes>) -> Result<(Evaluation, Fetched)> {
        if !scripts::is_among(self.commands) {
            return self.read_and_evaluate(pages, reservation).await;
        }
        let (evaluation, fetched) = Box::pin(scripts::read_and_evaluate(self, pages, reservation, Mode::Cp)).await?;
        self.check_keyspaces(&evaluation, true).await?;
        Ok((evaluation, fetched))
    }

    /// Returns what the commands do, and the rows that they have seen.
    ///
    /// Which keys the commands read may depend on values, as in `SORT BY`, so the keys are found by running the
    /// commands. The first pass runs on no rows. Each pass notes the keys that it reads, and if one was not fetched,
    /// its result is discarded, all keys so far are fetched, and the next pass runs. The set of keys only grows and is
    /// bounded, so the passes end. A pipeline of writes to collections needs no first pass, since it names its keys.
    ///
    /// The rows of the last pass must come from one state. Commands that may write fetch each key on its own, which is
    /// cheap, because their commit checks every read. If they turn out to write nothing, no commit follows, so the keys
    /// are fetched once more at a snapshot and evaluated again. Commands that only read fetch at a snapshot at once,
    /// unless they hold a reservation or their level is weaker than linearizable. One key needs no snapshot.
    ///
    /// At the leader, commands that may write fetch without a read round. Such rows may be stale, so nothing but a
    /// commit is derived from them: any other result is discarded, and the keys are fetched again with a round.
    async fn read_and_evaluate(
        &mut self,
        pages: &mut PageReads,
        reservation: &mut Option<Bytes>,
    ) -> Result<(Evaluation, Fetched)> {
        let may_write = self.commands.iter().any(|command| command.spec.is_write());
        let mut stored = Entries::new();
        let mut is_snapshot = true;
        let mut may_be_local = self.may_read_locally();
        let mut is_local = false;
        let mut first_pass = self.predict_first_pass();
        loop {
            yield_if_large(self.commands.len().max(stored.len())).await;
            let evaluation = match first_pass.take() {
                Some(evaluation) => evaluation,
                None => self.evaluate(&stored, pages, None).await?,
            };
            yield_if_large(self.commands.len().max(evaluation.reads.len())).await;
            let mut level = self.check_keyspaces(&evaluation, may_write).await?;
            if reservation.is_some() {
                // A reservation protects only the current rows, so a stale read under it would still conflict.
                level = Some(ReadLevel::Linearizable);
            }
            if evaluation.reads.iter().any(|key| !stored.contains_key(key)) {
                // Keys of earlier passes stay, so that the passes end however the values change.
                let keys: BTreeSet<Key> = evaluation.reads.into_iter().chain(stored.into_keys()).collect();
                is_local = may_be_local && self.store.server.can_read_locally(&keys);
                if is_local {
                    level = Some(ReadLevel::Local);
                }
                // With a reservation, no snapshot is taken yet. A snapshot would end the reservation before a large
                // read has fetched its pages under it.
                is_snapshot = keys.len() == 1 || (!may_write && reservation.is_none());
                stored = if keys.len() > 1 && is_snapshot && level.is_some() {
                    fetch_together(self.store, self.commands, keys, reservation.as_ref()).await?
                } else {
                    fetch_apart(self.store, self.commands, keys, level).await?
                };
            } else if is_local && (!evaluation.has_writes() || self.has_watched_change(&stored)) {
                may_be_local = false;
                is_local = false;
                let keys: BTreeSet<Key> = stored.into_keys().collect();
                stored = if is_snapshot {
                    Box::pin(fetch_apart(self.store, self.commands, keys, level)).await?
                } else {
                    self.fetch_snapshot(keys, reservation).await?
                };
                is_snapshot = true;
            } else if is_snapshot || evaluation.has_writes() || self.has_watched_change(&stored) {
                return Ok((evaluation, Fetched { entries: stored, ..Fetched::default() }));
            } else {
                stored = self.fetch_snapshot(stored.into_keys().collect(), reservation).await?;
                is_snapshot = true;
            }
        }
    }

    /// An evaluation with only the reads of the first pass, if each command reads the one key that it names. A command
    /// with bad arguments reads nothing. If the needless read of its key is refused, the commands run one by one.
    fn predict_first_pass(&self) -> Option<Evaluation> {
        if !self.is_combined() {
            return None;
        }
        let nothing = Entries::new();
        let mut view = View::new(self.db, &self.store.numbering, 0, &nothing);
        for Command { spec, args } in self.commands {
            let mut keys = spec.keys_in(args);
            let key = keys.next()?;
            let reads_key = (spec.is_collection() && spec.is_write()) || spec.shortcut == Shortcut::Expire;
            if !reads_key || keys.next().is_some() || !can_exist(key) {
                return None;
            }
            view.reads.insert((self.db, key.clone()));
        }
        Some(Evaluation::new(view, Replies::default()))
    }

    async fn fetch_snapshot(&mut self, keys: BTreeSet<Key>, reservation: &mut Option<Bytes>) -> Result<Entries> {
        let entries = fetch_together(self.store, self.commands, keys, reservation.as_ref()).await;
        optimistic::release(&self.call(), reservation);
        entries
    }

    /// Whether the leader may read without a read round, because a commit is likely to check the reads. A blocking pop
    /// always takes the round: a leader without a majority would otherwise propose the pop at once, and could commit it
    /// long after its client has left.
    pub fn may_read_locally(&self) -> bool {
        self.commands.iter().any(|command| command.spec.may_contend())
            && self.batches.iter().all(|batch| batch.pops.is_empty())
    }

    /// A bounded keyspace may take a put on condition of absence for a lock, and never evict it. A `SET` or an `INCR`
    /// must not become one because a neighbour in its pipeline has read the key.
    fn keep_plain_writes_evictable(&self, commit: &mut Commit) {
        if self.watches.is_some() || self.commands.len() == 1 || self.store.server.max_bytes(self.db) == 0 {
            return;
        }
        let mut plain: BTreeSet<&Bytes> = BTreeSet::new();
        let mut others: BTreeSet<&Bytes> = BTreeSet::new();
        for Command { spec, args } in self.commands {
            let has_nx = args.iter().skip(3).any(|argument| argument.eq_ignore_ascii_case(b"nx"));
            match spec.shortcut {
                Shortcut::Put | Shortcut::Add(_) if !has_nx => plain.extend(spec.keys_in(args)),
                Shortcut::Put | Shortcut::None if spec.may_contend() => others.extend(spec.keys_in(args)),
                _ => {}
            }
        }
        for (db, operation) in &mut commit.writes {
            if let Operation::Put { key, condition, .. } = operation
                && *condition == Condition::Absent
                && *db == self.db
                && plain.contains(&*key)
                && !others.contains(&*key)
            {
                commit.checks.push(((*db, key.clone()), std::mem::replace(condition, Condition::None)));
            }
        }
    }

    /// The first keys that scripts and writes name.
    fn keys_to_write(&self) -> impl Iterator<Item = Key> {
        let writes = self.commands.iter().filter(|command| command.spec.may_contend());
        let keys = writes.flat_map(|command| command.spec.keys_in(&command.args));
        keys.filter(|key| can_exist(key)).take(TXN_OPERATIONS_MAX).map(|key| (self.db, key.clone()))
    }

    fn to_reserve(&self, evaluation: &Evaluation, fetched: &Fetched) -> Vec<TxnOperation> {
        let mut reads = Vec::new();
        for (db, key) in evaluation.keys() {
            reads.push(self.store.operation(*db, Step::Get(key.clone())));
        }
        for (db, prefix) in fetched.listings.keys() {
            reads.push(self.store.operation(*db, Step::Scan { range: KeyRange::of_prefix(prefix.clone()), limit: 0 }));
        }
        reads
    }

    pub fn watched_keys(&self) -> impl Iterator<Item = Key> {
        self.watches.into_iter().flat_map(Watches::keys).cloned()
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
            if let Watch::Absent(marker) = watch {
                absent.push((key.clone(), *marker));
            }
        }
        absent
    }

    /// Runs one pass over the commands. A command that lacks a page is repeated on its own, so that a pass takes linear
    /// time.
    pub async fn evaluate(
        &mut self,
        stored: &Entries,
        pages: &mut PageReads,
        edit_log: Option<EditLog>,
    ) -> Result<Evaluation> {
        let commands = self.commands;
        self.store.check_time(|| {
            let has_expiry = has_expiry(stored);
            commands.iter().any(|command| needs_time(command, has_expiry))
        })?;
        let server = &self.store.server;
        let numbering = self.store.numbering.clone();
        let mut view = View::new(self.db, &numbering, self.store.now_ms(), stored);
        if commands.iter().any(|command| command.spec.name == "config|get") {
            view.bounds =
                numbering.all().map(|(_, db)| (db, (server.max_bytes(db), server.eviction_policy(db)))).collect();
        }
        view.seed = server.random();
        view.edit_log = edit_log;
        view.add_pages(pages.fetched.clone());
        let has_pages = stored.values().flatten().filter_map(Entry::descriptor).any(|it| it.paging.is_some());
        let mut replies = Replies::default();
        for command in commands {
            // A missing page, or damage to the target of a move, can stop a command after its first change.
            let may_stop = has_pages || (command.spec.is_collection() && command.spec.keys.last == 2);
            let reply = loop {
                if !may_stop || edits_in_place(&view, command) {
                    break run_pure(&mut view, command);
                }
                view.begin();
                let reply = run_pure(&mut view, command);
                if view.missing_pages.is_empty() {
                    view.end_command(&reply);
                    break reply;
                }
                view.rewind();
                let wanted = std::mem::take(&mut view.missing_pages);
                if !view.missing.is_empty() {
                    // Rows are missing too, so no page is fetched: the whole pass is repeated once the rows are there.
                    break reply;
                }
                pages.pace().await?;
                view.add_pages(Box::pin(pages.fetch(self.store, stored, wanted)).await?);
            };
            replies.add(&mut view, command, reply)?;
            if view.collection_kind.is_some() {
                pages.pace().await?;
            }
        }
        let mut evaluation = Evaluation::new(view, replies);
        evaluation.add_watches(self.watched_keys());
        Ok(evaluation)
    }

    /// Refuses what the keyspaces that it uses cannot do, and returns the level of the reads; `None` for the default.
    async fn check_keyspaces(&self, evaluation: &Evaluation, may_write: bool) -> Result<Option<ReadLevel>> {
        check_count(evaluation.keys().count())?;
        let needs_consensus = may_write || self.watches.is_some();
        // A command that may block reads linearizably. After a stale read, it would wait for a change that has already
        // been announced.
        let may_block = self.commands.iter().any(|command| command.spec.may_block(&command.args));
        let mut level = None;
        let databases: BTreeSet<usize> = evaluation.keys().map(|(db, _)| *db).collect();
        for db in databases {
            let keyspace = self.store.keyspace(db).await?;
            if keyspace.row.mode == Mode::Ap {
                if needs_consensus {
                    return Err(needs_cp(&self.name(), &keyspace.row.name));
                }
                leaderless::check_collections(self, evaluation, &keyspace)?;
            }
            if needs_consensus || may_block || self.store.is_strict(&keyspace) {
                level = Some(ReadLevel::Linearizable);
            }
        }
        Ok(level)
    }

    /// Whether the commands are independent of each other, and so run one by one after an error.
    pub fn is_combined(&self) -> bool {
        self.watches.is_none() && self.commands.len() > 1
    }

    /// The name of the transaction's command, for an error message.
    pub fn name(&self) -> String {
        if self.watches.is_some() {
            return "MULTI".to_owned();
        }
        if scripts::is_among(self.commands) { "a script".to_owned() } else { self.commands[0].spec.shown_name() }
    }
}

pub async fn fetch_each(store: &mut Store, keys: BTreeSet<Key>, level: Option<ReadLevel>) -> Result<Entries> {
    let keys = Vec::from_iter(keys);
    let databases: Vec<&[Key]> = keys.chunk_by(|left, right| left.0 == right.0).collect();
    let mut entries = Vec::with_capacity(keys.len());
    for keys in databases {
        let names: Vec<Bytes> = keys.iter().map(|(_, key)| key.clone()).collect();
        entries.extend(store.read_each(keys[0].0, &names, level).await?);
    }
    Ok(keys.into_iter().zip(entries).collect())
}
