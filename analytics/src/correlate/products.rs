//! Dot products of mean-centred columns, as a register-blocked matrix multiplication.
//!
//! ```text
//!   128 rows of every column ─centre, transpose─▶ strips of 8 columns ─▶ tiles of up to 8 by 24 sums, in registers
//! ```
//!
//! **Invariant.** Each sum adds a panel's rows in order, and then the panels in order. So results are bit-identical on
//! any number of threads and with any vector width. Only an x86 CPU without fused multiply-add rounds differently.

use super::tiles::{self, BAND_STRIPS, Line, PANEL_ROWS, STRIP, Sums};
use crate::kernel::cpu::dispatch::{Level, Work, run};

/// Columns of a band, which is the unit of work of a thread.
const BAND: usize = STRIP * BAND_STRIPS;

/// Products that are worth a thread of their own.
const THREAD_PRODUCTS_MIN: usize = 1 << 22;

/// The mean of a column; not finite if a value is missing or infinite. It is summed relative to the first value, so
/// that a constant column has exactly that mean.
pub fn mean(level: Level, column: &[f64]) -> f64 {
    let origin = column.first().copied().unwrap_or(0.0);
    origin + run(level, Total { column, origin }) / column.len() as f64
}

/// The dot product of every pair of columns less their means, as a row-major matrix.
pub fn products(level: Level, columns: &[&[f64]], means: &[f64], threads: usize) -> Vec<f64> {
    let count = columns.len();
    let bands = count.div_ceil(BAND);
    let threads = threads.min(count * count / 2 * columns[0].len() / THREAD_PRODUCTS_MIN).clamp(1, bands);
    // A band is multiplied with the columns up to its own, so later bands have more work: they are dealt round-robin.
    let mut sums: Vec<Vec<Sums>> = (1..=bands).map(|band| vec![Sums::default(); band * BAND]).collect();
    let mut shares: Vec<Vec<(usize, &mut [Sums])>> = (0..threads).map(|_| Vec::new()).collect();
    for (band, sums) in sums.iter_mut().enumerate() {
        shares[band % threads].push((band, sums));
    }
    std::thread::scope(|scope| {
        let own = shares.pop().expect("there is at least one thread");
        for share in shares {
            scope.spawn(move || multiply(level, columns, means, share));
        }
        multiply(level, columns, means, own);
    });
    let mut products = vec![0.0; count * count];
    for one in 0..count {
        for (other, sums) in sums[one / BAND][..=one].iter().enumerate() {
            let sum = sums[one % BAND / STRIP].0[one % STRIP];
            products[one * count + other] = sum;
            products[other * count + one] = sum;
        }
    }
    products
}

/// Computes the sums of some bands.
fn multiply(level: Level, columns: &[&[f64]], means: &[f64], mut bands: Vec<(usize, &mut [Sums])>) {
    let mut panel = vec![[Line::default(); PANEL_ROWS]; columns.len().div_ceil(STRIP)];
    for first in (0..columns[0].len()).step_by(PANEL_ROWS) {
        let rows = PANEL_ROWS.min(columns[0].len() - first);
        for ((strip, columns), means) in panel.iter_mut().zip(columns.chunks(STRIP)).zip(means.chunks(STRIP)) {
            run(level, Pack { lines: &mut strip[..rows], columns, means, first });
        }
        for (band, sums) in &mut bands {
            let begin = *band * BAND_STRIPS;
            let end = panel.len().min(begin + BAND_STRIPS);
            for (left, sums) in panel[..end].iter().zip(sums.as_chunks_mut().0) {
                tiles::multiply(level, &left[..rows], &panel[begin..end], sums);
            }
        }
    }
}

struct Total<'a> {
    column: &'a [f64],
    origin: f64,
}

impl Work for Total<'_> {
    type Output = f64;

    #[inline(always)]
    fn work(self) -> f64 {
        let mut lanes = [0.0_f64; 16];
        let (blocks, rest) = self.column.as_chunks::<16>();
        for block in blocks {
            for lane in 0..16 {
                lanes[lane] += block[lane] - self.origin;
            }
        }
        lanes.into_iter().chain(rest.iter().map(|number| number - self.origin)).sum()
    }
}

/// Centres and transposes the rows from `first` of up to eight columns.
struct Pack<'a> {
    lines: &'a mut [Line],
    columns: &'a [&'a [f64]],
    means: &'a [f64],
    first: usize,
}

impl Work for Pack<'_> {
    type Output = ();

    #[inline(always)]
    fn work(self) {
        // The last strip is padded with copies of its last column, whose sums are not used.
        let last = self.columns.len() - 1;
        let rows = self.lines.len();
        let columns: [&[f64]; STRIP] = std::array::from_fn(|at| &self.columns[at.min(last)][self.first..][..rows]);
        let means: [f64; STRIP] = std::array::from_fn(|at| self.means[at.min(last)]);
        for (row, line) in self.lines.iter_mut().enumerate() {
            for at in 0..STRIP {
                line.0[at] = columns[at][row] - means[at];
            }
        }
    }
}
