//! Parses the durations in experiment files.

use anyhow::{Context, Result, bail};
use kvorum_api::units;
use std::{ops::RangeInclusive, time::Duration};

const DURATION_MAX: Duration = Duration::from_secs(86_400);

/// `250ms`, `1.5 s`, `2m`; at most a day.
pub fn duration(text: &str) -> Result<Duration> {
    let text = text.trim();
    // Experiments may write any form of a float, such as `1e3ms`.
    let (number, unit) = text.split_at(text.trim_end_matches(char::is_alphabetic).len());
    let decimal = number.trim_end().parse::<f64>().map_or_else(|_| text.to_owned(), |number| format!("{number}{unit}"));
    let duration = units::precise_duration(&decimal).ok().filter(|duration| *duration <= DURATION_MAX);
    duration.with_context(|| format!("{text:?} is not a duration: write 250ms, 2s or 1m"))
}

/// `2s`, or `1s..5s`.
pub fn duration_range(text: &str) -> Result<RangeInclusive<Duration>> {
    let Some((least, most)) = text.split_once("..") else {
        let exact = duration(text)?;
        return Ok(exact..=exact);
    };
    let least = duration(least)?;
    let most = duration(most)?;
    if least > most {
        bail!("{text:?}: the start of the range exceeds its end: swap them");
    }
    Ok(least..=most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_require_a_unit() {
        assert_eq!(duration("250ms").unwrap(), Duration::from_millis(250));
        assert_eq!(duration("1.5s").unwrap(), Duration::from_millis(1_500));
        assert_eq!(duration("2m").unwrap(), Duration::from_secs(120));
        assert_eq!(["1e3ms", "+1s"].map(|text| duration(text).unwrap()), [Duration::from_secs(1); 2]);
        for wrong in ["", "5", "s", "-1s", "25h", "9999999m", "NaNs"] {
            assert!(duration(wrong).is_err(), "{wrong:?}");
        }
        assert_eq!(duration_range("1s..2s").unwrap(), Duration::from_secs(1)..=Duration::from_secs(2));
        assert!(duration_range("2s..1s").is_err());
    }
}
