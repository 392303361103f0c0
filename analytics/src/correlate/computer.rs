//! Computer: who multiplies for a matrix of correlations.
//!
//! **Invariant.** What a GPU cannot do is done by the processor, and said; the coefficients differ by rounding alone.

use super::{Matrix, Series, matrix_by_loop};
#[cfg(feature = "gpu")]
use crate::kernel::cuda::{Cuda, open};

/// Who multiplies.
#[derive(Clone, Debug)]
pub enum Backend {
    /// One pair after the other.
    Scalar,
    /// So many threads.
    Cpu(usize),
    /// A GPU, and the threads that stand in for it.
    #[cfg(feature = "gpu")]
    Device(Cuda, usize),
}

impl Backend {
    /// A GPU.
    ///
    /// # Errors
    /// Says why there is none.
    #[cfg(feature = "gpu")]
    pub fn device(threads: usize) -> Result<Backend, String> {
        Ok(Backend::Device(open()?, threads))
    }

    /// A GPU.
    ///
    /// # Errors
    /// Always: this build has no kernel for one.
    #[cfg(not(feature = "gpu"))]
    pub fn device(_: usize) -> Result<Backend, String> {
        Err("built without the feature `gpu`".to_owned())
    }

    /// The matrix of some rows, and why somebody else than this one computed it, if so.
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
