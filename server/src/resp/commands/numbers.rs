//! The commands that add to a number. Pure.

use super::integer;
use crate::resp::{
    reply::{Error, OVERFLOW, Reply, Result},
    view::{Value, View},
};
use bytes::Bytes;

/// The decimal places that Redis keeps of a sum.
const PLACES: usize = 17;
const FLOAT_BYTES_MAX: usize = 5 << 10;

/// What `INCR`, `DECR`, `INCRBY` or `DECRBY` adds.
pub fn delta(args: &[Bytes]) -> Result<i64> {
    let amount = args.get(2).map_or(Ok(1), integer)?;
    match args[0][0].eq_ignore_ascii_case(&b'd') {
        true => amount.checked_neg().ok_or(Error::fixed("ERR", "decrement would overflow")),
        false => Ok(amount),
    }
}

pub fn increment(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let delta = delta(args)?;
    let value = view.get(&args[1]);
    let sum = value.as_ref().map_or(Ok(0), |value| integer(&value.bytes))?.checked_add(delta).ok_or(OVERFLOW)?;
    view.put(&args[1], Value { bytes: sum.to_string().into(), ..value.unwrap_or_default() });
    Ok(Reply::Integer(sum))
}

/// Redis adds in the C type `long double`, so that 0.1 + 0.2 prints as 0.3. Decimal arithmetic does that on every
/// processor; binary floating point is used only beyond its range.
pub fn incrbyfloat(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let value = view.get(&args[1]).unwrap_or(Value { bytes: "0".into(), expires_ms: None });
    let left = float(&value.bytes)?;
    let right = float(&args[2])?;
    if !(left.0 + right.0).is_finite() {
        return Err(Error::fixed("ERR", "increment would produce NaN or Infinity"));
    }
    let sum = left.1.zip(right.1).and_then(|(left, right)| left.checked_add(right));
    let bytes = Bytes::from(sum.map_or_else(|| (left.0 + right.0).to_string(), fixed_point_text));
    view.put(&args[1], Value { bytes: bytes.clone(), ..value });
    Ok(Reply::Bulk(bytes))
}

/// The number, and the same in units of the last decimal place if that fits.
fn float(text: &[u8]) -> Result<(f64, Option<i128>)> {
    let text = if text.len() < FLOAT_BYTES_MAX { str::from_utf8(text).unwrap_or_default() } else { "" };
    let number = text.parse().ok().filter(|number: &f64| !number.is_nan());
    let number = number.ok_or(Error::fixed("ERR", "value is not a valid float"))?;
    let plain = if text.contains(['e', 'E']) { number.to_string() } else { text.to_owned() };
    let (whole, fraction) = plain.split_once('.').unwrap_or((&plain, ""));
    let truncated: Option<i128> = format!("{whole}{fraction:0<PLACES$.PLACES$}").parse().ok();
    let rounds_away = fraction.as_bytes().get(PLACES).is_some_and(|digit| *digit >= b'5');
    let rounding = if rounds_away { number.signum() as i128 } else { 0 };
    Ok((number, truncated.and_then(|units| units.checked_add(rounding))))
}

fn fixed_point_text(units: i128) -> String {
    let sign = if units < 0 { "-" } else { "" };
    let one = 10_u128.pow(PLACES as u32);
    let text = format!("{sign}{}.{:0PLACES$}", units.unsigned_abs() / one, units.unsigned_abs() % one);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}
