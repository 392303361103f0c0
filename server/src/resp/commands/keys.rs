//! The commands that test, delete, rename and copy keys, and select their database. Pure.

use super::{integer, keyword};
use crate::resp::{
    reply::{Error, OK, Reply, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;

const SAME_KEY: Error = Error::fixed("source and destination objects are the same");

/// Parses the number of one of `count` databases.
pub fn database(number: &Bytes, count: usize) -> Result<usize> {
    let db = usize::try_from(integer(number)?).ok().filter(|db| *db < count);
    db.ok_or(Error::fixed("DB index is out of range"))
}

pub fn select(view: &mut View<'_>, args: &[Bytes]) -> Result {
    view.db = database(&args[1], view.databases)?;
    Ok(OK)
}

pub fn del(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(args[1..].iter().filter_map(|key| view.take(key)).count().into())
}

pub fn exists(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(args[1..].iter().filter_map(|key| view.get(key)).count().into())
}

pub fn type_of(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(Reply::Status(if view.get(&args[1]).is_some() { "string" } else { "none" }))
}

/// Also `RENAMENX`.
pub fn rename(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let keeps_target = args[0].eq_ignore_ascii_case(b"renamenx");
    let is_taken = keeps_target && view.get(&args[2]).is_some();
    let value = view.get(&args[1]).ok_or(Error::fixed("no such key"))?;
    if !is_taken && args[1] != args[2] {
        view.take(&args[1]);
        view.put(&args[2], value);
    }
    Ok(if keeps_target { (!is_taken).into() } else { OK })
}

pub fn copy(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let mut db = view.db;
    let mut replaces = false;
    let mut options = args[3..].iter();
    while let Some(option) = options.next() {
        match keyword(option).as_str() {
            "replace" => replaces = true,
            "db" => db = database(options.next().ok_or(SYNTAX)?, view.databases)?,
            _ => return Err(SYNTAX),
        }
    }
    Ok(copy_to(view, &args[1], db, &args[2], replaces)?.into())
}

pub fn move_to(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let db = database(&args[2], view.databases)?;
    let is_copied = copy_to(view, &args[1], db, &args[1], false)?;
    if is_copied {
        view.take(&args[1]);
    }
    Ok(is_copied.into())
}

fn copy_to(view: &mut View<'_>, source: &Bytes, db: usize, target: &Bytes, replaces: bool) -> Result<bool> {
    if db == view.db && target == source {
        return Err(SAME_KEY);
    }
    let is_free = replaces || view.get_in(db, target).is_none();
    let Some(value) = view.get(source) else { return Ok(false) };
    if is_free {
        view.put_in(db, target, value);
    }
    Ok(is_free)
}
