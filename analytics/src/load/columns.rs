//! Collects the columns of a file as dictionaries of their cells, and converts them once their types are known.
//!
//! **Invariant.** No spelling is lost before the last row is read, so any column can still become text.

use super::{Report, cells::ColumnReport};
use crate::{
    chunk::{Cell, Column, Packed, Selection, packed::width_for},
    intern::{TextInterner, Texts},
    keyspace::convert,
    limits::CHUNK_ROWS,
    reader::{
        ColumnType, Format, ReadError, Reader, Record, for_each_field,
        profile::{BOOL, GIVEN_DATE, INTEGER_SHIFT, ISO, PLAIN, Profile},
    },
    schema::{COLUMNS_MAX, SchemaError},
    value::ValueType,
};

/// The cells of one column in one chunk.
enum Piece {
    Nulls,
    /// Code 0 is null, code `n` is the text `n - 1`.
    Texts(Texts, Packed),
    /// Many different integers, each written in the shortest way.
    Integers(Column),
}

/// One column of the file.
pub struct Collected {
    pub profile: Profile,
    /// If not, its cells are only profiled.
    is_wanted: bool,
    /// Whether it has held a JSON object, whose fields are columns too.
    pub is_object: bool,
    texts: TextInterner,
    codes: Vec<u32>,
    pieces: Vec<Piece>,
}

impl Collected {
    fn new(profile: Profile, is_wanted: bool, chunks: usize) -> Collected {
        let pieces = std::iter::repeat_with(|| Piece::Nulls).take(chunks).collect();
        Collected { profile, is_wanted, is_object: false, texts: TextInterner::default(), codes: Vec::new(), pieces }
    }

    #[inline]
    fn set(&mut self, row: usize, cell: &str, line: u64) {
        self.codes.resize(row, 0);
        if self.profile.is_null(cell) {
            return;
        }
        let is_marker = self.profile.count_marker(cell, line);
        let known = self.texts.texts().len();
        let code = self.texts.intern(cell);
        if code as usize == known && !is_marker {
            self.profile.observe_value(cell, line);
        }
        self.codes.push(code + 1);
    }

    /// A JSON value has a type of its own: `"12"` is no number unless it is declared one.
    fn set_json(&mut self, row: usize, json: &str, line: u64) {
        self.is_object |= json.starts_with('{');
        let unescaped;
        let (cell, fits) = match json.as_bytes()[0] {
            b'n' => return self.codes.truncate(row),
            b'"' if !json.contains('\\') => (&json[1..json.len() - 1], ISO | GIVEN_DATE),
            b'"' => {
                unescaped = serde_json::from_str::<String>(json).unwrap_or_else(|_| json.to_owned());
                (unescaped.as_str(), ISO | GIVEN_DATE)
            }
            b't' | b'f' => (json, BOOL),
            b'{' | b'[' => (json, 0),
            _ => (json, PLAIN | PLAIN << INTEGER_SHIFT),
        };
        self.set(row, cell, line);
        if self.profile.declared.is_none() && !self.profile.is_null(cell) {
            self.profile.narrow(fits, cell, line);
        }
    }

    fn seal(&mut self, rows: usize) {
        let interner = std::mem::take(&mut self.texts);
        let mut codes = std::mem::take(&mut self.codes);
        let texts = interner.texts();
        if texts.is_empty() {
            return self.pieces.push(Piece::Nulls);
        }
        codes.resize(rows, 0);
        let integer = |text: &str| text.parse::<i64>().ok().filter(|number| number.to_string() == text);
        let is_plain = self.profile.declared.is_none() && self.profile.options.date_format.is_none();
        let integers: Option<Vec<Option<u64>>> = match is_plain && texts.len() > CHUNK_ROWS / 16 {
            true => texts.iter().map(|text| Some(Some(integer(text)?.cast_unsigned()))).collect(),
            false => None,
        };
        self.pieces.push(match integers {
            Some(integers) => Piece::Integers(column_of(ValueType::I64, &integers, &codes)),
            None => {
                let bits = width_for(texts.len() as u64).expect("codes have 32 bits");
                Piece::Texts(texts.clone(), Packed::pack(bits, codes.into_iter(), rows))
            }
        });
    }

    /// The column of each chunk, whose sizes are `rows`.
    pub fn finish(self, column: &ColumnType, rows: &[usize]) -> (Vec<Column>, ColumnReport) {
        let kind = column.kind;
        let mut report = ColumnReport::default();
        let convert_piece = |(piece, &rows): (Piece, &usize)| match piece {
            Piece::Nulls => Column::nulls(kind, rows),
            Piece::Integers(integers) if kind == ValueType::I64 => integers,
            Piece::Integers(integers) => convert(&[integers], kind, rows),
            Piece::Texts(texts, packed) => {
                let mut codes = vec![0; rows];
                packed.unpack(0, &mut codes);
                let texts: Vec<_> = texts.iter().map(|text| column.normalized(text)).collect();
                let cells: Vec<_> = texts.iter().map(|it| column.read(it)).collect();
                let mut kept = TextInterner::default();
                let entries = cells.iter().map(|cell| match cell {
                    Some(Cell::Pattern(pattern)) => Some(*pattern),
                    Some(Cell::Text(text)) => Some(u64::from(kept.intern(text))),
                    Some(Cell::Missing) | None => None,
                });
                let entries: Vec<Option<u64>> = entries.collect();
                let is_malformed = |code: &&u32| **code > 0 && cells[**code as usize - 1].is_none();
                report.malformed += codes.iter().filter(is_malformed).count() as u64;
                if kind != ValueType::Text {
                    return column_of(kind, &entries, &codes);
                }
                let (codes, present) = decode(&entries, &codes);
                Column::of_codes(kept.texts(), &codes.iter().map(|code| *code as u32).collect::<Vec<_>>(), present)
            }
        };
        let columns: Vec<Column> = self.pieces.into_iter().zip(rows).map(convert_piece).collect();
        report.missing = columns.iter().map(|column| u64::from(column.zone().missing)).sum::<u64>() - report.malformed;
        let first = self.profile.misfit.or(self.profile.first).filter(|_| report.malformed > 0);
        (columns, ColumnReport { first_malformed: first.map(|it| (it.line, it.text)), ..report })
    }
}

/// The entry of each code, and which rows have one.
fn decode(entries: &[Option<u64>], codes: &[u32]) -> (Vec<u64>, Selection) {
    let mut present = Selection::none(codes.len());
    let entry = |(row, code): (usize, &u32)| {
        let entry = code.checked_sub(1).and_then(|index| entries[index as usize]);
        entry.inspect(|_| present.insert(row)).unwrap_or(0)
    };
    (codes.iter().enumerate().map(entry).collect(), present)
}

fn column_of(kind: ValueType, entries: &[Option<u64>], codes: &[u32]) -> Column {
    let (patterns, present) = decode(entries, codes);
    Column::of_patterns(kind, patterns, present)
}

/// All rows of a file.
pub struct Collection {
    pub columns: Vec<Collected>,
    /// The size of each chunk.
    pub chunks: Vec<usize>,
    pub report: Report,
}

impl Collection {
    /// Adds a column that no row has.
    pub fn add_nulls(&mut self, profile: Profile) {
        self.columns.push(Collected::new(profile, true, self.chunks.len()));
    }
}

/// Reads all rows, and keeps the cells of the columns for which `is_wanted` holds.
pub fn collect(reader: &mut Reader, is_wanted: impl Fn(&str) -> bool) -> Result<Collection, ReadError> {
    let new_profile = reader.profile_factory();
    let mut names = TextInterner::default();
    let collected = |profile: Profile, chunks| {
        let is_wanted = is_wanted(&profile.name);
        Collected::new(profile, is_wanted, chunks)
    };
    let mut columns: Vec<Collected> = reader.profiles()?.into_iter().map(|profile| collected(profile, 0)).collect();
    if reader.format() != Format::Delimited {
        // Of two Parquet columns with one name, the last counts.
        columns.retain(|column| names.texts().len() == names.intern(&column.profile.name) as usize);
    }
    let mut chunks = Vec::new();
    let mut row = 0;
    let mut is_over_limit = columns.len() > COLUMNS_MAX;
    while let Some((line, record)) = reader.next_record()?.filter(|_| !is_over_limit) {
        match record {
            Record::Cells(cells) => {
                columns.iter_mut().zip(cells.iter()).for_each(|(column, cell)| match column.is_wanted {
                    true => column.set(row, cell, line),
                    false => column.profile.observe(cell, line),
                })
            }
            Record::Object(text) => {
                let field = |name: &str, json: &str| {
                    // Names that are not wanted are kept for suggestions only, and leave room for the others.
                    let index = names.find(name).or_else(|| {
                        let has_room = columns.len() < if is_wanted(name) { COLUMNS_MAX } else { COLUMNS_MAX / 4 };
                        is_over_limit |= !has_room && is_wanted(name);
                        has_room.then(|| columns.push(collected(new_profile(name), chunks.len())))?;
                        Some(names.intern(name))
                    });
                    if let Some(column) = index.map(|index| &mut columns[index as usize]).filter(|it| it.is_wanted) {
                        column.set_json(row, json, line);
                    }
                };
                for_each_field(text, field).map_err(|error| ReadError::row(line, error.to_string()))?;
            }
            Record::Ragged { cells, columns, hint, .. } => {
                return Err(ReadError::row(line, format!("{cells} cells, where the first line has {columns}{hint}")));
            }
            Record::Bad { problem, .. } => return Err(ReadError::row(line, problem)),
        }
        row += 1;
        if row == CHUNK_ROWS {
            columns.iter_mut().for_each(|column| column.seal(row));
            chunks.push(std::mem::take(&mut row));
        }
    }
    if is_over_limit {
        return Err(super::LoadError::from(SchemaError::TooMany(columns.len().max(COLUMNS_MAX + 1))).into());
    }
    if row > 0 {
        columns.iter_mut().for_each(|column| column.seal(row));
        chunks.push(row);
    }
    let report = Report { rows: chunks.iter().sum::<usize>() as u64, columns: Vec::new() };
    Ok(Collection { columns, chunks, report })
}
