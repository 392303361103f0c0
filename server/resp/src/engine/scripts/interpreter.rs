//! Evaluates the commands of a transaction on a thread of the pool, and is the host of its scripts.
//!
//! A command that lacks stored state is rolled back, and runs again once the supervisor has fetched that. The script
//! waits meanwhile, and keeps its own state.
//!
//! **Invariant.** A script that raises an error leaves no write in the view. It cannot catch a limit or an outage.

use super::{
    ScriptCommand, Source,
    cache::{Cache, NO_SCRIPT, parse_digest},
    count_failure, declared_keys,
    large_runs::LargeRuns,
    reads::LocalReader,
    wire::Class,
};
use crate::{
    commands::{Access, keyword, scan_options::check_pattern},
    databases::Numbering,
    engine::{
        evaluation::{Evaluation, Replies, edits_in_place, has_expiry, needs_time, run_pure},
        table::{self, Command, Flag, Handler},
    },
    glob,
    reply::{Code, ELEMENT_BYTES, Error, OK, REPLY_BYTES_MAX, REPLY_TOO_LARGE, Reply, Result},
    view::{EditLog, Entries, Fetch, Fetched, Key, MissingPages, View},
};
use bytes::Bytes;
use kvorum_lua::{Abort, Call, Digest, Host, LogLevel, Outcome, Sandbox, Script, Value, digest};
use kvorum_server_core::services::txn::check_count;
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::sync::{mpsc, oneshot};

/// The error of a killed script. A run whose supervisor has stopped waiting ends with it too, but no client sees that.
pub const KILLED: Error = Error::fixed("Script killed by user with SCRIPT KILL.");
const NOT_ALLOWED: Error = Error::fixed("This Redis command is not allowed from script");

/// From a run to its supervisor.
pub enum Event {
    Fetch(Wanted, oneshot::Sender<Fetched>),
    Done(Box<Result<Evaluation>>),
}

pub enum Wanted {
    Rows(Vec<Fetch>),
    Pages(MissingPages),
}

/// One run of a transaction's commands.
pub struct Job {
    pub commands: Vec<Command>,
    pub db: usize,
    pub numbering: Arc<Numbering>,
    pub now_ms: i64,
    /// The refusal of a command that needs the time, if the node does not know it.
    pub time_doubt: Option<Error>,
    pub is_tracking: bool,
    /// Whether the view needs an [`EditLog`].
    pub logs_edits: bool,
    /// The caller's id space.
    pub user: u128,
    pub seed: u64,
    pub fetched: Fetched,
    pub local_reader: Option<Arc<LocalReader>>,
    pub cache: Arc<Cache>,
    pub large_runs: Option<Arc<LargeRuns>>,
    pub has_started: Arc<AtomicBool>,
    pub stop: Arc<AtomicBool>,
    pub events: mpsc::Sender<Event>,
}

impl Job {
    pub fn run(mut self, sandbox: &mut Sandbox) {
        self.has_started.store(true, Ordering::Relaxed);
        let commands = std::mem::take(&mut self.commands);
        let fetched = std::mem::take(&mut self.fetched);
        let nothing = Entries::new();
        let numbering = self.numbering.clone();
        let mut view = View::new(self.db, &numbering, self.now_ms, &nothing);
        view.seed = self.seed;
        view.edit_log = self.logs_edits.then(EditLog::default);
        let mut interpreter = Interpreter { job: self, has_expiry: false, tracked: BTreeSet::new() };
        interpreter.add(&mut view, fetched);
        let result = interpreter.evaluate(sandbox, view, &commands);
        drop(interpreter.job.events.blocking_send(Event::Done(Box::new(result))));
    }
}

/// Runs the commands of one job. Its methods return a command's own error as a reply; an `Err` from them fails the
/// whole transaction.
struct Interpreter {
    job: Job,
    /// Whether a fetched key expires.
    has_expiry: bool,
    tracked: BTreeSet<Key>,
}

impl Interpreter {
    fn evaluate(&mut self, sandbox: &mut Sandbox, mut view: View<'_>, commands: &[Command]) -> Result<Evaluation> {
        let mut replies = Replies::default();
        for command in commands {
            let reply = self.run(sandbox, &mut view, command)?;
            replies.add(&mut view, command, reply)?;
        }
        let mut evaluation = Evaluation::new(view, replies);
        evaluation.tracked = std::mem::take(&mut self.tracked);
        Ok(evaluation)
    }

    fn run(&mut self, sandbox: &mut Sandbox, view: &mut View<'_>, command: &Command) -> Result {
        self.check_running()?;
        let args = &command.args;
        let Handler::Script(script_command) = command.spec.handler else { return self.run_command(view, command) };
        match script_command {
            ScriptCommand::Load => {
                Ok(self.load(&args[2], Class::Loaded).map(|(name, _)| Reply::Bulk(name.to_vec().into())).into())
            }
            ScriptCommand::Exists => Ok(Reply::Array(args[2..].iter().map(|name| self.exists(name).into()).collect())),
            ScriptCommand::Flush => Ok(self.flush(args).into()),
            ScriptCommand::Eval(source, access) => self.eval(sandbox, view, args, source, access),
        }
    }

    fn check_running(&self) -> Result<()> {
        if self.job.stop.load(Ordering::Relaxed) { Err(KILLED) } else { Ok(()) }
    }

    fn load(&self, source: &[u8], class: Class) -> Result<(Digest, Arc<Script>)> {
        let name = digest(source);
        Ok((name, self.job.cache.compiled((self.job.user, name), class, Some(source))?))
    }

    fn find(&self, name: &[u8]) -> Result<Arc<Script>> {
        let name = parse_digest(name).ok_or(NO_SCRIPT)?;
        self.job.cache.compiled((self.job.user, name), Class::Loaded, None)
    }

    fn exists(&self, name: &[u8]) -> bool {
        parse_digest(name).is_some_and(|name| self.job.cache.class_of(self.job.user, name).is_some())
    }

    fn flush(&self, args: &[Bytes]) -> Result {
        if args.len() > 3 || args.get(2).is_some_and(|mode| !matches!(keyword(mode).as_str(), "sync" | "async")) {
            return Err(Error::fixed("SCRIPT FLUSH only support SYNC|ASYNC option"));
        }
        self.job.cache.flush(self.job.user)?;
        Ok(OK)
    }

    /// The script of an `EVAL`, and its `KEYS`.
    fn script_of<'a>(&self, args: &'a [Bytes], source: Source) -> Result<(Arc<Script>, &'a [Bytes])> {
        let is_by_digest = source == Source::Digest;
        if is_by_digest && args[1].len() != size_of::<Digest>() {
            return Err(NO_SCRIPT);
        }
        let keys = declared_keys(args)?;
        let script = if is_by_digest { self.find(&args[1])? } else { self.load(&args[1], Class::Evaluated)?.1 };
        Ok((script, keys))
    }

    fn eval(
        &mut self,
        sandbox: &mut Sandbox,
        view: &mut View<'_>,
        args: &[Bytes],
        source: Source,
        access: Access,
    ) -> Result {
        let (script, keys) = match self.script_of(args, source) {
            Ok(found) => found,
            Err(error) => return Ok(Reply::Error(error)),
        };
        let stop = self.job.stop.clone();
        let arguments = &args[3 + keys.len()..];
        let call = Call { script: &script, keys, arguments, seed: view.random() as i32, stop: &stop };
        let is_read_only = script.is_read_only || access == Access::ReadOnly;
        let db = view.db;
        view.begin();
        let mut host = ScriptHost { interpreter: self, view: &mut *view, is_read_only, failure: None };
        let mut outcome = sandbox.run(&call, &mut host);
        if outcome == Err(Abort::Memory)
            && host.failure.is_none()
            && let Some(large_runs) = host.interpreter.job.large_runs.clone()
        {
            host.view.rewind();
            host.view.begin();
            outcome = large_runs.run(|sandbox| sandbox.run(&call, &mut host))?;
        }
        if let Some(failure) = host.failure {
            return Err(failure);
        }
        match outcome.map_err(error_of)? {
            Outcome::Returned(value) => {
                view.keep();
                view.db = db;
                Ok(reply_of(value))
            }
            Outcome::Raised(text) => {
                view.roll_back();
                Ok(reply_of(Value::Error(text)))
            }
        }
    }

    /// Runs a function over the view, with the fetches that it needs.
    fn run_command(&mut self, view: &mut View<'_>, command: &Command) -> Result {
        loop {
            if let Some(doubt) = &self.job.time_doubt
                && needs_time(command, self.has_expiry)
            {
                return Err(doubt.clone());
            }
            if edits_in_place(view, command) {
                return Ok(run_pure(view, command));
            }
            view.begin();
            let reply = match command.spec.name {
                "keys" => self.matching_keys(view, &command.args[1])?,
                _ => run_pure(view, command),
            };
            if view.missing.is_empty() && view.missing_pages.is_empty() {
                view.end_command(&reply);
                return Ok(reply);
            }
            view.rewind();
            let rows = std::mem::take(&mut view.missing);
            let pages = std::mem::take(&mut view.missing_pages);
            // The supervisor fetches the value of a head, because the run must end if the key has changed in between.
            if !rows.iter().any(|row| view.has_only_head(row.key()))
                && let Some(fetched) = self.job.local_reader.as_ref().and_then(|reader| reader.read(&rows))
            {
                self.add(view, fetched);
                continue;
            }
            let (answer, answered) = oneshot::channel();
            let wanted = if rows.is_empty() { Wanted::Pages(pages) } else { Wanted::Rows(rows) };
            self.job.events.blocking_send(Event::Fetch(wanted, answer)).map_err(|_| KILLED)?;
            self.add(view, answered.blocking_recv().map_err(|_| KILLED)?);
        }
    }

    fn add(&mut self, view: &mut View<'_>, fetched: Fetched) {
        self.has_expiry |= has_expiry(&fetched.entries) || has_expiry(&fetched.heads);
        view.add(fetched);
    }

    /// The command `KEYS`.
    fn matching_keys(&self, view: &mut View<'_>, pattern: &[u8]) -> Result {
        if let Err(error) = check_pattern(pattern) {
            return Ok(Reply::Error(error));
        }
        let mut matching = Vec::new();
        for key in view.keys_with_prefix(glob::literal_prefix(pattern).into()) {
            self.check_running()?;
            if glob::matches(pattern, &key) {
                matching.push(Reply::Bulk(key));
            }
        }
        Ok(Reply::Array(matching))
    }
}

/// What one script calls.
struct ScriptHost<'a, 'v> {
    interpreter: &'a mut Interpreter,
    view: &'a mut View<'v>,
    is_read_only: bool,
    /// Why the script was aborted.
    failure: Option<Error>,
}

impl Host for ScriptHost<'_, '_> {
    fn call(&mut self, args: Vec<Bytes>) -> Option<Value> {
        let result = match self.admit(args) {
            Ok(command) => self.run(&command),
            Err(refusal) => Ok(Reply::Error(refusal)),
        };
        match result {
            Ok(reply) => Some(value_of(reply)),
            Err(failure) => {
                self.failure = Some(failure);
                None
            }
        }
    }

    fn log(&mut self, level: LogLevel, text: &str) {
        match level {
            LogLevel::Debug => tracing::debug!(?text, "a Redis script logged"),
            LogLevel::Notice => tracing::info!(?text, "a Redis script logged"),
            LogLevel::Warning => tracing::warn!(?text, "a Redis script logged"),
        }
    }
}

impl ScriptHost<'_, '_> {
    /// Finds a command that this script may call.
    fn admit(&self, args: Vec<Bytes>) -> Result<Command> {
        let spec = table::look_up(&args).map_err(reword_for_script)?;
        let is_pure = matches!(spec.handler, Handler::Read(_) | Handler::Write(_) | Handler::Local(_));
        match spec.name {
            "keys" => {}
            _ if spec.has(Flag::WholeDatabase) => {
                let name = spec.name.to_uppercase();
                return Err(Error::new(format!("Kvorum does not support {name} in scripts: use KEYS with a prefix")));
            }
            // Tracking must follow a database from the moment that the connection selects it, which a script cannot
            // arrange.
            "select" if self.interpreter.job.is_tracking => {
                return Err(Error::fixed("a script cannot SELECT while CLIENT TRACKING is on"));
            }
            _ if !is_pure || spec.has(Flag::NoScript) => return Err(NOT_ALLOWED),
            _ => {}
        }
        if self.is_read_only && (spec.is_write() || spec.has(Flag::SideEffect)) {
            return Err(Error::fixed("Write commands are not allowed from read-only scripts."));
        }
        Ok(Command { spec, args })
    }

    fn run(&mut self, command: &Command) -> Result {
        let view = &mut *self.view;
        let reads_before = view.reads.len();
        let reply = self.interpreter.run_command(view, command)?;
        // The size is checked here, because converting the reply to Lua cannot be interrupted. The script's memory
        // limit does not bound that work, since equal strings take no additional memory.
        if reply.bytes() > REPLY_BYTES_MAX {
            return Err(REPLY_TOO_LARGE);
        }
        // The view keeps the arguments of a write, and the keys that are new to it.
        if command.spec.is_write() || view.reads.len() > reads_before {
            view.charge(command.args.iter().map(Bytes::len).sum())?;
        }
        check_count(view.writes.len())?;
        if self.interpreter.job.is_tracking && matches!(command.spec.handler, Handler::Read(_)) {
            for key in command.spec.keys_in(&command.args) {
                if self.interpreter.tracked.insert((view.db, key.clone())) {
                    view.charge(ELEMENT_BYTES + key.len())?;
                }
            }
        }
        // If the command ran out of working memory, the whole transaction fails, so that the script cannot catch the
        // error and continue.
        view.charge(0)?;
        Ok(reply)
    }
}

/// Rewords an error as Redis does for a command that a script calls. The error for an unsupported feature stays
/// unchanged.
fn reword_for_script(error: Error) -> Error {
    if error.message.starts_with("wrong number of arguments") {
        Error::fixed("Wrong number of args calling command from script")
    } else if error.message.contains("with args beginning with") {
        Error::fixed("Unknown command called from script")
    } else {
        error
    }
}

fn error_of(abort: Abort) -> Error {
    let (reason, message) = match abort {
        Abort::Stopped => return KILLED,
        Abort::Memory => ("memory", "the script exceeded redis.script_memory_max, and wrote nothing: split its work"),
        Abort::ArgumentBytes => ("size", "a command of the script has over 32 MiB of arguments: split the command"),
        Abort::ReplyBytes => ("size", "the reply of the script would exceed 64 MiB: return less"),
        Abort::ReplyDepth => ("size", "the reply of the script nests over 128 tables, or has a cycle: flatten it"),
    };
    count_failure(reason);
    Error::fixed(message)
}

fn value_of(reply: Reply) -> Value {
    let values = |items: Vec<Reply>| items.into_iter().map(value_of).collect();
    match reply {
        Reply::Status(status) => Value::Status(status.to_owned()),
        Reply::ScriptStatus(status) => Value::Status(status),
        Reply::Error(error) => Value::Error(error.line()),
        Reply::Integer(number) => Value::Integer(number),
        Reply::Boolean(is_true) => Value::Boolean(is_true),
        Reply::Double(text) => Value::Double(text),
        Reply::BigNumber(text) => Value::BigNumber(text),
        Reply::Bulk(bytes) => Value::Bulk(bytes),
        Reply::Verbatim(text) => Value::Verbatim { format: *b"txt", text: text.into() },
        Reply::Formatted(format, text) => Value::Verbatim { format, text },
        Reply::Null | Reply::NullArray => Value::Null,
        Reply::Array(items) | Reply::Push(items) => Value::Array(values(items)),
        Reply::Set(items) => Value::Set(values(items)),
        Reply::Map(items) => Value::Map(values(items)),
        Reply::Pairs(items) => Value::Pairs(values(items)),
        Reply::Keyed(items) => Value::Keyed(values(items)),
    }
}

fn reply_of(value: Value) -> Reply {
    let replies = |items: Vec<Value>| items.into_iter().map(reply_of).collect();
    match value {
        Value::Status(status) => Reply::ScriptStatus(status),
        Value::Error(line) => Reply::Error(Error { code: Code::Script, message: line.into() }),
        Value::Integer(number) => Reply::Integer(number),
        Value::Boolean(is_true) => Reply::Boolean(is_true),
        Value::Double(text) => Reply::Double(text),
        Value::BigNumber(text) => Reply::BigNumber(text),
        Value::Bulk(bytes) => Reply::Bulk(bytes),
        Value::Verbatim { format, text } => Reply::Formatted(format, text),
        Value::Null => Reply::Null,
        Value::Array(items) => Reply::Array(replies(items)),
        Value::Set(items) => Reply::Set(replies(items)),
        Value::Map(items) => Reply::Map(replies(items)),
        Value::Pairs(items) => Reply::Pairs(replies(items)),
        Value::Keyed(items) => Reply::Keyed(replies(items)),
    }
}
