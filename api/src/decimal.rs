//! Fixed-point numbers with the 17 decimal places that Redis keeps of a sum. A number is a count of its last place.

/// The decimal places.
pub const PLACES: usize = 17;

/// The number 1.
pub const ONE: i128 = 10_i128.pow(PLACES as u32);

/// [`parse`] takes no number of this size, so that sums of many still fit into 128 bits.
pub const LIMIT: i128 = 10_i128.pow(20) * ONE;

/// The shortest text of a number.
#[must_use]
pub fn text(units: i128) -> String {
    if units % ONE == 0 {
        return (units / ONE).to_string();
    }
    let sign = if units < 0 { "-" } else { "" };
    let one = ONE.unsigned_abs();
    let text = format!("{sign}{}.{:0PLACES$}", units.unsigned_abs() / one, units.unsigned_abs() % one);
    text.trim_end_matches('0').to_owned()
}

/// The inverse of [`text`]. `None` for any other spelling, such as `007` or `1.50`.
#[must_use]
pub fn parse(bytes: &[u8]) -> Option<i128> {
    let given = str::from_utf8(bytes).ok().filter(|given| given.len() <= 2 + 20 + PLACES)?;
    let (whole, fraction) = given.split_once('.').unwrap_or((given, ""));
    let units: i128 = format!("{whole}{fraction:0<PLACES$}").parse().ok()?;
    if units.unsigned_abs() < LIMIT.unsigned_abs() && text(units) == given { Some(units) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_shortest_spelling_is_a_number() {
        for given in ["0", "10", "-0.5", "1.00000000000000001", "-9223372036854775808"] {
            assert_eq!(parse(given.as_bytes()).map(text).as_deref(), Some(given));
        }
        for given in ["", "007", "+1", "-0", "1.50", "1.", ".5", "1e2", "0.000000000000000001", "100000000000000000000"]
        {
            assert_eq!(parse(given.as_bytes()), None, "{given}");
        }
    }
}
