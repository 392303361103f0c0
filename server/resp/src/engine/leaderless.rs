//! Runs commands that read before they write, and `MULTI`, in an AP keyspace that merges by `lww`.
//!
//! The keys are read from as many replicas as must acknowledge a write, the commands are evaluated, and each key is
//! written once. Nothing checks the reads. A change of an expiry needs no check, because it is a touch. A condition
//! does, and so does a `MULTI` of several keys: those run only with `--conditions relaxed`.
//!
//! **Invariant.** No write stores a value that is derived from a read, so none undoes a concurrent write unasked.

use super::{
    evaluation::Evaluation,
    large_reads::fetch_apart,
    pipeline::all_or_error,
    scripts,
    table::{Command, Shortcut},
    transaction::{Execution, Transaction, Written, needs_cp},
};
use crate::{
    pages::PageReads,
    pubsub,
    reply::{Error, Result},
    store::level_of_deletes,
    view::Entries,
};
use kvorum_api::{Conditions, MergeRule, Mode};
use kvorum_server_core::{frontend::router::Keyspace, services::txn::check_count};
use std::sync::Arc;

/// Whether a command only reads, or stores nothing but its own arguments and expiries.
fn is_supported(Command { spec, .. }: &Command) -> bool {
    let is_plain_write = matches!(spec.shortcut, Shortcut::Put | Shortcut::Delete | Shortcut::Expire)
        || matches!(spec.name, "setnx" | "msetnx" | "getset" | "getdel" | "delifeq" | "getex" | "persist");
    !spec.is_collection() && spec.name != "select" && (is_plain_write || !spec.is_write())
}

/// The keyspace of a transaction, if [`run`] serves that. Any other in an AP keyspace only reads, or is refused.
pub fn keyspace_of(transaction: &Transaction<'_>) -> Option<Arc<Keyspace>> {
    let Transaction { store, db, commands, watches, batches } = transaction;
    let table = store.server.frontend.router.table();
    let keyspace = table.keyspace(&store.server.databases[*db]).ok()?;
    let is_served = keyspace.row.mode == Mode::Ap
        && keyspace.row.merge == MergeRule::Lww
        && (watches.is_some() || commands.iter().any(|command| command.spec.is_write()))
        && transaction.watched_keys().next().is_none()
        && batches.iter().all(|batch| batch.origin.is_none())
        && !scripts::is_among(commands);
    if is_served { Some(keyspace.clone()) } else { None }
}

pub async fn run(transaction: &mut Transaction<'_>, keyspace: &Keyspace) -> Result<Execution> {
    if let Some(command) = transaction.commands.iter().find(|command| !is_supported(command)) {
        return Err(needs_cp(&command.spec.shown_name(), &keyspace.row.name));
    }
    let mut pages = PageReads::new();
    let mut stored = Entries::new();
    let mut evaluation = loop {
        let evaluation = transaction.evaluate(&stored, &mut pages).await?;
        check_count(evaluation.keys().count())?;
        if evaluation.keys().next().is_some() {
            transaction.store.keyspace(transaction.db).await?;
        }
        check_isolation(transaction, &evaluation, keyspace)?;
        let mut missing = evaluation.reads.clone();
        missing.retain(|key| !stored.contains_key(key));
        if missing.is_empty() {
            break evaluation;
        }
        let level = level_of_deletes(keyspace);
        stored.extend(fetch_apart(transaction.store, transaction.commands, missing, level).await?);
    };
    pubsub::authorize(transaction.store, &mut evaluation.publications)?;
    all_or_error(&transaction.store.write_each(keyspace, &evaluation.blind_writes(&stored)).await)?;
    Ok(Execution { evaluation, notes: Vec::new(), written: Written::default() })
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
        _ if !evaluation.has_conditions => return Ok(()),
        [Command { spec, .. }]
            if matches!(spec.name, "set" | "msetex") || matches!(spec.shortcut, Shortcut::Expire) =>
        {
            (format!("{} with a condition", spec.shown_name()), "two clients may both succeed")
        }
        [Command { spec, .. }] => (spec.shown_name(), "two clients may both succeed"),
        _ => ("MULTI with a condition".to_owned(), "two clients may both succeed"),
    };
    let name = &keyspace.row.name;
    Err(Error::new(format!(
        "{what} needs consensus, and {name} is an AP keyspace: select a database that is CP. If {risk}, run `kvctl \
         keyspace alter {name} --conditions relaxed`"
    )))
}
