//! The commands that add to a number. Pure.

use super::{doubles::NOT_A_FLOAT, integer};
use crate::{
    reply::{Error, OVERFLOW, Reply, Result},
    view::{Value, View},
};
use bytes::Bytes;
use kvorum_api::{
    decimal::{self, PLACES},
    frame::edit::Action,
};

const FLOAT_BYTES_MAX: usize = 5 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sign {
    Plus,
    Minus,
}

/// What `INCR`, `DECR`, `INCRBY` or `DECRBY` adds.
pub fn delta(args: &[Bytes], sign: Sign) -> Result<i64> {
    let amount = match args.get(2) {
        Some(amount) => integer(amount)?,
        None => 1,
    };
    match sign {
        Sign::Plus => Ok(amount),
        Sign::Minus => amount.checked_neg().ok_or(Error::fixed("decrement would overflow")),
    }
}

pub fn increment(view: &mut View<'_>, args: &[Bytes], sign: Sign) -> Result {
    let delta = delta(args, sign)?;
    let value = view.get(&args[1])?;
    let number = match &value {
        Some(value) => integer(&value.bytes)?,
        None => 0,
    };
    let sum = number.checked_add(delta).ok_or(OVERFLOW)?;
    view.put_sum(&args[1], Value { bytes: sum.to_string().into(), ..value.unwrap_or_default() }, || addition(delta));
    Ok(Reply::Integer(sum))
}

pub fn incrbyfloat(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let value = view.get(&args[1])?.unwrap_or(Value { bytes: "0".into(), expiry: None });
    let bytes = Float::parse(&value.bytes)?.plus(&Float::parse(&args[2])?)?;
    view.put_sum(&args[1], Value { bytes: bytes.clone(), ..value }, || float_addition(&value.bytes, &bytes));
    Ok(Reply::Bulk(bytes))
}

/// An increment as an edit.
pub fn addition(delta: i64) -> Vec<Action> {
    vec![Action::Add(i128::from(delta) * decimal::ONE)]
}

/// The edit that turns the number `old` into `sum`. Increments add up only on a number in its shortest spelling, so any
/// other is spelled anew. Beyond the range of fixed-point numbers, the sum is stored.
pub fn float_addition(old: &[u8], sum: &Bytes) -> Vec<Action> {
    let base = Float::parse(old).ok().and_then(|number| number.units).map(decimal::text).unwrap_or_default();
    let Some((before, after)) = decimal::parse(base.as_bytes()).zip(decimal::parse(sum)) else {
        return vec![Action::Put(sum.clone())];
    };
    let add = Action::Add(after - before);
    if base.as_bytes() == old {
        vec![add]
    } else {
        vec![Action::Respell { old: Bytes::copy_from_slice(old), new: base.into() }, add]
    }
}

/// Redis adds in the C type `long double`, so that 0.1 + 0.2 prints as 0.3. Decimal arithmetic does that on every
/// processor; binary floating point is used only beyond its range.
pub struct Float {
    binary: f64,
    /// The number in units of the last decimal place, if that fits.
    units: Option<i128>,
}

impl Float {
    pub fn parse(text: &[u8]) -> Result<Float> {
        let text = if text.len() < FLOAT_BYTES_MAX { str::from_utf8(text).unwrap_or_default() } else { "" };
        let number = text.parse().ok().filter(|number: &f64| !number.is_nan());
        let number = number.ok_or(NOT_A_FLOAT)?;
        let plain = if text.contains(['e', 'E']) { number.to_string() } else { text.to_owned() };
        let (whole, fraction) = plain.split_once('.').unwrap_or((&plain, ""));
        let truncated: Option<i128> = format!("{whole}{fraction:0<PLACES$.PLACES$}").parse().ok();
        let rounds_away = fraction.as_bytes().get(PLACES).is_some_and(|digit| *digit >= b'5');
        let rounding = if rounds_away { number.signum() as i128 } else { 0 };
        Ok(Float { binary: number, units: truncated.and_then(|units| units.checked_add(rounding)) })
    }

    pub fn is_finite(&self) -> bool {
        self.binary.is_finite()
    }

    /// The text of the sum.
    pub fn plus(&self, other: &Float) -> Result<Bytes> {
        let binary = self.binary + other.binary;
        if !binary.is_finite() {
            return Err(Error::fixed("increment would produce NaN or Infinity"));
        }
        let units = self.units.zip(other.units).and_then(|(left, right)| left.checked_add(right));
        Ok(Bytes::from(match units {
            Some(units) => decimal::text(units),
            None => binary.to_string(),
        }))
    }
}
