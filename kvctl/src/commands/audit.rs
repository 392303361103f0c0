//! `kvctl audit verify`: checks the hash chain of an audit log and its rotated files.
//!
//! A line ends in `,"hash":"…"}`, the SHA-256 of its bytes before that. It names the previous line's hash as `prev`.
//! The chain has no secret, so only a head kept elsewhere shows that its end was cut off or rewritten.

use crate::{
    args::{OutputFormat, security::Audit},
    exit::print_stderr,
    output::{Output, hex},
};
use anyhow::{Context as _, anyhow, bail};
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Read as _},
    path::{Path, PathBuf},
    process::ExitCode,
};

/// Far above any record; bounds the memory for a file that is no audit log.
const LINE_BYTES_MAX: u64 = 16 << 20;

#[derive(Deserialize)]
struct Record {
    seq: u64,
    prev: String,
    hash: String,
}

#[derive(Default)]
struct Chain {
    records: u64,
    last: Option<Record>,
    /// The earlier head, until it is found.
    wanted: Option<String>,
}

pub fn run(output: &Output, Audit::Verify { file, head }: Audit) -> anyhow::Result<ExitCode> {
    let files = oldest_first(&file)?;
    let mut chain = Chain { wanted: head, ..Chain::default() };
    for path in &files {
        chain.read(path, *path == file)?;
    }
    if let Some(head) = chain.wanted {
        bail!(
            "no record has the hash {head}: the log was cut off or rewritten, or the file with that record was deleted"
        );
    }
    let records = chain.records;
    let last = chain.last.as_ref();
    let first_seq = last.map(|last| last.seq - (records - 1));
    match (output.format, last.zip(first_seq)) {
        (OutputFormat::Json, _) => {
            let head = last.map(|last| &last.hash);
            output.json(&json!({ "records": records, "files": files.len(), "first_seq": first_seq, "head": head }))
        }
        (_, Some((Record { seq, hash, .. }, first))) => {
            output.line(&format!("{records} records are intact (seq {first} to {seq}); head {hash}"))
        }
        (_, None) => output.line("the log has no records"),
    }?;
    Ok(ExitCode::SUCCESS)
}

/// `FILE.N` to `FILE.1`, then `FILE`. One that is missing in between shows as a gap in the chain.
fn oldest_first(file: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut rotated = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let path = entry?.path();
        let number = path.extension().and_then(|extension| extension.to_str()?.parse::<u64>().ok());
        if let Some(number) = number
            && path.file_stem() == file.file_name()
        {
            rotated.push((number, path));
        }
    }
    rotated.sort();
    Ok(rotated.into_iter().rev().map(|(_, path)| path).chain([file.to_owned()]).collect())
}

impl Chain {
    fn read(&mut self, path: &Path, is_current: bool) -> anyhow::Result<()> {
        let unreadable = || format!("cannot read {}", path.display());
        let mut reader = BufReader::new(File::open(path).with_context(unreadable)?);
        let mut line = Vec::new();
        for number in 1_u64.. {
            line.clear();
            let bytes = (&mut reader).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).with_context(unreadable)?;
            let checked = match line.strip_suffix(b"\n") {
                Some(line) => self.append(line),
                None if bytes == 0 => break,
                None if is_current && (bytes as u64) < LINE_BYTES_MAX => {
                    print_stderr(&format!("warning: line {number} is incomplete, as after a crash, and is left out"));
                    break;
                }
                None => Err("it has no end".to_owned()),
            };
            checked.map_err(|problem| anyhow!("{} line {number}: {problem}", path.display()))?;
        }
        Ok(())
    }

    fn append(&mut self, line: &[u8]) -> Result<(), String> {
        let no_record = || "it is no audit record".to_owned();
        let record: Record = serde_json::from_slice(line).map_err(|_| no_record())?;
        let hashed = line.strip_suffix(format!(r#","hash":"{}"}}"#, record.hash).as_bytes()).ok_or_else(no_record)?;
        if hex(&Sha256::digest(hashed)) != record.hash {
            return Err("it does not match its hash, so it was changed".to_owned());
        }
        match &self.last {
            Some(last) if last.seq.checked_add(1) != Some(record.seq) => {
                return Err(format!(
                    "seq {} follows {}, so records were removed, added or moved",
                    record.seq, last.seq
                ));
            }
            Some(last) if last.hash != record.prev => {
                return Err("its `prev` is not the hash of the record before, so one of them was replaced".to_owned());
            }
            None if record.seq == 0 || record.seq == 1 && record.prev != "0".repeat(64) => {
                return Err("it is not the start of a chain".to_owned());
            }
            _ => {}
        }
        self.wanted.take_if(|head| *head == record.hash || *head == record.prev);
        self.records += 1;
        self.last = Some(record);
        Ok(())
    }
}
