//! Controls the `LD_PRELOAD` fault-injection shim of one node and reads its counters.
//!
//! `shim/control` is a page shared with the process. `shim/log` and `shim/held/` record unsynced changes for power
//! loss.
//!
//! **Invariant.** A [`Shim`] exists only for a program that can load it. [`Shim::check`] verifies that it did.

#[path = "../../shim/src/layout.rs"]
pub mod layout;
#[path = "../../shim/src/record.rs"]
pub mod record;

use super::{
    directory::ProcessIdentity,
    power::{self, LossStats},
};
use anyhow::{Context, Result};
use kvorum_launcher::library::built_library;
use layout::{
    CONTROL, Counter, DATA_VARIABLE, FOR_EVER, Fault, HELD, HOME_VARIABLE, MAGIC, PAGE_BYTES, PARAMETER, PARTS, Part,
    REMAINING, Unmodelled, Word,
};
use rand::rngs::SmallRng;
use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
};

/// File name of the shim library.
const LIBRARY: &str = "libkvorum_jepsen_shim.so";

/// Whether nodes are started with the shim.
#[derive(Clone, Debug)]
pub enum Preload {
    /// No fault needs the shim.
    NotWanted,
    /// The shim is needed but unavailable. The message explains why and what to do.
    Missing(String),
    /// Preload this library.
    Library {
        path: PathBuf,
        /// Whether to record unsynced changes for power loss.
        is_recording: bool,
    },
}

impl Preload {
    /// Locates the library: at the given path, or else where Cargo built it, or next to this executable.
    #[must_use]
    pub fn find(explicit: Option<&Path>, kvd: &Path, is_recording: bool) -> Self {
        let here = std::env::current_exe().and_then(|here| here.canonicalize()).unwrap_or_default();
        let beside = here.parent().unwrap_or(Path::new("."));
        let path = match explicit {
            Some(path) => path.to_owned(),
            // A copy next to the executable may be stale.
            None => built_library("kvorum-jepsen-shim").unwrap_or_else(|| beside.join(LIBRARY)),
        };
        if !path.is_file() {
            let how = "build it with `cargo build -p kvorum-jepsen-shim`, or name it with --shim";
            return Preload::Missing(format!("there is no shim at {}: {how}", path.display()));
        }
        match is_dynamic(kvd) {
            Ok(true) => {
                let path = path.canonicalize().unwrap_or_else(|_| path.clone());
                Preload::Library { path, is_recording }
            }
            Ok(false) => Preload::Missing(format!(
                "{} is linked statically, and no shim can be loaded into it: link it with the system's C library",
                kvd.display()
            )),
            Err(error) => Preload::Missing(format!("{} is not a Linux executable: {error}", kvd.display())),
        }
    }
}

/// Whether a program uses the dynamic loader, which `LD_PRELOAD` requires.
fn is_dynamic(program: &Path) -> io::Result<bool> {
    const INTERPRETER: u32 = 3;
    let file = File::open(program)?;
    let mut header = [0; 64];
    file.read_exact_at(&mut header, 0)?;
    if header[..5] != *b"\x7fELF\x02" {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not a 64-bit ELF file"));
    }
    let short = |at: usize| u64::from(u16::from_le_bytes([header[at], header[at + 1]]));
    let table = u64::from_le_bytes(header[32..40].try_into().expect("eight bytes"));
    for entry in 0..short(56) {
        let mut kind = [0; 4];
        file.read_exact_at(&mut kind, table.saturating_add(entry * short(54)))?;
        if u32::from_le_bytes(kind) == INTERPRETER {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The shim of one node.
#[derive(Clone, Debug)]
pub struct Shim {
    library: PathBuf,
    home: PathBuf,
    data: PathBuf,
}

impl Shim {
    /// Creates the shim's files.
    pub fn prepare(library: &Path, home: PathBuf, data: PathBuf, is_recording: bool) -> Result<Self> {
        fs::create_dir_all(home.join(HELD)).with_context(|| home.display().to_string())?;
        let shim = Shim { library: library.to_owned(), home, data };
        fs::write(shim.home.join(CONTROL), vec![0; PAGE_BYTES as usize])?;
        shim.set(Word::Recording as u64, u64::from(is_recording))?;
        shim.set(Word::Magic as u64, MAGIC)?;
        Ok(shim)
    }

    /// Makes `command` preload the shim. Also repairs the log, so no other process may be using this shim.
    pub fn apply_to(&self, command: &mut Command) -> Result<()> {
        power::truncate_torn_record(&self.home)?;
        command.env("LD_PRELOAD", &self.library).env(HOME_VARIABLE, &self.home).env(DATA_VARIABLE, &self.data);
        Ok(())
    }

    /// Why the shim cannot be relied on: it was never loaded, or the recorded process no longer has it mapped.
    #[must_use]
    pub fn check(&self) -> Option<String> {
        if self.word(Word::Starts as u64) == 0 {
            return Some("the shim was not loaded".to_owned());
        }
        let process = u32::try_from(self.word(Word::Process as u64)).unwrap_or_default();
        let maps = fs::read_to_string(format!("/proc/{process}/maps")).unwrap_or_default();
        let is_loaded = maps.contains(&self.library.display().to_string());
        if ProcessIdentity::of(process).is_some() && !maps.is_empty() && !is_loaded {
            return Some("the recorded process no longer has the shim loaded".to_owned());
        }
        None
    }

    /// Describes changes that the shim could not record or undo, which would make a power loss incomplete.
    #[must_use]
    pub fn coverage_gap(&self) -> Option<String> {
        let failures = self.count(Counter::RecordFailures);
        if failures > 0 {
            return Some(format!("{failures} changes could not be recorded"));
        }
        let first = Unmodelled::name(self.word(Counter::UnmodelledKind as u64));
        match self.count(Counter::Unmodelled) {
            0 => None,
            calls => Some(format!("{calls} calls cannot be undone, the first was {first}")),
        }
    }

    /// Why a power loss would test nothing: recording is off, or no journal sync was ever seen, which suggests that the
    /// write-ahead log bypasses the shim.
    #[must_use]
    pub fn power_loss_blocker(&self) -> Option<&'static str> {
        if self.word(Word::Recording as u64) != 1 {
            return Some("unsynced changes are not recorded");
        }
        (self.io_counts(Part::Journal).0 == 0).then_some("no sync of the journal was ever seen")
    }

    /// Enables a fault for `parts` (a bit mask of [`Part`]), at most `times` times.
    pub fn arm(&self, fault: Fault, parts: u64, times: Option<u64>, parameter: u64) -> Result<()> {
        let first = fault as u64;
        self.set(first, 0)?;
        self.set(first + PARTS, parts)?;
        self.set(first + REMAINING, times.unwrap_or(FOR_EVER))?;
        self.set(first + PARAMETER, parameter)?;
        self.set(first, 1)
    }

    /// Ends a fault.
    pub fn disarm(&self, fault: Fault) -> Result<()> {
        self.set(fault as u64, 0)
    }

    /// Shifts the clock by `offset_ns`, plus `height_ns` during every other period. A period of 0 disables the strobe.
    pub fn set_clock(&self, offset_ns: i64, height_ns: i64, period_ns: i64) -> Result<()> {
        self.set(Word::StrobePeriod as u64, 0)?;
        self.set(Word::StrobeHeight as u64, height_ns as u64)?;
        self.set(Word::ClockOffset as u64, offset_ns as u64)?;
        self.set(Word::StrobePeriod as u64, period_ns as u64)
    }

    /// Ends all faults.
    pub fn heal(&self) -> Result<()> {
        for fault in [Fault::SlowSync, Fault::FailSync, Fault::FailWrite, Fault::DiskFull] {
            self.disarm(fault)?;
        }
        self.set_clock(0, 0, 0)
    }

    #[must_use]
    pub fn count(&self, counter: Counter) -> u64 {
        self.word(counter as u64)
    }

    /// The numbers of syncs and writes seen for a part.
    #[must_use]
    pub fn io_counts(&self, part: Part) -> (u64, u64) {
        (
            self.word(Counter::word_of(Counter::SyncsJournal, part)),
            self.word(Counter::word_of(Counter::WritesJournal, part)),
        )
    }

    /// Applies a power loss to a stopped node: discards all or a random part of its unsynced data.
    pub fn lose_power(&self, loses_all: bool, rng: &mut SmallRng) -> Result<LossStats> {
        power::lose(&self.data, &self.home, loses_all, rng)
    }

    fn word(&self, word: u64) -> u64 {
        let mut bytes = [0; 8];
        let read = File::open(self.home.join(CONTROL)).and_then(|file| file.read_exact_at(&mut bytes, word * 8));
        read.map_or(0, |()| u64::from_ne_bytes(bytes))
    }

    fn set(&self, word: u64, value: u64) -> Result<()> {
        let path = self.home.join(CONTROL);
        let file = File::options().write(true).open(&path);
        let set = file.and_then(|file| file.write_all_at(&value.to_ne_bytes(), word * 8));
        set.with_context(|| path.display().to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_library_and_static_binary_are_reported() {
        let here = std::env::current_exe().unwrap();
        assert!(is_dynamic(&here).unwrap());
        let directory = tempfile::tempdir().unwrap();
        let library = directory.path().join(LIBRARY);
        let missing = Preload::find(Some(&library), &here, true);
        assert!(matches!(&missing, Preload::Missing(why) if why.contains("cargo build -p kvorum-jepsen-shim")));
        fs::write(&library, b"").unwrap();
        assert!(matches!(Preload::find(Some(&library), &here, true), Preload::Library { .. }));
        // A minimal ELF header without an interpreter.
        let mut program = vec![0; 64 + 56];
        program[..5].copy_from_slice(b"\x7fELF\x02");
        program[32] = 64;
        program[54] = 56;
        program[56] = 1;
        program[64] = 1;
        let file = directory.path().join("static");
        fs::write(&file, &program).unwrap();
        let refused = Preload::find(Some(&library), &file, true);
        assert!(matches!(&refused, Preload::Missing(why) if why.contains("linked statically")), "{refused:?}");
        program[64] = 3;
        fs::write(&file, &program).unwrap();
        assert!(is_dynamic(&file).unwrap());
    }

    #[test]
    fn settings_are_written_to_the_control_page() {
        let home = tempfile::tempdir().unwrap();
        let shim = Shim::prepare(Path::new("x"), home.path().join("shim"), home.path().join("data"), true).unwrap();
        shim.arm(Fault::FailSync, Part::Journal as u64, Some(1), 7).unwrap();
        assert_eq!([0, 1, 2, 3].map(|word| shim.word(Fault::FailSync as u64 + word)), [1, 1, 1, 7]);
        shim.set_clock(-5, 3, 2).unwrap();
        assert_eq!(shim.word(Word::ClockOffset as u64) as i64, -5);
        shim.heal().unwrap();
        assert_eq!((shim.word(Fault::FailSync as u64), shim.word(Word::StrobePeriod as u64)), (0, 0));
        assert_eq!(shim.check().as_deref(), Some("the shim was not loaded"));
    }

    #[test]
    fn power_loss_needs_recording_and_a_journal_sync() {
        let home = tempfile::tempdir().unwrap();
        let prepare = |is_recording| {
            Shim::prepare(Path::new("x"), home.path().join("shim"), home.path().join("data"), is_recording)
        };
        let shim = prepare(false).unwrap();
        shim.set(Counter::SyncsJournal as u64, 5).unwrap();
        assert_eq!(shim.power_loss_blocker(), Some("unsynced changes are not recorded"));
        let shim = prepare(true).unwrap();
        assert_eq!(shim.power_loss_blocker(), Some("no sync of the journal was ever seen"));
        shim.set(Counter::SyncsJournal as u64, 5).unwrap();
        assert_eq!(shim.power_loss_blocker(), None);
    }
}
