//! Binary format of chunks and chunk files.
//!
//! ```text
//!   file    "KVCHUNKS" │ version 1 │ schema │ crc │ (length u64 │ chunk)*  │ length 0
//!           version 2, if a column has a logical type: each name in the schema is followed by "\0" and the type
//!   chunk   version 1 │ id u64 │ rows u32 │ columns u16 │ deleted │ column* │ crc
//!   column  kind │ missing u32 │ nans u32 │ zone │ present │ layout
//! ```
//!
//! Numbers are big-endian. Column words keep their in-memory layout, so no byte swapping is needed between the file and
//! the GPU. A checksum is the CRC-32 of everything before it.
//!
//! **Invariant.** Decoding arbitrary bytes yields either an error or a chunk that is safe to read.

use super::{Chunk, Column, Dictionary, Encoding, Packed, Selection, ZoneMap};
use crate::{
    limits::CHUNK_ROWS,
    logical::LogicalType,
    schema::{COLUMNS_MAX, ColumnSource, Field, Schema, SchemaError},
    value::{Value, ValueType},
};
use std::{
    io::{self, Read, Write},
    sync::Arc,
};
use thiserror::Error;

const MAGIC: &[u8; 8] = b"KVCHUNKS";
const VERSION: u8 = 1;

/// The version of a file whose schema has logical types. Its chunks are those of [`VERSION`].
const TYPED_VERSION: u8 = 2;

/// Larger than any chunk of [`COLUMNS_MAX`] reasonable columns.
const CHUNK_BYTES_MAX: u64 = 1 << 32;

/// A chunk or chunk file could not be decoded.
#[derive(Debug, Error)]
pub enum DecodeError {
    /// The input is not a chunk file.
    #[error("not a chunk file: it does not begin with KVCHUNKS")]
    Foreign,
    /// Written by a later version.
    #[error("unsupported chunk format version {0}")]
    Version(u8),
    /// The input is truncated.
    #[error("unexpected end of input in {0}")]
    Truncated(&'static str),
    /// A checksum does not match.
    #[error("the checksum of {0} does not match: the data is corrupt")]
    Checksum(String),
    /// The checksum matches but the content is invalid.
    #[error("malformed chunk: {0}")]
    Malformed(&'static str),
    /// The schema is invalid.
    #[error("malformed chunk file: {0}")]
    Schema(#[from] SchemaError),
    /// Reading failed.
    #[error("reading chunks: {0}")]
    Read(#[from] io::Error),
}

/// Encodes a chunk.
#[must_use]
pub fn encode_chunk(chunk: &Chunk) -> Vec<u8> {
    let mut out = vec![VERSION];
    out.extend(chunk.id().to_be_bytes());
    out.extend((chunk.rows() as u32).to_be_bytes());
    out.extend((chunk.columns().len() as u16).to_be_bytes());
    put_selection(&mut out, chunk.deleted());
    for column in chunk.columns() {
        put_column(&mut out, column);
    }
    let sum = crc32fast::hash(&out);
    out.extend(sum.to_be_bytes());
    out
}

fn put_words(out: &mut Vec<u8>, words: &[u64]) {
    out.extend((words.len() as u32).to_be_bytes());
    out.extend_from_slice(bytemuck::cast_slice(words));
}

fn put_selection(out: &mut Vec<u8>, selection: Option<&Selection>) {
    match selection {
        None => out.push(0),
        Some(selection) => {
            out.push(1);
            put_words(out, selection.words());
        }
    }
}

fn put_packed(out: &mut Vec<u8>, packed: &Packed) {
    out.push(packed.bits());
    put_words(out, packed.words());
}

fn put_column(out: &mut Vec<u8>, column: &Column) {
    let kind = ValueType::ALL.iter().position(|kind| *kind == column.kind).expect("every kind is listed");
    out.push(kind as u8);
    out.extend(column.zone.missing.to_be_bytes());
    out.extend(column.zone.nans.to_be_bytes());
    match (column.zone.min.pattern(), column.zone.max.pattern()) {
        (Some(min), Some(max)) => {
            out.push(1);
            out.extend(min.to_be_bytes());
            out.extend(max.to_be_bytes());
        }
        _ => out.push(0),
    }
    put_selection(out, column.present());
    match &column.encoding {
        Encoding::Words(words) => {
            out.push(0);
            put_words(out, words);
        }
        Encoding::Packed { base, numbers } => {
            out.push(1);
            out.extend(base.to_be_bytes());
            put_packed(out, numbers);
        }
        Encoding::Distinct { values, codes } => {
            out.push(2);
            put_words(out, values);
            put_packed(out, codes);
        }
        Encoding::Runs { ends, values } => {
            out.push(3);
            put_words(out, values);
            ends.iter().for_each(|end| out.extend(end.to_be_bytes()));
        }
        Encoding::Text { dictionary, codes } => {
            out.push(4);
            out.extend((dictionary.len() as u32).to_be_bytes());
            for text in dictionary.iter() {
                out.extend((text.len() as u32).to_be_bytes());
                out.extend_from_slice(text.as_bytes());
            }
            put_packed(out, codes);
        }
    }
}

/// Reads what [`encode_chunk`] wrote.
///
/// # Errors
/// If the bytes are not a valid chunk.
pub fn decode_chunk(bytes: &[u8]) -> Result<Chunk, DecodeError> {
    let (body, sum) = bytes.split_last_chunk::<4>().ok_or(DecodeError::Truncated("a checksum"))?;
    let mut reader = Reader { bytes: body };
    let version = reader.byte()?;
    if version != VERSION {
        return Err(DecodeError::Version(version));
    }
    let id = reader.u64()?;
    if crc32fast::hash(body) != u32::from_be_bytes(*sum) {
        return Err(DecodeError::Checksum(format!("chunk {id}")));
    }
    let rows = reader.u32()? as usize;
    if rows > CHUNK_ROWS {
        return Err(DecodeError::Malformed("too many rows"));
    }
    let columns = u16::from_be_bytes(reader.array()?);
    let deleted = reader.selection(rows)?;
    let columns: Vec<Column> = (0..columns).map(|_| reader.column(rows)).collect::<Result<_, _>>()?;
    if !reader.bytes.is_empty() {
        return Err(DecodeError::Malformed("bytes after the last column"));
    }
    let chunk = Chunk::new(id, rows, columns);
    Ok(Chunk { deleted: deleted.map(Arc::new), ..chunk })
}

struct Reader<'a> {
    bytes: &'a [u8],
}

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], DecodeError> {
        let (taken, rest) = self.bytes.split_at_checked(count).ok_or(DecodeError::Truncated("a chunk"))?;
        self.bytes = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        Ok(self.take(N)?.try_into().expect("`take` returns N bytes"))
    }

    fn byte(&mut self) -> Result<u8, DecodeError> {
        Ok(self.take(1)?[0])
    }

    fn u32(&mut self) -> Result<u32, DecodeError> {
        Ok(u32::from_be_bytes(self.array()?))
    }

    fn u64(&mut self) -> Result<u64, DecodeError> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    fn words(&mut self) -> Result<Vec<u64>, DecodeError> {
        let count = self.u32()? as usize;
        let bytes = self.take(count.checked_mul(8).ok_or(DecodeError::Truncated("a column"))?)?;
        Ok(bytes.as_chunks::<8>().0.iter().copied().map(u64::from_le_bytes).collect())
    }

    fn selection(&mut self, rows: usize) -> Result<Option<Selection>, DecodeError> {
        match self.byte()? {
            0 => Ok(None),
            1 => {
                let words = self.words()?;
                Selection::of_words(words, rows).map(Some).ok_or(DecodeError::Malformed("rows of a selection"))
            }
            _ => Err(DecodeError::Malformed("tag of a selection")),
        }
    }

    fn packed(&mut self, rows: usize) -> Result<Packed, DecodeError> {
        let bits = self.byte()?;
        let words = self.words()?;
        Packed::of_words(bits, words.into(), rows).ok_or(DecodeError::Malformed("packed numbers"))
    }

    fn codes(&mut self, rows: usize, distinct: usize, present: Option<&Selection>) -> Result<Packed, DecodeError> {
        let codes = self.packed(rows)?;
        let is_present = |row: usize| present.is_none_or(|present| present.contains(row));
        // Codes of missing text values are never looked up; a numeric column looks up the code of every row.
        let is_valid = |row: usize| (codes.get(row) as usize) < distinct || (distinct == 0 && !is_present(row));
        if (0..rows).all(is_valid) { Ok(codes) } else { Err(DecodeError::Malformed("a code without a value")) }
    }

    fn column(&mut self, rows: usize) -> Result<Column, DecodeError> {
        let kind = *ValueType::ALL.get(usize::from(self.byte()?)).ok_or(DecodeError::Malformed("kind of a column"))?;
        let missing = self.u32()?;
        let nans = self.u32()?;
        let ends = match self.byte()? {
            0 => None,
            1 => Some((self.u64()?, self.u64()?)),
            _ => return Err(DecodeError::Malformed("tag of a zone map")),
        };
        let present = self.selection(rows)?;
        let present_count = present.as_ref().map_or(rows as u64, Selection::count);
        if u64::from(missing) + present_count != rows as u64 || u64::from(nans) > present_count {
            return Err(DecodeError::Malformed("counts of a zone map"));
        }
        let encoding = self.encoding(kind, rows, present.as_ref())?;
        let (min, max) = match (&encoding, ends) {
            (Encoding::Text { dictionary, .. }, None) => {
                let value = |text: Option<&str>| text.map_or(Value::Missing, |text| Value::Text(text.into()));
                (value(dictionary.iter().next()), value(dictionary.iter().next_back()))
            }
            (Encoding::Text { .. }, Some(_)) => return Err(DecodeError::Malformed("zone map of a text column")),
            (_, Some((min, max))) => (zone_bound(kind, min)?, zone_bound(kind, max)?),
            (_, None) if present_count == u64::from(nans) => (Value::Missing, Value::Missing),
            (_, None) => return Err(DecodeError::Malformed("missing zone map")),
        };
        Ok(Column::new(kind, rows, encoding, present, ZoneMap { min, max, missing, nans }))
    }

    fn encoding(&mut self, kind: ValueType, rows: usize, present: Option<&Selection>) -> Result<Encoding, DecodeError> {
        let tag = self.byte()?;
        if (tag == 4) != (kind == ValueType::Text) || (tag == 1 && kind == ValueType::F64) {
            return Err(DecodeError::Malformed("layout of a column"));
        }
        match tag {
            0 => {
                let words = self.words()?;
                let has_expected_len = words.len() == rows.next_multiple_of(2);
                if has_expected_len { Ok(Encoding::Words(words.into())) } else { Err(DecodeError::Malformed("words")) }
            }
            1 => {
                let base = i64::from_be_bytes(self.array()?);
                Ok(Encoding::Packed { base, numbers: self.packed(rows)? })
            }
            2 => {
                let values: Arc<[u64]> = self.words()?.into();
                let codes = self.codes(rows, values.len(), None)?;
                Ok(Encoding::Distinct { values, codes })
            }
            3 => self.runs(rows),
            4 => {
                let count = self.u32()?;
                let mut texts = Vec::new();
                for _ in 0..count {
                    let length = self.u32()? as usize;
                    let text = std::str::from_utf8(self.take(length)?);
                    texts.push(text.map_err(|_| DecodeError::Malformed("text that is not UTF-8"))?);
                }
                let dictionary =
                    Dictionary::of_sorted(texts).ok_or(DecodeError::Malformed("a dictionary out of order"))?;
                let codes = self.codes(rows, dictionary.len(), present)?;
                Ok(Encoding::Text { dictionary, codes })
            }
            _ => Err(DecodeError::Malformed("layout of a column")),
        }
    }

    fn runs(&mut self, rows: usize) -> Result<Encoding, DecodeError> {
        let values: Arc<[u64]> = self.words()?.into();
        let ends: Vec<u32> = values.iter().map(|_| self.u32()).collect::<Result<_, _>>()?;
        let ascends = ends.windows(2).all(|pair| pair[0] < pair[1]) && ends.first().is_none_or(|end| *end > 0);
        if ascends && ends.last().copied().unwrap_or(0) as usize == rows {
            Ok(Encoding::Runs { ends: ends.into(), values })
        } else {
            Err(DecodeError::Malformed("runs"))
        }
    }
}

/// Decodes a zone map bound, which must be a valid value of `kind` and not NaN.
fn zone_bound(kind: ValueType, pattern: u64) -> Result<Value, DecodeError> {
    let value = Value::of_pattern(kind, pattern);
    let is_valid = value.pattern() == Some(pattern) && !matches!(value, Value::F64(number) if number.is_nan());
    if is_valid { Ok(value) } else { Err(DecodeError::Malformed("bound of a zone map")) }
}

/// Writes a file of chunks.
///
/// # Errors
/// If writing fails.
pub fn write_chunks(out: &mut impl Write, schema: &Schema, chunks: &[Arc<Chunk>]) -> io::Result<()> {
    let mut header = MAGIC.to_vec();
    let is_typed = schema.has_logical_types();
    header.push(if is_typed { TYPED_VERSION } else { VERSION });
    header.extend((schema.len() as u16).to_be_bytes());
    for (field, logical) in schema.typed_fields() {
        let kind = ValueType::ALL.iter().position(|kind| *kind == field.kind).expect("every kind is listed");
        header.push(kind as u8);
        let (tag, first, second) = match field.origin {
            ColumnSource::Field => (0, 0, 0),
            ColumnSource::KeyPart(part) => (1, u32::from(part), 0),
            ColumnSource::Bytes { offset, width } => (2, offset, width),
        };
        header.push(tag);
        header.extend(first.to_be_bytes());
        header.extend(second.to_be_bytes());
        let name = if is_typed { format!("{}\0{logical}", field.name) } else { field.name.clone() };
        header.extend((name.len() as u32).to_be_bytes());
        header.extend_from_slice(name.as_bytes());
    }
    header.extend(crc32fast::hash(&header).to_be_bytes());
    out.write_all(&header)?;
    for chunk in chunks {
        let bytes = encode_chunk(chunk);
        out.write_all(&(bytes.len() as u64).to_be_bytes())?;
        out.write_all(&bytes)?;
    }
    out.write_all(&0_u64.to_be_bytes())
}

/// Reads a file of chunks.
///
/// # Errors
/// If the input is not a chunk file, or is truncated or corrupt.
pub fn read_chunks(mut input: impl Read) -> Result<(Schema, Vec<Arc<Chunk>>), DecodeError> {
    let schema = read_header(&mut input)?;
    let mut chunks = Vec::new();
    loop {
        let mut length = [0; 8];
        read_exact(&mut input, &mut length, "the list of chunks")?;
        let length = u64::from_be_bytes(length);
        if length == 0 {
            return Ok((schema, chunks));
        }
        if length > CHUNK_BYTES_MAX {
            return Err(DecodeError::Checksum(format!("the length of chunk {}", chunks.len())));
        }
        // Grow the buffer as bytes arrive, so that a corrupt length cannot cause a huge allocation.
        let mut bytes = Vec::new();
        input.by_ref().take(length).read_to_end(&mut bytes)?;
        if (bytes.len() as u64) < length {
            return Err(DecodeError::Truncated("a chunk"));
        }
        let chunk = decode_chunk(&bytes)?;
        let kinds = chunk.columns().iter().map(Column::kind);
        if !kinds.eq(schema.fields().iter().map(|field| field.kind)) {
            return Err(DecodeError::Malformed("columns do not match the schema"));
        }
        chunks.push(Arc::new(chunk));
    }
}

fn read_exact(input: &mut impl Read, bytes: &mut [u8], what: &'static str) -> Result<(), DecodeError> {
    input.read_exact(bytes).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => DecodeError::Truncated(what),
        _ => DecodeError::Read(error),
    })
}

fn read_header(input: &mut impl Read) -> Result<Schema, DecodeError> {
    let mut header = vec![0; 11];
    read_exact(input, &mut header, "the beginning").map_err(|_| DecodeError::Foreign)?;
    if &header[..8] != MAGIC {
        return Err(DecodeError::Foreign);
    }
    let is_typed = header[8] == TYPED_VERSION;
    if header[8] != VERSION && !is_typed {
        return Err(DecodeError::Version(header[8]));
    }
    let mut fields = Vec::new();
    for _ in 0..u16::from_be_bytes([header[9], header[10]]) {
        let start = header.len();
        header.resize(start + 14, 0);
        read_exact(input, &mut header[start..], "the schema")?;
        let number = |at: usize| u32::from_be_bytes(header[start + at..start + at + 4].try_into().expect("four bytes"));
        let kind = header[start];
        let tag = header[start + 1];
        let first = number(2);
        let second = number(6);
        let length = number(10);
        if length > 1 << 16 || fields.len() >= COLUMNS_MAX {
            return Err(DecodeError::Checksum("the schema".to_owned()));
        }
        let start = header.len();
        header.resize(start + length as usize, 0);
        read_exact(input, &mut header[start..], "the schema")?;
        fields.push((kind, tag, first, second, header[start..].to_vec()));
    }
    let mut sum = [0; 4];
    read_exact(input, &mut sum, "the schema")?;
    if crc32fast::hash(&header) != u32::from_be_bytes(sum) {
        return Err(DecodeError::Checksum("the schema".to_owned()));
    }
    let field = |(kind, tag, first, second, name): (u8, u8, u32, u32, Vec<u8>)| {
        let kind = *ValueType::ALL.get(usize::from(kind)).ok_or(DecodeError::Malformed("kind of a column"))?;
        let origin = match tag {
            0 => ColumnSource::Field,
            1 => ColumnSource::KeyPart(u16::try_from(first).map_err(|_| DecodeError::Malformed("origin of a column"))?),
            2 => ColumnSource::Bytes { offset: first, width: second },
            _ => return Err(DecodeError::Malformed("origin of a column")),
        };
        let name = String::from_utf8(name).map_err(|_| DecodeError::Malformed("name of a column"))?;
        if !is_typed {
            return Ok((Field { name, kind, origin }, kind.into()));
        }
        let (name, word) = name.rsplit_once('\0').unwrap_or_default();
        let logical = LogicalType::from_word(word).filter(|logical| logical.physical() == kind);
        Ok((Field { name: name.to_owned(), kind, origin }, logical.ok_or(DecodeError::Malformed("type of a column"))?))
    };
    Ok(Schema::with_types(fields.into_iter().map(field).collect::<Result<Vec<_>, DecodeError>>()?)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::{Builder, Cell};

    fn sample_chunk() -> Chunk {
        let kinds = [
            ValueType::I64,
            ValueType::I64,
            ValueType::I64,
            ValueType::F64,
            ValueType::Bool,
            ValueType::Timestamp,
            ValueType::Text,
        ];
        let mut builder = Builder::new(kinds);
        for row in 0..130_u64 {
            let cells = [
                Cell::Pattern(row * 3),
                Cell::Pattern(row / 100 * 1_000_000),
                Cell::Pattern(row % 2 * 1_000_000_007),
                Cell::Pattern((row as f64 / 7.0).to_bits()),
                if row % 5 == 0 { Cell::Missing } else { Cell::Pattern(row % 2) },
                Cell::Pattern(row.wrapping_mul(0x9E37_79B9_7F4A_7C15)),
                if row % 9 == 0 { Cell::Missing } else { Cell::Text(["a", "b", "grüß"][row as usize % 3]) },
            ];
            for (column, cell) in cells.into_iter().enumerate() {
                builder.push(column, cell);
            }
            builder.end_row();
        }
        builder.seal(3).without(17).unwrap()
    }

    fn schema() -> Schema {
        Schema::parse("a:i64,b:i64,c:i64,d:f64,e:bool,f:timestamp=key[2],g:text=bytes[0..9]").unwrap()
    }

    #[test]
    fn every_encoding_round_trips() {
        let chunk = sample_chunk();
        let tags: Vec<u8> = chunk
            .columns()
            .iter()
            .map(|column| match column.encoding() {
                Encoding::Words(_) => 0,
                Encoding::Packed { .. } => 1,
                Encoding::Distinct { .. } => 2,
                Encoding::Runs { .. } => 3,
                Encoding::Text { .. } => 4,
            })
            .collect();
        assert_eq!(tags, [1, 3, 2, 0, 1, 0, 4]);
        assert_eq!(decode_chunk(&encode_chunk(&chunk)).unwrap(), chunk);
        let mut file = Vec::new();
        write_chunks(&mut file, &schema(), &[Arc::new(chunk.clone()), Arc::new(chunk.clone())]).unwrap();
        let (read, chunks) = read_chunks(&file[..]).unwrap();
        assert_eq!((read, chunks.len()), (schema(), 2));
        assert_eq!(*chunks[1], chunk);
    }

    #[test]
    fn logical_types_need_version_2() {
        let mut file = Vec::new();
        write_chunks(&mut file, &schema(), &[]).unwrap();
        assert_eq!(file[8], 1);
        let typed = Schema::parse("p:decimal(9,2)").unwrap();
        file.clear();
        write_chunks(&mut file, &typed, &[]).unwrap();
        assert_eq!(&file[8..39], b"\x02\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\x0ep\0decimal(9,2)");
        assert_eq!(read_chunks(&file[..]).unwrap().0, typed);
    }

    /// If these bytes change, the format version must change too.
    #[test]
    fn format_1_golden_bytes() {
        let bytes = encode_chunk(&sample_chunk());
        assert_eq!((bytes.len(), crc32fast::hash(&bytes)), FIXTURE);
    }

    const FIXTURE: (usize, u32) = (2_864, 1_829_758_302);

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let mut file = Vec::new();
        write_chunks(&mut file, &schema(), &[Arc::new(sample_chunk())]).unwrap();
        for at in 0..file.len() {
            let mut corrupted = file.clone();
            corrupted[at] ^= 1 << (at % 8);
            assert!(read_chunks(&corrupted[..]).is_err(), "corruption of byte {at} was not detected");
        }
        let mut corrupted = file.clone();
        let middle = file.len() - 200;
        corrupted[middle] ^= 1;
        let error = read_chunks(&corrupted[..]).unwrap_err().to_string();
        assert!(error.starts_with("the checksum of chunk 3 does not match"), "{error}");
        for length in 0..file.len() {
            assert!(read_chunks(&file[..length]).is_err(), "truncation to {length} bytes was not detected");
        }
    }

    #[test]
    fn fuzz_decode_fails_or_yields_a_readable_chunk() {
        let valid = encode_chunk(&sample_chunk());
        bolero::check!().with_iterations(2_000).with_max_len(300).for_each(|input: &[u8]| {
            let _result = read_chunks(input);
            // Corrupt a valid chunk and recompute its checksum, so that field validation is exercised.
            let mut corrupted = valid[..valid.len() - 4].to_vec();
            for triple in input.as_chunks::<3>().0 {
                let at = usize::from(u16::from_be_bytes([triple[0], triple[1]])) % corrupted.len();
                corrupted[at] = triple[2];
            }
            corrupted.extend(crc32fast::hash(&corrupted).to_be_bytes());
            if let Ok(chunk) = decode_chunk(&corrupted) {
                assert_eq!(encode_chunk(&chunk), corrupted);
                for column in chunk.columns() {
                    (0..chunk.rows()).for_each(|row| drop(column.get(row)));
                    let mut patterns = vec![0; chunk.rows()];
                    column.patterns(0, &mut patterns);
                }
            }
        });
    }
}
