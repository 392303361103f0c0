//! `kvctl update`, and `incr` with a bound or a time to live.

use super::txn;
use crate::{
    args::{self, Globals, Increment, parse},
    exit::Usage,
    output::Output,
    session::KeyspaceAccess,
};
use kvorum_analytics::reader::decode_text;
use kvorum_client::txn::Update;
use std::{process::ExitCode, time::Duration};

pub async fn run(globals: &Globals, output: &Output, update: args::Update) -> anyhow::Result<ExitCode> {
    let bytes = parse::value(&update.changes)?;
    let changes = decode_text(&bytes).map_err(|error| Usage(format!("CHANGES: line {}: {error}", error.line)))?;
    send(globals, output, Update::new(parse::key(update.key), changes), update.ttl).await
}

pub async fn increment(globals: &Globals, output: &Output, increment: Increment) -> anyhow::Result<ExitCode> {
    let Increment { key, by, min, max, ttl, .. } = increment;
    send(globals, output, Update::increment(parse::key(key), by, min, max), ttl).await
}

async fn send(globals: &Globals, output: &Output, update: Update, ttl: Option<Duration>) -> anyhow::Result<ExitCode> {
    let access = KeyspaceAccess::open(globals)?;
    let transaction = access.update(ttl.into_iter().fold(update, Update::ttl));
    txn::update(globals, output, &access, transaction).await
}
