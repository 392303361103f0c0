//! Export output: stdout, or a plain or gzipped file written in checkpointed parts.
//!
//! **Invariant.** A checkpoint records a file length that ends on a whole row (and a whole gzip member). Parts end at
//! fixed row numbers and after large collections, so a resumed export has the same bytes as an uninterrupted one. An
//! unfinished export never looks whole: a file gets its name only at the end, and stdout ends within a line until then.

use super::{
    FORMAT,
    collection::WholeCollection,
    line::{CollectionPart, ExportedEntry, Values, push},
    sidecar::Sidecar,
};
use crate::output::closed_or_error;
use anyhow::Context as _;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use flate2::{Compression, write::GzEncoder};
use rustix::pipe::PIPE_BUF;
use serde::{Deserialize, Serialize};
use std::{
    fs::{self, File},
    io::{self, Seek as _, SeekFrom, Write as _},
    os::{fd::AsFd as _, unix::fs::MetadataExt as _},
    path::{Path, PathBuf},
};

/// Rows per part.
pub const PART_ROWS: u64 = 4_096;

/// Elements in one line of a collection.
const LINE_ELEMENTS_MAX: usize = 1_000;

/// Approximate size of one write to the file.
const BUFFER_BYTES: usize = 256 << 10;

/// What is exported. Resuming requires the same scope.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    pub keyspace: String,
    pub keyspace_id: u32,
    /// First and last key, in base64.
    pub start: String,
    pub end: String,
}

/// The progress of an export.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportCheckpoint {
    pub format: u32,
    pub scope: Scope,
    pub rows: u64,
    /// Bytes of the file that hold these rows.
    pub bytes: u64,
    /// The key of the last row, in base64.
    pub last_key: Option<String>,
    /// The id of the snapshot that all these rows are of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// The moment that the command line asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
}

pub enum Sink {
    Stdout(StreamWriter),
    File(Box<PartWriter>),
}

/// Writes to stdout, and holds back the end of the last line. If the export fails or is killed, the reader of its
/// pipe gets invalid JSON and fails too, although a shell ignores the exit code of the export there.
pub struct StreamWriter {
    /// A second descriptor, because the standard library's stdout would split each write after a line.
    stdout: File,
    text: Vec<u8>,
}

impl StreamWriter {
    const LINE_END: &[u8] = b"}\n";

    pub fn new() -> io::Result<StreamWriter> {
        Ok(StreamWriter { stdout: io::stdout().as_fd().try_clone_to_owned()?.into(), text: Vec::new() })
    }

    fn push(&mut self, entry: &ExportedEntry) -> anyhow::Result<()> {
        push(&mut self.text, entry);
        if self.text.len() >= BUFFER_BYTES { self.flush(false) } else { Ok(()) }
    }

    fn flush(&mut self, is_complete: bool) -> anyhow::Result<()> {
        let length = self.text.len().saturating_sub(if is_complete { 0 } else { Self::LINE_END.len() });
        let text = self.text.drain(..length);
        let mut rest = text.as_slice();
        while !rest.is_empty() {
            let (piece, later) = rest.split_at(piece_bytes(rest));
            self.stdout.write_all(piece).map_err(closed_or_error)?;
            rest = later;
        }
        Ok(())
    }
}

/// The length of the next write. A pipe takes it whole or not at all, and it ends within a line if more follows.
fn piece_bytes(text: &[u8]) -> usize {
    let mut length = text.len().min(PIPE_BUF);
    while length < text.len() && (text[length - 1] == b'\n' || text[length] == b'\n') {
        length -= 1;
    }
    length
}

/// Writes a file part by part.
pub struct PartWriter {
    file: File,
    /// Where the file is written, and where it is moved once it is whole.
    partial: PathBuf,
    path: PathBuf,
    name: String,
    sidecar: Sidecar,
    checkpoint: ExportCheckpoint,
    is_gzip: bool,
    /// Buffered lines.
    text: Vec<u8>,
    /// The current part's open gzip member.
    member: Option<GzEncoder<Vec<u8>>>,
    rows: u64,
    bytes: u64,
    last_key: Option<String>,
}

impl PartWriter {
    /// Opens the partial file and truncates it to the checkpointed length.
    pub fn open(path: &Path, sidecar: Sidecar, mut checkpoint: ExportCheckpoint) -> anyhow::Result<Self> {
        let is_gzip = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("gz"));
        // A symbolic link stays, and its target is replaced.
        let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
        let partial = path.with_added_extension("partial");
        let name = partial.display().to_string();
        let open = || -> io::Result<(File, u64)> {
            // With an earlier format of checkpoint, the unfinished rows are in the file itself.
            if checkpoint.format < FORMAT && path.exists() && !partial.exists() {
                fs::rename(&path, &partial)?;
            }
            let mut file = File::options().create(true).read(true).write(true).truncate(false).open(&partial)?;
            // Another export may also have renamed the file just before it gave up its lock.
            if matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock))
                || file.metadata()?.ino() != fs::metadata(&partial)?.ino()
            {
                return Err(io::Error::other("another export is writing it"));
            }
            if let Ok(replaced) = fs::metadata(&path) {
                file.set_permissions(replaced.permissions())?;
            }
            let length = file.metadata()?.len();
            if length >= checkpoint.bytes {
                file.set_len(checkpoint.bytes)?;
                file.seek(SeekFrom::End(0))?;
            }
            Ok((file, length))
        };
        let (file, length) = open().with_context(|| format!("cannot write {name}"))?;
        if length < checkpoint.bytes {
            anyhow::bail!(
                "{name} has {length} bytes, but {} were written: it was changed, start over",
                checkpoint.bytes
            );
        }
        checkpoint.format = FORMAT;
        sidecar.write(&checkpoint)?;
        let rows = checkpoint.rows;
        let bytes = checkpoint.bytes;
        let last_key = checkpoint.last_key.clone();
        Ok(PartWriter {
            file,
            partial,
            path,
            name,
            sidecar,
            checkpoint,
            is_gzip,
            text: Vec::new(),
            member: None,
            rows,
            bytes,
            last_key,
        })
    }

    fn push(&mut self, entry: &ExportedEntry) -> anyhow::Result<()> {
        push(&mut self.text, entry);
        self.end_row(&entry.key, false)
    }

    /// Writes one of the lines of a row.
    fn push_line(&mut self, entry: &ExportedEntry) -> anyhow::Result<()> {
        push(&mut self.text, entry);
        if self.text.len() >= BUFFER_BYTES {
            self.flush_buffer()?;
        }
        Ok(())
    }

    fn end_row(&mut self, key: &[u8], is_large: bool) -> anyhow::Result<()> {
        self.rows += 1;
        self.last_key = Some(BASE64_STANDARD.encode(key));
        if is_large || self.rows.is_multiple_of(PART_ROWS) {
            self.end_part()?;
        } else if self.text.len() >= BUFFER_BYTES {
            self.flush_buffer()?;
        }
        Ok(())
    }

    fn flush_buffer(&mut self) -> anyhow::Result<()> {
        let name = &self.name;
        let text = std::mem::take(&mut self.text);
        let bytes = if self.is_gzip {
            let member = self.member.get_or_insert_with(|| GzEncoder::new(Vec::new(), Compression::default()));
            member.write_all(&text).with_context(|| format!("cannot write {name}"))?;
            std::mem::take(member.get_mut())
        } else {
            text
        };
        self.file.write_all(&bytes).with_context(|| format!("cannot write {name}"))?;
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    /// Syncs the file and writes a checkpoint.
    fn end_part(&mut self) -> anyhow::Result<()> {
        self.flush_buffer()?;
        let name = &self.name;
        if let Some(member) = self.member.take() {
            let rest = member.finish().with_context(|| format!("cannot write {name}"))?;
            self.file.write_all(&rest).with_context(|| format!("cannot write {name}"))?;
            self.bytes += rest.len() as u64;
        }
        self.file.sync_data().with_context(|| format!("cannot write {name}"))?;
        self.checkpoint = ExportCheckpoint {
            rows: self.rows,
            bytes: self.bytes,
            last_key: self.last_key.clone(),
            ..self.checkpoint.clone()
        };
        self.sidecar.write(&self.checkpoint)
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        self.end_part()?;
        let rename = || {
            fs::rename(&self.partial, &self.path)?;
            File::open(self.path.parent().unwrap_or(&self.path))?.sync_all()
        };
        rename().with_context(|| format!("cannot write {}", self.path.display()))?;
        self.sidecar.remove()
    }
}

impl Sink {
    pub fn push(&mut self, entry: &ExportedEntry) -> anyhow::Result<()> {
        match self {
            Sink::Stdout(writer) => writer.push(entry),
            Sink::File(writer) => writer.push(entry),
        }
    }

    /// Writes the lines of a collection, which count as one row.
    pub fn push_collection(&mut self, collection: &WholeCollection) -> anyhow::Result<()> {
        let WholeCollection { key, expires_ms, elements: spool } = collection;
        let mut number = 0;
        for index in 0..spool.part_count() {
            for elements in spool.part(index)?.chunks(LINE_ELEMENTS_MAX) {
                number += 1;
                let part =
                    CollectionPart { kind: spool.kind, number, total: spool.count(), elements: elements.to_vec() };
                let entry = ExportedEntry { key: key.clone(), values: Values::Part(part), expires_ms: *expires_ms };
                match self {
                    Sink::Stdout(_) => self.push(&entry)?,
                    Sink::File(writer) => writer.push_line(&entry)?,
                }
            }
        }
        match self {
            Sink::Stdout(_) => Ok(()),
            Sink::File(writer) => writer.end_row(key, spool.part_count() > 1),
        }
    }

    /// Completes the export and removes its checkpoint.
    pub fn finish(&mut self) -> anyhow::Result<()> {
        match self {
            Sink::Stdout(writer) => writer.flush(true),
            Sink::File(writer) => writer.finish(),
        }
    }

    /// Flushes stdout, or returns the number of checkpointed rows of a file.
    pub fn interrupt(&mut self) -> anyhow::Result<Option<u64>> {
        match self {
            Sink::Stdout(writer) => writer.flush(false).map(|()| None),
            Sink::File(writer) => Ok(Some(writer.checkpoint.rows)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::bufread::MultiGzDecoder;
    use std::io::Read as _;
    use tempfile::TempDir;

    fn empty_checkpoint() -> ExportCheckpoint {
        let scope = Scope { keyspace: "k".to_owned(), keyspace_id: 7, start: String::new(), end: String::new() };
        ExportCheckpoint { format: FORMAT, scope, rows: 0, bytes: 0, last_key: None, snapshot: None, at: None }
    }

    fn entry(number: u64) -> ExportedEntry {
        ExportedEntry {
            key: format!("{number:08}").into(),
            values: Values::One("v".repeat(50).into()),
            expires_ms: None,
        }
    }

    /// Writes rows from the checkpoint up to `to`, and finishes the export if `is_complete`.
    fn write(path: &Path, checkpoint: ExportCheckpoint, to: u64, is_complete: bool) {
        let from = checkpoint.rows;
        let writer = PartWriter::open(path, Sidecar::beside(path, "resume"), checkpoint).unwrap();
        let mut sink = Sink::File(Box::new(writer));
        for number in from..to {
            sink.push(&entry(number)).unwrap();
        }
        if is_complete {
            sink.finish().unwrap();
        }
    }

    #[test]
    fn resumed_file_equals_uninterrupted_file() {
        for name in ["a.jsonl", "a.jsonl.gz"] {
            let folder = TempDir::new().unwrap();
            let once = folder.path().join(format!("once-{name}"));
            let twice = folder.path().join(name);
            write(&once, empty_checkpoint(), 3 * PART_ROWS + 5, true);
            // Interrupted in the middle of a part, and in the middle of a row.
            write(&twice, empty_checkpoint(), 2 * PART_ROWS + 100, false);
            assert!(!twice.exists());
            let partial = twice.with_added_extension("partial");
            File::options().append(true).open(partial).unwrap().write_all(b"{\"key\":\"half a").unwrap();
            let sidecar = Sidecar::beside(&twice, "resume");
            let saved: ExportCheckpoint = sidecar.read().unwrap().unwrap();
            assert_eq!((saved.rows, saved.last_key.clone()), (2 * PART_ROWS, Some("MDAwMDgxOTE=".to_owned())));
            write(&twice, saved, 3 * PART_ROWS + 5, true);
            assert_eq!(std::fs::read(&twice).unwrap(), std::fs::read(&once).unwrap());
            assert_eq!(sidecar.read::<ExportCheckpoint>().unwrap(), None, "a complete export has no checkpoint");
            let mut text = String::new();
            let bytes = std::fs::read(&twice).unwrap();
            if name.ends_with("gz") {
                MultiGzDecoder::new(&bytes[..]).read_to_string(&mut text).unwrap();
            } else {
                (&bytes[..]).read_to_string(&mut text).unwrap();
            }
            assert_eq!(text.lines().count() as u64, 3 * PART_ROWS + 5);
        }
    }

    #[test]
    fn released_checkpoint_continues_its_file() {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("a.jsonl");
        fs::write(&path, "{}\nhalf").unwrap();
        let scope = r#"{"keyspace":"k","keyspace_id":7,"start":"","end":""}"#;
        let text = format!(r#"{{"format":1,"scope":{scope},"rows":1,"bytes":3,"last_key":"YQ=="}}"#);
        write(&path, serde_json::from_str(&text).unwrap(), 2, true);
        assert!(fs::read_to_string(&path).unwrap().starts_with("{}\n{\"key\":\"00000001\""));
    }

    #[test]
    fn second_export_into_one_file_is_refused() {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("a.jsonl");
        let open = || PartWriter::open(&path, Sidecar::beside(&path, "resume"), empty_checkpoint());
        let _first = open().unwrap();
        assert!(format!("{:#}", open().err().unwrap()).contains("another export"));
    }

    #[test]
    fn no_write_to_a_pipe_ends_with_a_whole_line() {
        for shift in 0..10 {
            let text = format!("{}{}", " ".repeat(shift), "{\"a\":10}\n".repeat(PIPE_BUF));
            let piece = &text[..piece_bytes(text.as_bytes())];
            assert!(piece.len() <= PIPE_BUF && !piece.ends_with(['}', '\n']), "{shift}");
        }
    }

    #[test]
    fn truncated_file_is_not_resumed() {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("a.jsonl");
        let short = ExportCheckpoint { rows: 9, bytes: 900, ..empty_checkpoint() };
        let error = PartWriter::open(&path, Sidecar::beside(&path, "resume"), short).err().unwrap();
        assert!(error.to_string().contains("was changed"), "{error}");
    }
}
