//! The commands that set and read a key's time to live. Pure.

use super::{integer, keyword};
use crate::resp::{
    reply::{Error, Reply, Result, shown},
    view::{Value, View},
};
use bytes::Bytes;

/// What a write does to a key's time of expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Never,
    Keep,
    /// Unix milliseconds.
    At(i64),
}

/// Converts a time to Unix milliseconds. In the `name` of a command or option, a leading `p` stands for milliseconds
/// and a final `at` for a Unix time.
fn unix_ms(name: &str, time: i64, now_ms: i64) -> Option<i64> {
    let ms = if name.starts_with('p') { time } else { time.checked_mul(1_000)? };
    ms.checked_add(if name.ends_with("at") { 0 } else { now_ms })
}

/// Whether a command takes or returns a Unix time, which only a node that knows the time can convert.
pub fn uses_unix_time(name: &str, args: &[Bytes]) -> bool {
    let is_option = |arg: &Bytes| arg.eq_ignore_ascii_case(b"exat") || arg.eq_ignore_ascii_case(b"pxat");
    matches!(name, "expireat" | "pexpireat" | "time") || args.iter().skip(2).any(is_option)
}

fn invalid_time(command: &str) -> Error {
    Error::new(format!("invalid expire time in '{command}' command"))
}

/// The expiry that the option `ex`, `px`, `exat` or `pxat` gives a value.
pub fn of_value(command: &str, option: &str, time: &Bytes, now_ms: i64) -> Result<Expiry> {
    let time = Some(integer(time)?).filter(|time| *time > 0);
    time.and_then(|time| unix_ms(option, time, now_ms)).map(Expiry::At).ok_or_else(|| invalid_time(command))
}

/// Also `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
pub fn expire(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let mut flags = [false; 4];
    for option in &args[3..] {
        let index = ["nx", "xx", "gt", "lt"].iter().position(|name| option.eq_ignore_ascii_case(name.as_bytes()));
        flags[index.ok_or_else(|| Error::new(format!("Unsupported option {}", shown(option))))?] = true;
    }
    let [if_none, if_some, if_later, if_earlier] = flags;
    if if_none && (if_some || if_later || if_earlier) {
        return Err(Error::fixed("NX and XX, GT or LT options at the same time are not compatible"));
    }
    if if_later && if_earlier {
        return Err(Error::fixed("GT and LT options at the same time are not compatible"));
    }
    let command = keyword(&args[0]);
    let new = unix_ms(&command, integer(&args[2])?, view.now_ms).ok_or_else(|| invalid_time(&command))?;
    let Some(value) = view.get(&args[1]) else { return Ok(false.into()) };
    let is_refused = match value.expires_ms {
        None => if_some || if_later,
        Some(old) => if_none || (if_later && new <= old) || (if_earlier && new >= old),
    };
    if !is_refused {
        view.put(&args[1], Value { expires_ms: Some(new), ..value });
    }
    Ok((!is_refused).into())
}

pub fn persist(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let Some(value) = view.get(&args[1]).filter(|value| value.expires_ms.is_some()) else { return Ok(false.into()) };
    view.put(&args[1], Value { expires_ms: None, ..value });
    Ok(true.into())
}

/// Also `PTTL`, `EXPIRETIME` and `PEXPIRETIME`.
pub fn ttl(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let Some(value) = view.get(&args[1]) else { return Ok(Reply::Integer(-2)) };
    let Some(expires_ms) = value.expires_ms else { return Ok(Reply::Integer(-1)) };
    let command = keyword(&args[0]);
    let ms = if command.ends_with("ttl") { (expires_ms - view.now_ms).max(0) } else { expires_ms };
    Ok(Reply::Integer(if command.starts_with('p') { ms } else { ms.saturating_add(500) / 1_000 }))
}
