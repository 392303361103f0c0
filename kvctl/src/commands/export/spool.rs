//! All elements of one collection in bounded memory: the first MiB in memory, and the rest in a temporary file.
//!
//! Export and import gather a collection here before they pass any of it on, so neither writes one that turns out to
//! be incomplete.
//!
//! **Invariant.** The parts depend only on the elements and their order.

use anyhow::Context as _;
use kvorum_api::{collection::Kind, proto::CollectionPart};
use kvorum_client::collections::Element;
use prost::Message as _;
use std::{fs::File, io::Write as _, ops::Range, os::unix::fs::FileExt as _};

/// The weight of a part, unless it is one element.
pub const PART_WEIGHT_MAX: usize = 1 << 20;

/// Elements of a part after the first. Each may make the server rewrite a page.
const PART_ELEMENTS_MAX: usize = 1_000;

/// The memory that an element takes besides its bytes.
const ELEMENT_OVERHEAD_BYTES: usize = 80;

const TEMPORARY_FILE: &str = "cannot keep a large collection in a temporary file: set TMPDIR to a folder with space";

#[derive(Debug)]
pub struct Spool {
    pub kind: Kind,
    first: Vec<Element>,
    /// Has no name, so it goes with the process.
    file: Option<File>,
    /// Where the parts between the first and the last are in the file.
    spilled: Vec<Range<u64>>,
    /// Empty if there is only one part.
    last: Vec<Element>,
    /// Of the part that is being filled.
    part_weight: usize,
    count: u64,
    bytes: usize,
    checksum: flate2::Crc,
}

impl Spool {
    pub fn new(kind: Kind) -> Self {
        Spool {
            kind,
            first: Vec::new(),
            file: None,
            spilled: Vec::new(),
            last: Vec::new(),
            part_weight: 0,
            count: 0,
            bytes: 0,
            checksum: flate2::Crc::new(),
        }
    }

    pub fn extend(&mut self, elements: impl IntoIterator<Item = Element>) -> anyhow::Result<()> {
        for element in elements {
            let bytes = element.name.len() + element.value.len();
            let weight = bytes + ELEMENT_OVERHEAD_BYTES;
            for field in [&element.name[..], &element.value[..], &element.score.to_be_bytes()[..]] {
                self.checksum.update(field);
            }
            self.count += 1;
            self.bytes += bytes;
            self.part_weight += weight;
            let fits = self.part_weight <= PART_WEIGHT_MAX;
            if self.first.is_empty() || (fits && self.last.is_empty()) {
                self.first.push(element);
                continue;
            }
            if !fits || self.last.len() == PART_ELEMENTS_MAX {
                self.spill().context(TEMPORARY_FILE)?;
                self.part_weight = weight;
            }
            self.last.push(element);
        }
        Ok(())
    }

    fn spill(&mut self) -> std::io::Result<()> {
        if self.last.is_empty() {
            return Ok(());
        }
        let part = CollectionPart { elements: std::mem::take(&mut self.last), ..CollectionPart::default() };
        let encoded = part.encode_to_vec();
        let file = self.file.take().map_or_else(tempfile::tempfile, Ok)?;
        self.file.insert(file).write_all(&encoded)?;
        let start = self.spilled.last().map_or(0, |range| range.end);
        self.spilled.push(start..start + encoded.len() as u64);
        Ok(())
    }

    /// The number of elements.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The size of the elements' names and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The memory that all elements would take. Above [`PART_WEIGHT_MAX`] if there are several parts.
    pub fn weight(&self) -> usize {
        self.bytes + self.count as usize * ELEMENT_OVERHEAD_BYTES
    }

    pub fn checksum(&self) -> u32 {
        self.checksum.sum()
    }

    pub fn part_count(&self) -> usize {
        1 + self.spilled.len() + usize::from(!self.last.is_empty())
    }

    pub fn first_part(&self) -> Vec<Element> {
        self.first.clone()
    }

    /// The part with this index, which is below [`Spool::part_count`].
    pub fn part(&self, index: usize) -> anyhow::Result<Vec<Element>> {
        if index == 0 {
            return Ok(self.first_part());
        }
        let (Some(file), Some(range)) = (&self.file, self.spilled.get(index - 1)) else { return Ok(self.last.clone()) };
        let mut encoded = vec![0; (range.end - range.start) as usize];
        file.read_exact_at(&mut encoded, range.start).context(TEMPORARY_FILE)?;
        Ok(CollectionPart::decode(bytes::Bytes::from(encoded)).context(TEMPORARY_FILE)?.elements)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_hold_every_element_in_order_and_within_the_limits() {
        for (count, value_bytes) in [(1, 0), (20_000, 1), (7, 400_000), (3, 2 << 20)] {
            let value = bytes::Bytes::from(vec![7; value_bytes]);
            let element = |index: u32| Element { name: index.to_string().into(), value: value.clone(), score: 0.5 };
            let elements: Vec<Element> = (0..count).map(element).collect();
            let mut spool = Spool::new(Kind::Hash);
            spool.extend(elements.clone()).unwrap();
            let parts: Vec<_> = (0..spool.part_count()).map(|index| spool.part(index).unwrap()).collect();
            assert!(parts.concat() == elements, "{count} elements");
            assert!(parts.iter().all(|part| part.len() == 1 || part.len() * value_bytes <= PART_WEIGHT_MAX));
            assert!(parts[1..].iter().all(|part| (1..=PART_ELEMENTS_MAX).contains(&part.len())));
            assert_eq!(parts.len() > 1, spool.weight() > PART_WEIGHT_MAX);
        }
    }
}
