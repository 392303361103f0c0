//! The `jepsen planted` command: searches each range of seeds for each planted bug, in parallel, and prints a table.
//!
//! A build without planted bugs is an error, so that it cannot be mistaken for a harness that finds none.

use super::{
    hunt,
    table::{HEAD, HuntResult, Row, shortened},
};
use crate::sim::command::Request as Simulation;
use anyhow::{Context, Result, bail};
use kvorum_storage::planted::{self, Bug};
use parking_lot::Mutex;
use std::{
    ops::RangeInclusive,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

/// Default seed ranges.
pub const RANGES: &str = "1..201,1001..1201,2001..2201";

/// The bugs that a test finds instead of the simulation. `./dev planted tests` runs those tests.
const FOUND_BY_TESTS: &str = include_str!("../../planted-tests.txt");

/// Arguments of `jepsen planted`.
#[derive(Clone, Debug)]
pub struct Request {
    /// Bug names; empty means all in this build that the simulation must find.
    pub bugs: Vec<String>,
    /// Each bug is searched for in each range.
    pub ranges: Vec<RangeInclusive<u64>>,
    pub simulation: Simulation,
    /// Number of parallel searches.
    pub jobs: usize,
}

/// Searches each range for each bug. Returns whether every bug was found in most ranges and no seed fails without a
/// bug.
///
/// # Errors
/// The build has no bug of that name, or a seed could not be run.
pub fn run(request: &Request, compiled_in: &[Bug], print: &(dyn Fn(&str) + Sync)) -> Result<bool> {
    let bugs = select_bugs(&request.bugs, compiled_in)?;
    let program = std::env::current_exe().context("cannot determine the path of this executable")?;
    let ranges = request.ranges.len();
    let next = AtomicUsize::new(0);
    let results = Mutex::new(Vec::new());
    let first_error = Mutex::new(None);
    let work = || {
        loop {
            let job = next.fetch_add(1, Ordering::SeqCst);
            if job >= bugs.len() * ranges || first_error.lock().is_some() {
                return;
            }
            let bug = bugs[job / ranges];
            let range = request.ranges[job % ranges].clone();
            match hunt::hunt(&program, bug, range, &request.simulation) {
                Err(error) => *first_error.lock() = Some(error),
                Ok(one) => {
                    print(&describe(bug, &one));
                    results.lock().push((job, one));
                }
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..request.jobs.max(1) {
            scope.spawn(work);
        }
    });
    if let Some(error) = first_error.into_inner() {
        return Err(error);
    }
    let mut results = results.into_inner();
    results.sort_by_key(|(job, _)| *job);
    let results: Vec<HuntResult> = results.into_iter().map(|(_, one)| one).collect();
    let rows = bugs.into_iter().zip(results.chunks(ranges)).map(|(bug, results)| Row { bug, hunts: results.to_vec() });
    let rows: Vec<Row> = rows.collect();
    let lines: Vec<String> = rows.iter().map(Row::to_string).collect();
    print(&format!("\n{HEAD}\n{}", lines.join("\n")));
    let missed = rows.iter().filter(|row| !row.is_found()).map(|row| row.bug.name).collect::<Vec<_>>();
    if !missed.is_empty() {
        print(&format!("\nnot found in most ranges: {}", missed.join(", ")));
    }
    let passes_without_bugs = rows.iter().flat_map(|row| &row.hunts).all(|results| results.failing_without.is_empty());
    Ok(missed.is_empty() && passes_without_bugs)
}

fn bugs_found_by_tests() -> impl Iterator<Item = &'static str> {
    FOUND_BY_TESTS.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_whitespace().next())
}

/// Resolves bug names; no names means all but those that a test finds.
fn select_bugs(names: &[String], available: &[Bug]) -> Result<Vec<Bug>> {
    if available.is_empty() {
        bail!("this build has no planted bugs: run `jepsen/planted.sh`, which builds and runs one that has");
    }
    if names.is_empty() {
        let is_simulated = |bug: &Bug| bugs_found_by_tests().all(|name| name != bug.name);
        return Ok(available.iter().copied().filter(is_simulated).collect());
    }
    let find = |name: &String| match planted::find(name, available) {
        Some(bug) => Ok(bug),
        None => {
            let available: Vec<&str> = available.iter().map(|bug| bug.name).collect();
            bail!("there is no planted bug {name:?}; there are: {}", available.join(", "))
        }
    };
    names.iter().map(find).collect()
}

/// The progress line for one finished search.
fn describe(bug: Bug, result: &HuntResult) -> String {
    let name = bug.name;
    let took = result.took.as_secs();
    let mut text = match &result.found {
        Some((seed, by)) => {
            let runs = result.runs().unwrap_or_default();
            format!("{name}: found by seed {seed}, {runs} runs, {took} s: {}", shortened(by))
        }
        None => format!("{name}: not found by seeds {} to {}, {took} s", result.range.start(), result.range.end()),
    };
    for seed in &result.failing_without {
        text.push_str(&format!(
            "\n{name}: seed {seed} also fails without any planted bug: investigate it as a real failure"
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_bug_is_rejected_with_the_list() {
        let available = &[Bug { name: "tie-left-open", what: "" }, Bug { name: "stale-swap", what: "" }];
        let refused = select_bugs(&["worse".to_owned()], available).unwrap_err().to_string();
        assert!(refused.contains("\"worse\"") && refused.contains("tie-left-open, stale-swap"), "{refused}");
        let found = select_bugs(&["stale-swap".to_owned()], available).unwrap();
        assert_eq!(found.iter().map(|bug| bug.name).collect::<Vec<_>>(), ["stale-swap"]);
        assert_eq!(select_bugs(&[], available).unwrap().len(), 2);
    }

    #[test]
    fn bug_that_a_test_finds_is_searched_only_by_name() {
        assert!(bugs_found_by_tests().all(planted::is_listed));
        let available = &[Bug { name: "recall-skipped", what: "" }, Bug { name: "stale-swap", what: "" }];
        assert_eq!(select_bugs(&[], available).unwrap(), available[1..]);
        assert_eq!(select_bugs(&["recall-skipped".to_owned()], available).unwrap(), available[..1]);
    }

    #[test]
    fn build_without_bugs_points_to_the_script() {
        let refused = select_bugs(&[], &[]).unwrap_err().to_string();
        assert!(refused.contains("jepsen/planted.sh"), "{refused}");
    }
}
