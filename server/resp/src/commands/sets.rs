//! The commands that test, add and remove the members of a set. Pure.

use super::elements::bulks;
use crate::{
    reply::{Reply, Result},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::Set;

pub fn sadd(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(view.edit(&args[1], |set: &mut Set, pages| Ok(set.insert(pages, &args[2..])?))?.into())
}

pub fn srem(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(view.edit(&args[1], |set: &mut Set, pages| Ok(set.remove(pages, &args[2..])?))?.into())
}

pub fn scard(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(view.len::<Set>(&args[1])?.into())
}

pub fn sismember(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(view.read(&args[1], |set: &Set, pages| Ok(set.contains(pages, &args[2])?))?.into())
}

pub fn smismember(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let found = view.read(&args[1], |set: &Set, pages| Ok(set.contains_many(pages, &args[2..])?))?;
    Ok(Reply::Array(found.into_iter().map(Reply::from).collect()))
}

pub fn smembers(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let members = view.read(&args[1], |set: &Set, pages| Ok(set.range(pages, 0..set.len())?))?;
    Ok(Reply::Set(bulks(members)))
}

pub fn smove(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let source = &args[1];
    let target = &args[2];
    // The target is looked up before any early return, so that both keys are fetched together.
    view.head(target);
    if view.len::<Set>(source)? == 0 {
        return Ok(false.into());
    }
    view.len::<Set>(target)?;
    let is_member = view.read(source, |set: &Set, pages| Ok(set.contains(pages, &args[3])?))?;
    if is_member && source != target {
        view.edit(source, |set: &mut Set, pages| Ok(set.remove(pages, &args[3..])?))?;
        view.edit(target, |set: &mut Set, pages| Ok(set.insert(pages, &args[3..])?))?;
    }
    Ok(is_member.into())
}
