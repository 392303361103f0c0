//! Runs a few simulation seeds as part of the regular test suite.

use kvorum_jepsen::{
    check,
    history::History,
    sim::{
        rare_states::{RareState, StateCounts},
        replay::{self, LENGTH, Options},
        report::Report,
        scenario::{Scenario, features::Feature},
    },
};
use std::{collections::BTreeMap, time::Duration};

/// Whether a planted bug is active. If so, the simulation only has to find it.
fn has_bug() -> bool {
    kvorum_storage::planted::active().is_ok_and(|bugs| !bugs.is_empty())
}

/// A planted bug must be found within this many seeds.
const SEEDS_MAX: u64 = 200;

const OPTIONS: Options = Options { length: LENGTH, prints: false, scenario: None };

fn options(seconds: u64, scenario: Option<Feature>) -> Options {
    Options { length: Duration::from_secs(seconds), prints: false, scenario }
}

/// Each seed must pass. The first run twice, and must leave the same trace.
#[test]
fn seeds_pass_and_are_deterministic() {
    if has_bug() {
        return;
    }
    let mut reports = Vec::new();
    for seed in 1..=8 {
        let report = if seed <= 3 { replay::run_twice(seed, OPTIONS) } else { replay::run(seed, OPTIONS) };
        assert!(report.violations.is_empty(), "{:#?}\nreplay: {}", report.violations, replay::command(seed, OPTIONS));
        assert!(report.decided > 30, "seed {seed} decided {} operations: too few to be meaningful", report.decided);
        reports.push(report);
    }
    assert_exercises_crashes_hibernation_and_changelogs(&reports[..6]);
    let lookups: usize = reports.iter().map(|report| report.index_lookups).sum();
    assert!(lookups > 50, "{lookups} index lookups were compared with scans");
}

fn assert_exercises_crashes_hibernation_and_changelogs(reports: &[Report]) {
    let crashes: usize = reports.iter().map(|report| report.crashes).sum();
    assert!(crashes > 5, "{crashes} crashes");
    let (hibernations, wakes) =
        reports.iter().fold((0, 0), |sum, report| (sum.0 + report.hibernations, sum.1 + report.wakeups));
    assert!(hibernations > 20 && wakes > 20, "{hibernations} hibernations and {wakes} wakes");
    let (changes, resyncs) =
        reports.iter().fold((0, 0), |sum, report| (sum.0 + report.changes, sum.1 + report.resyncs));
    assert!(changes > 100 && resyncs > 10, "{changes} changes and {resyncs} resyncs");
    let has_files = |report: &Report| report.histories.iter().any(|(name, _)| *name == "changelog.jsonl");
    assert!(reports.iter().all(has_files));
}

/// Comparing traces is useful only if different runs give different traces.
#[test]
fn different_seeds_leave_different_traces() {
    let options = options(3, None);
    assert_ne!(replay::run(1, options).trace, replay::run(2, options).trace);
}

#[test]
fn high_load_seeds_use_cross_shard_batches() {
    let options = options(8, None);
    let batches: usize = [8, 18].map(|seed| replay::run(seed, options).idle_waits).iter().sum();
    assert!(batches > 100 || has_bug(), "{batches} cross-shard batches in two seeds");
}

#[test]
fn a_planted_bug_is_found() {
    if !has_bug() {
        return println!("skipped: no planted bug is active");
    }
    let found = (1..=SEEDS_MAX).find_map(|seed| {
        let report = replay::run(seed, OPTIONS);
        report.violations.first().map(|violation| format!("found by seed {seed}: {violation}"))
    });
    println!("{}", found.as_deref().unwrap_or("nothing found"));
    assert!(found.is_some(), "not within {SEEDS_MAX} seeds");
}

/// The watch, cache and aggregate checks all have results to verify, in both modes.
#[test]
fn seeds_exercise_every_feed_workload() {
    let options = options(8, None);
    let mut missing = BTreeMap::from([
        ("watch.jsonl", "watch"),
        ("ap-watch.jsonl", "ap-watch"),
        ("cache.jsonl", "cache"),
        ("ap-cache.jsonl", "cache"),
        ("aggregate.jsonl", "aggregate"),
        ("ap-aggregate.jsonl", "aggregate"),
    ]);
    for seed in 1..=30 {
        for (file, records) in replay::run(seed, options).histories {
            let Some(model) = missing.get(file) else { continue };
            let history = History::from_records(records).unwrap();
            if (check::find(model).unwrap().run)(&history, &check::Options::default()).unwrap().coverage.checked > 5 {
                missing.remove(file);
            }
        }
        if missing.is_empty() {
            return;
        }
    }
    panic!("nothing to check in {missing:?}");
}

/// The transaction and snapshot workloads pass, repeat, and give each of their checks results to verify.
#[test]
fn seeds_exercise_every_transaction_workload() {
    let options = options(10, Some(Feature::Snapshots));
    let mut missing = vec!["list-append", "rw-register", "long-fork", "bank", "mutex", "snapshot"];
    for seed in 1..30 {
        let scenario = Scenario::with_feature(seed, options.scenario);
        if !scenario.workloads().any(|workload| missing.contains(&workload.name)) {
            continue;
        }
        let report = if seed == 1 { replay::run_twice(seed, options) } else { replay::run(seed, options) };
        assert!(report.violations.is_empty() || has_bug(), "{report}\nreplay: {}", replay::command(seed, options));
        for (file, records) in report.histories {
            let Some(at) = missing.iter().position(|model| file.strip_suffix(".jsonl") == Some(model)) else {
                continue;
            };
            let history = History::from_records(records).unwrap();
            let check = check::find(missing[at]).unwrap();
            let report = (check.run)(&history, &check::Options::default()).unwrap();
            // The snapshot check is vacuous unless each of its paths has answered.
            if report.coverage.checked > 5 && (report.model != "snapshot" || report.verdict == check::Verdict::Ok) {
                missing.remove(at);
            }
        }
        if missing.is_empty() {
            return;
        }
    }
    panic!("nothing to check in {missing:?}");
}

/// Nodes boot with wrong clocks in some seeds, and the expiry check has reads to verify there.
#[test]
fn seeds_with_a_wrong_clock_pass_the_expiry_check() {
    let options = options(12, None);
    let mut checked = 0;
    for seed in (1..).filter(|seed| Scenario::new(*seed).wrong_clock.is_some()).take(3) {
        let report = replay::run(seed, options);
        assert!(report.violations.is_empty() || has_bug(), "{report}\nreplay: {}", replay::command(seed, options));
        let (_, records) = report.histories.into_iter().find(|(file, _)| *file == "expiry.jsonl").unwrap();
        let history = History::from_records(records).unwrap();
        checked += (check::find("expiry").unwrap().run)(&history, &check::Options::default()).unwrap().coverage.checked;
    }
    assert!(checked > 50, "{checked} reads checked");
}

/// Runs short seeds of a scenario, which must pass, until they have reached all of `states`.
fn assert_reaches(scenario: Feature, states: &[RareState]) {
    let options = options(2, Some(scenario));
    let mut reached = StateCounts::default();
    for seed in 1..=20 {
        let report = replay::run(seed, options);
        assert!(report.violations.is_empty() || has_bug(), "{report}\nreplay: {}", replay::command(seed, options));
        reached.merge(&report.reached);
        if states.iter().all(|state| reached.of(*state) > 0) {
            return;
        }
    }
    panic!("not all of {states:?} are among {reached}");
}

#[test]
fn majority_commits_under_lasting_faults() {
    let states = [RareState::ElectionWithSlowDisks, RareState::ElectionBesideLowDisk, RareState::ReadOnDeposedLeader];
    assert_reaches(Feature::Elections, &states);
}

#[test]
fn unsafe_recovery_keeps_the_surviving_rows() {
    assert_reaches(Feature::Recovery, &[RareState::UnsafeRecovery, RareState::InterruptedRecovery]);
}

/// In this seed no member is as far as a damaged replica, which goes back to an older snapshot.
#[test]
fn seed_with_a_rebuild_from_an_older_snapshot_passes() {
    let report = replay::run(1001, OPTIONS);
    assert!(report.violations.is_empty() || has_bug(), "{report}\nreplay: {}", replay::command(1001, OPTIONS));
    assert!(report.reached.of(RareState::DamagedRows) > 0, "{report}");
}

/// Shards split under faults, and such a run repeats too.
#[test]
fn seeds_with_splits_pass() {
    let options = options(10, Some(Feature::Splits));
    let mut splits = 0;
    for seed in 1..=3 {
        let run = if seed == 1 { replay::run_twice } else { replay::run };
        let report = run(seed, options);
        assert!(report.violations.is_empty() || has_bug(), "{report}\nreplay: {}", replay::command(seed, options));
        splits += report.splits.unwrap();
    }
    assert!(splits >= 3, "{splits} splits in three seeds");
}

/// A keyspace changes its shards and its mode both ways under aimed faults, and such a run repeats too.
#[test]
fn seeds_with_conversions_pass() {
    let options = options(10, Some(Feature::ConversionsOnly));
    let states = [
        RareState::Resharding,
        RareState::ConversionToAp,
        RareState::ConversionToCp,
        RareState::ResumedConversion,
        RareState::RecalledWrite,
    ];
    let mut reached = StateCounts::default();
    for seed in 1..=40 {
        let run = if seed == 1 { replay::run_twice } else { replay::run };
        let report = run(seed, options);
        assert!(report.violations.is_empty() || has_bug(), "{report}\nreplay: {}", replay::command(seed, options));
        reached.merge(&report.reached);
        if has_bug() || states.iter().all(|state| reached.of(*state) > 0) {
            return;
        }
    }
    panic!("not all of {states:?} are among {reached}");
}

/// Consumers get every change across splits and faults, with each policy for a full backlog.
#[test]
fn seeds_with_consumers_pass() {
    let options = options(8, Some(Feature::Consumers));
    for seed in 5..=7 {
        let report = replay::run(seed, options);
        assert!(report.violations.is_empty() || has_bug(), "{report}\nreplay: {}", replay::command(seed, options));
        let (_, records) = report.histories.into_iter().find(|(file, _)| *file == "consumer.jsonl").unwrap();
        let history = History::from_records(records).unwrap();
        let verdict = (check::find("consumer").unwrap().run)(&history, &check::Options::default()).unwrap();
        assert!(verdict.coverage.checked > 10 || has_bug(), "seed {seed}: {} events", verdict.coverage.checked);
    }
}
