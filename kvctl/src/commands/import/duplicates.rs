//! Counts the rows whose key an earlier row had, in bounded memory: an external merge sort of key hashes.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    fs::File,
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
};
use xxhash_rust::xxh3::xxh3_128;

/// Hashes that are sorted in memory and written as one run: 6 MiB.
const RUN_HASHES: usize = 1 << 18;

/// Hashes of each run that the merge reads at once.
const READ_HASHES: usize = 64;

/// A key's hash, and then the line of its row, so that the rows of one key sort by line.
const HASH_BYTES: usize = 24;

const KEY_HASH_BYTES: usize = 16;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Repeats {
    /// The keys that were added, less the distinct ones.
    pub count: u64,
    /// The lines of an earlier row, and of the first row that repeats a key.
    pub first_lines: Option<[u64; 2]>,
}

fn line_of(hash: &[u8; HASH_BYTES]) -> u64 {
    u64::from_be_bytes(*hash.last_chunk().expect("it ends with the line"))
}

#[derive(Default)]
pub struct Duplicates {
    hashes: Vec<[u8; HASH_BYTES]>,
    /// Full runs, in a temporary file without a name.
    runs: Option<File>,
    error: Option<io::Error>,
}

impl Duplicates {
    pub fn add(&mut self, key: &[u8], line: u64) {
        let mut hash = [0; HASH_BYTES];
        hash[..KEY_HASH_BYTES].copy_from_slice(&xxh3_128(key).to_le_bytes());
        hash[KEY_HASH_BYTES..].copy_from_slice(&line.to_be_bytes());
        self.hashes.push(hash);
        if self.hashes.len() == RUN_HASHES {
            self.error = self.error.take().or_else(|| self.spill().err());
            self.hashes.clear();
        }
    }

    fn spill(&mut self) -> io::Result<()> {
        self.hashes.sort_unstable();
        let file = self.runs.take().map_or_else(tempfile::tempfile, Ok)?;
        self.runs.insert(file).write_all(self.hashes.as_flattened())
    }

    pub fn count(mut self) -> io::Result<Repeats> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        self.hashes.sort_unstable();
        let mut runs: Vec<Box<dyn Iterator<Item = io::Result<[u8; HASH_BYTES]>>>> = Vec::new();
        if let Some(file) = &self.runs {
            let count = file.metadata()?.len() as usize / (RUN_HASHES * HASH_BYTES);
            runs.extend((0..count).map(|run| Box::new(read_run(file, run)) as _));
        }
        runs.push(Box::new(self.hashes.iter().copied().map(Ok)));
        let mut heads = BinaryHeap::new();
        for (index, run) in runs.iter_mut().enumerate() {
            heads.extend(run.next().transpose()?.map(|hash| Reverse((hash, index))));
        }
        let mut last = None;
        let mut repeats = Repeats::default();
        while let Some(Reverse((hash, index))) = heads.pop() {
            if let Some(earlier) = last.replace(hash).filter(|it| it[..KEY_HASH_BYTES] == hash[..KEY_HASH_BYTES]) {
                repeats.count += 1;
                if repeats.first_lines.is_none_or(|[_, later]| line_of(&hash) < later) {
                    repeats.first_lines = Some([line_of(&earlier), line_of(&hash)]);
                }
            }
            heads.extend(runs[index].next().transpose()?.map(|hash| Reverse((hash, index))));
        }
        Ok(repeats)
    }
}

fn read_run(file: &File, run: usize) -> impl Iterator<Item = io::Result<[u8; HASH_BYTES]>> {
    let mut block = [[0; HASH_BYTES]; READ_HASHES];
    (run * RUN_HASHES..(run + 1) * RUN_HASHES).map(move |index| {
        if index % READ_HASHES == 0 {
            file.read_exact_at(block.as_flattened_mut(), (index * HASH_BYTES) as u64)?;
        }
        Ok(block[index % READ_HASHES])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_counted_within_and_across_runs() {
        for (keys, distinct) in [(0, 1), (10, 7), (2 * RUN_HASHES + 5, RUN_HASHES + 1_000)] {
            let mut duplicates = Duplicates::default();
            for key in 0..keys {
                duplicates.add(&(key % distinct).to_be_bytes(), key as u64);
            }
            assert!(duplicates.hashes.capacity() <= RUN_HASHES);
            let count = keys.saturating_sub(distinct) as u64;
            let first_lines = if count > 0 { Some([0, distinct as u64]) } else { None };
            assert_eq!(duplicates.count().unwrap(), Repeats { count, first_lines });
        }
    }
}
