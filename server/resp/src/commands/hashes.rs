//! The commands that read and write the fields of a hash. Pure.

use super::{
    integer, keyword,
    numbers::{Float, addition, float_addition},
};
use crate::{
    parse,
    reply::{Error, OK, OVERFLOW, Reply, Result},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::Hash;
use std::collections::BTreeSet;

/// Fields and their values in turn.
pub fn with_values(fields: Vec<(Bytes, Bytes)>) -> Vec<Reply> {
    fields.into_iter().flat_map(|(field, value)| [Reply::Bulk(field), Reply::Bulk(value)]).collect()
}

/// The value of the field that follows the key.
fn value(view: &mut View<'_>, args: &[Bytes]) -> Result<Option<Bytes>> {
    view.read(&args[1], |hash: &Hash, pages| Ok(hash.get(pages, &args[2])?))
}

fn set_value(view: &mut View<'_>, args: &[Bytes], value: Bytes) -> Result<()> {
    view.edit(&args[1], |hash: &mut Hash, pages| Ok(hash.insert(pages, &[(args[2].clone(), value)])?))?;
    Ok(())
}

fn all_fields(view: &mut View<'_>, key: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
    view.read(key, |hash: &Hash, pages| Ok(hash.range(pages, 0..hash.len())?))
}

pub fn hset(view: &mut View<'_>, args: &[Bytes]) -> Result {
    if !args.len().is_multiple_of(2) {
        return Err(Error::arity(&keyword(&args[0])));
    }
    let fields: Vec<_> = args[2..].as_chunks::<2>().0.iter().map(|pair| (pair[0].clone(), pair[1].clone())).collect();
    let added = view.edit(&args[1], |hash: &mut Hash, pages| Ok(hash.insert(pages, &fields)?))?;
    Ok(added.into())
}

pub fn hmset(view: &mut View<'_>, args: &[Bytes]) -> Result {
    hset(view, args).map(|_| OK)
}

pub fn hsetnx(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let is_new = value(view, args)?.is_none();
    if is_new {
        set_value(view, args, args[3].clone())?;
    }
    Ok(is_new.into())
}

pub fn hget(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(value(view, args)?.into())
}

pub fn hexists(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(value(view, args)?.is_some().into())
}

pub fn hstrlen(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(value(view, args)?.unwrap_or_default().len().into())
}

pub fn hmget(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let values = view.read(&args[1], |hash: &Hash, pages| Ok(hash.get_many(pages, &args[2..])?))?;
    Ok(Reply::Array(values.into_iter().map(Reply::from).collect()))
}

pub fn hlen(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(view.len::<Hash>(&args[1])?.into())
}

pub fn hgetall(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(Reply::Map(with_values(all_fields(view, &args[1])?)))
}

pub fn hkeys(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(Reply::Array(all_fields(view, &args[1])?.into_iter().map(|(field, _)| Reply::Bulk(field)).collect()))
}

pub fn hvals(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(Reply::Array(all_fields(view, &args[1])?.into_iter().map(|(_, value)| Reply::Bulk(value)).collect()))
}

pub fn hdel(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(view.edit(&args[1], |hash: &mut Hash, pages| Ok(hash.remove(pages, &args[2..])?))?.into())
}

/// Like Valkey, it takes any word in the place of `FIELDS`.
pub fn hgetdel(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let fields = &args[4..];
    if integer(&args[3])? != fields.len() as i64 {
        return Err(Error::fixed("numfields should be greater than 0 and match the provided number of fields"));
    }
    let values = view.edit(&args[1], |hash: &mut Hash, pages| {
        let values = hash.get_many(pages, fields)?;
        hash.remove(pages, fields)?;
        Ok(values)
    })?;
    let mut removed = BTreeSet::new();
    let mut replies = Vec::with_capacity(fields.len());
    for (field, value) in fields.iter().zip(values) {
        replies.push(if removed.insert(&field[..]) { value.into() } else { Reply::Null });
    }
    Ok(Reply::Array(replies))
}

pub fn hincrby(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let delta = integer(&args[3])?;
    let number = match value(view, args)? {
        Some(text) => parse::integer(&text).ok_or(Error::fixed("hash value is not an integer"))?,
        None => 0,
    };
    let sum = number.checked_add(delta).ok_or(OVERFLOW)?;
    set_value(view, args, sum.to_string().into())?;
    view.note_sum(|| addition(delta));
    Ok(Reply::Integer(sum))
}

pub fn hincrbyfloat(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let delta = Float::parse(&args[3])?;
    if !delta.is_finite() {
        return Err(Error::fixed("value is NaN or Infinity"));
    }
    let text = value(view, args)?.unwrap_or(Bytes::from_static(b"0"));
    let number = Float::parse(&text).map_err(|_| Error::fixed("hash value is not a float"))?;
    let sum = number.plus(&delta)?;
    set_value(view, args, sum.clone())?;
    view.note_sum(|| float_addition(&text, &sum));
    Ok(Reply::Bulk(sum))
}
