//! The leader's side of forwarding: runs another node's batch in its own queues, under the caller's credential.
//!
//! **Invariant.** A commit that has the writes of a forwarded batch also has its note.

use super::{
    is_forwardable, settings_digest,
    wire::{Answer, Decline, ForwardedBatch, Request, Results},
};
use crate::{
    Server,
    databases::Numbering,
    engine::{
        blocking::PendingPop,
        evaluation::Evaluation,
        group_commit::{self, Batch, Outcome, WITHDRAWN},
        table::{self, Command},
        transaction::Written,
    },
    reply::{Code, ELEMENT_BYTES, Reply, Result},
    store::{Store, only_shard},
    view::Fetched,
};
use bytes::Bytes;
use futures::FutureExt as _;
use kvorum_consensus::{node::Topic, txn::Note};
use kvorum_server_core::tls::{ClientConnection, TlsIdentity};
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::Instant;

/// The largest body of a note, and the most that the written keys add to an answer.
const RESULTS_BYTES_MAX: usize = 64 << 10;
/// Sets the connection ids of forwarded batches apart from those of this node.
const FORWARDED_ID_BIT: u64 = 1 << 63;

/// What a forwarded batch has beyond a local one.
pub struct Origin {
    /// The batch's note, still without a body.
    note: Note,
    declined: OnceLock<Decline>,
}

impl Origin {
    pub fn is_declined(&self) -> bool {
        self.declined.get().is_some()
    }

    fn decline(&self, why: Decline) {
        self.declined.get_or_init(|| why);
    }
}

/// Starts to answer the requests of other nodes.
pub fn serve(server: &Arc<Server>) {
    let weak = Arc::downgrade(server);
    server.frontend.node.server_calls().serve_async(Topic::RedisBatch, move |body| {
        let Some(server) = weak.upgrade() else { return std::future::ready(Bytes::new()).boxed() };
        // The batch runs in its own task, because it may commit for other clients too and must not block the peer's
        // connection.
        let task = server.frontend.tasks.spawn(answer(server.clone(), body).boxed());
        async move { task.await.unwrap_or_else(|_| Answer::Failed(super::IN_DOUBT).encode()) }.boxed()
    });
}

async fn answer(server: Arc<Server>, body: Bytes) -> Bytes {
    match Request::decode(body) {
        Ok(Request::Run(request)) => run(&server, &request).await.unwrap_or_else(Answer::Declined).encode(),
        Ok(Request::KillScripts(user)) => Bytes::from(vec![u8::from(server.scripts.stop_slow_runs(user))]),
        Err(_) => Bytes::new(),
    }
}

async fn run(server: &Arc<Server>, request: &ForwardedBatch) -> std::result::Result<Answer, Decline> {
    let numbering = server.databases.numbering();
    if request.settings != settings_digest(server, &numbering) {
        return Err(Decline::Settings);
    }
    let db = numbering.select(request.db as usize).ok_or(Decline::Settings)?;
    check_serves(server, request, db)?;
    let mut store = store_of(server, request, numbering).ok_or(Decline::Other)?;
    let batch = Arc::new(batch_of(server, request, db).ok_or(Decline::Other)?);
    let deadline = Instant::now() + store.timeout();
    Ok(match Box::pin(group_commit::attempt_here(&mut store, &batch, deadline)).await {
        Ok(Outcome::Encoded(body, written)) => {
            let tokens = store.session.tokens();
            let token = tokens.get(&server.databases[batch.db]).map(|token| token.encode()).unwrap_or_default();
            Answer::Done { body, version: written.version, written: written_keys(request, &batch, &written), token }
        }
        Ok(Outcome::Replies { .. }) => unreachable!("a forwarded batch has a note"),
        Ok(Outcome::WatchBroken) => Answer::WatchBroken,
        Ok(Outcome::Refused) => Answer::Refused,
        Ok(Outcome::Withdrawn) => {
            let why = batch.origin.as_ref().and_then(|origin| origin.declined.get());
            Answer::Declined(why.copied().unwrap_or(Decline::Other))
        }
        Err(error) => {
            // After a conversion to AP, the sender may be able to run what a forwarded batch cannot.
            if matches!(error.code, Code::TryAgain | Code::Err) {
                check_serves(server, request, db)?;
            }
            Answer::Failed(error)
        }
    })
}

fn check_serves(server: &Server, request: &ForwardedBatch, db: usize) -> std::result::Result<(), Decline> {
    let frontend = &server.frontend;
    // An older map could lack a grant, or a revocation, that the client has seen in effect.
    if frontend.node.map().revision < request.revision || frontend.is_draining() || frontend.check_time().is_err() {
        return Err(Decline::Other);
    }
    // The clock advances to the id's stamp, so that the floor of a later conversion covers the id. Otherwise a sender
    // that settles the batch after the swap would not look for the note in this shard.
    frontend.advance_clock(request.note.request.first_sent).map_err(|_| Decline::Other)?;
    let route = server.route_of(db, &request.note.key).ok_or(Decline::Other)?;
    match server.leader_of(&route) {
        Some(leader) if leader == frontend.id => Ok(()),
        other => Err(Decline::NotLeader(other)),
    }
}

/// `None` if the credential is not valid here.
fn store_of(server: &Arc<Server>, request: &ForwardedBatch, numbering: Arc<Numbering>) -> Option<Store> {
    let link = ClientConnection {
        id: server.random() | FORWARDED_ID_BIT,
        remote: request.remote.parse().ok(),
        identity: TlsIdentity::None,
        account: server.forwarding.account.clone(),
    };
    let mut store = Store::new(server.clone(), link, numbering);
    store.caller.credential = request.credential.clone().into_credential()?;
    store.caller.authorizer().ok()?;
    Some(store)
}

/// `None` if this build cannot run one of the commands.
fn batch_of(server: &Server, request: &ForwardedBatch, db: usize) -> Option<Batch> {
    let mut batch = Batch { db, is_exclusive: request.is_exclusive, ..Batch::default() };
    for args in &request.commands {
        if args.is_empty() {
            return None;
        }
        batch.commands.push(Command { spec: table::look_up(args).ok()?, args: args.clone() });
    }
    if let Some(watches) = &request.watches {
        batch.watches = Some(watches.iter().map(|(key, watch)| ((db, key.clone()), *watch)).collect());
        batch.is_exclusive = true;
    }
    if let Some(expires_ms) = request.expires_ms {
        let left_ms = expires_ms.saturating_sub(server.frontend.access.now_ms()).min(super::POP_AGE_MS_MAX);
        batch.pops.push(PendingPop { presence: None, deadline: Some(Instant::now() + Duration::from_millis(left_ms)) });
    }
    batch.origin = Some(Origin { note: request.note.clone(), declined: OnceLock::new() });
    if is_forwardable(&batch) { Some(batch) } else { None }
}

/// The keys that the sender must announce to its tracking and blocked clients.
fn written_keys(request: &ForwardedBatch, batch: &Batch, written: &Written) -> Option<Vec<Bytes>> {
    if !request.has_tracking {
        return Some(batch.keys().filter(|key| written.keys.contains(*key)).cloned().collect());
    }
    let bytes: usize = written.keys.iter().map(|key| ELEMENT_BYTES + key.len()).sum();
    if bytes > RESULTS_BYTES_MAX { None } else { Some(written.keys.iter().cloned().collect()) }
}

fn origins(batches: &[Arc<Batch>]) -> impl Iterator<Item = &Origin> {
    batches.iter().filter_map(|batch| batch.origin.as_ref())
}

/// Returns a note for each forwarded batch, and moves the batch's publications into it. Withdraws the batches that
/// cannot have one, and then fails.
pub fn take_notes(
    server: &Server,
    batches: &[Arc<Batch>],
    evaluation: &mut Evaluation,
    fetched: &Fetched,
) -> Result<Vec<Arc<Note>>> {
    if origins(batches).next().is_none() {
        return Ok(Vec::new());
    }
    if evaluation.has_writes() && !is_in_one_shard(server, batches, evaluation, fetched) {
        for origin in origins(batches) {
            origin.decline(Decline::Shards);
        }
        return Err(WITHDRAWN);
    }
    let mut notes = Vec::new();
    let mut end = 0;
    for batch in batches {
        let commands = end..end + batch.commands.len();
        end = commands.end;
        let Some(origin) = &batch.origin else { continue };
        let replies = &evaluation.replies[commands.clone()];
        if replies.iter().map(Reply::bytes).sum::<usize>() > RESULTS_BYTES_MAX {
            origin.decline(Decline::Other);
            continue;
        }
        let mut publications = Vec::new();
        for mut publication in evaluation.publications.extract_if(.., |it| commands.contains(&it.command)) {
            publication.reply = publication.reply.map(|index| index - commands.start as u32);
            publications.push(publication);
        }
        let body = Results { replies: replies.to_vec(), publications }.encode();
        if body.len() > RESULTS_BYTES_MAX {
            origin.decline(Decline::Other);
        }
        notes.push(Arc::new(Note { body, ..origin.note.clone() }));
    }
    if origins(batches).any(Origin::is_declined) { Err(WITHDRAWN) } else { Ok(notes) }
}

fn is_in_one_shard(server: &Server, batches: &[Arc<Batch>], evaluation: &Evaluation, fetched: &Fetched) -> bool {
    let db = batches[0].db;
    let table = server.frontend.router.table();
    let Ok(keyspace) = table.keyspace(&server.databases[db]) else { return false };
    let keys = evaluation.keys().map(|key| &key.1).chain(origins(batches).map(|origin| &origin.note.key));
    evaluation.keys().chain(fetched.listings.keys()).all(|key| key.0 == db)
        && (fetched.listings.is_empty() || keyspace.shards().len() == 1)
        && only_shard(keyspace, keys).is_some()
}

/// Withdraws the forwarded batch whose note the shard has refused. `index` is the note's position in the commit.
pub fn withdraw_settled(batches: &[Arc<Batch>], index: usize) {
    origins(batches).nth(index).expect("each note is of a forwarded batch").decline(Decline::Settled);
}
