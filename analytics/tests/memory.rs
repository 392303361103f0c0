//! Peak memory of loading a file, measured by a counting allocator.
//!
//! `KVORUM_FLIGHTS` names the full flights file. Without it, the project's sample is repeated 80 times.

use flate2::read::GzDecoder;
use kvorum_analytics::{limits::CHUNK_ROWS, load::Dataset, reader::ReadOptions};
use peak_alloc::PeakAlloc;
use std::{
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
};

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

/// Writes the sample's rows repeatedly, enough for several chunks.
fn many_flights(directory: &Path) -> PathBuf {
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("../data/flights-sample.csv.gz");
    let mut text = String::new();
    let sample = File::open(sample).expect("the sample is in the repository");
    GzDecoder::new(sample).read_to_string(&mut text).expect("it is text");
    let (names, rows) = text.split_once('\n').expect("the first line names the columns");
    let path = directory.join("flights.csv");
    std::fs::write(&path, format!("{names}\n{}", rows.repeat(80))).expect("the temporary directory is writable");
    path
}

#[test]
fn load_peaks_below_1_5x_column_bytes_plus_one_open_chunk() {
    let directory = tempfile::tempdir().unwrap();
    let file = std::env::var("KVORUM_FLIGHTS").map_or_else(|_| many_flights(directory.path()), PathBuf::from);
    let before = HEAP.current_usage();
    HEAP.reset_peak_usage();
    let dataset = Dataset::read(&file, &ReadOptions::default(), None).unwrap();
    let store = dataset.store();
    let growth = HEAP.peak_usage() - before;
    let columns = store.bytes() as usize;
    // Open rows are not packed yet: eight bytes per cell.
    let open = CHUNK_ROWS * 8 * store.schema().len();
    println!("{} rows: {columns} bytes of columns, heap grew by {growth}, an open chunk takes {open}", store.rows());
    assert!(store.rows() > 4 * CHUNK_ROWS as u64);
    assert!(growth <= columns * 3 / 2 + open, "{columns} bytes of columns, heap grew by {growth}, {open} for a chunk");
}
