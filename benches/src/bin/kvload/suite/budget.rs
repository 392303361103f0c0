//! Performance budgets: a required minimum (`floor`) and a target (`aim`) for a metric or a ratio of metrics.
//!
//! **Invariant.** If the two ranges are disjoint, the ratio of medians is judged. If they overlap, a budget is reached
//! only if the least favourable ratio reaches it, and missed only if the most favourable one does not.

use super::{
    file::Plan,
    stats::{REPETITIONS_MIN, Spread},
};
use crate::case::CaseResult;
use anyhow::{Result, bail};
use serde::Deserialize;

/// The metric that a budget applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Metric {
    /// Operations per CPU second of the servers: more is better.
    PerCpu,
    /// Operations per second of the one client process: more is better.
    Throughput,
    /// Median latency: less is better.
    P50,
    /// 99th percentile: less is better.
    P99,
    /// Syncs of one server per acknowledged write: less is better.
    SyncsPerWrite,
}

impl Metric {
    /// The metric's label in reports.
    pub fn name(self) -> &'static str {
        match self {
            Metric::PerCpu => "ops per server CPU s",
            Metric::Throughput => "ops/s",
            Metric::P50 => "p50 µs",
            Metric::P99 => "p99 µs",
            Metric::SyncsPerWrite => "syncs per write and node",
        }
    }

    /// The metric's value in one result; `None` if it was not measured.
    pub fn of(self, cell: &CaseResult) -> Option<f64> {
        match self {
            Metric::PerCpu => cell.operations_per_server_cpu_second,
            Metric::Throughput => Some(cell.operations_per_second),
            Metric::P50 => Some(cell.p50_us as f64),
            Metric::P99 => Some(cell.p99_us as f64),
            Metric::SyncsPerWrite => cell.syncs_per_write,
        }
    }

    fn is_more_better(self) -> bool {
        matches!(self, Metric::PerCpu | Metric::Throughput)
    }
}

/// One performance budget.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Budget {
    pub what: String,
    pub cell: String,
    pub driver: String,
    /// The driver to take a ratio against; without it, the absolute value is judged.
    pub against: Option<String>,
    pub figure: Metric,
    pub floor: f64,
    pub aim: f64,
}

/// The outcome of a budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BudgetResult {
    Aim,
    Floor,
    Missed,
    /// The ranges are too wide, or the repetitions too few, to decide.
    Undecided,
}

impl BudgetResult {
    /// The outcome's label in reports.
    pub fn name(self) -> &'static str {
        match self {
            BudgetResult::Aim => "reached, and the aim",
            BudgetResult::Floor => "reached",
            BudgetResult::Missed => "**missed**",
            BudgetResult::Undecided => "undecided",
        }
    }
}

impl Budget {
    /// Checks that the budget's drivers run in its cell and that its bounds are in the right order.
    pub fn check(&self, plans: &[Plan]) -> Result<()> {
        for driver_label in [Some(&self.driver), self.against.as_ref()].into_iter().flatten() {
            if !plans.iter().any(|plan| (&plan.cell, &plan.driver_label) == (&self.cell, driver_label)) {
                bail!("{driver_label:?} does not run in cell {:?}", self.cell);
            }
        }
        if (self.floor < self.aim) != self.figure.is_more_better() {
            bail!(
                "the floor of {} is {} and the aim {}: the aim must be better than the floor",
                self.figure.name(),
                self.floor,
                self.aim
            );
        }
        Ok(())
    }

    /// Evaluates the budget on `mine`, or on its ratio to `theirs`.
    pub fn evaluate(&self, mine: &Spread, theirs: Option<&Spread>) -> BudgetResult {
        if mine.count.min(theirs.map_or(mine.count, |theirs| theirs.count)) < REPETITIONS_MIN {
            return BudgetResult::Undecided;
        }
        let (least, most) = match theirs {
            None => (mine.median, mine.median),
            Some(theirs) if mine.is_disjoint(theirs) => {
                let ratio = mine.median / theirs.median;
                (ratio, ratio)
            }
            Some(theirs) => (mine.low / theirs.high, mine.high / theirs.low),
        };
        let is_more_better = self.figure.is_more_better();
        let reaches = |ratio: f64, bound: f64| if is_more_better { ratio >= bound } else { ratio <= bound };
        let (worst, best) = if is_more_better { (least, most) } else { (most, least) };
        if reaches(worst, self.aim) {
            BudgetResult::Aim
        } else if reaches(worst, self.floor) {
            BudgetResult::Floor
        } else if reaches(best, self.floor) {
            BudgetResult::Undecided
        } else {
            BudgetResult::Missed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluated(figure: Metric, (floor, aim): (f64, f64), mine: [f64; 3], theirs: [f64; 3]) -> BudgetResult {
        let what = String::new();
        let cell = String::new();
        let driver = String::new();
        let budget = Budget { what, cell, driver, against: None, figure, floor, aim };
        budget.evaluate(&Spread::of(mine.to_vec()), Some(&Spread::of(theirs.to_vec())))
    }

    #[test]
    fn more_is_better_for_throughput_and_less_for_latency() {
        let twice = |figure, bounds| evaluated(figure, bounds, [20.0, 21.0, 22.0], [10.0, 10.5, 11.0]);
        assert_eq!(twice(Metric::PerCpu, (1.5, 4.0)), BudgetResult::Floor);
        assert_eq!(twice(Metric::PerCpu, (1.5, 2.0)), BudgetResult::Aim);
        assert_eq!(twice(Metric::PerCpu, (2.5, 4.0)), BudgetResult::Missed);
        assert_eq!(twice(Metric::P99, (0.7, 0.35)), BudgetResult::Missed);
        assert_eq!(twice(Metric::P99, (3.0, 2.5)), BudgetResult::Aim);
    }

    #[test]
    fn overlapping_ranges_are_judged_by_their_extreme_ratios() {
        let level = |bounds| evaluated(Metric::PerCpu, bounds, [9.0, 10.0, 12.0], [10.0, 11.0, 13.0]);
        assert_eq!(level((2.0, 4.0)), BudgetResult::Missed, "it is 1.2 times at most");
        assert_eq!(level((0.6, 1.5)), BudgetResult::Floor, "it is 0.69 times at least");
        assert_eq!(level((1.0, 1.5)), BudgetResult::Undecided);
    }
}
