//! Durations and sizes of the configuration, with errors as text to follow the name of a key.

use kvorum_api::units::{self, UnitError};
use std::time::Duration;

/// See [`units::duration`].
pub fn duration(text: &str) -> Result<Duration, String> {
    units::duration(text).map_err(|error| error.to_string())
}

/// See [`units::size`].
pub fn size(text: &str) -> Result<u64, String> {
    units::size(text).map_err(|error| error.to_string())
}

/// Reads a duration that may be negative, in milliseconds: `-10s`.
pub fn signed_duration_ms(text: &str) -> Result<i64, String> {
    let ms = duration(text.strip_prefix(['-', '+']).unwrap_or(text))?.as_millis();
    let ms = i64::try_from(ms).map_err(|_| UnitError::TooLarge(text.to_owned()).to_string())?;
    Ok(if text.starts_with('-') { -ms } else { ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signed_duration_takes_one_sign() {
        assert_eq!(["-10s", "+10s", "10s"].map(signed_duration_ms), [Ok(-10_000), Ok(10_000), Ok(10_000)]);
        assert!(signed_duration_ms("--10s").is_err());
    }
}
