//! Forwarding: sends a batch whose keys lie in one shard to that shard's leader, so that a key has one queue.
//!
//! ```text
//!   send, with a request id ─┬─ answered ──▶ its replies
//!                            ├─ declined ──▶ run it here
//!                            └─ in doubt ──▶ commit an empty note under the id ─┬─ stored ───▶ run it here
//!                                                                               └─ refused ──▶ the stored replies
//! ```
//!
//! The leader's commit stores the replies as a [`Note`] under the request id, and a shard takes one note for an id. So
//! of that commit and the empty note, only the first in the log is applied. After a conversion, both also look for a
//! note in the closed shard.
//!
//! **Invariant.** A batch runs again only after the leader has answered that it had no effect, or the shard has stored
//! its empty note.

mod leader;
mod wire;

pub use leader::{Origin, serve, take_notes, withdraw_settled};

use super::{
    group_commit::{Batch, Outcome, Retries},
    scripts,
    table::{Command, Handler},
    transaction::Watches,
};
use crate::{
    Server,
    databases::Numbering,
    pubsub,
    reply::{Code, Error, Result},
    store::{Change, Store, only_shard},
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{KeyspaceId, Mode, NodeId, SessionToken, Version};
use kvorum_consensus::{node::Topic, txn::Note};
use kvorum_server_core::{
    access::{Credential, ForwardedCredential},
    frontend::router::ShardRoute,
    memory::Account,
    services::{
        ServerContext,
        outcome::OutcomeWait,
        session::RequestIds,
        txn::{Step, TxnRequest},
    },
};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hasher as _},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};
use wire::{Answer, Decline, ForwardedBatch, Request, Results};

/// The most batches that a node forwards at a time, which also bounds the notes that a shard keeps for the node.
/// Further batches run here.
const IN_FLIGHT_MAX: usize = 1_024;
/// The largest weight of a forwarded batch: about 1 MiB, or 1,000 commands.
const WEIGHT_MAX: usize = 1_024;
const WATCHES_MAX: usize = 64;
/// The leader proposes no blocking pop that was sent longer ago, in case its sender cannot cancel it.
const POP_AGE_MS_MAX: u64 = 1_000;
/// How often a sender checks that the node that it waits for still leads, and that the clients of its pops still wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long a reason to decline is expected to last.
const DECLINE_MEMORY: Duration = Duration::from_secs(2);
const DECLINES_MAX: usize = 1_024;
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

const IN_DOUBT: Error = Error::coded(
    Code::Unknown,
    "the shard's leader did not answer, and may have run the command: check its keys before you send it again",
);

/// What a leader would decline again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Unforwardable {
    Node(NodeId),
    /// A script, identified by its database and by the hash of its text or digest.
    Script(usize, u64),
}

/// What the forwarded batches of a node share.
pub struct Forwarding {
    /// The settings that change what scripts do.
    script_settings: String,
    script_time_max: Duration,
    /// Charged for the reads of other nodes' batches.
    account: Arc<Account>,
    ids: RequestIds,
    in_flight: Semaphore,
    declines: Mutex<BTreeMap<Unforwardable, Instant>>,
    answered: metrics::Counter,
}

/// Where a batch goes.
pub struct Destination {
    node: NodeId,
    route: Arc<ShardRoute>,
    /// The number of the batch's database.
    number: u32,
    key: Bytes,
    credential: ForwardedCredential,
}

fn counter(outcome: &'static str) -> metrics::Counter {
    metrics::counter!("kv_server_redis_forwarded_total", "outcome" => outcome)
}

impl Forwarding {
    pub fn new(context: &ServerContext) -> Self {
        let config = &context.config;
        let script_time_max = config.redis_script_time_max;
        let script_settings =
            format!("{} {} {}", config.redis_scripts, script_time_max.as_millis(), config.redis_script_memory_max);
        Forwarding {
            script_settings,
            script_time_max,
            account: context.frontend.memory.open_internal_account(),
            ids: RequestIds::default(),
            in_flight: Semaphore::new(IN_FLIGHT_MAX),
            declines: Mutex::default(),
            answered: counter("answered"),
        }
    }

    fn remember(&self, what: Unforwardable) {
        let mut declines = self.declines.lock();
        declines.retain(|_, time| time.elapsed() < DECLINE_MEMORY);
        if declines.len() < DECLINES_MAX {
            declines.insert(what, Instant::now());
        }
    }

    fn would_decline(&self, node: NodeId, batch: &Batch) -> bool {
        let declines = self.declines.lock();
        let is_recent = |what: Unforwardable| declines.get(&what).is_some_and(|time| time.elapsed() < DECLINE_MEMORY);
        !declines.is_empty() && (is_recent(Unforwardable::Node(node)) || first_script(batch).is_some_and(is_recent))
    }
}

/// A digest of the settings and database numbers that change what commands do.
fn settings_digest(server: &Server, numbering: &Numbering) -> u64 {
    *numbering.digest.get_or_init(|| {
        let names: Vec<&str> = numbering.all().map(|(_, db)| server.databases[db].as_str()).collect();
        let digest = Sha256::digest(format!("{} {}", server.forwarding.script_settings, names.join(" ")));
        u64::from_be_bytes(*digest.first_chunk().expect("a SHA-256 has 32 bytes"))
    })
}

fn first_script(batch: &Batch) -> Option<Unforwardable> {
    let command = batch.commands.iter().find(|command| command.spec.is_eval())?;
    let mut hasher = DefaultHasher::new();
    hasher.write(&command.args[1]);
    Some(Unforwardable::Script(batch.db, hasher.finish()))
}

/// Whether a batch is small, and needs nothing of its connection or its node.
fn is_forwardable(batch: &Batch) -> bool {
    let runs_anywhere = |Command { spec, .. }: &Command| match spec.handler {
        Handler::Read(_) | Handler::Write(_) | Handler::Local(_) => spec.name != "select",
        _ => spec.is_eval(),
    };
    let has_few_watches =
        |watches: &Watches| watches.len() <= WATCHES_MAX && watches.keys().all(|key| key.0 == batch.db);
    (1..=WEIGHT_MAX).contains(&batch.weight())
        && batch.commands.iter().all(runs_anywhere)
        && batch.watches.as_ref().is_none_or(has_few_watches)
}

/// The leader to which a batch that may write `key` is forwarded; `None` if the batch runs on this node.
pub fn destination(store: &Store, batch: &Batch, key: &Bytes) -> Option<Destination> {
    let server = &store.server;
    let route = server.route_of(batch.db, key)?;
    let node = server.leader_of(&route)?;
    // A tracking connection's batch is not forwarded, because the connection must learn what its commands read and
    // which changes are its own.
    if node == server.frontend.id || store.is_tracking || server.frontend.is_draining() {
        return None;
    }
    let table = server.frontend.router.table();
    if !is_forwardable(batch) || server.forwarding.would_decline(node, batch) {
        return None;
    }
    let watched = batch.watches.iter().flat_map(Watches::keys).map(|watched| &watched.1);
    only_shard(table.keyspace(&server.databases[batch.db]).ok()?, batch.keys().chain(watched))?;
    let credential = ForwardedCredential::of(&store.caller.authorizer().ok()?)?;
    let number = store.numbering.number_of(batch.db)? as u32;
    Some(Destination { node, route, number, key: key.clone(), credential })
}

/// Runs a batch at its leader. `None` if that has had no effect and never will, so that the batch must run here.
pub async fn send(store: &mut Store, batch: &Batch, to: &Destination) -> Result<Option<Outcome>> {
    let server = store.server.clone();
    let forwarding = &server.forwarding;
    let Ok(_permit) = forwarding.in_flight.try_acquire() else { return Ok(None) };
    let Ok(request) = forwarding.ids.take(&server.frontend) else { return Ok(None) };
    let result = exchange(store, batch, to, Note { key: to.key.clone(), request, body: Bytes::new() }).await;
    forwarding.ids.give_back(request);
    result
}

async fn exchange(store: &mut Store, batch: &Batch, to: &Destination, note: Note) -> Result<Option<Outcome>> {
    let server = store.server.clone();
    let request = request_of(store, batch, to, note.clone());
    let has_all_keys = request.has_tracking;
    let result = match call(store, batch, to, Request::Run(Arc::new(request)).encode()).await {
        Answer::Done { body, version, written, token } => {
            if let Ok(token) = SessionToken::decode(&token) {
                store.session.adopt(BTreeMap::from([(server.databases[batch.db].clone(), Arc::new(token))]));
            }
            let written = if has_all_keys || !has_tracking(&server) { written } else { None };
            announce(&server, batch.db, written, version).await;
            finish(store, batch, body).await
        }
        Answer::WatchBroken => Ok(Outcome::WatchBroken),
        Answer::Refused => Ok(Outcome::Refused),
        Answer::Failed(error) if error.code != Code::Unknown => Err(error),
        Answer::Failed(_) | Answer::Declined(Decline::Settled) => return Box::pin(settle(store, batch, note)).await,
        Answer::Declined(why) => {
            counter("declined").increment(1);
            match (why, first_script(batch)) {
                (Decline::Settings, _) => server.forwarding.remember(Unforwardable::Node(to.node)),
                (Decline::Shards, Some(script)) => server.forwarding.remember(script),
                (Decline::NotLeader(Some(leader)), _) => {
                    server.frontend.node.transactions().note_leader(to.route.row.shard, leader);
                }
                _ => {}
            }
            return Ok(None);
        }
    };
    server.forwarding.answered.increment(1);
    result.map(Some)
}

fn request_of(store: &Store, batch: &Batch, to: &Destination, note: Note) -> ForwardedBatch {
    let server = &store.server;
    let listed = |watches: &Watches| Vec::from_iter(watches.iter().map(|(key, watch)| (key.1.clone(), *watch)));
    ForwardedBatch {
        settings: settings_digest(server, &store.numbering),
        revision: server.frontend.node.map().revision,
        credential: to.credential.clone(),
        remote: store.link.remote.map(|address| address.to_string()).unwrap_or_default(),
        note,
        db: to.number,
        commands: batch.commands.iter().map(|command| command.args.clone()).collect(),
        is_exclusive: batch.is_exclusive,
        watches: batch.watches.as_ref().map(listed),
        expires_ms: if batch.pops.is_empty() { None } else { Some(store.now_ms() as u64 + POP_AGE_MS_MAX) },
        has_tracking: has_tracking(server),
    }
}

/// Sends the request and waits for the answer. Gives up, with the batch in doubt, once the node no longer leads or the
/// batch is withdrawn.
async fn call(store: &Store, batch: &Batch, to: &Destination, request: Bytes) -> Answer {
    let server = &store.server;
    let mut timeout = store.timeout();
    if scripts::is_among(&batch.commands) {
        timeout += server.forwarding.script_time_max;
    }
    let given_up = async {
        loop {
            sleep(CHECK_INTERVAL).await;
            if server.leader_of(&to.route) != Some(to.node) || batch.is_withdrawn() {
                break;
            }
        }
    };
    tokio::select! {
        biased;
        answer = server.frontend.node.server_calls().call(to.node, Topic::RedisBatch, &request, timeout) => {
            match answer {
                Ok(bytes) if bytes.is_empty() => Answer::Declined(Decline::Settings),
                Ok(bytes) => Answer::decode(bytes).unwrap_or(Answer::Failed(IN_DOUBT)),
                Err(_) => Answer::Failed(IN_DOUBT),
            }
        }
        () = given_up => Answer::Failed(IN_DOUBT),
    }
}

/// Finds out whether a batch in doubt was committed, and cancels it if it was not. Returns as [`send`] does.
async fn settle(store: &mut Store, batch: &Batch, note: Note) -> Result<Option<Outcome>> {
    let body = first_note(store, batch, Arc::new(note)).await;
    if body.as_ref().is_some_and(Bytes::is_empty) {
        counter("cancelled").increment(1);
        return Ok(None);
    }
    counter(if body.is_some() { "recovered" } else { "unknown" }).increment(1);
    announce(&store.server, batch.db, None, None).await;
    let Some(body) = body else { return Err(IN_DOUBT) };
    finish(store, batch, body).await.map(Some)
}

/// Commits an empty note, and returns the body that the shard then has. `None` if the shard does not tell while a
/// client waits, or within the timeout if all have left.
async fn first_note(store: &mut Store, batch: &Batch, empty: Arc<Note>) -> Option<Bytes> {
    let db = batch.db;
    // The note is committed with the node's credential, so that the user's rate limit or a grant that was revoked
    // meanwhile cannot leave the batch in doubt.
    let mut node = store.server.caller(&store.link);
    node.credential = Credential::Node(None);
    let mut retries = Retries::new(store);
    let is_awaited = || batch.watch_clients();
    let mut wait = OutcomeWait::new(&is_awaited);
    loop {
        // After a conversion to AP no note can be committed, but the closed shard may have one.
        if let Some(keyspace) = leaderless_keyspace(&store.server, db) {
            let timeout = store.timeout();
            return store.server.frontend.node.transactions().recall_note(keyspace, &empty, timeout).await;
        }
        let operations = vec![store.operation(db, Step::Note(empty.clone()))];
        match store.session.transact(&node, TxnRequest { operations, ..TxnRequest::default() }).await {
            Ok(reply) => {
                let Some(failure) = reply.failure else { return Some(Bytes::new()) };
                // If this transaction was itself retried, its stored outcome may omit a large value. The loop then asks
                // again, under a new request id.
                if !failure.value_forgotten {
                    return failure.current.map(|entry| entry.value);
                }
            }
            Err(error) => {
                if !retries.wait(store).await && !wait.pause_after(&store.server.frontend, &error).await {
                    return None;
                }
            }
        }
    }
}

fn leaderless_keyspace(server: &Server, db: usize) -> Option<KeyspaceId> {
    let table = server.frontend.router.table();
    let row = &table.keyspace(&server.databases[db]).ok()?.row;
    if row.mode == Mode::Ap { Some(row.id) } else { None }
}

/// Decodes a committed batch's results and publishes its messages. The messages are sent from this node, so that those
/// of one connection keep their order and survive a failure of the leader.
async fn finish(store: &Store, batch: &Batch, body: Bytes) -> Result<Outcome> {
    let Results { mut replies, publications } = Results::decode(body).map_err(|_| IN_DOUBT)?;
    if replies.len() != batch.commands.len() {
        return Err(IN_DOUBT);
    }
    pubsub::send(store, publications, &mut replies).await;
    Ok(Outcome::Replies { replies, db: batch.db, tracked: BTreeSet::new() })
}

fn has_tracking(server: &Server) -> bool {
    server.feeds.announcer.notices.receiver_count() > 0
}

/// Notifies this node's tracking and blocked clients before the reply. Without `keys`, any key may have changed.
async fn announce(server: &Server, db: usize, keys: Option<Vec<Bytes>>, version: Option<Version>) {
    if !server.feeds.follows(db) {
        return;
    }
    match keys {
        Some(keys) => server.feeds.announcer.announce(db, keys.into_iter().map(|key| Change { key, version })),
        None => server.feeds.announcer.announce_gap(db),
    }
    tokio::task::yield_now().await;
}

/// Stops the slow scripts of one user, or of all, on the other nodes. Returns whether there was one.
pub async fn kill_scripts(server: &Server, only_user: Option<u128>) -> bool {
    let frontend = &server.frontend;
    let map = frontend.node.map();
    let request = Request::KillScripts(only_user).encode();
    let mut calls = Vec::new();
    for node in map.nodes.keys() {
        if *node != frontend.id {
            calls.push(frontend.node.server_calls().call(*node, Topic::RedisBatch, &request, KILL_TIMEOUT));
        }
    }
    let answers = join_all(calls).await;
    answers.iter().flatten().any(|answer| answer.first() == Some(&1))
}
