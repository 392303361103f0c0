//! Checks the counts in a page of byte arrays with a delta encoding. The library allocates by them, and so a page of a
//! few bytes could take gigabytes.

use super::levels::varint;
use parquet::basic::Encoding;

/// Whether each list of lengths in the page claims `values` entries.
pub fn has_count(page: &[u8], encoding: Encoding, values: usize) -> bool {
    let mut at = 0;
    // With shared prefixes, their lengths come before those of the suffixes.
    let lists = if encoding == Encoding::DELTA_BYTE_ARRAY { 2 } else { 1 };
    (0..lists).all(|_| skip_list(page, &mut at, values).is_some())
}

/// Moves `at` past a list in the encoding `DELTA_BINARY_PACKED`. `None` if it is damaged or has another count.
fn skip_list(page: &[u8], at: &mut usize, values: usize) -> Option<()> {
    let block_values = varint(page, at)? as usize;
    let miniblocks = varint(page, at)? as usize;
    let miniblock_values = block_values.checked_div(miniblocks).filter(|count| *count > 0)?;
    if varint(page, at)? as usize != values {
        return None;
    }
    skip_number(page, at)?;
    let mut left = values.saturating_sub(1);
    while left > 0 {
        skip_number(page, at)?;
        let widths = page.get(*at..)?.get(..miniblocks)?;
        *at += miniblocks;
        for width in widths.iter().take(left.div_ceil(miniblock_values)) {
            *at = at.checked_add(usize::from(*width) * miniblock_values / 8)?;
        }
        left = left.saturating_sub(miniblock_values * miniblocks);
    }
    Some(())
}

fn skip_number(page: &[u8], at: &mut usize) -> Option<()> {
    *at += page.get(*at..)?.iter().position(|byte| *byte < 0x80)? + 1;
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_list_must_have_the_count_of_the_page() {
        // Blocks of 128 values in 4 miniblocks, 2 values, a first one, a minimum, 4 widths, and 32 values of 1 bit.
        let two: &[u8] = &[0x80, 1, 4, 2, 0, 0, 1, 0, 0, 0, 9, 9, 9, 9];
        let billion: &[u8] = &[0x80, 1, 4, 0x80, 0x94, 0xEB, 0xDC, 3, 0];
        assert!(has_count(&[two, two].concat(), Encoding::DELTA_BYTE_ARRAY, 2));
        assert!(!has_count(&[two, billion].concat(), Encoding::DELTA_BYTE_ARRAY, 2));
        assert!(!has_count(billion, Encoding::DELTA_LENGTH_BYTE_ARRAY, 2));
    }
}
