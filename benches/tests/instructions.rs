//! Instruction-count regression test of the hot paths, using Valgrind so that machine speed does not matter.
//!
//! Each path runs twice with different numbers of rounds. The difference gives the instructions per round, which is
//! compared with `instructions.toml`. More than 5 % above the recorded count fails. If the increase is intended, record
//! the new counts and explain it in the commit: `KVORUM_NOTE_INSTRUCTIONS=1 cargo test -p kvorum-benches --test
//! instructions`.

use kvorum_benches::paths::PATHS;
use std::{collections::BTreeMap, env, fmt::Write as _, fs, path::Path, process::Command};

/// The allowed ratio to the recorded count.
const SLACK: f64 = 1.05;

/// The rounds of the two runs. Their difference cancels the setup cost.
const ROUNDS: [u64; 2] = [50, 150];

/// The environment variable that selects a path and its rounds.
const PATH_VARIABLE: &str = "KVORUM_HOT_PATH";

/// The entry point that Valgrind runs. Does nothing unless `KVORUM_HOT_PATH` is set.
#[test]
fn one_path() {
    let Ok(wanted) = env::var(PATH_VARIABLE) else { return };
    let (name, rounds) = wanted.split_once(' ').unwrap();
    let (_, prepare) = PATHS.iter().find(|(known, _)| *known == name).unwrap();
    let mut round = prepare();
    (0..rounds.parse().unwrap()).for_each(|_| round());
}

/// The instructions of a whole process that runs `rounds` rounds of a path.
fn instructions(name: &str, rounds: u64) -> u64 {
    let output = Command::new("valgrind")
        .args(["--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null"])
        .arg(env::current_exe().expect("a test has a file"))
        .args(["--exact", "one_path", "--test-threads=1"])
        .env(PATH_VARIABLE, format!("{name} {rounds}"))
        .output()
        .expect("it ran a moment ago");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{name}: {stderr}{}", String::from_utf8_lossy(&output.stdout));
    let line = stderr.lines().find(|line| line.contains("I   refs:") || line.contains("I refs:"));
    let count = line.and_then(|line| line.rsplit(' ').next()).map(|count| count.replace(',', ""));
    count.and_then(|count| count.parse().ok()).unwrap_or_else(|| panic!("{name}: no count in {stderr}"))
}

#[test]
fn hot_paths_stay_within_recorded_instruction_counts() {
    if env::var(PATH_VARIABLE).is_ok() {
        return;
    }
    if !cfg!(debug_assertions) {
        println!("skipped: the counts are those of the test profile");
        return;
    }
    if Command::new("valgrind").arg("--version").output().is_err() {
        println!("skipped: no valgrind here (apt-get install valgrind)");
        return;
    }
    let counted: BTreeMap<&str, u64> = PATHS
        .iter()
        .map(|(name, _)| {
            let [few, many] = ROUNDS.map(|rounds| instructions(name, rounds));
            (*name, many.saturating_sub(few) / (ROUNDS[1] - ROUNDS[0]))
        })
        .collect();
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("instructions.toml");
    if env::var("KVORUM_NOTE_INSTRUCTIONS").is_ok() {
        let mut text =
            "# Instructions a round of each hot path needs, in the test profile: tests/instructions.rs.\n".to_owned();
        counted.iter().for_each(|(name, count)| writeln!(text, "\"{name}\" = {count}").unwrap());
        fs::write(&file, text).unwrap();
    }
    let recorded: BTreeMap<String, u64> = toml::from_str(&fs::read_to_string(&file).unwrap()).unwrap();
    assert!(recorded.keys().eq(counted.keys()), "{} names other paths", file.display());
    let mut grown = String::new();
    for (name, count) in &counted {
        let before = recorded[*name];
        println!("{name}: {count} instructions per round, {before} recorded");
        if *count as f64 > before as f64 * SLACK {
            writeln!(grown, "{name}: {count} instructions per round instead of {before}").unwrap();
        }
    }
    assert!(grown.is_empty(), "hot paths need more instructions than recorded:\n{grown}");
}
