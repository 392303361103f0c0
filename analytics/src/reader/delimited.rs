//! Delimited text: splits rows into cells.
//!
//! The `csv` crate is not used here because it takes a quote that is never closed for the rest of the file, without
//! an error. Quoting follows RFC 4180. Spaces outside the quotes of a cell are not part of it, and quotes that do not
//! enclose the whole cell are text.

use super::{
    ReadError, ReadOptions, Record, RowChoice, beginning, dialect::Dialect, encoding::count_lines, input::Buffer,
};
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

    pub(super) fn push(&mut self, cell: &str) {
        self.spans.push(self.text.len()..self.text.len() + cell.len());
        self.text.push_str(cell);
    }
}

/// How a row is split.
#[derive(Clone, Copy, Debug)]
pub struct Syntax {
    pub delimiter: u8,
    /// Whether the spaces around a cell without quotes are dropped.
    pub trims: bool,
    /// The width of the header, to notice a quoted cell that spans other rows; 0 if that is not looked for.
    pub width: usize,
}

impl Syntax {
    /// For the header, and for detection.
    pub fn trimmed(delimiter: u8) -> Syntax {
        Syntax { delimiter, trims: true, width: 0 }
    }
}

/// The cells of a row before their encoding is checked. An ASCII byte lies between any two.
#[derive(Debug, Default)]
pub struct RawCells {
    pub bytes: Vec<u8>,
    pub spans: Vec<Range<usize>>,
    /// Whether a cell has anything within quotes.
    has_quoted_text: bool,
}

impl RawCells {
    pub fn is_blank(&self) -> bool {
        let is_blank = |span: &Range<usize>| self.bytes[span.clone()].trim_ascii().is_empty();
        // Ctrl-Z ends some files.
        (!self.has_quoted_text && self.spans.iter().all(is_blank)) || self.bytes == [0x1A]
    }

    /// Adds the cell at `span` of `bytes`, which has no quotes.
    #[inline]
    fn push_bare(&mut self, mut span: Range<usize>, trims: bool) {
        while trims && !span.is_empty() && matches!(self.bytes[span.start], b' ' | b'\t') {
            span.start += 1;
        }
        while trims && !span.is_empty() && matches!(self.bytes[span.end - 1], b' ' | b'\t') {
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

/// Splits off the first row of `data`.
pub fn split(data: &[u8], is_end: bool, syntax: Syntax, out: &mut RawCells) -> Result<Split, Incomplete> {
    out.has_quoted_text = false;
    out.bytes.clear();
    out.spans.clear();
    let mut row = Split::default();
    let mut end = memchr3(b'\n', b'\r', b'"', data).unwrap_or(data.len());
    if data.get(end) == Some(&b'"') {
        end = split_quoted(data, is_end, syntax, out, &mut row)?;
    } else {
        out.bytes.extend_from_slice(&data[..end]);
        let mut start = 0;
        for (at, _) in data[..end].iter().enumerate().filter(|(_, byte)| **byte == syntax.delimiter) {
            out.push_bare(start..at, syntax.trims);
            start = at + 1;
        }
        out.push_bare(start..end, syntax.trims);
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
    syntax: Syntax,
    out: &mut RawCells,
    row: &mut Split,
) -> Result<usize, Incomplete> {
    let delimiter = syntax.delimiter;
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
            let swallows = lines > 0 && close.is_some_and(|close| are_rows(data, close, syntax));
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
            out.has_quoted_text |= !rest.is_empty();
            while let Some(quote) = memchr(b'"', rest) {
                out.bytes.extend_from_slice(&rest[..=quote]);
                rest = &rest[quote + 2..];
            }
            out.bytes.extend_from_slice(rest);
            out.push(start..out.bytes.len());
        } else {
            out.bytes.extend_from_slice(&data[at..end]);
            out.push_bare(start..out.bytes.len(), syntax.trims);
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

/// Whether every line up to the one that holds `last` is as wide as the header, were quotes text.
fn are_rows(data: &[u8], last: usize, Syntax { delimiter, trims, width }: Syntax) -> bool {
    let end = memchr2(b'\n', b'\r', &data[last..]).map_or(data.len(), |end| last + end);
    let mut lines = data[..end].split(|byte| matches!(byte, b'\n' | b'\r')).filter(|line| !line.is_empty());
    // A comma before a space is punctuation, as in the second line of an address.
    let is_prose = !trims && delimiter == b',' && data[..end].windows(2).any(|pair| pair == b", ");
    width > 1 && !is_prose && lines.all(|line| memchr::memchr_iter(delimiter, line).take(width).count() + 1 == width)
}

/// The rows of delimited text.
pub struct Delimited {
    pub buffer: Buffer,
    pub dialect: Dialect,
    cells: Cells,
    total_rows: Option<RowChoice>,
    /// The last row that looks like a sum of the others.
    total: Option<(u64, String)>,
}

impl Delimited {
    pub fn open(mut buffer: Buffer, options: &ReadOptions) -> Result<Delimited, ReadError> {
        let dialect = Dialect::detect(&mut buffer, options)?;
        Ok(Delimited { buffer, dialect, cells: Cells::default(), total_rows: options.total_rows, total: None })
    }

    pub fn next(&mut self) -> Result<Option<(u64, Record<'_>)>, ReadError> {
        let Cells { text, spans } = std::mem::take(&mut self.cells);
        let mut raw = RawCells { bytes: text.into_bytes(), spans, ..RawCells::default() };
        let Some(line) = self.next_data_row(&mut raw)? else { return Ok(None) };
        let width = self.dialect.columns.len();
        // The encoding is checked first, because in a wrong one a byte of a letter may look like a delimiter.
        let RawCells { bytes, mut spans, .. } = raw;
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
        Ok(Some((line, Record::Cells(&self.cells))))
    }

    /// Splits off the next row that is not skipped, and returns its line.
    fn next_data_row(&mut self, raw: &mut RawCells) -> Result<Option<u64>, ReadError> {
        while let Some((line, row)) = next_row(&mut self.buffer, self.dialect.syntax, raw)? {
            if row.swallows_rows {
                let last = line + row.lines - 1;
                let problem = format!(
                    "a quoted cell spans this line to line {last}, which look like rows: close the quote, or pass \
                     --multiline if they are one"
                );
                return Err(ReadError::row(line, problem));
            }
            match (total_word(raw), self.total_rows) {
                (Some(_), Some(RowChoice::Skip)) => continue,
                (Some(word), None) => self.total = Some((line, quoted(&String::from_utf8_lossy(word)))),
                _ => {}
            }
            return Ok(Some(line));
        }
        let Some((line, word)) = self.total.take().filter(|(line, _)| line + FOOTER_LINES >= self.buffer.line) else {
            return Ok(None);
        };
        let problem = format!("the row begins with {word} and may sum up the others: pass --total-rows skip or keep");
        Err(ReadError::row(line, problem))
    }
}

/// The first cell of a row, if it names a total and a number follows.
fn total_word(raw: &RawCells) -> Option<&[u8]> {
    let mut cells = raw.spans.iter().map(|span| raw.bytes[span.clone()].trim_ascii());
    let first = cells.find(|cell| !cell.is_empty())?;
    let is_total = TOTALS.iter().any(|word| word.as_bytes().eq_ignore_ascii_case(first));
    if is_total && cells.any(|cell| cell.iter().any(u8::is_ascii_digit)) { Some(first) } else { None }
}

/// Consumes the next row that is not blank, and returns its line.
pub fn next_row(buffer: &mut Buffer, syntax: Syntax, out: &mut RawCells) -> Result<Option<(u64, Split)>, ReadError> {
    loop {
        let data = buffer.data();
        let line = buffer.line;
        if data.is_empty() && buffer.is_end() {
            return Ok(None);
        }
        let is_full = data.len() > buffer.row_bytes_max;
        match split(data, buffer.is_end() || is_full, syntax, out) {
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
