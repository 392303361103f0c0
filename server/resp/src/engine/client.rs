//! The state of one connection, and the dispatch of its commands.
//!
//! **Invariant.** Every command gets one reply, in the order of the commands.

use super::{
    blocking::{self, Blocked, Presence},
    group_commit::{self, Pipelined},
    many_keys,
    pipeline::{Answer, Run, Write},
    publish_run::PublishRun,
    subscribe::{self, Subscriptions},
    table::{self, Command, Flag, Handler, Shortcut, Spec},
    tracking::{self, Tracking, redirect::Inbox},
    transaction::{self, Watches},
};
use crate::{
    Server,
    commands::numbers,
    reply::{Code, ELEMENT_BYTES, Error, Output, REPLY_BYTES_MAX, Reply, Result},
    store::Store,
    view::{self, Entries, View},
};
use bytes::Bytes;
use kvorum_api::{
    frame::{Condition, Operation},
    limits::{LARGE_TXN_OPERATIONS_MAX, TXN_BYTES_MAX, TXN_OPERATIONS_MAX},
};
use kvorum_server_core::{
    access::{Caller, Denial},
    tls::ClientConnection,
};
use std::sync::Arc;

/// The most commands in a `MULTI`: two for each key of the largest transaction, such as a `SET` and an `EXPIRE`.
const QUEUED_COMMANDS_MAX: usize = 2 * LARGE_TXN_OPERATIONS_MAX;
/// The most memory that the commands of a `MULTI` may hold. It leaves room for the keys of the largest transaction
/// twice, for its values, and for `ELEMENT_BYTES` per argument.
const QUEUED_BYTES_MAX: usize = 5 * TXN_BYTES_MAX;

/// The commands since `MULTI`.
#[derive(Debug, Default)]
pub struct Queue {
    pub commands: Vec<Command>,
    /// Whether a command was refused, so that `EXEC` must abort.
    pub has_failed: bool,
    bytes: usize,
}

/// What `CLIENT SETINFO` has set.
#[derive(Debug, Default)]
pub struct Library {
    pub name: String,
    pub version: String,
}

pub struct Client {
    pub store: Store,
    pub output: Output,
    pub db: usize,
    pub queue: Option<Queue>,
    pub watches: Watches,
    /// The memory of `watches`, unless that is empty.
    pub watched_bytes: usize,
    pub tracking: Option<Tracking>,
    /// Invalidations that other connections redirect to this one.
    pub inbox: Option<Inbox>,
    pub subscriptions: Subscriptions,
    pub name: String,
    pub library: Library,
    /// Whether the connection ends once its replies are sent.
    pub is_closing: bool,
    /// Set while a blocking pop waits. No further command runs meanwhile.
    pub blocked: Option<Blocked>,
    pub presence: Arc<Presence>,
    pub pipelined: Pipelined,
    /// The commands of `pipelined` again, as long as all are `GET`s or all are blind writes.
    run: Run,
    /// The publishes that have no reply yet. While there are any, `pipelined` and `run` are empty.
    publishes: Option<Box<PublishRun>>,
    /// The command that follows a paused run.
    next_step: Option<Step>,
    /// The memory of the newest command, which is that of `next_step` if there is one.
    command_bytes: usize,
}

/// How a command is executed.
enum Step {
    Get(Command),
    Write(Write, Command),
    /// The command may share a transaction with others.
    Shared(Command),
    Blocking(Command),
    Publish(Command),
    /// The result is known without any read or write.
    Done(Result),
    /// The command runs alone.
    Alone(Command),
}

impl Client {
    pub fn new(server: Arc<Server>, link: ClientConnection, presence: Arc<Presence>) -> Self {
        let limit = server.frontend.memory.limit().cloned();
        let numbering = server.databases.numbering();
        Client {
            db: numbering.first(),
            store: Store::new(server, link, numbering),
            output: Output { limit, ..Output::default() },
            queue: None,
            watches: Watches::new(),
            watched_bytes: 0,
            tracking: None,
            inbox: None,
            subscriptions: Subscriptions::default(),
            name: String::new(),
            library: Library::default(),
            is_closing: false,
            blocked: None,
            presence,
            pipelined: Pipelined::default(),
            run: Run::default(),
            publishes: None,
            next_step: None,
            command_bytes: 0,
        }
    }

    /// Returns to the state of a new connection, and keeps the replies that are not sent yet.
    pub fn reset(&mut self) {
        let buffer = std::mem::take(&mut self.output.buffer);
        let first_outage = self.output.first_outage;
        let first_gap = self.output.first_gap;
        let library = std::mem::take(&mut self.library);
        let new = Client::new(self.store.server.clone(), self.store.link.clone(), self.presence.clone());
        *self = Client { library, ..new };
        self.output.buffer = buffer;
        self.output.first_outage = first_outage;
        self.output.first_gap = first_gap;
    }

    /// Takes the node's present numbering. Returns false if the connection must end, because a number no longer selects
    /// a keyspace that it uses. Its client then connects again, and selects the new one.
    #[cold]
    pub fn follow_numbering(&mut self) -> bool {
        let numbering = self.store.server.databases.numbering();
        let lost = self.store.numbering.lost_in(&numbering);
        let watched = self.watches.keys().map(|(db, _)| *db);
        let tracked = self.tracking.iter().flat_map(Tracking::databases);
        let mut used = watched.chain(tracked).chain(self.subscriptions.databases()).chain([self.db]);
        // The commands of a `MULTI` may name any number.
        let is_affected = used.any(|db| lost.contains(&db)) || (self.queue.is_some() && !lost.is_empty());
        drop(used);
        if !is_affected {
            self.store.numbering = numbering;
        }
        !is_affected
    }

    /// The memory that the connection holds for its client.
    pub fn bytes(&self) -> usize {
        let watched = if self.watches.is_empty() { 0 } else { self.watched_bytes };
        let queued = self.queue.as_ref().map_or(0, |queue| queue.bytes);
        let blocked = self.blocked.as_ref().map_or(0, |blocked| blocked.bytes);
        let next = if self.next_step.is_some() { self.command_bytes } else { 0 };
        self.output.buffer.len() + watched + queued + blocked + next + self.tracking.as_ref().map_or(0, Tracking::bytes)
    }

    pub fn change_caller(&mut self, caller: Caller) {
        self.store.caller = caller;
        self.subscriptions.change_caller(&self.store);
        if let Some(tracking) = &mut self.tracking
            && tracking.authorize(&self.store).is_err()
        {
            self.is_closing = true;
        }
        if let Some(inbox) = &self.inbox
            && let Ok(authorizer) = self.store.caller.authorizer()
        {
            inbox.set_user(authorizer.id_space());
        }
    }

    pub fn open_inbox(&mut self) -> Result<()> {
        if self.inbox.is_none() {
            let user = self.store.caller.authorizer()?.id_space();
            self.inbox = Some(self.store.server.inboxes.open(self.store.link.id, user));
        }
        Ok(())
    }

    /// Executes a command, or adds it to the run. [`Client::finish_run`] must follow before the connection waits.
    pub async fn execute(&mut self, args: Vec<Bytes>) {
        self.store.server.frontend.node.wait_for_clock_check(self.store.timeout()).await;
        self.command_bytes = args.iter().map(|argument| ELEMENT_BYTES + argument.len()).sum();
        let step = match table::look_up(&args) {
            Ok(spec) => self.plan(spec, args),
            Err(error) => Step::Done(Err(self.refuse(&args[0], error))),
        };
        self.run_step(step).await;
    }

    /// Whether [`Client::continue_run`] must come before any further command.
    pub fn is_paused(&self) -> bool {
        self.run.is_paused
    }

    pub async fn continue_run(&mut self) {
        match self.next_step.take() {
            Some(step) => self.run_step(step).await,
            None => self.finish_run().await,
        }
    }

    async fn run_step(&mut self, step: Step) {
        let joins_run = match &step {
            Step::Get(_) => !self.run.is_empty() && self.run.takes_get(&self.store, self.db),
            Step::Write(write, _) => !self.run.is_empty() && self.run.takes(write),
            Step::Publish(_) => self.publishes.as_ref().is_some_and(|run| run.has_room()),
            Step::Shared(_) | Step::Blocking(_) | Step::Done(_) | Step::Alone(_) => false,
        };
        let joins_batch = !joins_run && self.joins_batch(&step);
        if !(joins_run || joins_batch) || self.is_paused() {
            self.finish_run().await;
            if self.is_closing {
                return;
            }
            if self.is_paused() {
                self.next_step = Some(step);
                return;
            }
        }
        if let Some(tracking) = &mut self.tracking {
            match &step {
                Step::Get(command) => tracking.note_key(self.db, &command.args[1]),
                Step::Shared(command) | Step::Blocking(command) | Step::Alone(command) => {
                    tracking.note_read(self.db, command)
                }
                Step::Write(..) | Step::Publish(_) | Step::Done(_) => {}
            }
        }
        match step {
            Step::Get(command) | Step::Write(_, command) | Step::Shared(command) | Step::Alone(command)
                if joins_batch =>
            {
                self.run = Run::default();
                self.pipelined.add(command);
            }
            Step::Get(command) => {
                self.run.gets.push(command.args[1].clone());
                self.pipelined.add(command);
            }
            Step::Write(write, command) => {
                self.run.add(write);
                self.pipelined.add(command);
            }
            Step::Shared(command) => self.pipelined.add(command),
            Step::Publish(command) => {
                let run = self.publishes.get_or_insert_with(|| Box::new(PublishRun::new(&self.store)));
                run.add(&self.store, self.db, &command, &mut self.subscriptions).await;
            }
            Step::Blocking(command) => {
                if let Some(result) = Box::pin(blocking::start(self, command)).await.transpose() {
                    self.output.reply(&result.into());
                }
            }
            Step::Done(result) => self.output.reply(&result.into()),
            Step::Alone(command) => {
                let reply = Box::pin(self.run_alone(command)).await.into();
                if let Reply::Push(_) = reply {
                    // `CLIENT REPLY` does not suppress the confirmation of a subscription.
                    self.output.skipped = self.output.skipped.saturating_sub(1);
                    self.output.encode(&reply);
                } else {
                    self.output.reply(&reply);
                }
            }
        }
        if let (Some(tracking), None) = (&mut self.tracking, &self.queue) {
            tracking.end_command();
        }
    }

    fn joins_batch(&self, step: &Step) -> bool {
        let command = match step {
            Step::Get(command) | Step::Write(_, command) | Step::Shared(command) => command,
            Step::Alone(command) if command.spec.has(Flag::ReadsTtl) => command,
            Step::Blocking(_) | Step::Publish(_) | Step::Done(_) | Step::Alone(_) => return false,
        };
        self.pipelined.takes(&self.store, self.db, command)
    }

    /// Runs the pipelined commands together, or else each as if it had come alone.
    async fn finish_batch(&mut self) {
        for Command { spec, args } in group_commit::run_pipelined(self).await {
            if self.is_closing {
                break;
            }
            // No reply is sent until the whole batch is answered, so further commands are refused to bound the output
            // buffer.
            let step = if self.output.buffer.len() > 2 * REPLY_BYTES_MAX {
                Step::Done(Err(Error::fixed("the replies to pipelined commands exceed 128 MiB: send this one again")))
            } else {
                self.plan(spec, args)
            };
            match step {
                Step::Get(command) => self.run.gets.push(command.args[1].clone()),
                Step::Write(write, _) => self.run.add(write),
                Step::Done(result) => self.output.reply(&result.into()),
                Step::Shared(command) | Step::Blocking(command) | Step::Publish(command) | Step::Alone(command) => {
                    let result = group_commit::run_alone(self, &command).await;
                    self.output.reply(&result.into());
                }
            }
            if !self.run.is_empty() {
                Box::pin(self.run.finish(&mut self.store, self.db, &mut self.output)).await;
            }
        }
    }

    /// Runs the pending run or batch. Then delivers the invalidations and messages that are waiting, including those
    /// that the connection's own commands caused.
    pub async fn finish_run(&mut self) {
        if !self.run.is_empty() {
            self.pipelined.clear();
            self.run.finish(&mut self.store, self.db, &mut self.output).await;
        }
        if !self.pipelined.is_empty() {
            Box::pin(self.finish_batch()).await;
        }
        if let Some(run) = self.publishes.take() {
            run.finish(&mut self.subscriptions, &mut self.output).await;
        }
        tracking::deliver_waiting(self);
        if !self.subscriptions.is_empty() {
            subscribe::deliver(self, usize::MAX);
        }
    }

    /// A command that is refused inside `MULTI` fails the transaction.
    fn refuse(&mut self, name: &[u8], error: Error) -> Error {
        if name.eq_ignore_ascii_case(b"exec") {
            self.queue = None;
            self.watches = Watches::new();
            let message = format!("Transaction discarded because of: {}", error.message).into();
            return Error { code: Code::ExecAbort, message };
        }
        if let Some(queue) = &mut self.queue {
            *queue = Queue { has_failed: true, ..Queue::default() };
        }
        error
    }

    fn plan(&mut self, spec: &'static Spec, args: Vec<Bytes>) -> Step {
        if !self.subscriptions.is_empty() && !self.output.is_resp3 {
            return self.plan_subscribed(spec, args);
        }
        if self.queue.is_some() && !matches!(spec.handler, Handler::Control(_)) {
            return Step::Done(self.enqueue(spec, &args).map_err(|error| self.refuse(&args[0], error)));
        }
        match (spec.shortcut, spec.handler) {
            (Shortcut::Get, _) if view::can_exist(&args[1]) => Step::Get(Command { spec, args }),
            (Shortcut::Publish, _) => Step::Publish(Command { spec, args }),
            (Shortcut::Add(sign), _) => match numbers::delta(&args, sign) {
                Ok(delta) => {
                    let increment = Operation::Increment { key: args[1].clone(), delta, return_previous: false };
                    Step::Write(Write { operations: vec![increment], answer: Answer::Sum }, Command { spec, args })
                }
                Err(error) => Step::Done(Err(error)),
            },
            (Shortcut::Delete, _) if args.len() <= 1 + TXN_OPERATIONS_MAX => {
                Step::Write(Write::delete(&args[1..]), Command { spec, args })
            }
            (Shortcut::Put, Handler::Write(run)) => {
                if let Err(error) = self.store.check_time(|| spec.uses_unix_time(&args)) {
                    return Step::Done(Err(error));
                }
                let nothing = Entries::new();
                let mut view = View::new(self.db, &self.store.numbering, self.store.now_ms(), &nothing);
                let result = run(&mut view, &args);
                if !view.reads.is_empty() {
                    return Step::Shared(Command { spec, args });
                }
                let Ok(reply) = result else { return Step::Done(result) };
                let writes = view.writes.into_iter();
                let writes = writes.map(|((_, key), item)| view::operation(key, item.as_ref(), Condition::None));
                Step::Write(
                    Write { operations: writes.collect(), answer: Answer::Fixed(reply) },
                    Command { spec, args },
                )
            }
            _ if spec.is_eval() && self.tracking.is_none() => Step::Shared(Command { spec, args }),
            _ if spec.may_block(&args) => Step::Blocking(Command { spec, args }),
            _ if spec.is_collection() || (spec.is_write() && !spec.has(Flag::ManyKeys)) => {
                Step::Shared(Command { spec, args })
            }
            _ => Step::Alone(Command { spec, args }),
        }
    }

    /// Plans a command of a RESP2 subscriber. Most commands are refused, because in RESP2 a subscriber cannot tell a
    /// reply from a message.
    fn plan_subscribed(&mut self, spec: &'static Spec, args: Vec<Bytes>) -> Step {
        match spec.name {
            _ if spec.has(Flag::WhileSubscribed) => Step::Alone(Command { spec, args }),
            "ping" if args.len() > 2 => Step::Done(Err(Error::arity("ping"))),
            "ping" => {
                let message = Reply::Bulk(args.get(1).cloned().unwrap_or_default());
                Step::Done(Ok(Reply::Array(vec![Reply::text("pong"), message])))
            }
            name => {
                let error = Error::new(format!(
                    "Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed \
                     in this context"
                ));
                Step::Done(Err(self.refuse(&args[0], error)))
            }
        }
    }

    fn enqueue(&mut self, spec: &'static Spec, args: &[Bytes]) -> Result {
        // `SELECT` is refused while tracking is on. Tracking must follow a database from the moment it is selected, and
        // inside a transaction that cannot be done before the commit.
        let is_pure =
            matches!(spec.handler, Handler::Read(_) | Handler::Write(_) | Handler::Local(_) | Handler::Script(_))
                && (spec.name != "select" || self.tracking.is_none());
        if !is_pure {
            return Err(Error::new(format!("Command '{}' not allowed inside a transaction", spec.name)));
        }
        if let Some(queue) = self.queue.as_mut().filter(|queue| !queue.has_failed) {
            queue.bytes += args.iter().map(|argument| ELEMENT_BYTES + argument.len()).sum::<usize>();
            if queue.bytes > QUEUED_BYTES_MAX || queue.commands.len() == QUEUED_COMMANDS_MAX {
                let limits = "a transaction has at most 200,000 commands and 80 MiB: split it";
                return Err(Error::fixed(limits));
            }
            // The arguments are copied, so that the queue does not keep the connection's input buffer alive.
            let args = args.iter().map(|argument| Bytes::copy_from_slice(argument)).collect();
            queue.commands.push(Command { spec, args });
        }
        Ok(Reply::Status("QUEUED"))
    }

    async fn run_alone(&mut self, command: Command) -> Result {
        let spec = command.spec;
        let args = &command.args;
        if let Handler::Script(_) = spec.handler {
            return Box::pin(group_commit::run_alone(self, &command)).await;
        }
        if !matches!(spec.handler, Handler::Control(_)) && !spec.has(Flag::SignsIn) {
            match self.store.caller.authorizer() {
                // `MULTI` and `WATCH` are accepted while the grants are stale. The grants may be fresh again for the
                // next pipelined command, which would then run outside its transaction or without its watch.
                Err(Denial::Stale) if spec.has(Flag::OpensTransaction) => {}
                authorizer => drop(authorizer?),
            }
        }
        if spec.name == "ping" {
            self.store.server.check_ready(self.db)?;
        }
        match spec.handler {
            Handler::Session(run) => run(self, args),
            Handler::Waiting(run) | Handler::Control(run) => run(self, args).await,
            _ if spec.has(Flag::ManyKeys) && args.len() > 1 + TXN_OPERATIONS_MAX => {
                many_keys::run(&mut self.store, self.db, command).await
            }
            _ => {
                let mut evaluation = transaction::run_one(&mut self.store, self.db, command).await?;
                if let Some(tracking) = &mut self.tracking {
                    tracking.follow(&self.store, evaluation.db).await?;
                }
                self.db = evaluation.db;
                if spec.name == "unwatch" {
                    self.watches.clear();
                }
                Ok(evaluation.replies.remove(0))
            }
        }
    }
}
