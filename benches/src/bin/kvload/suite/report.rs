//! Renders a suite's records as a Markdown report: the comparison with peers, budgets, all cells, and plots.
//!
//! **Invariant.** Ratios come from [`Spread::ratio_text`], so there is none where ranges overlap. Omitted runs are
//! always listed.

use super::{
    Record,
    budget::{Budget, Metric},
    file::{Plan, Suite},
    stats::{Spread, format_value},
};
use crate::{case::CaseResult, load::Load, targets::System};
use comfy_table::{Table, presets::ASCII_MARKDOWN};
use kvorum_plot::{self as plot, Sweep};
use std::{collections::BTreeMap, fmt::Write as _};

/// The valid runs of one driver in one cell.
struct Row<'a> {
    plan: &'a Plan,
    name: &'a str,
    cells: Vec<&'a CaseResult>,
    /// Of all its runs, also the void and the repeated ones.
    failed_requests: u64,
}

impl Row<'_> {
    /// `None` if the metric was not measured.
    fn spread(&self, metric: impl Fn(&CaseResult) -> Option<f64>) -> Option<Spread> {
        let values: Vec<f64> = self.cells.iter().filter_map(|cell| metric(cell)).collect();
        (!values.is_empty()).then(|| Spread::of(values))
    }
}

/// The row of the driver that `row` is compared with.
fn peer_of<'a>(rows: &'a [Row<'a>], row: &Row<'_>) -> Option<&'a Row<'a>> {
    let is_it =
        |other: &&Row<'_>| Some(&other.plan.driver_label) == row.plan.against.as_ref() && other.name == row.name;
    rows.iter().find(is_it).filter(|other| other.plan.driver_label != row.plan.driver_label)
}

/// The rows, in plan order. One whose runs were all void has no figures.
fn rows<'a>(plans: &'a [Plan], records: &'a [Record]) -> Vec<Row<'a>> {
    let mut by_plan: BTreeMap<usize, Vec<&Record>> = BTreeMap::new();
    for record in records {
        by_plan.entry(record.plan).or_default().push(record);
    }
    let row = |(number, records): (usize, Vec<&'a Record>)| Row {
        plan: &plans[number],
        name: &records[0].name,
        cells: records.iter().filter(|record| record.void.is_none()).map(|record| &record.cell).collect(),
        failed_requests: records.iter().map(|record| record.cell.failed_requests() + record.repeated_errors).sum(),
    };
    by_plan.into_iter().map(row).collect()
}

fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    table.set_header(header);
    table
}

/// The table of the suite's budgets and their outcomes.
pub fn budgets(suite: &Suite, plans: &[Plan], records: &[Record]) -> String {
    let rows = rows(plans, records);
    let mut table = table(&["what", "figure", "measured", "beside", "times", "floor", "aim", ""]);
    for budget in &suite.budgets {
        let Budget { what, cell, driver, against, figure: metric, floor, aim } = budget;
        let spread = |driver_label: &String| {
            let row = rows.iter().find(|row| (&row.plan.cell, &row.plan.driver_label) == (cell, driver_label))?;
            row.spread(|cell| metric.of(cell))
        };
        let mine = spread(driver);
        let theirs = against.as_ref().map(|driver_label| (driver_label, spread(driver_label)));
        let (times, outcome) = match (&mine, &theirs) {
            (Some(mine), None) => (String::new(), budget.evaluate(mine, None).name()),
            (Some(mine), Some((_, Some(theirs)))) => {
                (mine.ratio_text(theirs), budget.evaluate(mine, Some(theirs)).name())
            }
            (None, _) | (_, Some((_, None))) => (String::new(), "not measured"),
        };
        let text = |spread: &Option<Spread>| spread.as_ref().map_or_else(|| "none".to_owned(), Spread::text);
        let beside =
            theirs.map_or_else(String::new, |(driver_label, spread)| format!("{driver_label}: {}", text(&spread)));
        let measured = format!("{driver}: {}", text(&mine));
        let bounds = [round_bound(*floor), round_bound(*aim)];
        let [floor, aim] = bounds;
        table.add_row([what.as_str(), metric.name(), &measured, &beside, &times, &floor, &aim, outcome]);
    }
    table.to_string()
}

fn round_bound(bound: f64) -> String {
    format!("{}", (bound * 1e3).round() / 1e3)
}

/// The short table: each closed loop of Kvorum beside its peer. `None` if no cell has one.
pub fn comparison(plans: &[Plan], records: &[Record]) -> Option<String> {
    let rows = rows(plans, records);
    let mut table = table(&["cell", "driver / peer", "ops/s", "server CPU µs", "times", "client CPU µs"]);
    let is_compared =
        |row: &&Row<'_>| row.plan.driver.system() == System::Kvorum && matches!(row.plan.load, Load::Closed { .. });
    for (row, peer) in rows.iter().filter(is_compared).filter_map(|row| Some((row, peer_of(&rows, row)?))) {
        let both = |metric: fn(&CaseResult) -> Option<f64>| {
            let median = |row: &Row<'_>| row.spread(metric).map_or_else(String::new, |it| format_value(it.median));
            format!("{} / {}", median(row), median(peer))
        };
        let per_cpu = |row: &Row<'_>| row.spread(|cell| Metric::PerCpu.of(cell));
        table.add_row([
            row.name.to_owned(),
            format!("{} / {}", row.plan.driver_label, peer.plan.driver_label),
            both(|cell| Metric::Throughput.of(cell)),
            both(|cell| Some(1e6 / Metric::PerCpu.of(cell)?)),
            per_cpu(row).zip(per_cpu(peer)).map_or_else(String::new, |(mine, theirs)| mine.ratio_text(&theirs)),
            both(|cell| Some(1e6 * cell.generator_busy / cell.operations_per_second)),
        ]);
    }
    (!table.is_empty()).then(|| table.to_string())
}

/// The table of all cells, one line per driver, with ratios to the driver that it is compared with.
pub fn cells(plans: &[Plan], records: &[Record]) -> String {
    let rows = rows(plans, records);
    let mut table = table(&[
        "cell",
        "asked by",
        "ops/s",
        "ops per server CPU s",
        "times",
        "p50 µs",
        "times",
        "p99 µs",
        "times",
        "syncs per write and node",
        "disk bytes per op",
        "resident MiB",
        "generator busy",
        "errors",
    ]);
    for row in &rows {
        let other = peer_of(&rows, row);
        let text = |spread: Option<Spread>| spread.map_or_else(String::new, |spread| spread.text());
        let times = |metric: Metric| {
            let of = |row: &Row<'_>| row.spread(|cell| metric.of(cell));
            of(row).zip(other.and_then(of)).map_or_else(String::new, |(mine, theirs)| mine.ratio_text(&theirs))
        };
        let metric = |metric: Metric| text(row.spread(|cell| metric.of(cell)));
        let median = |spread: Option<Spread>| spread.map_or_else(String::new, |spread| format_value(spread.median));
        table.add_row([
            row.name.to_owned(),
            row.plan.driver_label.clone(),
            text(row.spread(|cell| Some(cell.operations_per_second))),
            metric(Metric::PerCpu),
            times(Metric::PerCpu),
            metric(Metric::P50),
            times(Metric::P50),
            metric(Metric::P99),
            times(Metric::P99),
            median(row.spread(|cell| Metric::SyncsPerWrite.of(cell))),
            median(row.spread(|cell| Some(cell.server_written_bytes? as f64 / cell.operations.max(1) as f64))),
            median(row.spread(|cell| cell.server_resident_bytes.map(|bytes| bytes as f64 / f64::from(1 << 20)))),
            median(row.spread(|cell| Some(cell.generator_busy))),
            row.failed_requests.to_string(),
        ]);
    }
    table.to_string()
}

/// File names and contents of the plots: one for all cells without a sweep, and two for each sweep.
pub fn plots(suite: &Suite, plans: &[Plan], records: &[Record]) -> Vec<(String, String)> {
    let rows = rows(plans, records);
    let mut plots = Vec::new();
    let points = |spread: Spread| [spread.low, spread.median, spread.high];
    let unswept: Vec<_> = rows
        .iter()
        .filter(|row| row.plan.point.is_none() && row.plan.share.is_none())
        .filter_map(|row| {
            let spread = row.spread(|cell| Metric::PerCpu.of(cell))?;
            Some((row.name.to_owned(), row.plan.driver_label.clone(), points(spread)))
        })
        .collect();
    if !unswept.is_empty() {
        let title = "Operations per CPU second of all servers: median and range (logarithmic)";
        plots.push((format!("{}.svg", suite.name), plot::ranges(title, &unswept)));
    }
    for config in &suite.cells {
        let mut throughput: BTreeMap<&str, Sweep> = BTreeMap::new();
        let mut cost: BTreeMap<&str, Sweep> = BTreeMap::new();
        let mut parameter = "";
        for row in rows.iter().filter(|row| row.plan.cell == config.name && !row.cells.is_empty()) {
            let Some((name, point)) = row.plan.point else { continue };
            parameter = name;
            let metrics = [
                (&mut throughput, row.spread(|cell| Some(cell.operations_per_second))),
                (&mut cost, row.spread(|cell| cell.operations_per_server_cpu_second.map(|count| 1e6 / count.max(1.0)))),
            ];
            for (series, spread) in metrics {
                let empty = || Sweep { name: row.plan.driver_label.clone(), points: Vec::new() };
                let series = series.entry(&row.plan.driver_label).or_insert_with(empty);
                series.points.extend(spread.map(|spread| (point as f64, points(spread))));
            }
        }
        for (kind, what, series) in [
            ("throughput", "operations per second", throughput),
            ("cost", "CPU microseconds of all servers per operation", cost),
        ] {
            if !series.is_empty() {
                let title = format!("{}: {what}", config.name);
                let series: Vec<Sweep> = series.into_values().collect();
                let name = format!("{}-{}-{kind}.svg", suite.name, config.name.replace([' ', ','], "-"));
                plots.push((name, plot::sweep(&title, parameter, &series)));
            }
        }
    }
    plots
}

/// The whole report, for a document.
pub fn page(
    suite: &Suite,
    plans: &[Plan],
    records: &[Record],
    (command, head): (&str, &str),
    (folder, plots): (&str, &[&str]),
) -> String {
    let mut page = format!(
        "`{command}`, {} repetitions of {} s. {head} Medians with their range; \"times\" is the ratio to the \
         peer of the same cell, and \"overlap\" where the ranges do not allow one.\n",
        suite.repetitions, suite.seconds,
    );
    for cell in &suite.cells {
        if let Some(seconds) = cell.seconds {
            let _ = writeln!(page, "A run of {} takes {seconds} s.", cell.name);
        }
    }
    let runs = plans.len() * suite.repetitions;
    if records.len() < runs {
        let _ = writeln!(page, "\n**Unfinished**: {} of {runs} runs are reported.", records.len());
    }
    if let Some(table) = comparison(plans, records) {
        let _ = writeln!(page, "\n{table}");
    }
    if !suite.budgets.is_empty() {
        let _ = writeln!(page, "\n{}", budgets(suite, plans, records));
    }
    for plot in plots {
        let _ = writeln!(page, "\n![{}]({folder}{plot})", plot.trim_end_matches(".svg"));
    }
    let _ = writeln!(page, "\n{}", cells(plans, records));
    let _ = write!(page, "\n{}", failures(records));
    page
}

/// Every run that had a failed request, was repeated, or is left out.
pub fn failures(records: &[Record]) -> String {
    let mut lines = String::new();
    for Record { name, repetition, cell, void, repeated, .. } in records {
        let run = format!("- {name} by {}, run {repetition}", cell.driver);
        for reason in repeated {
            let _ = writeln!(lines, "{run}: void, and repeated: {reason}");
        }
        let errors = cell.describe_errors();
        if let Some(reason) = void {
            let _ = writeln!(lines, "{run}: void, and left out of the medians: {reason}");
        } else if !errors.is_empty() {
            let _ = writeln!(lines, "{run}: longest {} ms{errors}", cell.max_us / 1_000);
        }
    }
    if lines.is_empty() {
        return "No request failed, and no run was void.\n".to_owned();
    }
    format!("Failed requests and void runs:\n\n{lines}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_counts_the_errors_of_void_and_repeated_runs() {
        let suite: Suite = toml::from_str(include_str!("../../../../suites/quick.toml")).unwrap();
        let plans = suite.plans().unwrap();
        let errors = BTreeMap::from([("TIMEOUT".to_owned(), 100)]);
        let records = [Record {
            name: "get".to_owned(),
            repetition: 1,
            nodes: 3,
            shards: 1,
            void: Some("errors".to_owned()),
            repeated: vec!["errors".to_owned()],
            repeated_errors: 20,
            cell: CaseResult { errors, warm_up_errors: 3, ..CaseResult::default() },
            plan: 0,
        }];
        let text = page(&suite, &plans, &records, ("", ""), ("", &[]));
        assert!(text.contains("| 123 "), "{text}");
        assert!(plots(&suite, &plans, &records).is_empty());
    }

    #[test]
    fn failed_requests_and_repeated_runs_are_listed() {
        let cell = CaseResult { driver: "unary".to_owned(), ..CaseResult::default() };
        let name = "put".to_owned();
        let mut record = Record {
            name,
            repetition: 2,
            nodes: 3,
            shards: 1,
            void: None,
            repeated: Vec::new(),
            repeated_errors: 0,
            cell,
            plan: 0,
        };
        assert!(failures(std::slice::from_ref(&record)).starts_with("No request failed"));
        record.repeated.push("9 % errors".to_owned());
        record.cell.errors.insert("TIMEOUT".to_owned(), 4);
        let text = failures(&[record]);
        assert!(text.contains("- put by unary, run 2: void, and repeated: 9 % errors"), "{text}");
        assert!(text.contains("4 failed with TIMEOUT"), "{text}");
    }
}
