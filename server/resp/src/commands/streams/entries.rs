//! The commands that add, list, delete and trim the entries of a stream. Pure.

use super::{
    entries_reply,
    ids::{self, NewId},
};
use crate::{
    commands::{integer, keys::NO_SUCH_KEY, keyword},
    reply::{Error, OK, Reply, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::{End, Pages, Stream, StreamHeader, StreamId, Trim};

/// The entries that approximate trimming removes at most without `LIMIT`, as in Valkey.
const TRIM_LIMIT_DEFAULT: u64 = 10_000;

fn not_negative(argument: &Bytes, problem: &'static str) -> Result<u64> {
    u64::try_from(integer(argument)?).map_err(|_| Error::fixed(problem))
}

/// The options that `XADD` and `XTRIM` share.
#[derive(Default)]
struct TrimOptions {
    threshold: Option<Trim>,
    is_approximate: bool,
    /// 0 is no limit.
    limit: Option<u64>,
}

impl TrimOptions {
    /// Parses the options at the start of `arguments`, and returns the rest.
    fn parse<'a>(&mut self, mut arguments: &'a [Bytes]) -> Result<&'a [Bytes]> {
        while let [option, value, rest @ ..] = arguments {
            let option = keyword(option);
            match option.as_str() {
                "limit" => {
                    self.limit = Some(not_negative(value, "The LIMIT argument must be >= 0.")?);
                    arguments = rest;
                }
                "maxlen" | "minid" if self.threshold.is_some() => {
                    let problem = "syntax error, MAXLEN and MINID options at the same time are not compatible";
                    return Err(Error::fixed(problem));
                }
                "maxlen" | "minid" => {
                    let has_operator = matches!(&value[..], b"~" | b"=") && !rest.is_empty();
                    let threshold = if has_operator { &rest[0] } else { value };
                    self.is_approximate = has_operator && value[0] == b'~';
                    self.threshold = Some(if option == "maxlen" {
                        Trim::MaxLen(not_negative(threshold, "The MAXLEN argument must be >= 0.")?)
                    } else {
                        Trim::MinId(ids::exact(threshold)?)
                    });
                    arguments = &rest[usize::from(has_operator)..];
                }
                _ => break,
            }
        }
        Ok(arguments)
    }

    fn check_limit(&self) -> Result<()> {
        match self.limit {
            Some(1..) if self.threshold.is_none() => {
                Err(Error::fixed("syntax error, LIMIT cannot be used without specifying a trimming strategy"))
            }
            Some(_) if !self.is_approximate => {
                Err(Error::fixed("syntax error, LIMIT cannot be used without the special ~ option"))
            }
            _ => Ok(()),
        }
    }

    /// Returns how many entries it has removed.
    fn apply(&self, stream: &mut Stream, pages: &mut dyn Pages) -> Result<u64> {
        let Some(threshold) = self.threshold else { return Ok(0) };
        if !self.is_approximate {
            return Ok(stream.trim(pages, threshold)?);
        }
        let limit = match self.limit {
            None => TRIM_LIMIT_DEFAULT,
            Some(0) => u64::MAX,
            Some(limit) => limit,
        };
        Ok(stream.trim_leaves(pages, threshold, limit)?)
    }
}

pub fn xadd(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let mut trim = TrimOptions::default();
    let mut may_create = true;
    let mut rest = trim.parse(&args[2..])?;
    while rest.first().is_some_and(|option| option.eq_ignore_ascii_case(b"nomkstream")) {
        may_create = false;
        rest = trim.parse(&rest[1..])?;
    }
    let new_id = rest.first().map(|id| NewId::parse(id)).transpose()?;
    trim.check_limit()?;
    let fields = rest.get(1..).unwrap_or_default();
    let new_id = match new_id {
        Some(new_id) if !fields.is_empty() && fields.len().is_multiple_of(2) => new_id,
        _ => return Err(Error::arity("xadd")),
    };
    if new_id == NewId::Exact(StreamId::MIN) {
        return Err(Error::fixed("The ID specified in XADD must be greater than 0-0"));
    }
    let now_ms = view.now_ms as u64;
    view.edit(&args[1], |stream: &mut Stream, pages| {
        if !may_create && !stream.exists() {
            return Ok(Reply::Null);
        }
        let id = new_id.choose(stream.header().last_id, now_ms)?;
        stream.add(pages, id, fields)?;
        // The entry is already added, so a trim that is too large becomes approximate instead of failing the command.
        if let Some(threshold) = trim.threshold {
            trim.is_approximate = trim.is_approximate || !stream.can_trim(pages, threshold)?;
        }
        trim.apply(stream, pages)?;
        Ok(Reply::text(id))
    })
}

pub fn xtrim(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let mut trim = TrimOptions::default();
    if !trim.parse(&args[2..])?.is_empty() {
        return Err(SYNTAX);
    }
    if trim.threshold.is_none() && trim.limit == Some(0) {
        return Err(Error::fixed("syntax error, XTRIM must be called with a trimming strategy"));
    }
    trim.check_limit()?;
    view.edit(&args[1], |stream: &mut Stream, pages| trim.apply(stream, pages)).map(Reply::from)
}

pub fn xlen(view: &mut View<'_>, args: &[Bytes]) -> Result {
    view.len::<Stream>(&args[1]).map(Reply::from)
}

/// Also `XREVRANGE`.
pub fn xrange(view: &mut View<'_>, args: &[Bytes], from: End) -> Result {
    let range = match from {
        End::Front => ids::range(&args[2], &args[3])?,
        End::Back => ids::range(&args[3], &args[2])?,
    };
    let mut count = u64::MAX;
    for option in args[4..].chunks(2) {
        match option {
            [name, value] if name.eq_ignore_ascii_case(b"count") => count = integer(value)?.max(0) as u64,
            _ => return Err(SYNTAX),
        }
    }
    view.read(&args[1], |stream: &Stream, pages| {
        if count == 0 && stream.exists() {
            return Ok(Reply::NullArray);
        }
        Ok(entries_reply(stream.range(pages, range, from, count)?))
    })
}

pub fn xdel(view: &mut View<'_>, args: &[Bytes]) -> Result {
    view.edit(&args[1], |stream: &mut Stream, pages| {
        if !stream.exists() {
            return Ok(Reply::Integer(0));
        }
        Ok(Reply::from(stream.remove(pages, &ids::list(&args[2..])?)?))
    })
}

pub fn xsetid(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let too_small = |than: &str| Error::new(format!("The ID specified in XSETID is smaller than {than}"));
    let last_id = ids::exact(&args[2])?;
    let mut entries_added = None;
    let mut max_deleted_id = StreamId::MIN;
    for option in args[3..].chunks(2) {
        let [name, value] = option else { return Err(SYNTAX) };
        match keyword(name).as_str() {
            "entriesadded" => entries_added = Some(not_negative(value, "entries_added must be positive")?),
            "maxdeletedid" => max_deleted_id = ids::exact(value)?,
            _ => return Err(SYNTAX),
        }
        if last_id < max_deleted_id {
            return Err(too_small("the provided max_deleted_entry_id"));
        }
    }
    view.edit(&args[1], |stream: &mut Stream, pages| {
        if !stream.exists() {
            return Err(NO_SUCH_KEY);
        }
        let old = stream.header();
        if last_id < old.max_deleted_id {
            return Err(too_small("current max_deleted_entry_id"));
        }
        if !stream.range(pages, ids::after(last_id), End::Back, 1)?.is_empty() {
            return Err(too_small("the target stream top item"));
        }
        if entries_added.is_some_and(|added| added < stream.len()) {
            return Err(Error::fixed("The entries_added specified in XSETID is smaller than the target stream length"));
        }
        stream.set_header(StreamHeader {
            last_id,
            max_deleted_id: if max_deleted_id == StreamId::MIN { old.max_deleted_id } else { max_deleted_id },
            entries_added: entries_added.unwrap_or(old.entries_added),
        });
        Ok(OK)
    })
}
