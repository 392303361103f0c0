//! Runs commands that read before they write, `MULTI` and scripts, in an AP keyspace that merges by `lww` or `typed`.
//!
//! The keys are read from as many replicas as must acknowledge a write, the commands are evaluated, and each key is
//! written once. Nothing checks the reads. Under `lww` a change of an expiry needs no check, because it is a touch.
//! Under `typed` neither do increments, nor changes of single fields and members, because they are sent as an edit.
//! Whatever else depends on a read runs only with `--conditions relaxed`, and so does a `MULTI` of several keys.
//!
//! **Invariant.** No write undoes a concurrent write unasked, unless the keyspace's conditions are relaxed.

use super::{
    evaluation::Evaluation,
    large_reads::fetch_apart,
    pipeline::all_or_error,
    scripts,
    table::{Command, Shortcut},
    transaction::{Execution, Transaction, Written, needs_cp, run_one},
};
use crate::{
    pages::PageReads,
    pubsub,
    reply::{Code, Error, Reply, Result},
    store::{Store, level_of_deletes},
    view::{EditLog, Entries},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{
    Conditions, MergeRule, Mode,
    frame::{Operation, edit::Edit},
};
use kvorum_server_core::{frontend::router::Keyspace, services::txn::check_count};
use std::{collections::BTreeMap, sync::Arc};

pub const ONE_DATABASE: Error = Error::fixed("a write in an AP keyspace cannot use another database");

/// Whether a command stores nothing but its own arguments and expiries.
fn is_plain_write(Command { spec, .. }: &Command) -> bool {
    matches!(spec.shortcut, Shortcut::Put | Shortcut::Delete | Shortcut::Expire)
        || matches!(spec.name, "setnx" | "msetnx" | "getset" | "getdel" | "delifeq" | "getex" | "persist")
}

/// Whether a command's edit is right whatever other clients write meanwhile, apart from its conditions. A removal by
/// rank or score is not: it would take a member whose score has changed since it was read.
fn is_merged(command: &Command) -> bool {
    const NAMES: [&str; 12] = [
        "incrbyfloat",
        "hset",
        "hmset",
        "hdel",
        "hincrby",
        "hincrbyfloat",
        "sadd",
        "srem",
        "zadd",
        "zincrby",
        "zrem",
        "zremrangebylex",
    ];
    let spec = command.spec;
    !spec.is_write()
        || is_plain_write(command)
        || matches!(spec.shortcut, Shortcut::Add(_))
        || NAMES.contains(&spec.name)
}

/// The keyspace of a transaction, if [`run`] serves that. Any other in an AP keyspace only reads, or is refused.
pub fn keyspace_of(transaction: &Transaction<'_>) -> Option<Arc<Keyspace>> {
    let Transaction { store, db, commands, watches, batches } = transaction;
    let table = store.server.frontend.router.table();
    let keyspace = table.keyspace(&store.server.databases[*db]).ok()?;
    let is_served = keyspace.row.mode == Mode::Ap
        && (keyspace.row.merge == MergeRule::Typed
            || keyspace.row.merge == MergeRule::Lww && !scripts::is_among(commands))
        && (watches.is_some() || commands.iter().any(|command| command.spec.is_write() || command.spec.is_eval()))
        && transaction.watched_keys().next().is_none()
        && batches.iter().all(|batch| batch.origin.is_none());
    if is_served { Some(keyspace.clone()) } else { None }
}

pub async fn run(transaction: &mut Transaction<'_>, keyspace: &Keyspace) -> Result<Execution> {
    check_commands(transaction, keyspace)?;
    let (mut evaluation, stored) = if scripts::is_among(transaction.commands) {
        let mut pages = PageReads::new();
        let (evaluation, fetched) =
            Box::pin(scripts::read_and_evaluate(transaction, &mut pages, &mut None, Mode::Ap)).await?;
        check(transaction, &evaluation, keyspace).await?;
        (evaluation, fetched.entries)
    } else {
        read_and_evaluate(transaction, keyspace).await?
    };
    pubsub::authorize(transaction.store, &mut evaluation.publications)?;
    let mut writes = evaluation.take_ap_writes(&stored);
    if !transaction.is_combined() && writes.len() > 1 {
        // `RENAME` and `SMOVE` must not remove their source if their target is refused.
        let removals: Vec<Operation> = writes.extract_if(.., |write| only_removes(write)).collect();
        all_or_error(&transaction.store.write_each(keyspace, &writes).await)?;
        let removed = all_or_error(&transaction.store.write_each(keyspace, &removals).await);
        removed.map_err(|error| if writes.is_empty() { error } else { error.after_a_write() })?;
        return Ok(Execution { evaluation, notes: Vec::new(), written: Written::default() });
    }
    let results = transaction.store.write_each(keyspace, &writes).await;
    match all_or_error(&results) {
        Ok(_) => {}
        Err(error) if error.code == Code::Unknown && writes.len() > 1 => {
            let results = writes.iter().zip(results);
            let errors = results.filter_map(|(write, result)| Some((write.key().clone(), result.err()?))).collect();
            answer_failed(transaction, keyspace, &errors, &mut evaluation.replies).await;
        }
        Err(error) => return Err(error),
    }
    Ok(Execution { evaluation, notes: Vec::new(), written: Written::default() })
}

fn only_removes(write: &Operation) -> bool {
    match write {
        Operation::Edit { changes, .. } => Edit::decode(changes.clone()).is_ok_and(|edit| edit.only_removes()),
        _ => matches!(write, Operation::Delete { .. }),
    }
}

async fn read_and_evaluate(transaction: &mut Transaction<'_>, keyspace: &Keyspace) -> Result<(Evaluation, Entries)> {
    let mut pages = PageReads::new();
    let mut stored = Entries::new();
    loop {
        let edit_log = if keyspace.row.merge == MergeRule::Typed { Some(EditLog::default()) } else { None };
        let evaluation = transaction.evaluate(&stored, &mut pages, edit_log).await?;
        check(transaction, &evaluation, keyspace).await?;
        let mut missing = evaluation.reads.clone();
        missing.retain(|key| !stored.contains_key(key));
        if missing.is_empty() {
            return Ok((evaluation, stored));
        }
        let level = level_of_deletes(keyspace);
        stored.extend(fetch_apart(transaction.store, transaction.commands, missing, level).await?);
        // The rows may be those of a successor, whose collections have pages.
        if transaction.store.server.frontend.successor_of(keyspace).is_some() {
            return Err(Error::coded(Code::TryAgain, "the keyspace was converted: send the command again"));
        }
    }
}

/// Replaces the replies to the combined commands whose keys were not written, while others were. A refusal may be due
/// to another command or to a conversion, so the command runs again alone.
async fn answer_failed(
    transaction: &mut Transaction<'_>,
    keyspace: &Keyspace,
    errors: &BTreeMap<Bytes, Error>,
    replies: &mut [Reply],
) {
    for (command, reply) in transaction.commands.iter().zip(replies) {
        let Some(error) = command.spec.keys_in(&command.args).next().and_then(|key| errors.get(key)) else { continue };
        let is_converted = transaction.store.server.frontend.successor_of(keyspace).is_some();
        *reply = Reply::Error(error.clone());
        if error.is_refusal() || is_converted && error.code == Code::TryAgain {
            let again = run_again(transaction.store, transaction.db, command.clone()).await;
            *reply = again.map(|mut evaluation| evaluation.replies.remove(0)).into();
        }
    }
}

/// Erasing the type ends the recursion of the future's type.
fn run_again(store: &mut Store, db: usize, command: Command) -> BoxFuture<'_, Result<Evaluation>> {
    Box::pin(run_one(store, db, command))
}

/// The refusal of what an AP keyspace has only with the merge rule `typed`.
fn needs_typed(what: &str, keyspace: &Keyspace) -> Error {
    let name = &keyspace.row.name;
    let refusal = needs_cp(what, name).message;
    Error::new(format!("{refusal}, or run `kvctl keyspace convert {name} --merge typed`"))
}

fn needs_relaxed(what: &str, risk: &str, keyspace: &Keyspace) -> Error {
    let name = &keyspace.row.name;
    let refusal = needs_cp(what, name).message;
    Error::new(format!("{refusal}. If {risk}, run `kvctl keyspace alter {name} --conditions relaxed`"))
}

/// Refuses the commands that the keyspace does not have, whatever they find.
fn check_commands(transaction: &Transaction<'_>, keyspace: &Keyspace) -> Result<()> {
    if transaction.is_combined() && transaction.batches.iter().any(|batch| batch.is_multi) {
        // It was queued before a conversion. This error makes it run again on its own, where it is checked as a whole.
        return Err(Error::fixed("a MULTI shares no round in an AP keyspace"));
    }
    let row = &keyspace.row;
    for command @ Command { spec, args } in transaction.commands {
        if spec.name == "select" || spec.may_block(args) {
            return Err(needs_cp(&spec.shown_name(), &row.name));
        }
        if row.merge == MergeRule::Lww && (spec.is_collection() || spec.is_write() && !is_plain_write(command)) {
            let is_typed = spec.is_write() && is_merged(command);
            return Err(if is_typed {
                needs_typed(&spec.shown_name(), keyspace)
            } else {
                needs_cp(&spec.shown_name(), &row.name)
            });
        }
        if spec.is_eval() && row.options.conditions == Conditions::Exact {
            return Err(needs_relaxed(
                "a script",
                "other clients may write between its reads and its writes",
                keyspace,
            ));
        }
    }
    Ok(())
}

/// Refuses the collections that an AP keyspace does not have.
pub fn check_collections(transaction: &Transaction<'_>, evaluation: &Evaluation, keyspace: &Keyspace) -> Result<()> {
    match evaluation.collection_kind {
        Some(kind) if !Edit::KINDS.contains(&kind) => {
            let name = transaction.name();
            let is_direct = transaction.watches.is_none() && !scripts::is_among(transaction.commands);
            Err(needs_cp(&if is_direct { name } else { format!("{name} with a {kind}") }, &keyspace.row.name))
        }
        Some(_) if keyspace.row.merge != MergeRule::Typed => Err(needs_typed(&transaction.name(), keyspace)),
        Some(_) | None => Ok(()),
    }
}

/// Refuses what the commands have turned out to do.
async fn check(transaction: &Transaction<'_>, evaluation: &Evaluation, keyspace: &Keyspace) -> Result<()> {
    let keys = evaluation.keys().count();
    check_count(keys)?;
    if keys > 0 {
        transaction.store.keyspace(transaction.db).await?;
    }
    if evaluation.keys().any(|(db, _)| *db != transaction.db) {
        return Err(ONE_DATABASE);
    }
    check_collections(transaction, evaluation, keyspace)?;
    let has_one_key = |Command { spec, args }: &Command| {
        !spec.is_eval() && !spec.name.starts_with("sort") && spec.keys_in(args).count() <= 1
    };
    if transaction.is_combined() && keys > 1 && !transaction.commands.iter().all(has_one_key) {
        // This error makes the commands run one by one, so that a key that is not written fails only its own.
        return Err(Error::fixed("commands with several keys share no round in an AP keyspace"));
    }
    check_isolation(transaction, evaluation, keyspace)
}

/// Refuses what only consensus makes exact, unless the keyspace asks for it.
fn check_isolation(transaction: &Transaction<'_>, evaluation: &Evaluation, keyspace: &Keyspace) -> Result<()> {
    if keyspace.row.options.conditions == Conditions::Relaxed {
        return Ok(());
    }
    let (what, risk) = match transaction.commands {
        _ if transaction.watches.is_some() && evaluation.keys().count() > 1 => {
            ("MULTI of several keys".to_owned(), "others may see a part of it")
        }
        commands if !evaluation.has_conditions => match commands.iter().find(|command| !is_merged(command)) {
            Some(Command { spec, .. }) => (spec.shown_name(), "it may act on a value that has changed"),
            None => return Ok(()),
        },
        [Command { spec, .. }]
            if matches!(spec.name, "set" | "msetex" | "zadd") || matches!(spec.shortcut, Shortcut::Expire) =>
        {
            (format!("{} with a condition", spec.shown_name()), "two clients may both succeed")
        }
        [Command { spec, .. }] => (spec.shown_name(), "two clients may both succeed"),
        _ => ("MULTI with a condition".to_owned(), "two clients may both succeed"),
    };
    Err(needs_relaxed(&what, risk, keyspace))
}
