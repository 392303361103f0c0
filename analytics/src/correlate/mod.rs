//! Pearson correlation matrices of time series, over one window or rolling windows.
//!
//! The input has one column per series and one row per point in time, taken as levels or as returns. For each window
//! the columns are mean-centred and their pairwise dot products computed, by `products` on the CPU or `kernel::cuda`
//! on a GPU.
//!
//! **Invariant.** A coefficient uses the rows where both series have a value. It is between -1 and 1, and missing if a
//! series is constant. The order of additions is fixed, so results are bit-identical on any number of threads.

mod backend;
mod products;
mod tiles;
mod window;

pub use backend::Backend;

use crate::{chunk::Chunk, kernel::cpu::dispatch::Level, value::ValueType};
use std::sync::Arc;
use thiserror::Error;
use window::Window;

/// The most series in one matrix.
pub const SERIES_MAX: usize = 4_096;

/// What is correlated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// The values themselves.
    Levels,
    /// The relative change from one row to the next.
    Returns,
}

/// Invalid input for a correlation matrix.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CorrelateError {
    /// Fewer than two series.
    #[error("correlation needs at least two numeric columns, found {0}")]
    TooFew(usize),
    /// More than `SERIES_MAX` series.
    #[error("{0} columns, more than series_max ({SERIES_MAX})")]
    TooMany(usize),
    /// A column is not numeric.
    #[error("the column `{0}` is {1}, not numeric")]
    NotNumbers(String, ValueType),
    /// A window that does not fit.
    #[error("a window of {window} rows does not fit into {rows}")]
    Window {
        /// The requested window size, in rows.
        window: usize,
        /// The number of rows available.
        rows: usize,
    },
}

/// Series of equal length. NaN marks a missing value.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    columns: Vec<Vec<f64>>,
    rows: usize,
}

/// The correlation coefficient of every pair of series. NaN marks an undefined one.
#[derive(Clone, Debug, PartialEq)]
pub struct Matrix {
    series: usize,
    coefficients: Vec<f64>,
}

impl Matrix {
    /// Builds a matrix from coefficients in row-major order.
    ///
    /// # Panics
    /// If there are not `series` × `series` of them.
    #[must_use]
    pub fn of(series: usize, coefficients: Vec<f64>) -> Matrix {
        assert_eq!(coefficients.len(), series * series, "expected one coefficient per pair of series");
        Matrix { series, coefficients }
    }

    /// The coefficient of two series.
    #[must_use]
    pub fn get(&self, one: usize, other: usize) -> Option<f64> {
        let coefficient = self.coefficients[one * self.series + other];
        (!coefficient.is_nan()).then_some(coefficient)
    }

    /// All coefficients in row-major order; NaN if undefined.
    #[must_use]
    pub fn coefficients(&self) -> &[f64] {
        &self.coefficients
    }
}

impl Series {
    /// Wraps series of equal length.
    ///
    /// # Errors
    /// If there are fewer than two, or too many.
    ///
    /// # Panics
    /// If their lengths differ.
    pub fn new(columns: Vec<Vec<f64>>) -> Result<Series, CorrelateError> {
        if columns.len() < 2 {
            return Err(CorrelateError::TooFew(columns.len()));
        }
        if columns.len() > SERIES_MAX {
            return Err(CorrelateError::TooMany(columns.len()));
        }
        let rows = columns[0].len();
        assert!(columns.iter().all(|column| column.len() == rows), "series of the same length");
        Ok(Series { columns, rows })
    }

    /// Extracts columns from chunks, in row order, skipping deleted rows.
    ///
    /// # Errors
    /// As [`Series::new`], and if a column is not numeric.
    pub fn of_chunks(chunks: &[Arc<Chunk>], columns: &[(usize, &str)]) -> Result<Series, CorrelateError> {
        let mut series = vec![Vec::new(); columns.len()];
        let mut patterns = Vec::new();
        for chunk in chunks {
            patterns.resize(chunk.rows(), 0);
            for ((index, name), series) in columns.iter().zip(&mut series) {
                let column = &chunk.columns()[*index];
                if !matches!(column.kind(), ValueType::I64 | ValueType::F64) {
                    return Err(CorrelateError::NotNumbers((*name).to_owned(), column.kind()));
                }
                column.patterns(0, &mut patterns);
                let is_float = column.kind() == ValueType::F64;
                series.reserve(chunk.rows_alive());
                for (row, pattern) in patterns.iter().enumerate() {
                    if chunk.deleted().is_some_and(|deleted| deleted.contains(row)) {
                        continue;
                    }
                    let is_present = column.present().is_none_or(|present| present.contains(row));
                    let number = if is_float { f64::from_bits(*pattern) } else { pattern.cast_signed() as f64 };
                    series.push(if is_present { number } else { f64::NAN });
                }
            }
        }
        Series::new(series)
    }

    /// The number of series.
    #[must_use]
    pub fn len(&self) -> usize {
        self.columns.len()
    }

    /// Always false: there are at least two series.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.columns.is_empty()
    }

    /// The number of rows.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// One series.
    #[must_use]
    pub fn column(&self, index: usize) -> &[f64] {
        &self.columns[index]
    }

    /// Converts the series to `measure`. Returns have one row fewer; a return from or to a missing value, or from zero,
    /// is missing.
    #[must_use]
    pub fn measured(self, measure: Measure) -> Series {
        match measure {
            Measure::Levels => self,
            Measure::Returns => {
                let change = |pair: &[f64]| if pair[0] == 0.0 { f64::NAN } else { pair[1] / pair[0] - 1.0 };
                let columns = self.columns.iter().map(|column| column.windows(2).map(change).collect()).collect();
                Series { columns, rows: self.rows.saturating_sub(1) }
            }
        }
    }

    /// The correlation matrix of rows `first .. first + rows`, computed on `threads` threads.
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[must_use]
    pub fn matrix(&self, first: usize, rows: usize, threads: usize) -> Matrix {
        let window = Window::new(self, first, rows, Level::detect());
        window.matrix(window.products(threads))
    }

    /// Like `matrix`, on a GPU.
    ///
    /// # Errors
    /// If the device fails; the message gives the reason.
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[cfg(feature = "gpu")]
    pub fn matrix_on(&self, device: &crate::kernel::cuda::Cuda, first: usize, rows: usize) -> Result<Matrix, String> {
        let window = Window::new(self, first, rows, Level::detect());
        Ok(window.matrix(device.products(window.centred())?))
    }

    /// The first rows of windows of `window` rows, `step` apart, aligned so that the last window ends with the data.
    ///
    /// # Errors
    /// If `window` is less than two or exceeds the number of rows.
    pub fn windows(&self, window: usize, step: usize) -> Result<Vec<usize>, CorrelateError> {
        if window < 2 || window > self.rows {
            return Err(CorrelateError::Window { window, rows: self.rows });
        }
        let last = self.rows - window;
        Ok((0..=last).rev().step_by(step.max(1)).collect::<Vec<_>>().into_iter().rev().collect())
    }
}

/// Reference implementation and benchmark baseline: a plain loop over pairs and rows.
#[must_use]
pub fn matrix_by_loop(series: &Series, first: usize, rows: usize) -> Matrix {
    let count = series.len();
    let mut coefficients = vec![f64::NAN; count * count];
    let window = |column: usize| &series.columns[column][first..first + rows];
    for one in 0..count {
        for other in one..count {
            let found = pair(window(one), window(other)).unwrap_or(f64::NAN);
            coefficients[one * count + other] = found;
            coefficients[other * count + one] = found;
        }
    }
    Matrix { series: count, coefficients }
}

/// Pearson's coefficient of the rows where both have a value, in two passes.
fn pair(left: &[f64], right: &[f64]) -> Option<f64> {
    let both = || left.iter().zip(right).filter(|(left, right)| !left.is_nan() && !right.is_nan());
    let (origin_left, origin_right) = both().next()?;
    let mut count = 0.0;
    let mut sum_left = 0.0;
    let mut sum_right = 0.0;
    for (left, right) in both() {
        count += 1.0;
        sum_left += left - origin_left;
        sum_right += right - origin_right;
    }
    let mean_left = origin_left + sum_left / count;
    let mean_right = origin_right + sum_right / count;
    let mut squares_left = 0.0;
    let mut squares_right = 0.0;
    let mut products = 0.0;
    for (left, right) in both() {
        let left = left - mean_left;
        let right = right - mean_right;
        squares_left += left * left;
        squares_right += right * right;
        products += left * right;
    }
    coefficient(products, squares_left.sqrt(), squares_right.sqrt())
}

/// Computes a coefficient from the dot product and the two norms.
fn coefficient(products: f64, root_left: f64, root_right: f64) -> Option<f64> {
    let scale = root_left * root_right;
    (scale > 0.0 && scale.is_finite()).then(|| (products / scale).clamp(-1.0, 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::intern::mix;

    fn series(count: usize, rows: usize, gaps: bool) -> Series {
        let number = |column: usize, row: usize| {
            let random = mix((column * 1_000_003 + row) as u64);
            if gaps && random.is_multiple_of(13) {
                return f64::NAN;
            }
            (random % 2_001) as f64 / 10.0 + (row % 17) as f64 * (column % 5) as f64
        };
        Series::new((0..count).map(|column| (0..rows).map(|row| number(column, row)).collect()).collect()).unwrap()
    }

    #[test]
    fn blocked_matrix_matches_plain_loop_on_any_thread_count() {
        for (count, rows, gaps) in [(2, 2, false), (5, 64, false), (9, 100, true), (33, 257, false), (70, 31, true)] {
            let series = series(count, rows, gaps);
            let expected = matrix_by_loop(&series, 0, rows);
            let got = series.matrix(0, rows, 1);
            for (got, expected) in got.coefficients().iter().zip(expected.coefficients()) {
                let is_same = (got.is_nan() && expected.is_nan()) || (got - expected).abs() < 1e-12;
                assert!(is_same, "{count} × {rows}: {got} {expected}");
            }
            let on_three = series.matrix(0, rows, 3);
            let bits = |matrix: &Matrix| matrix.coefficients().iter().map(|c| c.to_bits()).collect::<Vec<_>>();
            assert_eq!(bits(&got), bits(&on_three));
        }
    }

    #[test]
    fn products_have_the_same_bits_on_any_threads_and_vector_width() {
        // Large enough for two threads, with a partial strip, band and panel.
        let series = series(83, 2_500, false);
        let products = |level, threads| Window::new(&series, 3, 2_490, level).products(threads);
        let best = products(Level::detect(), 2);
        for level in Level::all() {
            let found = products(level, 1);
            if level.has_fma() == Level::detect().has_fma() {
                assert!(found == best, "{level:?}");
            }
            assert!(found.iter().zip(&best).all(|(found, best)| (found - best).abs() < 1e-6), "{level:?}");
        }
    }

    #[test]
    fn constant_series_has_no_coefficient() {
        let series = Series::new(vec![vec![1.0; 10], (0..10).map(f64::from).collect()]).unwrap();
        assert_eq!(series.matrix(0, 10, 1).get(0, 1), None);
        assert_eq!(series.matrix(0, 10, 1).get(1, 1), Some(1.0));
    }

    #[test]
    fn rounding_gives_a_constant_series_no_coefficient() {
        for constant in [0.1, 9.97e36] {
            let series = Series::new(vec![vec![constant; 1_000], (0..1_000).map(f64::from).collect()]).unwrap();
            assert_eq!(series.matrix(0, 1_000, 1).get(0, 1), None);
            assert_eq!(matrix_by_loop(&series, 0, 1_000).get(0, 1), None);
        }
    }

    #[test]
    fn returns_are_relative_changes_and_windows_align_to_the_end() {
        let series = Series::new(vec![vec![1.0, 2.0, 1.0, 0.0, 5.0], vec![1.0; 5]]).unwrap();
        let returns = series.clone().measured(Measure::Returns);
        assert_eq!(returns.rows(), 4);
        assert_eq!(&returns.columns[0][..3], [1.0, -0.5, -1.0]);
        assert!(returns.columns[0][3].is_nan());
        assert_eq!(series.windows(3, 1).unwrap(), [0, 1, 2]);
        assert_eq!(series.windows(2, 2).unwrap(), [1, 3]);
        assert!(series.windows(6, 1).is_err() && series.windows(1, 1).is_err());
        assert!(Series::new(vec![vec![1.0]]).is_err());
    }
}
