//! The result table of `jepsen planted`, with one row per bug.
//!
//! For the median, a range that did not find the bug counts as more runs than any that did.

use kvorum_storage::planted::Bug;
use std::{fmt, ops::RangeInclusive, time::Duration};

/// Characters of a verdict shown in a row.
const VERDICT_CHARS_MAX: usize = 110;

/// The result of searching one range of seeds for one bug.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HuntResult {
    pub range: RangeInclusive<u64>,
    /// The first seed that detected the bug, and its violation.
    pub found: Option<(u64, String)>,
    /// Total time of all runs.
    pub took: Duration,
    /// Seeds that also fail with no bug enabled.
    pub failing_without: Vec<u64>,
}

impl HuntResult {
    /// Number of runs up to and including the detection.
    #[must_use]
    pub fn runs(&self) -> Option<u64> {
        self.found.as_ref().map(|(seed, _)| seed - self.range.start() + 1)
    }
}

/// The results of one bug in all ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub bug: Bug,
    /// One result per range.
    pub hunts: Vec<HuntResult>,
}

impl Row {
    /// Found in more than half of the ranges.
    #[must_use]
    pub fn is_found(&self) -> bool {
        let found = self.hunts.iter().filter(|hunt| hunt.found.is_some()).count();
        2 * found > self.hunts.len()
    }

    /// The median number of runs until detection (the upper one for an even count). `None` if most ranges missed the
    /// bug.
    #[must_use]
    pub fn median_runs(&self) -> Option<u64> {
        let mut runs: Vec<u64> = self.hunts.iter().map(|hunt| hunt.runs().unwrap_or(u64::MAX)).collect();
        runs.sort_unstable();
        runs.get(runs.len() / 2).copied().filter(|median| *median != u64::MAX)
    }

    /// The violation of the median range, or else of the first range that found the bug.
    fn violation(&self) -> &str {
        let is_median = |hunt: &&HuntResult| hunt.runs().is_some() && hunt.runs() == self.median_runs();
        let found = self.hunts.iter().find(is_median).or_else(|| self.hunts.iter().find(|one| one.found.is_some()));
        found.and_then(|hunt| hunt.found.as_ref()).map_or("", |(_, by)| by)
    }
}

/// The table header. Each [`Row`] displays as one line below it.
pub const HEAD: &str = "\
| bug | what is wrong | found by seeds | runs, median | seconds | by what |
|---|---|---|---|---|---|";

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seeds = self.hunts.iter().map(|hunt| match &hunt.found {
            Some((seed, _)) => seed.to_string(),
            None => format!("none of {} to {}", hunt.range.start(), hunt.range.end()),
        });
        let seeds: Vec<String> = seeds.collect();
        let median = self.median_runs().map_or("not found".to_owned(), |median| median.to_string());
        let took: Duration = self.hunts.iter().map(|hunt| hunt.took).sum();
        let Bug { name, what } = self.bug;
        let by = shortened(self.violation());
        write!(f, "| `{name}` | {what} | {} | {median} | {} | {by} |", seeds.join(", "), took.as_secs())
    }
}

/// Truncates and escapes a verdict for a table cell.
#[must_use]
pub fn shortened(verdict: &str) -> String {
    let kept: String = verdict.chars().take(VERDICT_CHARS_MAX).collect();
    let cut = if kept.len() < verdict.len() { "…" } else { "" };
    format!("{}{cut}", kept.replace('|', "¦"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hunt(first: u64, found: Option<u64>) -> HuntResult {
        let found = found.map(|seed| (seed, format!("two leaders | of seed {seed}")));
        HuntResult { range: first..=first + 199, found, took: Duration::from_secs(2), failing_without: Vec::new() }
    }

    fn row(found: [Option<u64>; 3]) -> Row {
        let bug = Bug { name: "worse", what: "everything" };
        let hunt = [1, 1001, 2001].into_iter().zip(found).map(|(first, found)| hunt(first, found));
        Row { bug, hunts: hunt.collect() }
    }

    #[test]
    fn bug_is_found_if_most_ranges_find_it() {
        assert!(row([Some(1), Some(1001), Some(2001)]).is_found());
        assert!(row([Some(1), None, Some(2001)]).is_found());
        assert!(!row([Some(1), None, None]).is_found());
        let one = Row { hunts: vec![hunt(1, None)], ..row([None; 3]) };
        assert!(!one.is_found());
    }

    #[test]
    fn median_treats_a_missed_range_as_most_runs() {
        assert_eq!(row([Some(9), Some(1004), Some(2012)]).median_runs(), Some(9));
        assert_eq!(row([Some(9), None, Some(2012)]).median_runs(), Some(12));
        assert_eq!(row([Some(9), None, None]).median_runs(), None);
    }

    #[test]
    fn row_displays_as_a_table_line() {
        let text = row([Some(9), None, Some(2012)]).to_string();
        let expected = "| `worse` | everything | 9, none of 1001 to 1200, 2012 | 12 | 6 | two leaders ¦ of seed 2012 |";
        assert_eq!(text, expected);
        assert_eq!(row([None; 3]).to_string().matches('|').count(), 7);
    }
}
