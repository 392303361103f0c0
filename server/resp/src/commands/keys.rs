//! The commands that test, delete, rename and copy keys of any type, and select their database. Pure.

use super::{integer, keyword};
use crate::{
    reply::{Error, OK, Reply, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::Kind;

pub const NO_SUCH_KEY: Error = Error::fixed("no such key");
const SAME_KEY: Error = Error::fixed("source and destination objects are the same");

/// The database that a number selects.
fn database(view: &View<'_>, number: &Bytes) -> Result<usize> {
    let db = usize::try_from(integer(number)?).ok().and_then(|number| view.numbering.select(number));
    db.ok_or(Error::fixed("DB index is out of range"))
}

pub fn select(view: &mut View<'_>, args: &[Bytes]) -> Result {
    view.db = database(view, &args[1])?;
    Ok(OK)
}

pub fn del(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(args[1..].iter().filter(|key| view.remove(key)).count().into())
}

pub fn exists(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(args[1..].iter().filter_map(|key| view.head(key)).count().into())
}

pub fn type_of(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let Some(head) = view.head(&args[1]) else { return Ok(Reply::Status("none")) };
    Ok(Reply::Status(type_name(head.kind)))
}

/// `OBJECT ENCODING`, with the name that Redis has for a large value of the type.
pub fn encoding(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let Some(head) = view.head(&args[2]) else { return Ok(Reply::Null) };
    Ok(Reply::text(match head.kind {
        None => "raw",
        Some(Kind::Hash | Kind::Set) => "hashtable",
        Some(Kind::SortedSet) => "skiplist",
        Some(Kind::List) => "quicklist",
        Some(Kind::Stream) => "stream",
    }))
}

/// `None` is a string.
pub fn type_name(kind: Option<Kind>) -> &'static str {
    kind.map_or("string", Kind::name)
}

pub fn rename(view: &mut View<'_>, args: &[Bytes]) -> Result {
    view.head(&args[1]).ok_or(NO_SUCH_KEY)?;
    if args[1] != args[2] {
        view.copy(&args[1], view.db, &args[2])?;
        view.remove(&args[1]);
    }
    Ok(OK)
}

pub fn renamenx(view: &mut View<'_>, args: &[Bytes]) -> Result {
    if view.head(&args[2]).is_some() {
        view.head(&args[1]).ok_or(NO_SUCH_KEY)?;
        return Ok(false.into());
    }
    rename(view, args).map(|_| true.into())
}

pub fn copy(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let mut db = view.db;
    let mut replaces = false;
    let mut options = args[3..].iter();
    while let Some(option) = options.next() {
        match keyword(option).as_str() {
            "replace" => replaces = true,
            "db" => db = database(view, options.next().ok_or(SYNTAX)?)?,
            _ => return Err(SYNTAX),
        }
    }
    Ok(copy_to(view, &args[1], db, &args[2], replaces)?.into())
}

pub fn move_to(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let db = database(view, &args[2])?;
    let is_copied = copy_to(view, &args[1], db, &args[1], false)?;
    if is_copied {
        view.remove(&args[1]);
    }
    Ok(is_copied.into())
}

fn copy_to(view: &mut View<'_>, source: &Bytes, db: usize, target: &Bytes, replaces: bool) -> Result<bool> {
    if db == view.db && target == source {
        return Err(SAME_KEY);
    }
    let is_free = replaces || view.head_in(db, target).is_none();
    if view.head(source).is_none() || !is_free {
        return Ok(false);
    }
    view.copy(source, db, target)
}
