//! Counts the rows whose key an earlier row had, in bounded memory, by sorting the hashes of the keys.

use super::external_sort::ExternalSort;
use bytes::Buf as _;
use std::io;
use xxhash_rust::xxh3::xxh3_128;

/// The hashes and lines that are sorted in memory.
const BUFFER_BYTES: usize = 6 << 20;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Repeats {
    /// The keys that were added, less the distinct ones.
    pub count: u64,
    /// The lines of an earlier row, and of the first row that repeats a key.
    pub first_lines: Option<[u64; 2]>,
}

pub struct Duplicates(io::Result<ExternalSort>);

impl Default for Duplicates {
    fn default() -> Self {
        Duplicates(Ok(ExternalSort::new(1, BUFFER_BYTES)))
    }
}

impl Duplicates {
    pub fn add(&mut self, key: &[u8], line: u64) {
        let Ok(sort) = &mut self.0 else { return };
        sort.add(0, &xxh3_128(key).to_le_bytes(), &[&line.to_be_bytes()]);
        if let Err(error) = sort.spill_if_full() {
            self.0 = Err(error);
        }
    }

    pub fn count(self) -> io::Result<Repeats> {
        let mut hashes = self.0?.finish().merge(0)?;
        let mut repeats = Repeats::default();
        let mut earlier_line = None;
        while let Some(mut record) = hashes.next()? {
            let line = record.payload.get_u64();
            if let Some(earlier_line) = earlier_line {
                repeats.count += 1;
                if repeats.first_lines.is_none_or(|[_, later]| line < later) {
                    repeats.first_lines = Some([earlier_line, line]);
                }
            }
            earlier_line = if hashes.next_key() == Some(&record.key) { Some(line) } else { None };
        }
        Ok(repeats)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_counted_within_and_across_runs() {
        let run_hashes = BUFFER_BYTES / 32;
        for (keys, distinct) in [(0, 1), (10, 7), (2 * run_hashes + 5, run_hashes + 1_000)] {
            let mut duplicates = Duplicates::default();
            for key in 0..keys {
                duplicates.add(&(key % distinct).to_be_bytes(), key as u64);
            }
            let count = keys.saturating_sub(distinct) as u64;
            let first_lines = if count > 0 { Some([0, distinct as u64]) } else { None };
            assert_eq!(duplicates.count().unwrap(), Repeats { count, first_lines });
        }
    }
}
