//! Tests of the chunk format: round trips, golden bytes, corruption detection and fuzzing.

use super::*;
use crate::chunk::{Builder, builder::Cell};

fn sample_chunk() -> Chunk {
    let kinds = [
        ValueType::I64,
        ValueType::I64,
        ValueType::I64,
        ValueType::F64,
        ValueType::Bool,
        ValueType::Timestamp,
        ValueType::Text,
    ];
    let mut builder = Builder::new(kinds);
    for row in 0..130_u64 {
        let cells = [
            Cell::Pattern(row * 3),
            Cell::Pattern(row / 100 * 1_000_000),
            Cell::Pattern(row % 2 * 1_000_000_007),
            Cell::Pattern((row as f64 / 7.0).to_bits()),
            if row % 5 == 0 { Cell::Missing } else { Cell::Pattern(row % 2) },
            Cell::Pattern(row.wrapping_mul(0x9E37_79B9_7F4A_7C15)),
            if row % 9 == 0 { Cell::Missing } else { Cell::Text(["a", "b", "grüß"][row as usize % 3]) },
        ];
        for (column, cell) in cells.into_iter().enumerate() {
            builder.push(column, cell);
        }
        builder.end_row();
    }
    builder.seal(3).without(17).unwrap()
}

fn schema() -> Schema {
    Schema::parse("a:i64,b:i64,c:i64,d:f64,e:bool,f:timestamp=key[2],g:text=bytes[0..9]").unwrap()
}

#[test]
fn every_encoding_round_trips() {
    let chunk = sample_chunk();
    let tags: Vec<u8> = chunk
        .columns()
        .iter()
        .map(|column| match column.encoding() {
            Encoding::Words(_) => 0,
            Encoding::Packed { .. } => 1,
            Encoding::Distinct { .. } => 2,
            Encoding::Runs { .. } => 3,
            Encoding::Text { .. } => 4,
        })
        .collect();
    assert_eq!(tags, [1, 3, 2, 0, 1, 0, 4]);
    assert_eq!(decode_chunk(&encode_chunk(&chunk)).unwrap(), chunk);
    let mut file = Vec::new();
    write_chunks(&mut file, &schema(), &[Arc::new(chunk.clone()), Arc::new(chunk.clone())]).unwrap();
    let (read, chunks) = read_chunks(&file[..]).unwrap();
    assert_eq!((read, chunks.len()), (schema(), 2));
    assert_eq!(*chunks[1], chunk);
}

/// If these bytes change, the format version must change too.
#[test]
fn format_1_golden_bytes() {
    let bytes = encode_chunk(&sample_chunk());
    assert_eq!((bytes.len(), crc32fast::hash(&bytes)), FIXTURE);
}

const FIXTURE: (usize, u32) = (2_864, 1_829_758_302);

#[test]
fn bit_flips_and_truncation_are_detected() {
    let mut file = Vec::new();
    write_chunks(&mut file, &schema(), &[Arc::new(sample_chunk())]).unwrap();
    for at in 0..file.len() {
        let mut corrupted = file.clone();
        corrupted[at] ^= 1 << (at % 8);
        assert!(read_chunks(&corrupted[..]).is_err(), "corruption of byte {at} was not detected");
    }
    let mut corrupted = file.clone();
    let middle = file.len() - 200;
    corrupted[middle] ^= 1;
    let error = read_chunks(&corrupted[..]).unwrap_err().to_string();
    assert!(error.starts_with("the checksum of chunk 3 does not match"), "{error}");
    for length in 0..file.len() {
        assert!(read_chunks(&file[..length]).is_err(), "truncation to {length} bytes was not detected");
    }
}

#[test]
fn fuzz_decode_fails_or_yields_a_readable_chunk() {
    let valid = encode_chunk(&sample_chunk());
    bolero::check!().with_iterations(2_000).with_max_len(300).for_each(|input: &[u8]| {
        let _result = read_chunks(input);
        // Corrupt a valid chunk and recompute its checksum, so that field validation is exercised.
        let mut corrupted = valid[..valid.len() - 4].to_vec();
        for triple in input.chunks_exact(3) {
            let at = usize::from(u16::from_be_bytes([triple[0], triple[1]])) % corrupted.len();
            corrupted[at] = triple[2];
        }
        corrupted.extend(crc32fast::hash(&corrupted).to_be_bytes());
        if let Ok(chunk) = decode_chunk(&corrupted) {
            assert_eq!(encode_chunk(&chunk), corrupted);
            for column in chunk.columns() {
                (0..chunk.rows()).for_each(|row| drop(column.get(row)));
                let mut patterns = vec![0; chunk.rows()];
                column.patterns(0, &mut patterns);
            }
        }
    });
}
