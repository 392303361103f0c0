//! The file of the audit log: appends, rotates, and follows the path when another program moves, truncates or removes
//! the file.
//!
//! **Invariant.** Only a torn line is ever cut from a file. Whatever else is found at the path is appended to.

use crate::config;
use serde::Deserialize;
use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

const UNSYNCED_BYTES_MAX: usize = 256 << 10;
/// What a power loss can damage: the unsynced bytes and one batch of the longest lines.
const TAIL_BYTES: u64 = 32 << 20;

/// The end of the chain.
#[derive(Clone, Deserialize)]
pub(super) struct Head {
    pub seq: u64,
    pub hash: String,
}

pub(super) struct LogFile {
    pub path: PathBuf,
    config: config::Audit,
    open: Option<Open>,
    unsynced_bytes: usize,
}

struct Open {
    file: File,
    /// After the last write.
    length: u64,
}

/// The length of a file's whole lines, and the last of them; `None` if it has none.
fn last_line(path: &Path) -> io::Result<Option<(u64, Head)>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let length = file.metadata()?.len();
    let start = length.saturating_sub(TAIL_BYTES);
    let mut tail = vec![0; (length - start) as usize];
    file.read_exact_at(&mut tail, start)?;
    // A sector that was lost reads as zeros. Nothing after it was synced.
    tail.truncate(tail.iter().position(|byte| *byte == 0).unwrap_or(tail.len()));
    let foreign = || io::Error::other("its last line is not an audit record");
    // `echo > FILE` leaves a blank line.
    let Some(end) = tail.iter().rposition(|byte| *byte == b'\n').filter(|_| tail != b"\n") else {
        let is_torn = start == 0 && tail.trim_ascii().iter().zip(b"{\"seq\":").all(|(byte, first)| byte == first);
        return if is_torn { Ok(None) } else { Err(foreign()) };
    };
    let line = tail[..end].rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    Ok(Some((start + end as u64 + 1, serde_json::from_slice(line).map_err(|_| foreign())?)))
}

pub(super) fn rotated(path: &Path, number: u64) -> PathBuf {
    path.with_added_extension(number.to_string())
}

fn open_for_append(path: &Path) -> io::Result<File> {
    File::options().read(true).append(true).create(true).mode(0o600).open(path)
}

impl Open {
    /// Opens whatever is at the path, so that the next line starts on a line of its own.
    fn at(path: &Path) -> io::Result<Open> {
        let mut file = open_for_append(path)?;
        let mut last = *b"\n";
        let length = file.metadata()?.len();
        if length > 0 {
            file.read_exact_at(&mut last, length - 1)?;
        }
        if last != *b"\n" {
            file.write_all(b"\n")?;
        } else if length == 1 {
            file.set_len(0)?;
        }
        // Makes a new name durable, if the directory can be read.
        let _ = File::open(path.with_file_name(".")).and_then(|directory| directory.sync_all());
        Ok(Open { length: file.metadata()?.len(), file })
    }
}

impl LogFile {
    /// Finds the end of the chain, and removes a torn line after it. Without `audit.file`, a missing file is created
    /// with its first line.
    pub(super) fn resume(path: PathBuf, config: config::Audit) -> io::Result<(Self, Head)> {
        let (length, head) = match last_line(&path)? {
            Some(found) => found,
            None => (0, last_line(&rotated(&path, 1))?.map_or(Head { seq: 0, hash: "0".repeat(64) }, |(_, head)| head)),
        };
        let mut open = None;
        if config.file.is_some() || path.exists() {
            let file = open_for_append(&path)?;
            file.set_len(length)?;
            open = Some(Open { file, length });
        }
        Ok((LogFile { path, config, open, unsynced_bytes: UNSYNCED_BYTES_MAX }, head))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.as_ref().is_none_or(|open| open.length == 0)
    }

    /// Closes the file if another program has changed it or taken it from the path, and says which.
    pub(super) fn close_if_changed(&mut self) -> Option<&'static str> {
        let open = self.open.as_ref()?;
        let change = match (fs::metadata(&self.path), open.file.metadata()) {
            (Ok(named), Ok(own)) if (named.dev(), named.ino()) == (own.dev(), own.ino()) => {
                if own.len() == open.length {
                    return None;
                }
                if own.len() < open.length { "truncated" } else { "written to by another program" }
            }
            (_, Ok(own)) if own.nlink() == 0 => "deleted",
            _ => "moved",
        };
        // A failure must not keep the log from its new file.
        let _ = open.file.sync_data();
        self.open = None;
        Some(change)
    }

    /// Appends whole lines, or none of them.
    pub(super) fn append(&mut self, lines: &[u8], must_sync: bool) -> io::Result<()> {
        let mut open = self.take_open()?;
        if open.length > 0 && open.length >= self.config.file_bytes_max {
            open.file.sync_data()?;
            self.rotate()?;
            open = self.take_open()?;
        }
        self.unsynced_bytes += lines.len();
        let mut written = open.file.write_all(lines);
        if written.is_ok() && (must_sync || self.unsynced_bytes > UNSYNCED_BYTES_MAX) {
            written = open.file.sync_data();
            self.unsynced_bytes = 0;
        }
        if written.is_ok() {
            open.length += lines.len() as u64;
            self.open = Some(open);
        } else if open.file.metadata()?.len() > open.length {
            open.file.set_len(open.length)?;
        }
        written
    }

    fn take_open(&mut self) -> io::Result<Open> {
        if let Some(open) = self.open.take() {
            return Ok(open);
        }
        // A missing data directory is not this log's to create.
        if let Some(directory) = self.config.file.as_deref().and_then(Path::parent) {
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        }
        Open::at(&self.path)
    }

    fn rotate(&self) -> io::Result<()> {
        for number in (1..self.config.files_max - 1).rev().filter(|number| rotated(&self.path, *number).exists()) {
            fs::rename(rotated(&self.path, number), rotated(&self.path, number + 1))?;
        }
        fs::rename(&self.path, rotated(&self.path, 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unrelated_file_is_refused_at_the_start() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["notes\n", "notes"] {
            fs::write(file.path(), text).unwrap();
            assert!(last_line(file.path()).is_err());
        }
        fs::write(file.path(), "\n").unwrap();
        assert!(last_line(file.path()).unwrap().is_none());
    }
}
