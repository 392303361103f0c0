//! Repetition and definition levels, decoded one at a time from Parquet's hybrid of runs and packed bits.

use bytes::Bytes;

/// The levels of one page.
#[derive(Clone, Default)]
pub struct Levels {
    bytes: Bytes,
    /// The bits of a level, at most 8. With none, all levels are 0.
    width: usize,
    /// Where the next run begins.
    at: usize,
    /// The levels that remain of the current run.
    left: usize,
    run: Run,
}

#[derive(Clone, Copy)]
enum Run {
    Repeated(u8),
    /// With the position of the next level, in bits.
    Packed(usize),
}

impl Default for Run {
    fn default() -> Run {
        Run::Repeated(0)
    }
}

impl Levels {
    pub fn new(bytes: Bytes, level_max: u8) -> Levels {
        let width = (u8::BITS - level_max.leading_zeros()) as usize;
        Levels { bytes, width, left: if width == 0 { usize::MAX } else { 0 }, ..Levels::default() }
    }

    /// The next level, and how often it occurs in a row, up to `count_max`. `None` if the bytes have ended.
    #[inline]
    pub fn next_run(&mut self, count_max: usize) -> Option<(u8, usize)> {
        while self.left == 0 {
            self.begin_run()?;
        }
        let (level, count) = match &mut self.run {
            Run::Repeated(level) => (*level, self.left.min(count_max)),
            Run::Packed(bit) => {
                let low = *self.bytes.get(*bit / 8)?;
                let high = self.bytes.get(*bit / 8 + 1).copied().unwrap_or(0);
                let level = (u16::from_le_bytes([low, high]) >> (*bit % 8)) & ((1 << self.width) - 1);
                *bit += self.width;
                (level as u8, 1)
            }
        };
        self.left -= count;
        Some((level, count))
    }

    fn begin_run(&mut self) -> Option<()> {
        let header = varint(&self.bytes, &mut self.at)? as usize;
        let count = header >> 1;
        if header & 1 == 0 {
            self.run = Run::Repeated(*self.bytes.get(self.at)?);
            self.left = count;
            self.at += 1;
        } else {
            self.run = Run::Packed(8 * self.at);
            self.left = 8 * count;
            self.at += self.width * count;
        }
        Some(())
    }

    /// How many of the next `count` levels are `wanted`.
    pub fn count(mut self, wanted: u8, mut count: usize) -> Option<usize> {
        let mut found = 0;
        while count > 0 {
            let (level, length) = self.next_run(count)?;
            count -= length;
            if level == wanted {
                found += length;
            }
        }
        Some(found)
    }
}

/// Reads an unsigned LEB128 number at `at`, and moves past it.
pub fn varint(bytes: &[u8], at: &mut usize) -> Option<u32> {
    let mut number = 0;
    for shift in (0..u32::BITS).step_by(7) {
        let byte = *bytes.get(*at)?;
        *at += 1;
        number |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return u32::try_from(number).ok();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_and_packed_groups_are_decoded() {
        // 300 times the level 5, then 0 to 7 in three bits each.
        let mut levels = Levels::new(Bytes::from_static(&[0xD8, 0x04, 5, 3, 0x88, 0xC6, 0xFA]), 7);
        assert_eq!(levels.clone().count(5, 308), Some(301));
        assert_eq!(levels.next_run(usize::MAX), Some((5, 300)));
        let packed: Vec<u8> = std::iter::from_fn(|| Some(levels.next_run(9)?.0)).collect();
        assert_eq!(packed, [0, 1, 2, 3, 4, 5, 6, 7]);
    }

    #[test]
    fn fuzz_any_bytes_give_levels_or_end() {
        bolero::check!().with_iterations(2_000).with_max_len(16).for_each(|input: &[u8]| {
            for level_max in [1, 5, 255] {
                let count = Levels::new(Bytes::copy_from_slice(input), level_max).count(1, 1_000);
                assert!(count.is_none_or(|count| count <= 1_000));
            }
        });
    }
}
