//! Counts the rows whose key an earlier row had, in bounded memory: an external merge sort of key hashes.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    fs::File,
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
};
use xxhash_rust::xxh3::xxh3_128;

/// Hashes that are sorted in memory and written as one run: 4 MiB.
const RUN_HASHES: usize = 1 << 18;

/// Hashes of each run that the merge reads at once.
const READ_HASHES: usize = 64;

const HASH_BYTES: usize = 16;

#[derive(Default)]
pub struct Duplicates {
    hashes: Vec<[u8; HASH_BYTES]>,
    /// Full runs, in a temporary file without a name.
    runs: Option<File>,
    error: Option<io::Error>,
}

impl Duplicates {
    pub fn add(&mut self, key: &[u8]) {
        self.hashes.push(xxh3_128(key).to_le_bytes());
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

    /// The keys that were added, less the distinct ones.
    pub fn count(mut self) -> io::Result<u64> {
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
        let mut count = 0;
        while let Some(Reverse((hash, index))) = heads.pop() {
            count += u64::from(last.replace(hash) == Some(hash));
            heads.extend(runs[index].next().transpose()?.map(|hash| Reverse((hash, index))));
        }
        Ok(count)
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
                duplicates.add(&(key % distinct).to_be_bytes());
            }
            assert!(duplicates.hashes.capacity() <= RUN_HASHES);
            assert_eq!(duplicates.count().unwrap(), keys.saturating_sub(distinct) as u64);
        }
    }
}
