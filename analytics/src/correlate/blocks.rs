//! Cache-blocked computation of a correlation matrix.
//!
//! ```text
//!   mean-centred, zero-padded columns ─▶ panels of 512 rows ─▶ tiles of 4 by 3 columns ─▶ sums of products
//! ```
//!
//! A tile's sums stay in registers, and each loaded number is multiplied three or four times. A panel of the tile's
//! seven columns fits in the L1 cache.
//!
//! **Invariant.** The order of additions does not depend on which thread does the work, so results are bit-identical.

use super::{Matrix, Series, pair};
use crate::kernel::cpu::dispatch::{Level, Work, run};

/// Tile dimensions in columns. 12 sums of four lanes leave registers free for the loads.
const LEFT: usize = 4;
const RIGHT: usize = 3;

/// SIMD lanes per sum.
const LANES: usize = 4;

/// Rows per panel.
const PANEL_ROWS: usize = 512;

/// Below this many products, starting a second thread costs more than it saves.
const PRODUCTS_MIN: usize = 1 << 20;

/// The mean-centred columns of a window, stored consecutively and zero-padded to whole tiles.
pub struct Centred {
    numbers: Vec<f64>,
    rows: usize,
    padded_rows: usize,
    has_gaps: Vec<bool>,
}

impl Centred {
    fn new(series: &Series, first: usize, rows: usize) -> Centred {
        let count = series.len();
        let level = Level::detect();
        let padded_rows = rows.next_multiple_of(LANES);
        let mut numbers = vec![0.0; padded_rows * count.next_multiple_of(LEFT * RIGHT)];
        let mut has_gaps = Vec::with_capacity(count);
        for (column, centred) in numbers.chunks_mut(padded_rows).take(count).enumerate() {
            let window = &series.column(column)[first..first + rows];
            // A missing value is NaN and makes the sum NaN.
            let mean = run(level, Total(window)) / rows as f64;
            has_gaps.push(!mean.is_finite());
            if mean.is_finite() {
                centred.iter_mut().zip(window).for_each(|(centred, number)| *centred = number - mean);
            }
        }
        Centred { numbers, rows, padded_rows, has_gaps }
    }

    /// The columns, without padding.
    #[cfg(feature = "gpu")]
    pub fn columns(&self) -> Vec<Vec<f64>> {
        let columns = self.numbers.chunks(self.padded_rows).take(self.has_gaps.len());
        columns.map(|column| column[..self.rows].to_vec()).collect()
    }

    fn column(&self, column: usize) -> &[f64] {
        &self.numbers[column * self.padded_rows..(column + 1) * self.padded_rows]
    }

    /// The dot product of every pair of columns, as a row-major matrix, computed on `threads` threads.
    pub fn products(&self, threads: usize) -> Vec<f64> {
        let count = self.has_gaps.len();
        let level = Level::detect();
        let bands = count.div_ceil(LEFT);
        let is_small = count * count / 2 * self.rows < PRODUCTS_MIN;
        let threads = if is_small { 1 } else { threads.clamp(1, bands) };
        // Later bands have fewer pairs, so bands are assigned round-robin.
        let share = |thread: usize| {
            let bands = (thread..bands).step_by(threads);
            bands.map(|band| (band, self.band(level, band * LEFT))).collect::<Vec<_>>()
        };
        let done: Vec<_> = std::thread::scope(|scope| {
            let others: Vec<_> = (1..threads).map(|thread| scope.spawn(move || share(thread))).collect();
            let mine = share(0);
            let others = others.into_iter().map(|other| other.join().expect("multiplying does not panic"));
            std::iter::once(mine).chain(others).flatten().collect()
        });
        let mut products = vec![0.0; count * count];
        for (band, sums) in done {
            for (index, sum) in sums.iter().enumerate() {
                let one = band * LEFT + index % LEFT;
                let other = index / LEFT;
                if one <= other && other < count {
                    products[one * count + other] = *sum;
                    products[other * count + one] = *sum;
                }
            }
        }
        products
    }

    /// The dot products of the `LEFT` columns from `first` with all columns from `first` on; `LEFT` sums per column.
    fn band(&self, level: Level, first: usize) -> Vec<f64> {
        let columns = self.numbers.len() / self.padded_rows;
        let mut sums = vec![0.0; columns * LEFT];
        for start in (0..self.padded_rows).step_by(PANEL_ROWS) {
            let rows = start..(start + PANEL_ROWS).min(self.padded_rows);
            let left = std::array::from_fn(|index| &self.column(first + index)[rows.clone()]);
            for other in (first / RIGHT * RIGHT..columns).step_by(RIGHT) {
                let right = std::array::from_fn(|index| &self.column(other + index)[rows.clone()]);
                let tile = run(level, Tile { left, right });
                for (sum, more) in sums[other * LEFT..].iter_mut().zip(tile.as_flattened()) {
                    *sum += more;
                }
            }
        }
        sums
    }
}

/// The correlation matrix of rows `first .. first + rows`. `products` computes the dot products.
pub fn matrix<E>(
    series: &Series,
    (first, rows): (usize, usize),
    products: impl FnOnce(&Centred) -> Result<Vec<f64>, E>,
) -> Result<Matrix, E> {
    let centred = Centred::new(series, first, rows);
    let count = series.len();
    let products = products(&centred)?;
    let roots: Vec<f64> = (0..count).map(|column| products[column * (count + 1)].sqrt()).collect();
    let mut coefficients = vec![f64::NAN; count * count];
    for one in 0..count {
        for other in one..count {
            let found = if centred.has_gaps[one] || centred.has_gaps[other] {
                let window = |column: usize| &series.column(column)[first..first + rows];
                pair(window(one), window(other)).unwrap_or(f64::NAN)
            } else {
                super::coefficient(products[one * count + other], roots[one], roots[other]).unwrap_or(f64::NAN)
            };
            coefficients[one * count + other] = found;
            coefficients[other * count + one] = found;
        }
    }
    Ok(Matrix::of(count, coefficients))
}

struct Total<'a>(&'a [f64]);

impl Work for Total<'_> {
    type Output = f64;

    #[inline(always)]
    fn work(self) -> f64 {
        let mut lanes = [0.0_f64; 16];
        let (blocks, rest) = self.0.as_chunks::<16>();
        for block in blocks {
            for lane in 0..16 {
                lanes[lane] += block[lane];
            }
        }
        lanes.iter().chain(rest).sum()
    }
}

/// Computes twelve dot products in one pass.
struct Tile<'a> {
    left: [&'a [f64]; LEFT],
    right: [&'a [f64]; RIGHT],
}

impl Work for Tile<'_> {
    type Output = [[f64; LEFT]; RIGHT];

    #[inline(always)]
    fn work(self) -> Self::Output {
        let blocks = self.left[0].len() / LANES;
        // Slicing all columns to one length removes the bounds checks from the loop.
        let left = self.left.map(|column| &column.as_chunks::<LANES>().0[..blocks]);
        let right = self.right;
        let right = right.map(|column| &column.as_chunks::<LANES>().0[..blocks]);
        let mut sums = [[[0.0_f64; LANES]; LEFT]; RIGHT];
        for block in 0..blocks {
            let left: [[f64; LANES]; LEFT] = std::array::from_fn(|index| left[index][block]);
            for j in 0..RIGHT {
                let right = right[j][block];
                for i in 0..LEFT {
                    for lane in 0..LANES {
                        sums[j][i][lane] += left[i][lane] * right[lane];
                    }
                }
            }
        }
        sums.map(|sums| sums.map(|lanes| (lanes[0] + lanes[2]) + (lanes[1] + lanes[3])))
    }
}
