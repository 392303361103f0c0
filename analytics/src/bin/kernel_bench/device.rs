//! GPU benchmarks: the common cases, plus device copies, uploads and correlation matrices.

use super::{
    Failure,
    cases::{CASES, Outcome, Row, TimedKernel},
    timed,
};
use kvorum_analytics::{
    intern::mix,
    kernel::{
        cuda::{Cuda, Measured, open},
        offload::Offload as _,
    },
};
use std::{
    io::{Write as _, stdout},
    time::Duration,
};

impl TimedKernel for Cuda {
    fn kernel_time(&self, _: Duration) -> Result<(Duration, Option<f64>), Failure> {
        let measured = self.measure(Measured::Launches)?;
        Ok((measured.took, Some(measured.occupancy)))
    }
}

/// Runs every case on the GPU and prints a table.
pub fn measure(bytes: usize, rounds: usize) -> Result<(), Failure> {
    let device = open()?;
    let peak = device.measure(Measured::Launches)?.peak;
    let name = device.device_name();
    let compiler = device.stats().compiler;
    writeln!(stdout(), "{name}, {:.0} GB/s; {compiler}; columns of {} MiB\n", peak / 1e9, bytes >> 20)?;
    Row::head()?;
    let mut copies = repeat(rounds, || Ok(device.measure(Measured::Copy(bytes))?.took))?;
    copies.sort();
    let row = Row { name: "copy", bytes: bytes as f64 * 2.0, rounds: &copies, peak: Some(peak), occupancy: None };
    row.print("- | - | -")?;
    for case in &CASES {
        let chunks = case.chunks(bytes)?;
        let mut outcome = case.run(&device, &chunks, rounds)?;
        case.print(&mut outcome, Some(peak))?;
    }
    for (name, columns) in [("correlation of 32 columns", 32), ("correlation of 200 columns", 200)] {
        let rows = bytes / 8 / columns;
        let series = |column: usize| (0..rows).map(|row| (mix((column << 32 | row) as u64) >> 40) as f64).collect();
        let series: Vec<Vec<f64>> = (0..columns).map(series).collect();
        let mut occupancy = None;
        let mut took = repeat(rounds.min(5), || {
            device.products(series.clone())?;
            let measured = device.measure(Measured::Launches)?;
            occupancy = Some(measured.occupancy);
            Ok(measured.took)
        })?;
        took.sort();
        let products = (columns * (columns + 1) / 2 * rows) as f64 * 2.0 / took[took.len() / 2].as_secs_f64();
        let row = Row { name, bytes: bytes as f64, rounds: &took, peak: Some(peak), occupancy };
        row.print(&format!("{:.0} GFLOP/s | - | -", products / 1e9))?;
    }
    overlap(&device, bytes)
}

/// Compares, three times, a scan of non-resident columns with the transfer alone and the kernel alone.
fn overlap(device: &Cuda, bytes: usize) -> Result<(), Failure> {
    let case = &CASES[3];
    writeln!(stdout(), "\nTransfer/compute overlap: whole scan, transfer alone, kernel alone, ratio to the longer")?;
    // Warm up, to exclude compilation and the first transfer.
    drop(case.run(device, &case.chunks(1 << 20)?, 1)?);
    for _ in 0..3 {
        let chunks = case.chunks(bytes)?;
        let moved: usize = chunks.iter().flat_map(|chunk| chunk.columns()).map(|column| column.bytes()).sum();
        let Outcome { cold, mut rounds, .. } = case.run(device, &chunks, 3)?;
        rounds.sort();
        let transfer = device.measure(Measured::Upload(moved))?.took;
        let ratio = cold.as_secs_f64() / transfer.max(rounds[1]).as_secs_f64();
        writeln!(stdout(), "{cold:?}, {transfer:?}, {:?}: {ratio:.2} ×", rounds[1])?;
    }
    Ok(())
}

fn repeat(rounds: usize, mut work: impl FnMut() -> Result<Duration, Failure>) -> Result<Vec<Duration>, Failure> {
    (0..rounds.max(1)).map(|_| timed(&mut work).0).collect()
}
