//! Collects the columns of delimited text as dictionaries of their cells, and converts them once their types are known.
//!
//! **Invariant.** No spelling is lost before the last row is read, so any column can still become text.

use super::{dataset::FileColumn, lines::Lines, report::ColumnReport};
use crate::{
    chunk::{Cell, Column, Packed, Selection, packed::width_for},
    intern::{TextInterner, Texts},
    keyspace::{
        field::{StoredField, convert},
        typing::Declaration,
    },
    limits::CHUNK_ROWS,
    logical::LogicalType,
    reader::{ColumnType, LoadError, ReadError, Reader, Record, Warning, inference::infer, profile::Profile},
    schema::{COLUMNS_MAX, SchemaError},
    text::quoted,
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
struct Collected {
    profile: Profile,
    /// If not, its cells are only profiled.
    is_wanted: bool,
    texts: TextInterner,
    codes: Vec<u32>,
    pieces: Vec<Piece>,
}

impl Collected {
    fn new(profile: Profile, is_wanted: bool) -> Collected {
        Collected { profile, is_wanted, texts: TextInterner::default(), codes: Vec::new(), pieces: Vec::new() }
    }

    #[inline]
    fn set(&mut self, row: usize, cell: &str, line: u64) {
        self.codes.resize(row, 0);
        if self.profile.is_null(cell) {
            return;
        }
        let is_marker = self.profile.observe_marker(cell, line);
        let known = self.texts.texts().len();
        let code = self.texts.intern(cell);
        if code as usize == known && !is_marker {
            self.profile.observe_value(cell, line);
        }
        self.codes.push(code + 1);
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

    /// Converts the cells of each chunk, whose sizes are `chunks`.
    fn finish(self, column_type: &ColumnType, chunks: &[usize]) -> FileColumn {
        let kind = column_type.kind.physical();
        let mut report = ColumnReport::default();
        let mut fields = Vec::new();
        for (piece, &rows) in self.pieces.into_iter().zip(chunks) {
            let column = match piece {
                Piece::Nulls => {
                    report.missing += rows as u64;
                    fields.push(StoredField::default());
                    continue;
                }
                Piece::Integers(integers) if kind == ValueType::I64 => integers,
                Piece::Integers(integers) => convert(&[&integers], kind, rows),
                Piece::Texts(texts, packed) => {
                    let mut codes = vec![0; rows];
                    packed.unpack(0, &mut codes);
                    read_cells(column_type, &texts, &codes, &mut report)
                }
            };
            report.missing += u64::from(column.zone().missing);
            fields.push(column.into());
        }
        report.missing -= report.malformed;
        let first = self.profile.misfit.clone().or(self.profile.first.clone()).filter(|_| report.malformed > 0);
        report.first_malformed = first.map(|cell| (cell.line, cell.text));
        let is_open = column_type.kind == LogicalType::Text && self.profile.declared.is_none();
        let declaration = if is_open { Declaration::Cells } else { Declaration::Fixed(column_type.kind) };
        let mut column = FileColumn::new(&self.profile.name, declaration, fields);
        column.report = report;
        column.profile = Some(self.profile);
        column
    }
}

/// Converts the cells of one chunk, and counts those that are malformed.
fn read_cells(column_type: &ColumnType, texts: &Texts, codes: &[u32], report: &mut ColumnReport) -> Column {
    let mut kept = TextInterner::default();
    let mut scratch = String::new();
    let mut entries = Vec::new();
    // Indexed by code.
    let mut is_malformed = vec![false];
    for text in texts.iter() {
        let cell = column_type.read(text, &mut scratch);
        is_malformed.push(cell.is_none());
        entries.push(match cell {
            Some(Cell::Pattern(pattern)) => Some(pattern),
            Some(Cell::Text(text)) => Some(u64::from(kept.intern(text))),
            Some(Cell::Missing) | None => None,
        });
    }
    report.malformed += codes.iter().filter(|code| is_malformed[**code as usize]).count() as u64;
    let kind = column_type.kind.physical();
    if kind != ValueType::Text {
        return column_of(kind, &entries, codes);
    }
    let (codes, present) = decode(&entries, codes);
    Column::of_codes(kept.texts(), &codes.iter().map(|code| *code as u32).collect::<Vec<_>>(), present)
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
    pub columns: Vec<FileColumn>,
    /// The size of each chunk.
    pub chunks: Vec<usize>,
    pub lines: Lines,
    pub warnings: Vec<Warning>,
}

/// Reads all rows, and keeps the cells of the columns for which `is_wanted` holds.
pub fn collect(reader: &mut Reader, is_wanted: &impl Fn(&str) -> bool) -> Result<Collection, ReadError> {
    let collected = |profile: Profile| {
        let is_wanted = is_wanted(&profile.name);
        Collected::new(profile, is_wanted)
    };
    let mut columns: Vec<Collected> = reader.profiles()?.into_iter().map(collected).collect();
    if columns.len() > COLUMNS_MAX {
        return Err(LoadError::from(SchemaError::TooMany(columns.len())).into());
    }
    let mut chunks = Vec::new();
    let mut lines = Lines::default();
    let mut row = 0;
    while let Some((line, record)) = reader.next_record()? {
        match record {
            Record::Cells(cells) => {
                columns.iter_mut().zip(cells.iter()).for_each(|(column, cell)| match column.is_wanted {
                    true => column.set(row, cell, line),
                    false => column.profile.observe(cell, line),
                })
            }
            Record::Ragged { cells, columns, hint, .. } => {
                return Err(ReadError::row(line, format!("{cells} cells, where the first line has {columns}{hint}")));
            }
            Record::Bad { problem, .. } => return Err(ReadError::row(line, problem)),
            Record::Object(_) => unreachable!("delimited text has no objects"),
        }
        lines.push(line, reader);
        row += 1;
        if row == CHUNK_ROWS {
            columns.iter_mut().for_each(|column| column.seal(row));
            chunks.push(std::mem::take(&mut row));
        }
    }
    if row > 0 {
        columns.iter_mut().for_each(|column| column.seal(row));
        chunks.push(row);
    }
    finish(columns, chunks, lines)
}

fn finish(collected: Vec<Collected>, chunks: Vec<usize>, lines: Lines) -> Result<Collection, ReadError> {
    let profiles: Vec<Profile> = collected.iter().map(|column| column.profile.clone()).collect();
    let mut warnings = Vec::new();
    let mut columns = Vec::new();
    for (column, inference) in collected.into_iter().zip(infer(&profiles)?).filter(|(_, it)| !it.column.is_padding) {
        if let Some(problem) = inference.ambiguity.or(inference.loss).filter(|_| column.is_wanted) {
            return Err(ReadError::Option(problem));
        }
        warnings.extend(inference.warning);
        let column_type = inference.column;
        let column = column.finish(&column_type, &chunks);
        if let Some((line, text)) = &column.report.first_malformed {
            let count = column.report.malformed;
            let message = format!(
                "{}: {count} {} read as null instead of {}, such as {} in line {line}, as the schema asks",
                quoted(&column.name),
                if count == 1 { "value" } else { "values" },
                column_type.kind,
                quoted(text),
            );
            warnings.push(Warning { column: Some(column.name.clone()), message });
        }
        columns.push(column);
    }
    Ok(Collection { columns, chunks, lines, warnings })
}
