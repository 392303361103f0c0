//! Tests of loading: type inference, counting of missing and malformed cells, and error locations.

use super::Dataset;
use crate::{
    chunk::write_chunks,
    reader::{ReadError, ReadOptions},
    schema::Schema,
    store::Store,
    value::{Value, ValueType},
};
use flate2::{Compression, write::GzEncoder};
use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
};

fn file(name: &str, bytes: &[u8]) -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(name);
    fs::write(&path, bytes).unwrap();
    (directory, path)
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn loaded(name: &str, bytes: &[u8], options: &ReadOptions) -> Result<Dataset, ReadError> {
    let (_directory, path) = file(name, bytes);
    Dataset::read(&path, options, None)
}

fn rows(store: &Store) -> Vec<Vec<Value>> {
    let chunk = &store.chunks()[0];
    (0..chunk.rows()).map(|row| chunk.columns().iter().map(|column| column.get(row)).collect()).collect()
}

const CSV: &[u8] = b"n,x,flag,at,name\n1,0.5,true,2013-01-01T10:00:00Z,\"a, b\"\nNA,2,FALSE,2013-01-02,\n-3,,NA,NA,c\n";

fn expected() -> Vec<Vec<Value>> {
    let at = |text| Value::Timestamp(crate::timestamp::parse(text).unwrap());
    vec![
        vec![Value::I64(1), Value::F64(0.5), Value::Bool(true), at("2013-01-01T10:00:00Z"), Value::Text("a, b".into())],
        vec![Value::Missing, Value::F64(2.0), Value::Bool(false), at("2013-01-02"), Value::Missing],
        vec![Value::I64(-3), Value::Missing, Value::Missing, Value::Missing, Value::Text("c".into())],
    ]
}

#[test]
fn types_are_inferred_from_plain_and_gzipped_csv() {
    for (name, bytes) in [("f.csv", CSV.to_vec()), ("f.csv.gz", gzip(CSV)), ("f", CSV.to_vec())] {
        let dataset = loaded(name, &bytes, &ReadOptions::default()).unwrap();
        let store = dataset.store();
        let kinds: Vec<ValueType> = store.schema().fields().iter().map(|field| field.kind).collect();
        assert_eq!(kinds, [ValueType::I64, ValueType::F64, ValueType::Bool, ValueType::Timestamp, ValueType::Text]);
        assert_eq!(rows(store), expected(), "{name}");
        assert_eq!((store.rows(), store.chunks()[0].columns()[0].zone().missing), (3, 1));
    }
}

#[test]
fn types_are_inferred_from_json_lines() {
    let lines = br#"{"n": 1, "x": 0.5, "flag": true, "at": "2013-01-01T10:00:00Z", "name": "a, b"}
{"x": 2, "flag": false, "at": "2013-01-02", "name": null}

{"n": -3, "name": "c"}
"#;
    let dataset = loaded("f.jsonl", lines, &ReadOptions::default()).unwrap();
    let store = dataset.store();
    let names: Vec<&str> = store.schema().fields().iter().map(|field| field.name.as_str()).collect();
    let index_of = |name: &str| names.iter().position(|other| *other == name).unwrap();
    let wanted = ["n", "x", "flag", "at", "name"].map(index_of);
    let got: Vec<Vec<Value>> =
        rows(store).iter().map(|row| wanted.iter().map(|at| row[*at].clone()).collect()).collect();
    assert_eq!(got, expected());
    assert_eq!(store.rows(), 3);
}

#[test]
fn malformed_cells_become_missing_and_are_counted() {
    let options = ReadOptions { schema: Some(Schema::parse("n:i64,name:text").unwrap()), ..ReadOptions::default() };
    let dataset = loaded("f.csv", b"name,n\na,1\nb,two\nc,3\nd,99999999999999999999\ne,5\n", &options).unwrap();
    let store = dataset.store();
    assert_eq!(store.chunks()[0].columns()[1].zone().missing, 2);
    let warnings = dataset.warnings(|_| true).concat();
    assert!(warnings.contains("`n`: 2 values read as null instead of i64, such as `two` in line 3"), "{warnings}");
    let options = ReadOptions { nulls: vec!["-".to_owned()], ..ReadOptions::default() };
    let dataset = loaded("f.csv", b"n\n1\n-\n", &options).unwrap();
    let store = dataset.store();
    assert_eq!(store.chunks()[0].columns()[0].zone().missing, 1);
}

#[test]
fn invalid_input_errors_name_the_location() {
    let declared =
        |schema: &str| ReadOptions { schema: Some(Schema::parse(schema).unwrap()), ..ReadOptions::default() };
    let compressed = gzip(&b"a,b\n1,2\n".repeat(10_000));
    for (name, bytes, options, expected) in [
        ("f.csv", &b"a,b\n1,2\n3\n"[..], ReadOptions::default(), "line 3: 1 cells, where the first line has 2"),
        ("f.csv", b"", ReadOptions::default(), "has no rows"),
        ("f.jsonl", b"", ReadOptions::default(), "has no rows"),
        ("f.jsonl", b"{\"a\":1}\n[1]\n", ReadOptions::default(), "line 2: not a JSON object"),
        ("f.jsonl", b"{\"a\":1}\n{\"a\":", ReadOptions::default(), "line 2: not JSON"),
        (
            "f.csv",
            b"a,b\n1,2\n",
            declared("c:i64"),
            "the schema declares `c`, which the file does not have: it has a, b",
        ),
        ("f.csv", b"a\nx\ny\n1\n", declared("a:i64"), "`a` is i64, but 2 of 3 values are not: `x` in line 2"),
        (
            "f.csv.gz",
            &compressed[..compressed.len() / 2],
            ReadOptions::default(),
            "the gzip stream is truncated or damaged",
        ),
        ("f.chunks", b"KVCHUNKSx", ReadOptions::default(), "not a chunk file"),
    ] {
        let error = loaded(name, bytes, &options).unwrap_err().to_string();
        assert!(error.contains(expected), "{name}: {error}");
    }
    let error = Dataset::read(Path::new("/nowhere/f.csv"), &ReadOptions::default(), None).unwrap_err();
    assert!(error.to_string().contains("/nowhere/f.csv"));
}

#[test]
fn chunk_file_loads_and_corruption_error_names_the_file() {
    let dataset = loaded("f.csv", CSV, &ReadOptions::default()).unwrap();
    let store = dataset.store();
    let mut bytes = Vec::new();
    write_chunks(&mut bytes, store.schema(), &store.chunks()).unwrap();
    let again = loaded("f.chunks", &bytes, &ReadOptions::default()).unwrap();
    assert_eq!(rows(again.store()), expected());
    let middle = bytes.len() - 40;
    bytes[middle] ^= 0x10;
    let error = loaded("flights.chunks", &bytes, &ReadOptions::default()).unwrap_err().to_string();
    assert!(error.contains("flights.chunks: the checksum of chunk 0 does not match"), "{error}");
}
