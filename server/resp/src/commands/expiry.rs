//! The commands that set and read a key's time to live. Pure.

use super::{integer, keyword};
use crate::{
    reply::{Error, Reply, Result, shown},
    view::View,
};
use bytes::Bytes;
use kvorum_api::{Expiry, limits::EXPIRES_MS_MAX};

/// How a command or an option gives a time.
#[derive(Clone, Copy, Debug)]
pub enum TimeForm {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

impl TimeForm {
    /// `None` for an option that gives no time.
    pub fn of_option(option: &str) -> Option<TimeForm> {
        match option {
            "ex" => Some(TimeForm::Seconds),
            "px" => Some(TimeForm::Millis),
            "exat" => Some(TimeForm::UnixSeconds),
            "pxat" => Some(TimeForm::UnixMillis),
            _ => None,
        }
    }

    fn is_millis(self) -> bool {
        matches!(self, TimeForm::Millis | TimeForm::UnixMillis)
    }

    fn is_unix_time(self) -> bool {
        matches!(self, TimeForm::UnixSeconds | TimeForm::UnixMillis)
    }
}

/// `None` if the time overflows.
fn parse(form: TimeForm, time: i64, now_ms: i64) -> Option<Expiry> {
    let ms = if form.is_millis() { time } else { time.checked_mul(1_000)? };
    let is_unix_time = form.is_unix_time();
    let unix_ms = if is_unix_time { ms } else { ms.checked_add(now_ms)? };
    let bounded_ms = unix_ms.clamp(0, EXPIRES_MS_MAX as i64);
    if is_unix_time || ms <= 0 || bounded_ms != unix_ms {
        Some(Expiry::At(bounded_ms as u64))
    } else {
        Some(Expiry::After(ms as u64))
    }
}

fn invalid_time(command: &str) -> Error {
    Error::new(format!("invalid expire time in '{command}' command"))
}

/// The expiry that the option `ex`, `px`, `exat` or `pxat` gives a value.
pub fn of_value(command: &str, form: TimeForm, time: &Bytes, now_ms: i64) -> Result<Expiry> {
    let time = integer(time)?;
    if time <= 0 {
        return Err(invalid_time(command));
    }
    parse(form, time, now_ms).ok_or_else(|| invalid_time(command))
}

/// Also `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
pub fn expire(view: &mut View<'_>, args: &[Bytes], form: TimeForm) -> Result {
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
    view.has_conditions |= flags.contains(&true);
    let expiry = parse(form, integer(&args[2])?, view.now_ms).ok_or_else(|| invalid_time(&keyword(&args[0])))?;
    let Some(head) = view.head(&args[1]) else { return Ok(false.into()) };
    let new = view.unix_ms(expiry);
    let is_refused = match head.expiry.map(|old| view.unix_ms(old)) {
        None => if_some || if_later,
        Some(old) => if_none || (if_later && new <= old) || (if_earlier && new >= old),
    };
    if !is_refused {
        view.set_expiry(&args[1], Some(expiry))?;
    }
    Ok((!is_refused).into())
}

pub fn persist(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let has_expiry = view.head(&args[1]).is_some_and(|head| head.expiry.is_some());
    if has_expiry {
        view.set_expiry(&args[1], None)?;
    }
    Ok(has_expiry.into())
}

/// Also `PTTL`, `EXPIRETIME` and `PEXPIRETIME`.
pub fn ttl(view: &mut View<'_>, args: &[Bytes], form: TimeForm) -> Result {
    let Some(head) = view.head(&args[1]) else { return Ok(Reply::Integer(-2)) };
    let Some(expiry) = head.expiry else { return Ok(Reply::Integer(-1)) };
    let expires_ms = view.unix_ms(expiry);
    let ms = if form.is_unix_time() { expires_ms } else { (expires_ms - view.now_ms).max(0) };
    Ok(Reply::Integer(if form.is_millis() { ms } else { ms.saturating_add(500) / 1_000 }))
}
