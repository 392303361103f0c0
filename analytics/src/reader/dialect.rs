//! Dialect detection for delimited text: the delimiter, the header, and titles above it.
//!
//! **Invariant.** Where the first rows have two readings, detection fails and names the flag for each.

use super::{
    LoadError, ReadError, ReadOptions, RowChoice,
    delimited::{CELLS_MAX, RawCells, Syntax, next_row, split},
    input::{Buffer, extension},
    profile::NULL_MARKERS,
};
use crate::{number::Number, text::quoted, timestamp};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

const DELIMITERS: [u8; 4] = *b",\t;|";

/// Rows that detection looks at.
const SAMPLE_ROWS: usize = 50;

#[derive(Clone, Debug)]
pub struct Dialect {
    pub syntax: Syntax,
    pub columns: Vec<String>,
    /// Cells that a row must have: unnamed columns at the end may be left out.
    pub required: usize,
    pub warning: Option<String>,
}

/// The first rows, as one delimiter splits them.
struct Sample {
    delimiter: u8,
    rows: Vec<Row>,
}

struct Row {
    line: u64,
    width: usize,
    /// Cells that are not empty.
    filled: usize,
    /// Cells that begin like a number.
    numeric: usize,
    /// Of those, the ones that may be a year.
    years: usize,
    /// The positions of the cells that are neither empty nor numbers.
    words: Vec<usize>,
    dates: usize,
    /// Whether a cell is no name: a number, a date or a null.
    has_values: bool,
    ends_empty: bool,
    /// Whether each delimiter has a space beside it.
    is_padded: bool,
}

fn is_padded(line: &[u8], delimiter: u8) -> bool {
    // Spreadsheets add empty cells at the end.
    let last = line.iter().rposition(|byte| *byte != delimiter && !byte.is_ascii_whitespace());
    let line = &line[..last.map_or(0, |last| last + 1)];
    let has_space = |at: usize| line[..at].ends_with(b" ") || line.get(at + 1) == Some(&b' ');
    line.contains(&delimiter) && memchr::memchr_iter(delimiter, line).all(has_space)
}

impl Row {
    /// Whether it has numbers or dates, and as many as `other`. Years above other numbers are names of columns.
    fn is_typed_like(&self, other: &Row) -> bool {
        let names_years = self.dates == 0 && self.years == self.numeric && other.years < self.years;
        self.numeric + self.dates > 0 && (self.numeric, self.dates) == (other.numeric, other.dates) && !names_years
    }

    /// Whether it has no numbers or dates, and has words above the numbers of `rows`.
    fn may_hold_units_of(&self, rows: &[Row]) -> bool {
        if self.numeric + self.dates > 0 || self.filled < 2 || rows.len() < 2 || rows.iter().any(|it| it.numeric < 2) {
            return false;
        }
        let stands_alone = |position: &usize| rows.iter().all(|row| row.words.binary_search(position).is_err());
        let fills_numbers = self.filled + rows[0].numeric > self.width;
        self.words.iter().all(stands_alone) || fills_numbers && !self.has_values
    }
}

impl Sample {
    fn new(buffer: &Buffer, delimiter: u8) -> Sample {
        let mut data = buffer.data();
        let mut line = buffer.line;
        let mut raw = RawCells::default();
        let mut rows = Vec::new();
        while rows.len() < SAMPLE_ROWS && !data.is_empty() {
            let Ok(row) = split(data, buffer.is_end(), Syntax::trimmed(delimiter), &mut raw) else { break };
            let cells = || raw.spans.iter().map(|span| String::from_utf8_lossy(&raw.bytes[span.clone()]));
            let is_numeric = |cell: &str| Number::parse(cell.split(',').next().unwrap_or(cell)).is_some();
            let is_value =
                |cell: &str| cell.starts_with(|it: char| it.is_ascii_digit()) || NULL_MARKERS.contains(&cell);
            let has_values = cells().any(|cell| is_numeric(&cell) || is_value(&cell));
            let filled = cells().filter(|cell| !cell.is_empty()).count();
            let numeric = cells().filter(|cell| is_numeric(cell)).count();
            let is_year = |cell: &str| cell.parse().is_ok_and(|year: u16| (1_900..2_100).contains(&year));
            let years = cells().filter(|cell| is_year(cell)).count();
            let is_word = |(_, cell): &(usize, Cow<'_, str>)| !cell.is_empty() && !is_numeric(cell);
            let words = cells().enumerate().filter(is_word).map(|(position, _)| position).collect();
            let dates = cells().filter(|cell| timestamp::parse(cell).is_some()).count();
            let ends_empty = raw.spans.last().is_some_and(|span| span.is_empty());
            rows.extend((filled > 0).then_some(Row {
                line,
                width: raw.spans.len(),
                filled,
                numeric,
                years,
                words,
                dates,
                has_values,
                ends_empty,
                is_padded: is_padded(&data[..row.length], delimiter),
            }));
            data = &data[row.length..];
            line += row.lines;
        }
        Sample { delimiter, rows }
    }

    fn rows_of_width(&self, width: usize) -> usize {
        self.rows.iter().filter(|row| row.width == width).count()
    }

    /// Rows as wide as the first, if that has more than one cell.
    fn score(&self) -> usize {
        self.rows.first().filter(|first| first.width > 1).map_or(0, |first| self.rows_of_width(first.width))
    }

    /// The header, if there are titles above it: a row of names that is fuller than all before it.
    fn header_below_titles(&self) -> Option<&Row> {
        let first = self.rows.first()?;
        let index = self.rows.iter().position(|row| row.filled > first.filled && !row.has_values && row.width > 1)?;
        let above = &self.rows[..index];
        let header = &self.rows[index];
        let next = self.rows.get(index + 1)?;
        let is_typical = 2 * self.rows_of_width(header.width) > self.rows.len() - index && next.width == header.width;
        let is_title = |row: &Row| row.width < header.width || row.filled == 1 || row.filled + 2 <= header.filled;
        let has_other_width = first.width != header.width && self.delimiter == b',' && !header.ends_empty;
        (is_typical && above.iter().all(is_title) && (next.numeric > 0 || has_other_width)).then_some(header)
    }

    /// Whether every row but the first has one more, empty, cell.
    fn has_trailing_delimiter(&self) -> bool {
        matches!(&self.rows[..], [first, rest @ ..]
            if !rest.is_empty() && rest.iter().all(|row| row.width == first.width + 1 && row.ends_empty))
    }

    /// Fails if the first row may be data, or the second may hold units, and no option says.
    fn check_header(&self, options: &ReadOptions) -> Result<(), ReadError> {
        let Some((first, rest)) = self.rows.split_first().filter(|_| !options.no_header) else { return Ok(()) };
        let is_numeric = first.width > 1 && first.numeric == first.width;
        if !options.header && (is_numeric || rest.iter().any(|row| first.is_typed_like(row))) {
            let problem = "this looks like data, not like names: pass --no-header if it is a row, or else --header";
            return Err(ReadError::row(first.line, problem));
        }
        if let [second, rest @ ..] = rest
            && options.units_row.is_none()
            && second.may_hold_units_of(rest)
        {
            let problem = "this row has no numbers and may hold units: pass --units-row skip or keep";
            return Err(ReadError::row(second.line, problem));
        }
        Ok(())
    }

    /// Whether spaces belong to the delimiter, as in `id, name`. Names show that; without them, all rows must.
    fn is_padded(&self, has_header: bool) -> bool {
        self.rows.iter().take(if has_header { 1 } else { SAMPLE_ROWS }).all(|row| row.is_padded)
    }
}

impl Dialect {
    /// Detects the dialect and consumes the header.
    pub fn detect(buffer: &mut Buffer, options: &ReadOptions) -> Result<Dialect, ReadError> {
        let mut named = options.delimiter;
        // Excel writes and obeys a first line such as `sep=;`.
        if let [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', delimiter @ ..0x80, b'\r' | b'\n', ..] = *buffer.data() {
            named = named.or(Some(delimiter));
            buffer.consume(5, 0);
        }
        let usual = match extension(&buffer.name).as_str() {
            "tsv" | "tab" => b'\t',
            _ if options.decimal_comma && Sample::new(buffer, b',').score() == 0 => b';',
            _ => b',',
        };
        let candidates = named.map_or(DELIMITERS.to_vec(), |delimiter| vec![delimiter]);
        let mut samples: Vec<Sample> = candidates.into_iter().map(|it| Sample::new(buffer, it)).collect();
        // Commas within cells are far more common than semicolons or tabs, and those than bars.
        let rank = |it: &Sample| match it.delimiter {
            b';' | b'\t' if it.score() > 1 => 2 + u8::from(it.delimiter == usual),
            delimiter => u8::from(delimiter == usual),
        };
        let width = |it: &Sample| it.rows.first().map_or(0, |first| first.width);
        let score = |it: &Sample| if width(it) > 1 && it.has_trailing_delimiter() { it.rows.len() } else { it.score() };
        samples.sort_by_key(|it| std::cmp::Reverse((score(it), rank(it), width(it))));
        let best = &samples[0];
        let suspects = if 2 * best.score() > best.rows.len() { &samples[..1] } else { &samples[..] };
        let is_settled = options.no_header || options.skip_rows.is_some();
        if let Some(header) = suspects.iter().find_map(Sample::header_below_titles).filter(|_| !is_settled) {
            let line = header.line;
            let skip = header.line - 1;
            let problem = format!(
                "the first line seems to be a title, and this one the header: pass --skip-rows {skip} (or 0, if it is none)"
            );
            return Err(ReadError::row(line, problem));
        }
        let rival = samples.get(1).filter(|it| score(it) == score(best) && score(it) > 1 && best.delimiter != usual);
        if let Some(rival) = rival.filter(|_| !(options.decimal_comma && best.delimiter == b';')) {
            let [best, rival] = [best, rival].map(|sample| char::from(sample.delimiter));
            let problem = format!("the rows split at {best:?} as well as at {rival:?}: name one with --delimiter");
            return Err(ReadError::row(buffer.line, problem));
        }
        best.check_header(options)?;
        let (line, mut columns) = first_row(buffer, best.delimiter, options.no_header)?;
        if columns.len() > CELLS_MAX {
            return Err(ReadError::row(line, format!("the row has more than the limit of {CELLS_MAX} cells")));
        }
        let named = columns.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        let required = if options.no_header { columns.len() } else { named };
        if best.has_trailing_delimiter() {
            columns.push(String::new());
        }
        let warning = name_columns(&mut columns, options.no_header);
        let trims = options.trim || best.is_padded(!options.no_header);
        let syntax =
            Syntax { delimiter: best.delimiter, trims, width: if options.multiline { 0 } else { columns.len() } };
        if options.units_row == Some(RowChoice::Skip) {
            next_row(buffer, syntax, &mut RawCells::default())?;
        }
        Ok(Dialect { syntax, columns, required, warning })
    }
}

/// The line and cells of the first row. A header is consumed.
fn first_row(buffer: &mut Buffer, delimiter: u8, is_data: bool) -> Result<(u64, Vec<String>), ReadError> {
    let mut raw = RawCells::default();
    let found = match is_data {
        true => {
            buffer.line_length()?;
            next_row(&mut buffer.whole_lines(), Syntax::trimmed(delimiter), &mut raw)?
        }
        false => next_row(buffer, Syntax::trimmed(delimiter), &mut raw)?,
    };
    let (line, _) = found.ok_or_else(|| LoadError::Empty(buffer.name.clone()))?;
    if is_data {
        return Ok((line, vec![String::new(); raw.spans.len()]));
    }
    let text = buffer.encoding.text(&raw.bytes).map_err(|_| ReadError::row(line, buffer.encoding.problem()))?;
    let is_padding = |letter: char| letter.is_whitespace() || letter == '\u{feff}';
    Ok((line, raw.spans.iter().map(|it| text[it.clone()].trim_matches(is_padding).to_owned()).collect()))
}

/// Names unnamed columns by their position, and numbers repeated names. Returns a warning about the first of those.
/// With a header, [`is_unnamed`] distinguishes unnamed columns from the others.
fn name_columns(columns: &mut [String], no_header: bool) -> Option<String> {
    for (position, name) in (1..).zip(columns.iter_mut()).filter(|(_, name)| name.is_empty()) {
        *name = if no_header { format!("column{position}") } else { format!("{UNNAMED}{position}") };
    }
    let mut taken: BTreeSet<String> = columns.iter().cloned().collect();
    // For each name so far, the last number that it was given.
    let mut numbers: BTreeMap<String, usize> = BTreeMap::new();
    let mut warning = None;
    for name in columns {
        let Some(number) = numbers.get_mut(name) else {
            numbers.insert(name.clone(), 0);
            continue;
        };
        let renamed = loop {
            *number += 1;
            let renamed = format!("{name}_{number}");
            if taken.insert(renamed.clone()) {
                break renamed;
            }
        };
        warning.get_or_insert_with(|| {
            format!("the header has {} more than once, so the second is called {}", quoted(name), quoted(&renamed))
        });
        *name = renamed;
    }
    warning
}

const UNNAMED: &str = "_column";

/// Whether the header gave the column no name.
pub fn is_unnamed(name: &str) -> bool {
    name.strip_prefix(UNNAMED).is_some_and(|position| position.parse::<u32>().is_ok())
}
