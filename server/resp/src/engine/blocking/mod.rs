//! Blocking pops and reads of streams: a command that finds nothing waits in the queues of its keys, and runs again
//! when the feed reports a change.
//!
//! The connection waits in its own loop, so it goes on sending earlier replies, and notices a client that has left.
//!
//! **Invariant.** While a client waits, the feed of its database is open. Its command runs only while it waits.

mod presence;
mod streams;
mod wait_queues;

pub use presence::{PendingPop, Presence};
pub use wait_queues::WaitQueues;

use super::{
    client::Client,
    evaluation::run_pure,
    group_commit::{self, Batch, Group, Retries, during_turn},
    table::Command,
    tracking::feed::Feed,
};
use crate::{
    Server,
    reply::{Code, ELEMENT_BYTES, Error, Reply, Result},
    store::Store,
    view::{Entries, View},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::Permission;
use kvorum_server_core::access::{Denial, Need};
use parking_lot::Mutex;
use std::{collections::BTreeMap, future::pending, sync::Arc, time::Duration};
use tokio::{
    sync::{self, Notify, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, sleep_until, timeout},
};
use wait_queues::{Departure, Outcome, Request, Status, Ticket};

/// The most rounds that a node runs at once. The limit is needed because a gap in the feed makes every queue due at the
/// same time.
const ROUNDS_MAX: usize = 128;
/// The pause after a round that met an outage.
const OUTAGE_PAUSE: Duration = Duration::from_millis(200);
/// A feed stays open at least this long after a client began to wait, since workers call again and again.
const FEED_LINGER: Duration = Duration::from_secs(30);
/// What a waiting command holds for each argument, besides its contents.
const ARGUMENT_BYTES: usize = 6 * ELEMENT_BYTES;

/// What the blocked clients of a node share.
pub struct BlockedClients {
    queues: Arc<WaitQueues>,
    rounds: Arc<Semaphore>,
    /// The open feeds by database, each with the time of its last use.
    feeds: Mutex<BTreeMap<usize, (Arc<Feed>, Instant)>>,
    /// Held while a feed is opened, so that many clients that block at once open only one watch.
    opening: sync::Mutex<()>,
}

impl BlockedClients {
    pub fn new(queues: Arc<WaitQueues>) -> Self {
        let rounds = Arc::new(Semaphore::new(ROUNDS_MAX));
        BlockedClients { queues, rounds, feeds: Mutex::default(), opening: sync::Mutex::default() }
    }

    pub fn count(&self) -> usize {
        self.queues.count()
    }
}

/// Closes the feeds that no client has needed for a while.
pub async fn close_idle_feeds(server: Arc<Server>) {
    loop {
        sleep(FEED_LINGER).await;
        server.blocking.feeds.lock().retain(|_, (_, used)| used.elapsed() < FEED_LINGER);
    }
}

/// The wait of one connection, which ends when it is dropped.
pub struct Blocked {
    /// The memory that the waiting command holds.
    pub bytes: usize,
    server: Arc<Server>,
    ticket: Ticket,
    command: Command,
    wake: Arc<Notify>,
    deadline: Option<Instant>,
    /// Whether the command reads a stream from `$`.
    is_from_last_id: bool,
    /// When the client may lead its next round, if its last round met an outage.
    paused_until: Option<Instant>,
    revoked: BoxFuture<'static, Denial>,
    _feed: Arc<Feed>,
}

impl Drop for Blocked {
    fn drop(&mut self) {
        self.server.blocking.queues.abandon(self.ticket);
    }
}

/// Why a blocked client must act.
pub enum Wake {
    Turn(OwnedSemaphorePermit),
    /// The client was served, or its timeout has passed.
    End,
    Revoked(Denial),
}

fn is_empty(reply: &Reply) -> bool {
    matches!(reply, Reply::Null | Reply::NullArray)
}

/// Runs a blocking pop. `None` if the client is now blocked, or has left.
pub async fn start(client: &mut Client, command: Command) -> Result<Option<Reply>> {
    let server = client.store.server.clone();
    // The arguments are copied, so that a long wait does not keep the connection's input buffer alive.
    let args: Vec<Bytes> = command.args.iter().map(|argument| Bytes::copy_from_slice(argument)).collect();
    let mut command = Command { spec: command.spec, args: args.clone() };
    let parse_wait = command.spec.blocking.expect("it is a blocking pop");
    let blocking = parse_wait(&args)?;
    let deadline = blocking.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    streams::resolve_ids(&mut client.store, client.db, blocking, &mut command.args).await?;
    // The command does not run at once while earlier clients are being served from its keys, because it would take an
    // element ahead of them.
    let has_tried = !server.blocking.queues.is_serving(client.db, blocking);
    let is_from_last_id = command.args != args;
    let reply = if has_tried {
        let Some(reply) = group_commit::pop(client, &command).await? else { return Ok(None) };
        reply
    } else {
        // The command runs on an empty view, which only checks its arguments.
        run_pure(&mut View::new(client.db, &client.store.numbering, client.store.now_ms(), &Entries::new()), &command)
    };
    if !is_empty(&reply) {
        return Ok(Some(reply));
    }
    let revoked = hold_grants(&client.store, client.db, &command)?;
    let feed = follow(&client.store, client.db).await?;
    let keys = wait_queues::queue_keys(client.db, parse_wait(&command.args)?);
    let bytes = args.iter().map(|argument| ARGUMENT_BYTES + argument.len()).sum();
    let wake = Arc::new(Notify::new());
    let group = Group::of(&client.store, client.db)?;
    let ticket = server.blocking.queues.join(Request {
        command: command.clone(),
        pop: client.presence.start_pop(deadline),
        group,
        keys,
        has_tried,
        wake: wake.clone(),
    });
    client.blocked = Some(Blocked {
        bytes,
        server,
        ticket,
        command,
        wake,
        deadline,
        is_from_last_id,
        paused_until: None,
        revoked,
        _feed: feed,
    });
    Ok(None)
}

/// Checks that the caller may run the command, and returns a future that completes when that right is revoked.
fn hold_grants(store: &Store, db: usize, command: &Command) -> Result<BoxFuture<'static, Denial>> {
    let caller = store.new_caller();
    let authorizer = caller.authorizer()?;
    let actions: &[Permission] =
        if command.spec.is_write() { &[Permission::Read, Permission::Write] } else { &[Permission::Read] };
    for key in command.spec.keys_in(&command.args) {
        for &action in actions {
            let need = Need { action, keyspace: &store.server.databases[db], prefix: key };
            authorizer.require(need)?;
            authorizer.hold_for_subscription(need);
        }
    }
    Ok(Box::pin(caller.clone().revoked()))
}

async fn follow(store: &Store, db: usize) -> Result<Arc<Feed>> {
    let mut retries = Retries::new(store);
    let feed = loop {
        let result = match timeout(store.timeout(), Box::pin(open_feed(&store.server, db))).await {
            Ok(result) => result,
            Err(_) => Err(Error::coded(Code::TryAgain, "cannot follow the changes of the keyspace: send it again")),
        };
        if !retries.wait_after(store, result.as_ref().err()).await {
            break result?;
        }
    };
    store.server.blocking.feeds.lock().insert(db, (feed.clone(), Instant::now()));
    Ok(feed)
}

async fn open_feed(server: &Server, db: usize) -> Result<Arc<Feed>> {
    let _turn = if server.feeds.follows(db) { None } else { Some(server.blocking.opening.lock().await) };
    server.feeds.follow(&server.frontend, db, &server.databases[db]).await
}

/// Waits until a blocked client must act. Cancel-safe. Never completes for a client that is not blocked.
pub async fn wait(blocked: &mut Option<Blocked>) -> Wake {
    let Some(Blocked { server, ticket, wake, deadline, paused_until, revoked, .. }) = blocked else {
        return pending().await;
    };
    let timed_out = async {
        match *deadline {
            Some(deadline) => sleep_until(deadline).await,
            None => pending().await,
        }
    };
    let called = async {
        loop {
            match server.blocking.queues.status(*ticket) {
                Status::Wait => wake.notified().await,
                Status::Leave => return Wake::End,
                Status::Lead => break,
            }
        }
        if let Some(until) = *paused_until {
            sleep_until(until).await;
        }
        Wake::Turn(server.blocking.rounds.clone().acquire_owned().await.expect("it is never closed"))
    };
    tokio::select! {
        biased;
        denial = revoked => Wake::Revoked(denial),
        () = timed_out => Wake::End,
        called = called => called,
    }
}

/// Acts on the result of [`wait`]. If the wait is over, it adds the reply to the output.
pub async fn resume(client: &mut Client, wake: Wake) {
    let denial = match wake {
        Wake::Turn(permit) => return during_turn(permit, Box::pin(lead_round(client))).await,
        Wake::End => None,
        Wake::Revoked(denial) => Some(denial),
    };
    let Some(mut blocked) = client.blocked.take() else { return };
    let reply = match (depart(&mut blocked).await, denial) {
        (Departure::Served(reply, tokens), _) => {
            client.store.session.adopt(tokens);
            reply
        }
        (Departure::Unserved { .. }, Some(denial)) => Reply::Error(denial.into()),
        // The read runs once more before the timeout is reported. The feed may be late, as after a failover, and the
        // client's next `$` would skip the entries that the feed has not reported yet.
        (Departure::Unserved { .. }, None) if blocked.is_from_last_id => {
            Box::pin(group_commit::run_alone(client, &blocked.command)).await.into()
        }
        (Departure::Unserved { has_tried: true }, None) => Reply::NullArray,
        // The command has never run. It runs once now, because a null reply states that its keys are empty, and only a
        // read can show that.
        (Departure::Unserved { has_tried: false }, None) => {
            let Some(result) = group_commit::pop(client, &blocked.command).await.transpose() else { return };
            result.into()
        }
    };
    client.output.reply(if is_empty(&reply) { &Reply::NullArray } else { &reply });
}

/// Ends the wait of a connection that closes. It gets a reply only if an element has been popped for it.
pub async fn end(client: &mut Client) {
    client.presence.leave();
    if let Some(mut blocked) = client.blocked.take()
        && let Departure::Served(reply, _) = depart(&mut blocked).await
    {
        client.output.reply(&reply);
    }
}

async fn depart(blocked: &mut Blocked) -> Departure {
    loop {
        if let Some(departure) = blocked.server.blocking.queues.leave(blocked.ticket) {
            return departure;
        }
        blocked.wake.notified().await;
    }
}

async fn lead_round(client: &mut Client) {
    let Some(blocked) = &mut client.blocked else { return };
    let store = &mut client.store;
    let server = store.server.clone();
    let Some(mut round) = server.blocking.queues.start_round(blocked.ticket) else { return };
    let replies = match run_round(store, client.db, &round.commands, &round.pops).await {
        Ok(replies) => replies,
        Err(error) if error.code == Code::TryAgain => {
            blocked.paused_until = Some(Instant::now() + OUTAGE_PAUSE);
            Vec::new()
        }
        Err(error) if error.code == Code::Unknown => vec![Reply::Error(error); round.commands.len()],
        // Only the first command gets this error. Each of the others runs in a later round and gets its own result.
        Err(error) => vec![Reply::Error(error)],
    };
    round.outcomes.fill(Outcome::NotRun);
    for (outcome, reply) in round.outcomes.iter_mut().zip(replies) {
        *outcome = if is_empty(&reply) { Outcome::Empty } else { Outcome::Served(reply) };
    }
    round.tokens = store.session.tokens();
}

/// Returns the replies to all commands, or only to the first if they cannot run together. Returns no reply if the first
/// command is withdrawn.
async fn run_round(store: &mut Store, db: usize, commands: &[Command], pops: &[PendingPop]) -> Result<Vec<Reply>> {
    let deadline = Instant::now() + store.timeout();
    for (count, is_exclusive) in [(commands.len(), false), (1, true)] {
        let commands = commands[..count].to_vec();
        let batch = Batch { db, commands, is_exclusive, pops: pops[..count].to_vec(), ..Batch::default() };
        let outcome = Box::pin(group_commit::attempt(store, &Arc::new(batch), deadline)).await?;
        if let group_commit::Outcome::Replies { replies, .. } = outcome {
            return Ok(replies);
        }
    }
    Ok(Vec::new())
}
