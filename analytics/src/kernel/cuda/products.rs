//! Pairwise dot products of columns on the GPU, for correlation matrices.
//!
//! Columns are padded to tiles of 32 by 32. `multiply` computes one partial result per pair of tiles and slice of rows,
//! and `gather` sums the slices in order.
//!
//! **Invariant.** Rows are sliced the same way on every device and summed in order, so results are bit-identical.

use super::{Call, Code, DeviceError, engine::Engine};

/// Columns and rows of a tile; `KV_TILE` in `products.cu`.
const TILE: usize = 32;

/// Target number of partial results, enough to occupy every multiprocessor of a large device.
const PARTS: usize = 1_024;

/// The fewest rows per slice.
const SLICE_ROWS_MIN: usize = 256;

/// The dot product of every pair of columns, as a row-major matrix.
pub(super) fn products(engine: &mut Engine, columns: &[Vec<f64>]) -> Result<Vec<f64>, DeviceError> {
    let rows = columns.first().map_or(0, Vec::len).next_multiple_of(TILE);
    let tiles = columns.len().div_ceil(TILE);
    let pairs = tiles * (tiles + 1) / 2;
    let slices = (PARTS / pairs).max(1);
    let slice_rows = rows.div_ceil(slices).next_multiple_of(TILE).max(SLICE_ROWS_MIN);
    let slices = rows.div_ceil(slice_rows);
    let words = [rows * tiles * TILE, pairs * slices * TILE * TILE, pairs * TILE * TILE];
    let input = engine.allocate_scratch(words[0])?;
    let parts = engine.allocate_scratch(words[1])?;
    let sums = engine.allocate_scratch(words[2])?;
    let mut numbers = Vec::with_capacity(words[0]);
    for column in columns {
        numbers.extend(column.iter().map(|number| number.to_bits()));
        numbers.resize(numbers.len().next_multiple_of(rows.max(1)), 0);
    }
    numbers.resize(words[0], 0);
    engine.write(input, &numbers)?;
    let constants = [rows, tiles, slices, slice_rows].map(|number| number as u64);
    for (name, from, to) in [("multiply", input, parts), ("gather", parts, sums)] {
        engine.load(&Code::Embedded(name))?;
        engine.launch(&Code::Embedded(name), &Call::new([from, 0, to, 0], &constants))?;
    }
    Ok(square(&engine.read(sums, words[2])?, columns.len(), tiles))
}

/// Expands the upper-triangle tiles to a full symmetric matrix.
fn square(sums: &[u64], columns: usize, tiles: usize) -> Vec<f64> {
    let mut out = vec![0.0; columns * columns];
    let pairs = (0..tiles).flat_map(|one| (one..tiles).map(move |other| (one, other)));
    for ((one, other), tile) in pairs.zip(sums.as_chunks::<{ TILE * TILE }>().0.iter()) {
        for (index, bits) in tile.iter().enumerate() {
            let left = one * TILE + index / TILE;
            let right = other * TILE + index % TILE;
            if left < columns && right < columns {
                out[left * columns + right] = f64::from_bits(*bits);
                out[right * columns + left] = f64::from_bits(*bits);
            }
        }
    }
    out
}
