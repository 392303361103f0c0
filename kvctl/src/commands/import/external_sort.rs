//! An external merge sort of records that have a key and a payload, in partitions that can be read independently.
//!
//! ```text
//!   record ─▶ buffer ──full: sorted──▶ temporary file:  run 0: partition 0 │ partition 1 │ …   run 1: partition 0 │ …
//! ```
//!
//! **Invariant.** Records with equal keys keep their order. A spill that fails loses no record.

use bytes::{Buf as _, BufMut as _, Bytes};
use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, Read, Write as _},
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::Arc,
};

/// The lengths of a record's key and payload.
const HEADER_BYTES: usize = 8;

/// The runs of one merge share this much memory for reading, within the bounds for each run.
const MERGE_BYTES: usize = 2 << 20;
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 256 << 10;

const WRITE_BYTES: usize = 256 << 10;

pub struct Record {
    pub key: Bytes,
    pub payload: Bytes,
}

pub struct ExternalSort {
    buffer_bytes_max: usize,
    buffer: Vec<u8>,
    /// The partition and the offset of each record in `buffer`.
    slots: Vec<(u32, u32)>,
    /// It has no name, so it goes with the process.
    file: Option<File>,
    /// Where each run has each partition in the file.
    runs: Vec<Vec<Range<u64>>>,
    spilled_bytes: u64,
    partition_bytes: Vec<u64>,
}

/// The key of the record that `bytes` begin with, and the whole record.
fn parse(bytes: &[u8]) -> (&[u8], &[u8]) {
    let mut header = bytes;
    let key_end = HEADER_BYTES + header.get_u32_le() as usize;
    (&bytes[HEADER_BYTES..key_end], &bytes[..key_end + header.get_u32_le() as usize])
}

impl ExternalSort {
    pub fn new(partitions: usize, buffer_bytes_max: usize) -> Self {
        ExternalSort {
            buffer_bytes_max,
            buffer: Vec::new(),
            slots: Vec::new(),
            file: None,
            runs: Vec::new(),
            spilled_bytes: 0,
            partition_bytes: vec![0; partitions],
        }
    }

    /// Adds a record whose payload is the concatenation of `parts`.
    pub fn add(&mut self, partition: usize, key: &[u8], parts: &[&[u8]]) {
        let offset = self.buffer.len();
        self.slots.push((partition as u32, offset as u32));
        self.buffer.put_u32_le(key.len() as u32);
        self.buffer.put_u32_le(parts.iter().map(|part| part.len() as u32).sum());
        self.buffer.put_slice(key);
        for part in parts {
            self.buffer.put_slice(part);
        }
        self.partition_bytes[partition] += (self.buffer.len() - offset) as u64;
    }

    /// Moves the records in memory to the temporary file, if they fill their buffer. The file takes at most half of
    /// the free space, which a node on the same disk may need.
    pub fn spill_if_full(&mut self) -> io::Result<()> {
        if self.buffer.len() < self.buffer_bytes_max {
            return Ok(());
        }
        self.sort_slots();
        let file = self.file.take().map_or_else(tempfile::tempfile, Ok)?;
        let file = &*self.file.insert(file);
        let disk = rustix::fs::fstatvfs(file)?;
        if self.spilled_bytes + 2 * self.buffer.len() as u64 > disk.f_bavail * disk.f_frsize {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut writer = BufWriter::with_capacity(WRITE_BYTES, file);
        let mut run = vec![0..0; self.partition_bytes.len()];
        let mut end = self.spilled_bytes;
        for slots in self.slots.chunk_by(|slot, next| slot.0 == next.0) {
            let start = end;
            for (_, offset) in slots {
                let (_, record) = parse(&self.buffer[*offset as usize..]);
                writer.write_all(record)?;
                end += record.len() as u64;
            }
            run[slots[0].0 as usize] = start..end;
        }
        writer.flush()?;
        self.spilled_bytes = end;
        self.runs.push(run);
        self.buffer.clear();
        self.slots.clear();
        Ok(())
    }

    fn sort_slots(&mut self) {
        let buffer = &self.buffer;
        self.slots
            .sort_unstable_by_key(|(partition, offset)| (*partition, parse(&buffer[*offset as usize..]).0, *offset));
    }

    /// Ends the input. After an error, this is the only call that may follow.
    pub fn finish(mut self) -> Sorted {
        self.sort_slots();
        Sorted(Arc::new(self))
    }
}

/// The result of a sort.
#[derive(Clone)]
pub struct Sorted(Arc<ExternalSort>);

impl Sorted {
    /// The bytes of each partition's records, each as [`Record::bytes`] counts it.
    pub fn partition_bytes(&self) -> &[u64] {
        &self.0.partition_bytes
    }

    /// The records of a partition, in ascending order.
    pub fn merge(&self, partition: usize) -> io::Result<Merge> {
        let sort = &self.0;
        let capacity = (MERGE_BYTES / sort.runs.len().max(1)).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        let mut sources: Vec<Box<dyn BufRead + Send>> = Vec::new();
        for run in &sort.runs {
            let part = FilePart { sort: sort.clone(), range: run[partition].clone() };
            sources.push(Box::new(BufReader::with_capacity(capacity, part)));
        }
        let slots_before = |partition: usize| sort.slots.partition_point(|slot| (slot.0 as usize) < partition);
        let slots = slots_before(partition)..slots_before(partition + 1);
        sources.push(Box::new(BufReader::new(MemoryPart { sort: sort.clone(), slots, read_bytes: 0 })));
        let mut merge = Merge { sources, heads: BinaryHeap::new() };
        for source in 0..merge.sources.len() {
            merge.advance(source)?;
        }
        Ok(merge)
    }
}

impl Record {
    pub fn bytes(&self) -> usize {
        HEADER_BYTES + self.key.len() + self.payload.len()
    }
}

/// A range of the temporary file.
struct FilePart {
    sort: Arc<ExternalSort>,
    range: Range<u64>,
}

impl Read for FilePart {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = buffer.len().min((self.range.end - self.range.start) as usize);
        let file = self.sort.file.as_ref().expect("a run is in the file");
        file.read_exact_at(&mut buffer[..bytes], self.range.start)?;
        self.range.start += bytes as u64;
        Ok(bytes)
    }
}

/// The records of some slots, in their order.
struct MemoryPart {
    sort: Arc<ExternalSort>,
    slots: Range<usize>,
    /// How much of the first is read.
    read_bytes: usize,
}

impl Read for MemoryPart {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some((_, offset)) = self.sort.slots[self.slots.clone()].first() else { return Ok(0) };
        let (_, record) = parse(&self.sort.buffer[*offset as usize..]);
        let bytes = (&record[self.read_bytes..]).read(buffer)?;
        self.read_bytes += bytes;
        if self.read_bytes == record.len() {
            self.slots.start += 1;
            self.read_bytes = 0;
        }
        Ok(bytes)
    }
}

fn read_bytes(reader: &mut impl Read, count: usize) -> io::Result<Bytes> {
    let mut bytes = vec![0; count];
    reader.read_exact(&mut bytes)?;
    Ok(bytes.into())
}

/// Merges the runs of one partition. It holds one key of each run, and no payload.
pub struct Merge {
    sources: Vec<Box<dyn BufRead + Send>>,
    /// The next key of each source, its index, and the length of the payload. An earlier source has earlier records.
    heads: BinaryHeap<Reverse<(Bytes, usize, usize)>>,
}

impl Merge {
    fn advance(&mut self, source: usize) -> io::Result<()> {
        let reader = &mut self.sources[source];
        if reader.fill_buf()?.is_empty() {
            return Ok(());
        }
        let mut header = [0; HEADER_BYTES];
        reader.read_exact(&mut header)?;
        let mut header = &header[..];
        let key = read_bytes(reader, header.get_u32_le() as usize)?;
        self.heads.push(Reverse((key, source, header.get_u32_le() as usize)));
        Ok(())
    }

    pub fn next(&mut self) -> io::Result<Option<Record>> {
        let Some(Reverse((key, source, payload_bytes))) = self.heads.pop() else { return Ok(None) };
        let payload = read_bytes(&mut self.sources[source], payload_bytes)?;
        self.advance(source)?;
        Ok(Some(Record { key, payload }))
    }

    /// The key of the record that comes next.
    pub fn next_key(&self) -> Option<&Bytes> {
        self.heads.peek().map(|Reverse((key, ..))| key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    proptest! {
        #[test]
        fn sort_is_stable_within_each_partition(
            records in vec((0..3_usize, vec(0..3_u8, 0..3), vec(any::<u8>(), 0..20)), 0..200),
            buffer_bytes_max in 1..2_000_usize,
        ) {
            let mut sort = ExternalSort::new(3, buffer_bytes_max);
            for (partition, key, payload) in &records {
                sort.add(*partition, key, &[payload]);
                sort.spill_if_full().unwrap();
                prop_assert!(sort.buffer.len() < buffer_bytes_max);
            }
            let sorted = sort.finish();
            let mut found = Vec::new();
            for partition in 0..3 {
                let mut merge = sorted.merge(partition).unwrap();
                let mut bytes = 0;
                while let Some(record) = merge.next().unwrap() {
                    bytes += record.bytes() as u64;
                    found.push((partition, record.key.to_vec(), record.payload.to_vec()));
                }
                prop_assert_eq!(bytes, sorted.partition_bytes()[partition]);
            }
            let mut expected = records;
            expected.sort_by_key(|(partition, key, _)| (*partition, key.clone()));
            prop_assert_eq!(found, expected);
        }
    }
}
