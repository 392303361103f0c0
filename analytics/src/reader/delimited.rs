//! Delimited text: splits rows into cells.
//!
//! The `csv` crate is not used here because it takes a quote that is never closed for the rest of the file, without
//! an error. Quoting follows RFC 4180. Spaces around a cell are not part of it unless they are within its quotes, and
//! quotes that do not enclose the whole cell are text.

use super::{ReadError, ReadOptions, Record, beginning, dialect::Dialect, encoding::count_lines, input::Buffer};
use crate::text::quoted;
use memchr::{memchr, memchr2, memchr3};
use std::ops::Range;

/// Cells of one row at most.
pub const CELLS_MAX: usize = 65_536;

/// The first cell of a row that sums up the others.
const TOTALS: [&str; 6] = ["total", "totals", "total:", "grand total", "sum", "summe"];

/// Lines at the end among which a total is looked for.
const FOOTER_LINES: u64 = 8;

/// The cells of one row.
#[derive(Clone, Debug, Default)]
pub struct Cells {
    text: String,
    spans: Vec<Range<usize>>,
}

impl Cells {
    /// The cells, without their quotes.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &str> {
        self.spans.iter().map(|span| &self.text[span.clone()])
    }

    /// One cell.
    ///
    /// # Panics
    /// If the row has no such column.
    #[must_use]
    pub fn get(&self, column: usize) -> &str {
        &self.text[self.spans[column].clone()]
    }
}

/// The cells of a row before their encoding is checked. An ASCII byte lies between any two.
#[derive(Debug, Default)]
pub struct RawCells {
    pub bytes: Vec<u8>,
    pub spans: Vec<Range<usize>>,
}

impl RawCells {
    pub fn is_blank(&self) -> bool {
        // Ctrl-Z ends some files.
        self.spans.iter().all(Range::is_empty) || self.bytes == [0x1A]
    }

    /// Adds the cell at `span` of `bytes`, without the spaces around it.
    #[inline]
    fn push_trimmed(&mut self, mut span: Range<usize>) {
        while !span.is_empty() && matches!(self.bytes[span.start], b' ' | b'\t') {
            span.start += 1;
        }
        while !span.is_empty() && matches!(self.bytes[span.end - 1], b' ' | b'\t') {
            span.end -= 1;
        }
        self.push(span);
    }

    #[inline]
    fn push(&mut self, span: Range<usize>) {
        if self.spans.len() <= CELLS_MAX {
            self.spans.push(span);
        }
    }
}

/// Why no row was split off.
#[derive(Debug, PartialEq, Eq)]
pub enum Incomplete {
    NeedsMore,
    /// The quote at this offset is not closed at the end of a cell.
    OpenQuote(usize),
}

/// A row that was split off.
#[derive(Debug, Default)]
pub struct Split {
    /// With its line end.
    pub length: usize,
    pub lines: u64,
    /// Whether a quoted cell spans lines that would each be a row of the right width.
    swallows_rows: bool,
}

/// Splits off the first row of `data`. `width` is that of the header, or 0.
pub fn split(data: &[u8], is_end: bool, delimiter: u8, width: usize, out: &mut RawCells) -> Result<Split, Incomplete> {
    out.bytes.clear();
    out.spans.clear();
    let mut row = Split::default();
    let mut end = memchr3(b'\n', b'\r', b'"', data).unwrap_or(data.len());
    if data.get(end) == Some(&b'"') {
        end = split_quoted(data, is_end, delimiter, width, out, &mut row)?;
    } else {
        out.bytes.extend_from_slice(&data[..end]);
        let mut start = 0;
        for (at, _) in data[..end].iter().enumerate().filter(|(_, byte)| **byte == delimiter) {
            out.push_trimmed(start..at);
            start = at + 1;
        }
        out.push_trimmed(start..end);
    }
    match &data[end..] {
        [] | [b'\r'] if !is_end => Err(Incomplete::NeedsMore),
        rest => {
            let line_end = if rest.starts_with(b"\r\n") { 2 } else { rest.len().min(1) };
            Ok(Split { length: end + line_end, lines: row.lines + 1, ..row })
        }
    }
}

/// Splits a row that contains a quote, and returns the offset of its line end.
fn split_quoted(
    data: &[u8],
    is_end: bool,
    delimiter: u8,
    width: usize,
    out: &mut RawCells,
    row: &mut Split,
) -> Result<usize, Incomplete> {
    let after_spaces = |at: usize| at + data[at..].iter().take_while(|it| **it == b' ' && **it != delimiter).count();
    let cell_end = |at: usize| memchr3(delimiter, b'\n', b'\r', &data[at..]).map_or(data.len(), |end| at + end);
    let mut at = 0;
    loop {
        let open = after_spaces(at);
        let start = out.bytes.len();
        let mut text_end = at;
        let mut enclosed = None;
        if data.get(open) == Some(&b'"') {
            let close = closing_quote(data, open).filter(|close| is_end || after_spaces(close + 1) < data.len());
            if close.is_none() && !is_end {
                return Err(Incomplete::NeedsMore);
            }
            let lines = close.map_or(0, |close| count_lines(&data[open..close]));
            let is_enclosing = |close: &usize| cell_end(close + 1) == after_spaces(close + 1);
            let swallows = lines > 0 && close.is_some_and(|close| are_rows(data, close, delimiter, width));
            match (close.filter(is_enclosing), close) {
                // Writers of TSV rarely quote, so a quote there is text unless it clearly is not.
                (None, _) if delimiter == b'\t' => {}
                (Some(_), _) if delimiter == b'\t' && swallows => {}
                (Some(close), _) => {
                    row.lines += lines;
                    row.swallows_rows = row.swallows_rows || swallows;
                    enclosed = Some(&data[open + 1..close]);
                    text_end = close;
                }
                (None, Some(close)) if lines == 0 => text_end = close,
                (None, _) => return Err(Incomplete::OpenQuote(open)),
            }
        }
        let end = cell_end(text_end);
        if let Some(mut rest) = enclosed {
            while let Some(quote) = memchr(b'"', rest) {
                out.bytes.extend_from_slice(&rest[..=quote]);
                rest = &rest[quote + 2..];
            }
            out.bytes.extend_from_slice(rest);
            out.push(start..out.bytes.len());
        } else {
            out.bytes.extend_from_slice(&data[at..end]);
            out.push_trimmed(start..out.bytes.len());
        }
        if data.get(end) != Some(&delimiter) {
            return Ok(end);
        }
        out.bytes.push(delimiter);
        at = end + 1;
    }
}

/// The next quote that is not doubled.
fn closing_quote(data: &[u8], open: usize) -> Option<usize> {
    let mut at = open + 1;
    loop {
        at += memchr(b'"', &data[at..])?;
        if data.get(at + 1) != Some(&b'"') {
            return Some(at);
        }
        at += 2;
    }
}

/// Whether every line up to the one that holds `last` has `width` cells, were quotes text.
fn are_rows(data: &[u8], last: usize, delimiter: u8, width: usize) -> bool {
    let end = memchr2(b'\n', b'\r', &data[last..]).map_or(data.len(), |end| last + end);
    let mut lines = data[..end].split(|byte| matches!(byte, b'\n' | b'\r')).filter(|line| !line.is_empty());
    width > 1 && lines.all(|line| memchr::memchr_iter(delimiter, line).take(width).count() + 1 == width)
}

/// The rows of delimited text.
pub struct Delimited {
    buffer: Buffer,
    pub dialect: Dialect,
    cells: Cells,
    /// The first and last line of the first cell that may have swallowed rows.
    swallowed: Option<(u64, u64)>,
    /// The last row that looks like a sum of the others.
    total: Option<(u64, String)>,
}

impl Delimited {
    pub fn open(mut buffer: Buffer, options: &ReadOptions) -> Result<Delimited, ReadError> {
        let dialect = Dialect::detect(&mut buffer, options)?;
        Ok(Delimited::new(buffer, dialect))
    }

    fn new(buffer: Buffer, dialect: Dialect) -> Delimited {
        Delimited { buffer, dialect, cells: Cells::default(), swallowed: None, total: None }
    }

    /// A reader of the rows within the next `bytes`.
    pub fn sample(&mut self, bytes: usize) -> Delimited {
        Delimited::new(self.buffer.sample(bytes), self.dialect.clone())
    }

    pub fn next(&mut self) -> Result<Option<(u64, Record<'_>)>, ReadError> {
        let Cells { text, spans } = std::mem::take(&mut self.cells);
        let mut raw = RawCells { bytes: text.into_bytes(), spans };
        let width = self.dialect.columns.len();
        let Some((line, row)) = next_row(&mut self.buffer, self.dialect.delimiter, width, &mut raw)? else {
            return Ok(None);
        };
        if row.swallows_rows {
            self.swallowed.get_or_insert((line, line + row.lines - 1));
        }
        // The encoding is checked first, because in a wrong one a byte of a letter may look like a delimiter.
        let RawCells { bytes, mut spans } = raw;
        let encoding = self.buffer.encoding;
        let text = match String::from_utf8(bytes) {
            Ok(text) if encoding.first_replacement(&text).is_none() => text,
            Ok(text) => return Ok(Some((line, Record::bad(encoding.problem(), text.as_bytes())))),
            Err(error) => return Ok(Some((line, Record::bad(encoding.problem(), error.as_bytes())))),
        };
        if !(self.dialect.required..=width).contains(&spans.len()) {
            let cells = spans.len();
            let hint = match width {
                1 => "; --delimiter, --decimal-comma or --skip-rows may be missing",
                _ if cells > width => "; a cell that contains the delimiter needs quotes",
                _ => "",
            };
            return Ok(Some((line, Record::Ragged { cells, columns: width, hint, text: beginning(text.as_bytes()) })));
        }
        spans.resize(width, 0..0);
        self.cells = Cells { text, spans };
        let first = self.cells.iter().find(|cell| !cell.is_empty()).unwrap_or_default();
        if TOTALS.iter().any(|word| word.eq_ignore_ascii_case(first)) {
            self.total = Some((line, quoted(first)));
        }
        Ok(Some((line, Record::Cells(&self.cells))))
    }

    pub fn warnings(&self) -> Vec<String> {
        let swallowed = self.swallowed.map(|(first, last)| {
            format!("lines {first} to {last} are one row because a quoted cell spans them; is a quote left open?")
        });
        let total =
            self.total.as_ref().filter(|(line, _)| line + FOOTER_LINES >= self.buffer.line).map(|(line, word)| {
                format!("line {line} begins with {word} and counts like any other: remove it if it is a total")
            });
        self.dialect.warnings.iter().cloned().chain([swallowed, total].into_iter().flatten()).collect()
    }
}

/// Consumes the next row that is not blank, and returns its line.
pub fn next_row(
    buffer: &mut Buffer,
    delimiter: u8,
    width: usize,
    out: &mut RawCells,
) -> Result<Option<(u64, Split)>, ReadError> {
    loop {
        let data = buffer.data();
        let line = buffer.line;
        if data.is_empty() && buffer.is_end() {
            return Ok(None);
        }
        let is_full = data.len() > buffer.row_bytes_max;
        match split(data, buffer.is_end() || is_full, delimiter, width, out) {
            Ok(row) if row.length > buffer.row_bytes_max => return Err(ReadError::row(line, buffer.too_long())),
            Ok(row) => {
                buffer.consume(row.length, row.lines);
                if !out.is_blank() {
                    return Ok(Some((line, row)));
                }
            }
            Err(Incomplete::NeedsMore) => buffer.fill()?,
            Err(Incomplete::OpenQuote(at)) => {
                let limit = if is_full { format!(" within {} bytes", buffer.row_bytes_max) } else { String::new() };
                let start = quoted(&String::from_utf8_lossy(&data[at..data.len().min(at + 20)]));
                let problem = format!("the quote that opens {start} is never closed{limit}: close it, or double it");
                return Err(ReadError::row(line + count_lines(&data[..at]), problem));
            }
        }
    }
}
