//! Tests the shim on ordinary programs: synced data survives a power loss, unsynced data may not, and injected faults
//! apply.
//!
//! The programs are a shell, coreutils and `kvd`, which know nothing of the shim.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "test helpers may panic and print")]

use kvorum_jepsen::real::shim::{
    Preload, Shim,
    layout::{ALL_PARTS, Counter, Fault, Part},
};
use rand::{SeedableRng as _, rngs::SmallRng};
use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead as _, BufReader},
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

/// A data directory with a shim.
struct Fixture {
    root: tempfile::TempDir,
    shim: Shim,
}

impl Fixture {
    /// Returns `None` if the shim is unavailable.
    fn new() -> Option<Self> {
        let shell = Path::new("/bin/sh");
        let path = match Preload::find(None, shell, true) {
            Preload::Library { path, .. } => path,
            Preload::Missing(why) => {
                println!("SKIPPED: {why}");
                return None;
            }
            Preload::NotWanted => unreachable!("the shim was requested"),
        };
        let root = tempfile::tempdir().unwrap();
        let home = root.path().canonicalize().unwrap();
        fs::create_dir_all(home.join("data/journal")).unwrap();
        let shim = Shim::prepare(&path, home.join("shim"), home.join("data"), true).unwrap();
        Some(Fixture { root, shim })
    }

    fn data(&self) -> PathBuf {
        self.root.path().canonicalize().unwrap().join("data")
    }

    /// Runs a script in the data directory, with the shim preloaded.
    fn run(&self, script: &str) -> Output {
        let mut command = Command::new("/bin/sh");
        self.shim.apply_to(&mut command).unwrap();
        command.arg("-c").arg(script).current_dir(self.data()).output().unwrap()
    }

    fn run_ok(&self, script: &str) {
        let output = self.run(script);
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn lose_power(&self, seed: u64) {
        assert_eq!(self.shim.check(), None);
        assert_eq!(self.shim.coverage_gap(), None);
        self.shim.lose_power(seed.is_multiple_of(3), &mut SmallRng::seed_from_u64(seed)).unwrap();
    }

    fn read(&self, name: &str) -> Option<String> {
        fs::read(self.data().join(name)).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// The distinct states found after running `script` and losing power, over many seeds.
fn outcomes_after_power_loss(
    script: &str,
    found: impl Fn(&Fixture) -> Option<String>,
) -> Option<BTreeSet<Option<String>>> {
    let mut all = BTreeSet::new();
    for seed in 0..24 {
        let fixture = Fixture::new()?;
        fixture.run_ok(script);
        fixture.lose_power(seed);
        all.insert(found(&fixture));
    }
    Some(all)
}

fn set(texts: &[Option<&str>]) -> BTreeSet<Option<String>> {
    texts.iter().map(|text| text.map(str::to_owned)).collect()
}

#[test]
fn synced_data_survives_and_later_writes_may_be_lost() {
    let script = "printf old > f && sync f && sync . && printf new | dd of=f conv=notrunc 2>/dev/null";
    let Some(found) = outcomes_after_power_loss(script, |fixture| fixture.read("f")) else { return };
    assert_eq!(found, set(&[Some("old"), Some("new")]));
    let synced = format!("{script} && sync f");
    assert_eq!(outcomes_after_power_loss(&synced, |fixture| fixture.read("f")).unwrap(), set(&[Some("new")]));
}

#[test]
fn synced_file_may_vanish_if_directory_is_unsynced() {
    let script = "printf x > f && sync f";
    let Some(found) = outcomes_after_power_loss(script, |fixture| fixture.read("f")) else { return };
    assert_eq!(found, set(&[None, Some("x")]));
    assert_eq!(
        outcomes_after_power_loss(&format!("{script} && sync ."), |fixture| fixture.read("f")).unwrap(),
        set(&[Some("x")])
    );
}

#[test]
fn engine_of_a_new_node_survives_a_power_loss() {
    let Some(fixture) = Fixture::new() else { return };
    let kvd = Path::new(env!("CARGO_BIN_EXE_jepsen")).with_file_name("kvd");
    if !kvd.exists() {
        println!("SKIPPED: {} is missing", kvd.display());
        return;
    }
    let mut command = Command::new(kvd);
    fixture.shim.apply_to(&mut command).unwrap();
    command.env("KV__NODE__DATA", fixture.data().join("node")).env("KV__STORAGE__BALLAST", "0B");
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    for (name, listener) in ["CLIENT", "PEER", "ADMIN"].into_iter().zip(listeners) {
        command.env(format!("KV__NODE__LISTEN_{name}"), listener.local_addr().unwrap().to_string());
    }
    let mut node = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(node.stderr.take().unwrap()).lines();
    let has_led = log.any(|line| line.unwrap().contains("became leader"));
    node.kill().unwrap();
    node.wait().unwrap();
    assert!(has_led);
    fixture.lose_power(0);
    assert!(fixture.read("node/engine/db/CURRENT").is_some());
}

#[test]
fn unsynced_removal_and_rename_may_be_undone() {
    let script = "printf one > a && printf two > b && sync a b && sync . && mv a b && rm b";
    let names = |fixture: &Fixture| {
        let a = fixture.read("a");
        let b = fixture.read("b");
        Some(format!("{} {}", a.as_deref().unwrap_or("-"), b.as_deref().unwrap_or("-")))
    };
    let Some(found) = outcomes_after_power_loss(script, names) else { return };
    assert_eq!(found, set(&[Some("one two"), Some("- one"), Some("- -")]));
}

/// Most file systems reuse the first directory's inode for the second.
#[test]
fn removed_directory_is_restored_despite_inode_reuse() {
    let script = "mkdir one && printf old > one/a && sync one/a one . && rm one/a && rmdir one && mkdir two && \
                  printf new > two/x && sync two/x two";
    let both = |fixture: &Fixture| Some(format!("{:?} {:?}", fixture.read("one/a"), fixture.read("two/x")));
    let Some(found) = outcomes_after_power_loss(script, both) else { return };
    let whole = Some("Some(\"old\") None".to_owned());
    let later = Some("None Some(\"new\")".to_owned());
    assert!(found.contains(&whole) && found.contains(&later), "{found:?}");
    assert!(found.iter().flatten().all(|text| !text.starts_with("Some") || text.ends_with("None")), "{found:?}");
}

#[test]
fn sectors_of_one_write_are_lost_independently() {
    let zeros = "head -c 4096 /dev/zero > journal/s && sync journal/s journal && sync .";
    let script =
        format!("{zeros} && tr '\\0' x < /dev/zero | head -c 2048 | dd of=journal/s bs=2048 conv=notrunc 2>/dev/null");
    let sectors = |fixture: &Fixture| {
        let bytes = fs::read(fixture.data().join("journal/s")).unwrap();
        assert_eq!(bytes.len(), 4096);
        let is_whole = |sector: &[u8]| sector.iter().all(|byte| *byte == sector[0]);
        assert!(bytes.chunks(512).all(is_whole), "a sector is written or it is not");
        Some(bytes.chunks(512).map(|sector| if sector[0] == 0 { '.' } else { 'x' }).collect())
    };
    let Some(found) = outcomes_after_power_loss(&script, sectors) else { return };
    assert!(found.contains(&Some("........".to_owned())) && found.len() > 3, "{found:?}");
    assert!(found.iter().flatten().all(|text| text.ends_with("....")), "{found:?}");
}

#[test]
fn unsynced_truncate_and_mkdir_may_be_undone() {
    let script = "printf 12345 > f && sync f && sync . && : > f && mkdir d && printf x > d/x && sync d d/x";
    let both = |fixture: &Fixture| Some(format!("{:?} {:?}", fixture.read("f"), fixture.read("d/x")));
    let Some(found) = outcomes_after_power_loss(script, both) else { return };
    let text = |f: &str, x: &str| Some(format!("{f} {x}"));
    let full = "Some(\"12345\")";
    let cut = "Some(\"\")";
    let there = "Some(\"x\")";
    let gone = "None";
    assert_eq!(found, [text(full, there), text(full, gone), text(cut, there), text(cut, gone)].into());
}

#[test]
fn failed_sync_leaves_its_data_unsynced() {
    let mut found = BTreeSet::new();
    for seed in 0..24 {
        let Some(fixture) = Fixture::new() else { return };
        fixture.run_ok("printf old > f && sync f && sync . && printf new | dd of=f conv=notrunc 2>/dev/null");
        fixture.shim.arm(Fault::FailSync, Part::Other as u64, Some(1), 0).unwrap();
        let output = fixture.run("sync f");
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("Input/output error"));
        fixture.run_ok("sync f");
        assert_eq!(fixture.shim.count(Counter::SyncsFailed), 1);
        assert_eq!(fixture.read("f").as_deref(), Some("new"), "the page cache still shows it");
        fixture.lose_power(seed);
        found.insert(fixture.read("f"));
    }
    assert_eq!(found, set(&[Some("old"), Some("new")]), "a later successful sync does not cover the lost write");
}

#[test]
fn full_disk_still_allows_overwrites() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.run_ok("printf 12345 > f");
    fixture.shim.arm(Fault::DiskFull, ALL_PARTS, None, 0).unwrap();
    for script in ["printf x > g", "printf x | dd of=f oflag=append conv=notrunc", "mkdir d", "truncate -s 10 f"] {
        let output = fixture.run(script);
        assert!(String::from_utf8_lossy(&output.stderr).contains("No space left"), "{script}: {output:?}");
    }
    fixture.run_ok("printf 54321 | dd of=f conv=notrunc 2>/dev/null");
    assert_eq!((fixture.read("f").as_deref(), fixture.shim.count(Counter::RoomRefused)), (Some("54321"), 4));
    fixture.shim.heal().unwrap();
    fixture.run_ok("printf x > g");
}

#[test]
fn write_fault_applies_only_to_named_part() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.shim.arm(Fault::FailWrite, Part::Journal as u64, None, 0).unwrap();
    fixture.run_ok("printf x > f");
    let output = fixture.run("printf x | dd of=journal/f");
    assert!(String::from_utf8_lossy(&output.stderr).contains("Input/output error"), "{output:?}");
    assert_eq!(fixture.shim.count(Counter::WritesRefused), 1);
}

#[test]
fn slow_sync_fault_delays_sync() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.shim.arm(Fault::SlowSync, ALL_PARTS, Some(1), 300_000_000).unwrap();
    let started = tokio::time::Instant::now();
    fixture.run_ok("printf x > f && sync f");
    assert!(started.elapsed().as_millis() >= 300);
    assert_eq!((fixture.shim.count(Counter::SyncsDelayed), fixture.shim.io_counts(Part::Other).0), (1, 1));
}

#[test]
fn wall_clock_follows_offset_and_strobe() {
    let Some(fixture) = Fixture::new() else { return };
    let seconds = |script: &str| -> i64 {
        let output = fixture.run(script);
        String::from_utf8_lossy(&output.stdout).trim().parse().unwrap()
    };
    let now = seconds("date +%s");
    let day = 86_400;
    fixture.shim.set_clock(-day * 1_000_000_000, 0, 0).unwrap();
    assert!((seconds("date +%s") + day - now).abs() < 60);
    assert!(fixture.shim.count(Counter::ClockReads) > 0);
    fixture.shim.set_clock(0, day * 1_000_000_000, 1_000_000).unwrap();
    let is_shifted: BTreeSet<bool> = (0..40).map(|_| seconds("date +%s") > now + day / 2).collect();
    assert_eq!(is_shifted.len(), 2, "the clock alternates");
    fixture.shim.heal().unwrap();
    assert!((seconds("date +%s") - now).abs() < 60);
}

#[test]
fn unmodelled_changes_are_counted() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.run_ok("ln -s f link");
    let why = fixture.shim.coverage_gap().unwrap();
    assert_eq!(why, "1 calls cannot be undone, the first was a symbolic link");
}

#[test]
fn stdio_stream_is_counted_unless_it_is_the_engine_log() {
    let Some(fixture) = Fixture::new() else { return };
    let source = fixture.root.path().join("stream.c");
    let program = "#include <fcntl.h>\n#include <stdio.h>\nint main(int count, char **name) {\n\
                   FILE *stream = fdopen(open(name[1], O_RDWR | O_CREAT, 0600), name[2]);\n\
                   if (*name[2] != 'r') fputs(\"x\", stream);\nreturn fclose(stream);\n}\n";
    fs::write(&source, program).unwrap();
    let compiled = Command::new("cc").args(["-o", "stream", "stream.c"]).current_dir(fixture.root.path()).status();
    if !compiled.is_ok_and(|status| status.success()) {
        println!("SKIPPED: there is no C compiler");
        return;
    }
    fixture.run_ok("../stream f r && ../stream LOG w");
    assert_eq!(fixture.shim.coverage_gap(), None);
    fixture.run_ok("../stream f w");
    let why = fixture.shim.coverage_gap().unwrap();
    assert_eq!(why, "1 calls cannot be undone, the first was a stream of the C library");
}
