//! The inner loop of the matrix multiplication: a tile of sums that stays in registers, for each instruction set.
//!
//! The x86 tiles use intrinsics, because the compiler does not keep so many vectors of plain arrays in registers.
//!
//! **Invariant.** Every tile adds a sum's rows in order, so all that use fused multiply-add give the same bits.

use crate::kernel::cpu::dispatch::Level;

/// Columns of a strip: one cache line a row.
pub const STRIP: usize = 8;

/// Strips of a band. With AVX-512, its sums with one strip take 24 of the 32 registers.
pub const BAND_STRIPS: usize = 3;

/// Rows of a panel. A band of it fits in the L1 cache.
pub const PANEL_ROWS: usize = 128;

/// One row of a strip.
#[derive(Clone, Copy, Default)]
#[repr(align(64))]
pub struct Line(pub [f64; STRIP]);

pub type Strip = [Line; PANEL_ROWS];

/// The sums of one column with each column of a band.
pub type Sums = [Line; BAND_STRIPS];

/// Adds the products of each column of `left` with each column of `band`, over the rows of `left`.
pub fn multiply(level: Level, left: &[Line], band: &[Strip], sums: &mut [Sums; STRIP]) {
    #[cfg(target_arch = "x86_64")]
    #[expect(unsafe_code, reason = "a `Level` of a set exists only if the CPU supports it")]
    if level.has_fma() {
        return match band.try_into() {
            Ok(band) if level.has_512_bits() => unsafe { x86::with_avx512(left, band, sums) },
            _ => unsafe { x86::with_avx2(left, band, sums) },
        };
    }
    if level.has_fma() {
        portable(left, band, sums, f64::mul_add);
    } else {
        portable(left, band, sums, |left, right, sum| left * right + sum);
    }
}

/// Tiles of two columns by one strip.
fn portable(left: &[Line], band: &[Strip], sums: &mut [Sums; STRIP], mul_add: impl Fn(f64, f64, f64) -> f64) {
    for (strip, right) in band.iter().enumerate() {
        for column in (0..STRIP).step_by(2) {
            let mut first = [0.0; STRIP];
            let mut second = [0.0; STRIP];
            for (left, right) in left.iter().zip(right) {
                for lane in 0..STRIP {
                    first[lane] = mul_add(left.0[column], right.0[lane], first[lane]);
                    second[lane] = mul_add(left.0[column + 1], right.0[lane], second[lane]);
                }
            }
            add(&mut sums[column][strip], first);
            add(&mut sums[column + 1][strip], second);
        }
    }
}

#[inline]
fn add(sums: &mut Line, more: [f64; STRIP]) {
    for (sum, more) in sums.0.iter_mut().zip(more) {
        *sum += more;
    }
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use super::{BAND_STRIPS, Line, PANEL_ROWS, STRIP, Strip, Sums, add};
    use std::{
        arch::x86_64::{
            __m256d, __m512d, _mm256_fmadd_pd, _mm256_set1_pd, _mm256_setzero_pd, _mm512_fmadd_pd, _mm512_set1_pd,
            _mm512_setzero_pd,
        },
        mem::transmute,
    };

    /// One tile of eight columns by three strips.
    #[target_feature(enable = "avx512f")]
    #[expect(unsafe_code, reason = "sound: a vector is eight f64")]
    pub fn with_avx512(left: &[Line], band: &[Strip; BAND_STRIPS], sums: &mut [Sums; STRIP]) {
        let mut tile = [[_mm512_setzero_pd(); BAND_STRIPS]; STRIP];
        for (row, left) in left.iter().enumerate().take(PANEL_ROWS) {
            let right = [band[0][row].0, band[1][row].0, band[2][row].0];
            let right = unsafe { transmute::<[[f64; STRIP]; BAND_STRIPS], [__m512d; BAND_STRIPS]>(right) };
            for (tile, left) in tile.iter_mut().zip(&left.0) {
                for (sum, right) in tile.iter_mut().zip(&right) {
                    *sum = _mm512_fmadd_pd(_mm512_set1_pd(*left), *right, *sum);
                }
            }
        }
        for (sums, more) in sums.as_flattened_mut().iter_mut().zip(tile.as_flattened()) {
            add(sums, unsafe { transmute::<__m512d, [f64; STRIP]>(*more) });
        }
    }

    /// Tiles of four columns by one strip.
    #[target_feature(enable = "avx2,fma")]
    pub fn with_avx2(left: &[Line], band: &[Strip], sums: &mut [Sums; STRIP]) {
        for (strip, right) in band.iter().enumerate() {
            for column in [0, 4] {
                let mut tile = [[_mm256_setzero_pd(); 2]; 4];
                for (left, right) in left.iter().zip(right) {
                    let right: [__m256d; 2] = bytemuck::cast(right.0);
                    for (tile, left) in tile.iter_mut().zip(&left.0[column..column + 4]) {
                        tile[0] = _mm256_fmadd_pd(_mm256_set1_pd(*left), right[0], tile[0]);
                        tile[1] = _mm256_fmadd_pd(_mm256_set1_pd(*left), right[1], tile[1]);
                    }
                }
                for (sums, more) in sums[column..].iter_mut().zip(&tile) {
                    add(&mut sums[strip], bytemuck::cast(*more));
                }
            }
        }
    }
}
