//! Loads benchmark columns from files into chunks, and provides two plain loops as a hardware baseline.

use super::Failure;
use kvorum_analytics::{
    chunk::{Chunk, Column, Selection},
    limits::CHUNK_ROWS,
    schema::Schema,
    value::ValueType,
};
use std::{path::Path, sync::Arc};

/// Name and type of each benchmark column.
const NAMES: [(&str, ValueType); 13] = [
    ("k", ValueType::I64),
    ("v", ValueType::F64),
    ("key", ValueType::I64),
    ("raw", ValueType::I64),
    ("a4", ValueType::I64),
    ("b4", ValueType::I64),
    ("a8", ValueType::I64),
    ("b8", ValueType::I64),
    ("a16", ValueType::I64),
    ("b16", ValueType::I64),
    ("g16", ValueType::I64),
    ("g10000", ValueType::I64),
    ("sparse", ValueType::I64),
];

/// The benchmark columns, in memory.
pub struct Columns {
    schema: Schema,
    chunks: Vec<Arc<Chunk>>,
    keys: Vec<i32>,
    values: Vec<f64>,
}

impl Columns {
    /// Reads `NAME.bin` for every column: 64-bit patterns, little-endian.
    pub fn read(directory: &Path) -> Result<Columns, Failure> {
        let schema = Schema::of(NAMES)?;
        let mut by_chunk: Vec<Vec<Column>> = Vec::new();
        let mut keys = Vec::new();
        let mut values = Vec::new();
        for (name, kind) in NAMES {
            let bytes = std::fs::read(directory.join(format!("{name}.bin")))?;
            let patterns: Vec<u64> = bytes.as_chunks::<8>().0.iter().copied().map(u64::from_le_bytes).collect();
            match name {
                "k" => keys = patterns.iter().map(|pattern| *pattern as i32).collect(),
                "v" => values = patterns.iter().map(|pattern| f64::from_bits(*pattern)).collect(),
                _ => {}
            }
            for (index, part) in patterns.chunks(CHUNK_ROWS).enumerate() {
                let column = Column::of_patterns(kind, part.to_vec(), Selection::all(part.len()));
                match by_chunk.get_mut(index) {
                    Some(columns) => columns.push(column),
                    None => by_chunk.push(vec![column]),
                }
            }
        }
        let chunk = |(id, columns): (u64, Vec<Column>)| Arc::new(Chunk::new(id, columns[0].rows(), columns));
        let chunks = (0..).zip(by_chunk).map(chunk).collect();
        Ok(Columns { schema, chunks, keys, values })
    }

    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    pub fn chunks(&self) -> &[Arc<Chunk>] {
        &self.chunks
    }

    /// Measures memory bandwidth: reads every value with minimal computation.
    pub fn read_all(&self, threads: usize) -> u64 {
        if threads == 1 {
            return sum_bits(&self.values);
        }
        let part = self.values.len().div_ceil(threads);
        std::thread::scope(|scope| {
            let workers: Vec<_> = self.values.chunks(part).map(|part| scope.spawn(|| sum_bits(part))).collect();
            workers.into_iter().map(|worker| worker.join().expect("summing does not panic")).fold(0, u64::wrapping_add)
        })
    }

    /// Baseline for the 50 % filter: a plain loop over arrays.
    pub fn plain_loop(&self, below: i32) -> f64 {
        let mut lanes = [0.0_f64; 16];
        for (keys, values) in self.keys.as_chunks::<16>().0.iter().zip(self.values.as_chunks::<16>().0.iter()) {
            for lane in 0..16 {
                lanes[lane] += if keys[lane] < below { values[lane] } else { 0.0 };
            }
        }
        lanes.iter().sum()
    }
}

fn sum_bits(values: &[f64]) -> u64 {
    let mut lanes = [0_u64; 32];
    for block in values.as_chunks::<32>().0 {
        for lane in 0..32 {
            lanes[lane] = lanes[lane].wrapping_add(block[lane].to_bits());
        }
    }
    lanes.iter().fold(0, |sum, lane| sum.wrapping_add(*lane))
}
