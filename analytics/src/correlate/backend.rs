//! Selects the CPU or GPU backend for correlation matrices.
//!
//! **Invariant.** If the GPU fails, the CPU computes the matrix and the reason is reported. Coefficients differ only by
//! rounding.

use super::{Matrix, Series, matrix_by_loop};
#[cfg(feature = "gpu")]
use crate::kernel::cuda::{Cuda, open};

/// The backend that computes correlation matrices.
#[derive(Clone, Debug)]
pub enum Backend {
    /// A plain loop over the pairs.
    Scalar,
    /// The CPU, with this many threads.
    Cpu(usize),
    /// A GPU, and the number of threads for the CPU fallback.
    #[cfg(feature = "gpu")]
    Device(Cuda, usize),
}

impl Backend {
    /// Opens the GPU backend.
    ///
    /// # Errors
    /// If no GPU is usable; the message gives the reason.
    #[cfg(feature = "gpu")]
    pub fn device(threads: usize) -> Result<Backend, String> {
        Ok(Backend::Device(open()?, threads))
    }

    /// Opens the GPU backend.
    ///
    /// # Errors
    /// Always: this build has no GPU support.
    #[cfg(not(feature = "gpu"))]
    pub fn device(_: usize) -> Result<Backend, String> {
        Err("built without the feature `gpu`".to_owned())
    }

    /// Computes the matrix of rows `first .. first + rows`. Also returns the reason if it fell back to the CPU.
    #[must_use]
    pub fn matrix(&self, series: &Series, first: usize, rows: usize) -> (Matrix, Option<String>) {
        match self {
            Backend::Scalar => (matrix_by_loop(series, first, rows), None),
            Backend::Cpu(threads) => (series.matrix(first, rows, *threads), None),
            #[cfg(feature = "gpu")]
            Backend::Device(device, threads) => match series.matrix_on(device, first, rows) {
                Ok(matrix) => (matrix, None),
                Err(reason) => (series.matrix(first, rows, *threads), Some(reason)),
            },
        }
    }
}
