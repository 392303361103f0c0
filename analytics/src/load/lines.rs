//! Finds the line of a row, for messages.

use crate::{
    limits::CHUNK_ROWS,
    reader::{Format, Reader},
};
use std::path::PathBuf;

/// Where the rows of a dataset stand in its files. Rows in consecutive lines take no memory.
#[derive(Debug, Default)]
pub struct Lines {
    rows: usize,
    /// The first row of each run of consecutive lines, and its line.
    runs: Vec<(usize, u64)>,
    /// The first row of each file, if there are several.
    files: Vec<(usize, PathBuf)>,
    is_text: bool,
}

impl Lines {
    /// Adds the row that `reader` has just returned.
    pub fn push(&mut self, line: u64, reader: &Reader) {
        if self.runs.last().is_none_or(|(row, first)| first + (self.rows - row) as u64 != line) {
            self.runs.push((self.rows, line));
            self.is_text = reader.format() != Format::Parquet;
        }
        if let Some(path) = reader.file_among_several()
            && self.files.last().is_none_or(|(_, last)| last.as_os_str() != path.as_os_str())
        {
            self.files.push((self.rows, path.to_owned()));
        }
        self.rows += 1;
    }

    /// As in `line 7 of a.csv`. All chunks but the last are full, except in a chunk file, which has no lines.
    pub fn place(&self, chunk: usize, row: usize) -> String {
        let index = chunk * CHUNK_ROWS + row;
        let Some((first, line)) = last_from(&self.runs, index) else {
            return format!("row {} of chunk {}", row + 1, chunk + 1);
        };
        let unit = if self.is_text { "line" } else { "row" };
        let file = last_from(&self.files, index).map(|(_, path)| format!(" of {}", path.display()));
        format!("{unit} {}{}", line + (index - first) as u64, file.unwrap_or_default())
    }
}

/// The last entry that starts at `row` or before.
fn last_from<T>(entries: &[(usize, T)], row: usize) -> Option<&(usize, T)> {
    entries[..entries.partition_point(|(first, _)| *first <= row)].last()
}
