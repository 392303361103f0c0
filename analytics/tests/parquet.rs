//! The Parquet reader on nested rows in each page layout, and its memory on small files that stand for huge rows.
#![allow(clippy::unwrap_used, reason = "test helpers panic as tests do")]

use kvorum_analytics::reader::{ReadOptions, Reader, Record};
use parquet::{
    basic::{Compression, Encoding},
    column::writer::ColumnWriter,
    data_type::{ByteArray, Int96},
    file::{
        properties::{WriterProperties, WriterPropertiesBuilder, WriterVersion},
        writer::SerializedFileWriter,
    },
    schema::parser::parse_message_type,
};
use peak_alloc::PeakAlloc;
use std::sync::{Arc, Mutex};
use tempfile::NamedTempFile;

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

/// Keeps the tests apart if they share a process, and so the allocator.
static TURN: Mutex<()> = Mutex::new(());

const TEXTS: &str = "optional group v (LIST) { repeated group list { optional binary element (STRING); } }";

/// The values of a column, its definition levels and its repetition levels.
type Column<'a> = (Vec<ByteArray>, &'a [i16], &'a [i16]);

fn properties() -> WriterPropertiesBuilder {
    WriterProperties::builder().set_compression(Compression::ZSTD(Default::default()))
}

/// Writes the same columns into each of two row groups. Numbers are given as text.
fn write(fields: &str, properties: WriterPropertiesBuilder, columns: &[Column<'_>]) -> NamedTempFile {
    let file = NamedTempFile::with_suffix(".parquet").unwrap();
    let schema = Arc::new(parse_message_type(&format!("message m {{ {fields} }}")).unwrap());
    let mut writer = SerializedFileWriter::new(file.reopen().unwrap(), schema, Arc::new(properties.build())).unwrap();
    for _ in 0..2 {
        let mut group = writer.next_row_group().unwrap();
        for (values, definitions, repetitions) in columns {
            let [definitions, repetitions] =
                [*definitions, *repetitions].map(|it| Some(it).filter(|it| !it.is_empty()));
            let texts = values.iter().map(|value| value.as_utf8().unwrap());
            let mut leaf = group.next_column().unwrap().unwrap();
            match leaf.untyped() {
                ColumnWriter::ByteArrayColumnWriter(out) => out.write_batch(values, definitions, repetitions),
                ColumnWriter::DoubleColumnWriter(out) => {
                    let numbers: Vec<f64> = texts.map(|text| text.parse().unwrap()).collect();
                    out.write_batch(&numbers, definitions, repetitions)
                }
                ColumnWriter::Int96ColumnWriter(out) => {
                    let time =
                        |text: &str| Int96::from(text.split(':').map(|it| it.parse().unwrap()).collect::<Vec<_>>());
                    out.write_batch(&texts.map(time).collect::<Vec<_>>(), definitions, repetitions)
                }
                _ => unreachable!("no test has another type"),
            }
            .unwrap();
            leaf.close().unwrap();
        }
        group.close().unwrap();
    }
    writer.close().unwrap();
    file
}

fn values(words: &str) -> Vec<ByteArray> {
    words.split(' ').map(ByteArray::from).collect()
}

/// The JSON or the problem of each row, and then the error, if any.
fn read(file: &NamedTempFile, options: &ReadOptions) -> Vec<String> {
    let mut reader = Reader::open(file.path(), options).unwrap();
    let mut rows = Vec::new();
    loop {
        match reader.next_record() {
            Ok(Some((_, Record::Object(text)))) => rows.push(text.to_owned()),
            Ok(Some((_, Record::Bad { problem, .. }))) => rows.push(problem),
            Ok(_) => return rows,
            Err(error) => return [rows, vec![error.to_string()]].concat(),
        }
    }
}

#[test]
fn nested_rows_are_assembled_in_every_layout() {
    let _turn = TURN.lock();
    let fields = "
        optional group items (LIST) { repeated group list { optional group element {
            required binary sku (STRING); repeated double sizes; } } }
        optional group prices (MAP) { repeated group key_value {
            required double key; optional binary value (STRING); } }
        required group old (LIST) { repeated binary array (STRING); }";
    let columns: [Column<'_>; 5] = [
        (values("a b"), &[3, 2, 3, 1, 0], &[0, 1, 1, 0, 0]),
        (values("1 2"), &[4, 4, 2, 3, 1, 0], &[0, 2, 1, 1, 0, 0]),
        (values("1.5 2"), &[0, 2, 2, 1], &[0, 0, 1, 0]),
        (values("x"), &[0, 3, 2, 1], &[0, 0, 1, 0]),
        (values("p q r"), &[1, 1, 0, 1], &[0, 1, 0, 0]),
    ];
    let expected = [
        r#"{"items":[{"sku":"a","sizes":[1.0,2.0]},null,{"sku":"b","sizes":[]}],"prices":null,"old":["p","q"]}"#,
        r#"{"items":[],"prices":{"1.5":"x","2.0":null},"old":[]}"#,
        r#"{"items":null,"prices":{},"old":["r"]}"#,
    ];
    for version in [WriterVersion::PARQUET_1_0, WriterVersion::PARQUET_2_0] {
        for (has_dictionary, page_rows) in [(true, 1), (true, 100), (false, 1), (false, 100)] {
            let layout = properties().set_writer_version(version).set_dictionary_enabled(has_dictionary);
            let layout = layout.set_write_batch_size(page_rows).set_data_page_row_count_limit(page_rows);
            assert_eq!(read(&write(fields, layout, &columns), &ReadOptions::default()), expected.repeat(2));
        }
    }
}

#[test]
fn old_timestamps_keep_their_digits_and_nan_needs_a_flag() {
    let _turn = TURN.lock();
    let columns: [Column<'_>; 2] = [(values("1001:0:2440588 2000:0:5373484"), &[], &[]), (values("inf NaN"), &[], &[])];
    let file = write("required int96 at; required double x;", properties(), &columns);
    let mut options = ReadOptions::default();
    let rows = read(&file, &options);
    assert_eq!(rows[0], r#"{"at":"1970-01-01T00:00:00.000001001Z","x":"inf"}"#);
    assert!(rows[1].contains("`x` is NaN") && rows[1].contains("--null NaN"), "{rows:?}");
    options.nulls = vec!["NaN".to_owned()];
    assert_eq!(read(&file, &options)[1], r#"{"at":"9999-12-31T00:00:00.000002Z","x":null}"#);
}

/// A file whose rows are one list of `count` times `text`, or nulls without it.
fn long_list(text: Option<&str>, count: usize, properties: WriterPropertiesBuilder) -> NamedTempFile {
    let definitions = vec![if text.is_some() { 3 } else { 2 }; count];
    let mut repetitions = vec![1; count];
    repetitions[0] = 0;
    let values = text.map_or_else(Vec::new, |text| vec![ByteArray::from(text); count]);
    write(TEXTS, properties, &[(values, &definitions, &repetitions)])
}

#[test]
fn row_past_its_limit_is_refused_before_it_is_expanded() {
    let _turn = TURN.lock();
    let text = "x".repeat(1_000_000);
    let with_prefixes = properties().set_dictionary_enabled(false).set_encoding(Encoding::DELTA_BYTE_ARRAY);
    let huge = "x".repeat(110 << 20);
    let files = [
        (long_list(Some(&text), 300, properties()), "line 1: the row is longer"),
        (long_list(Some(&text), 300, with_prefixes), "line 1: the row is longer"),
        (long_list(None, 15_000_000, properties()), "line 1: the row is longer"),
        (long_list(Some(&huge), 1, properties().set_dictionary_enabled(false)), "--page-memory-max"),
    ];
    for (file, problem) in files {
        let before = HEAP.current_usage();
        HEAP.reset_peak_usage();
        let rows = read(&file, &ReadOptions::default());
        assert!(matches!(&rows[..], [error] if error.contains(problem)), "{rows:?}");
        assert!(HEAP.peak_usage() - before < 64 << 20, "{problem}: {} bytes", HEAP.peak_usage() - before);
    }
}

#[test]
fn rows_after_a_long_one_and_large_pages_are_read() {
    let _turn = TURN.lock();
    let file = long_list(Some(&"x".repeat(1_000_000)), 20, properties().set_dictionary_enabled(false));
    let mut options = ReadOptions::default();
    assert_eq!(read(&file, &options), ["the row is longer than the limit of 17825792 bytes"; 2]);
    options.page_memory_max = Some(1 << 10);
    assert!(read(&file, &options)[0].contains("--page-memory-max"));
}
