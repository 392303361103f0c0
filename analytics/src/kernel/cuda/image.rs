//! Image: the words that are uploaded, for a column and for a batch of chunks.
//!
//! **Invariant.** Every part starts at a multiple of 16 bytes and is followed by padding, because kernels load up to
//! 16 aligned bytes at once and may read past the last row.

use super::{
    layout::{Layout, table_words},
    plan::Plan,
    residency::{ChunkBuffers, Input},
};
use crate::{
    chunk::{Chunk, Column, Encoding},
    expr::Expr,
    limits::CHUNK_ROWS,
};

/// Words beyond the end that a load may touch.
const PADDING: usize = 8;

/// Where the parts of a column start, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Offsets {
    numbers: u64,
    present: Option<u64>,
    values: Option<u64>,
}

/// Words to upload in one piece.
#[derive(Default)]
pub struct Image {
    pub words: Vec<u64>,
}

fn padded(words: usize) -> usize {
    (words + PADDING).next_multiple_of(2)
}

/// A column's numbers, presence bitmap and list of values. Runs have no numbers until they are expanded.
fn parts(column: &Column) -> [Option<&[u64]>; 3] {
    let (numbers, values) = match column.encoding() {
        Encoding::Words(words) => (Some(&words[..]), None),
        Encoding::Packed { numbers, .. } | Encoding::Text { codes: numbers, .. } => (Some(numbers.words()), None),
        Encoding::Distinct { codes, values } => (Some(codes.words()), Some(&values[..])),
        Encoding::Runs { .. } => (None, None),
    };
    [numbers, column.present().map(|present| present.words()), values]
}

impl Image {
    /// Bytes that [`Image::push_input`] adds.
    pub fn bytes(input: Input<'_>) -> u64 {
        let column = match input {
            Input::Column(column) => column,
            Input::Deleted(bitmap) => return padded(bitmap.words().len()) as u64 * 8,
        };
        let parts = parts(column);
        let expanded = if parts[0].is_none() { padded(column.rows()) } else { 0 };
        (expanded + parts.iter().flatten().map(|part| padded(part.len())).sum::<usize>()) as u64 * 8
    }

    pub fn push_input(&mut self, input: Input<'_>) -> Offsets {
        match input {
            Input::Column(column) => self.push_column(column),
            Input::Deleted(bitmap) => Offsets { numbers: self.push(bitmap.words()), present: None, values: None },
        }
    }

    fn push_column(&mut self, column: &Column) -> Offsets {
        let [numbers, present, values] = parts(column);
        let numbers = match numbers {
            Some(numbers) => self.push(numbers),
            None => {
                let mut patterns = vec![0; column.rows()];
                column.patterns(0, &mut patterns);
                self.push(&patterns)
            }
        };
        Offsets { numbers, present: present.map(|part| self.push(part)), values: values.map(|part| self.push(part)) }
    }

    /// Appends a part and returns its offset in bytes.
    fn push(&mut self, part: &[u64]) -> u64 {
        let start = self.words.len();
        self.words.extend_from_slice(part);
        self.words.resize(start + padded(part.len()), 0);
        start as u64 * 8
    }
}

/// The input of one launch: what is uploaded for this scan only, then a table with the addresses for each chunk.
#[derive(Default)]
pub struct Batch {
    data: Image,
    table: Vec<u64>,
    /// Indices of the table's words that are offsets into `data` until the batch has an address.
    relative: Vec<usize>,
    pub chunks: usize,
}

impl Batch {
    /// A batch of one chunk.
    pub fn of_chunk(plan: &Plan, chunk: &Chunk, resident: &ChunkBuffers) -> Batch {
        let mut batch = Batch { table: vec![chunk.rows() as u64], chunks: 1, ..Batch::default() };
        let deleted = match resident.deleted {
            Some(buffer) => Some(buffer.offsets.numbers),
            None => chunk.deleted().map(|deleted| batch.data.push(deleted.words())),
        };
        batch.push_address(resident.deleted.map(|buffer| buffer.address), deleted);
        for (index, buffer) in plan.columns.iter().zip(&resident.columns) {
            let column = &chunk.columns()[*index];
            let address = buffer.map(|buffer| buffer.address);
            let offsets = buffer.map_or_else(|| batch.data.push_column(column), |buffer| buffer.offsets);
            batch.push_address(address, Some(offsets.numbers));
            batch.push_address(address, offsets.present);
            match column.encoding() {
                Encoding::Packed { base, .. } => batch.table.push(base.cast_unsigned()),
                // Without a list of values this is a base of zero.
                _ => batch.push_address(address, offsets.values),
            }
            batch.table.push(Layout::of(column).encoded());
        }
        let tests = plan.tests.iter().map(|test| test_results(test, chunk));
        let translations = plan.keys.columns.iter().map(|key| pairs(key.translation(chunk)));
        for part in tests.chain(translations) {
            let offset = batch.data.push(&part);
            batch.push_address(None, Some(offset));
        }
        debug_assert_eq!(batch.table.len(), table_words(plan.columns.len(), plan.tests.len(), plan.keys.columns.len()));
        batch
    }

    /// Adds the address of a part in `buffer`, or in this batch if there is none. An absent part is a null pointer.
    fn push_address(&mut self, buffer: Option<u64>, offset: Option<u64>) {
        if buffer.is_none() && offset.is_some() {
            self.relative.push(self.table.len());
        }
        self.table.push(offset.map_or(0, |offset| buffer.unwrap_or(0) + offset));
    }

    pub fn append(&mut self, mut other: Batch) {
        other.relocate(self.data.words.len() as u64 * 8);
        self.relative.extend(other.relative.iter().map(|index| index + self.table.len()));
        self.data.words.extend(other.data.words);
        self.table.extend(other.table);
        self.chunks += other.chunks;
    }

    pub fn bytes(&self) -> u64 {
        (self.data.words.len() + self.table.len()) as u64 * 8
    }

    /// The words to write at `address`, and the address of the table among them.
    pub fn finish(mut self, address: u64) -> (Vec<u64>, u64) {
        self.relocate(address);
        let table = address + self.data.words.len() as u64 * 8;
        self.data.words.extend(self.table);
        (self.data.words, table)
    }

    fn relocate(&mut self, bytes: u64) {
        self.relative.iter().for_each(|index| self.table[*index] += bytes);
    }
}

/// One byte for each text of the chunk's dictionary: whether it passes the test.
fn test_results(test: &Expr, chunk: &Chunk) -> Vec<u64> {
    let Expr::Text { column, test } = test else { return Vec::new() };
    let Some((dictionary, _)) = chunk.columns()[*column].dictionary() else { return Vec::new() };
    let mut bytes: Vec<u8> = dictionary.iter().map(|text| u8::from(test.holds(text))).collect();
    bytes.resize(bytes.len().next_multiple_of(8), 0);
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}

/// Two codes a word.
fn pairs(mut codes: Vec<u32>) -> Vec<u64> {
    codes.resize(codes.len().next_multiple_of(2), 0);
    codes.as_chunks::<2>().0.iter().map(|pair| u64::from(pair[0]) | u64::from(pair[1]) << 32).collect()
}

const _: () = assert!(CHUNK_ROWS == 32 * 2_048, "a chunk has KV_SLICES tiles of KV_SLICE rows");
