//! Tests of queries over files: headers, folders, and the types that Parquet declares.

use super::Dataset;
use crate::{
    chunk::write_chunks,
    executor::{Executor, KernelChoice, open_device},
    kernel::Cpu,
    query::{Bindings, Statement},
    reader::ReadOptions,
    schema::Schema,
    value::Value,
};
use arrow_schema::{DataType, Field, TimeUnit};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use parquet::{
    column::writer::ColumnWriter,
    file::{metadata::KeyValue, writer::SerializedFileWriter},
    schema::parser::parse_message_type,
};
use std::{fs, path::Path, sync::Arc, time::Duration};

/// The result as CSV, and the warnings in one text.
fn query(path: &Path, sql: &str, options: &ReadOptions) -> Result<(String, String), String> {
    let mut dataset = Dataset::read(path, options, None).map_err(|error| error.to_string())?;
    let statement = Statement::parse(sql, dataset.names(), &Bindings::default()).unwrap();
    dataset.check(&statement).map_err(|error| error.to_string())?;
    let executor = Executor::on_demand(Cpu::new(1), open_device);
    let outcome = dataset.run(&statement, (&executor, KernelChoice::Cpu), usize::MAX, &|| Duration::ZERO).unwrap();
    let mut csv = Vec::new();
    outcome.answer.write_csv(&mut csv).unwrap();
    Ok((String::from_utf8(csv).unwrap(), dataset.warnings(|_| true).join("\n")))
}

#[test]
fn ordinary_exports_are_read() {
    let folder = tempfile::tempdir().unwrap();
    for (name, text, expected, warning) in [
        ("a.csv", "a,a,a_1\nx,y,z\n", "a,a_2,a_1\nx,y,z\n", "the second is called `a_2`"),
        ("a.csv", "town,2019\nOslo,5\n", "town,2019\nOslo,5\n", ""),
        ("a.csv", "ok,sex\nt,f\nf,f\n", "ok,sex\nt,f\nf,f\n", ""),
        ("a.csv", "d,at\n2024-01-01,2024-01-01 00:00\n", "d,at\n2024-01-01,2024-01-01T00:00:00Z\n", ""),
        ("a.csv", "x\n1.000000000000000056e-01\n", "x\n0.1\n", ""),
        ("a.csv", "at\n2024-01-01T00:00:00.000000001Z\n", "at\n2024-01-01T00:00:00.000000001Z\n", ""),
        ("a.jsonl", r#"{"s":"NaN","y":-Infinity}"#, "s,y\nNaN,-inf\n", ""),
    ] {
        let path = folder.path().join(name);
        fs::write(&path, text).unwrap();
        let (csv, warnings) = query(&path, "SELECT *", &ReadOptions::default()).unwrap();
        assert_eq!(csv, expected);
        assert!(warnings.contains(warning) && warnings.is_empty() == warning.is_empty(), "{text}: {warnings}");
    }
}

#[test]
fn doubtful_files_are_read_only_with_a_flag() {
    let folder = tempfile::tempdir().unwrap();
    let default = ReadOptions::default;
    let declared = ReadOptions { schema: Some(Schema::parse("x:f64").unwrap()), ..default() };
    for (name, text, flag, options, expected) in [
        ("a.csv", "1,Oslo\n2,Graz\n", "--header", ReadOptions { header: true, ..default() }, "1,Oslo\n2,Graz\n"),
        ("a.csv", "x\n1.000000000000000001\n", "--schema 'x:f64'", declared, "x\n1.0\n"),
        (
            "a.jsonl",
            r#"{"x":NaN,"y":1}"#,
            "--null NaN",
            ReadOptions { nulls: vec!["NaN".into()], ..default() },
            "x,y\n,1\n",
        ),
    ] {
        let path = folder.path().join(name);
        fs::write(&path, text).unwrap();
        let error = query(&path, "SELECT *", &default()).unwrap_err();
        assert!(error.contains(flag), "{error}");
        assert_eq!(query(&path, "SELECT *", &options).unwrap().0, expected);
    }
}

#[test]
fn partition_folders_are_columns() {
    for (name, text) in [("part.csv", "a\nx\n"), ("part.jsonl", r#"{"a":"x"}"#)] {
        let folder = tempfile::Builder::new().prefix("not=this").tempdir().unwrap();
        for partition in ["year=2024/town=K%C3%B6ln", "year=__HIVE_DEFAULT_PARTITION__/town=7"] {
            fs::create_dir_all(folder.path().join(partition)).unwrap();
            fs::write(folder.path().join(partition).join(name), text).unwrap();
        }
        for path in ["", "*/*/part.*"] {
            let (csv, _) = query(&folder.path().join(path), "SELECT *", &ReadOptions::default()).unwrap();
            assert_eq!(csv, "a,year,town\nx,2024,Köln\nx,,7\n", "{name} in {path}");
        }
    }
}

#[test]
fn declared_types_survive_a_chunk_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a.csv");
    fs::write(&path, "p;t;j\n1,5;9:30;[1, 2]\n2,25;10:00;{}\n0,001;11:00;7\n").unwrap();
    let schema = Some(Schema::parse("p:decimal(5,2),t:time,j:json").unwrap());
    let options = ReadOptions { schema, decimal_comma: true, ..ReadOptions::default() };
    let (csv, warnings) = query(&path, "SELECT *", &options).unwrap();
    assert_eq!(csv, "p,t,j\n1.50,09:30:00,\"[1,2]\"\n2.25,10:00:00,{}\n,11:00:00,7\n");
    assert!(warnings.contains("null instead of decimal(5,2), such as `0,001` in line 4"), "{warnings}");
    let dataset = Dataset::read(&path, &options, None).unwrap();
    assert_eq!(dataset.store().chunks()[0].columns()[0].get(0), Value::F64(1.5));
    let store = dataset.typed_store();
    let kept = folder.path().join("a.chunks");
    write_chunks(&mut fs::File::create(&kept).unwrap(), store.schema(), &store.chunks()).unwrap();
    assert_eq!(query(&kept, "SELECT *", &ReadOptions::default()).unwrap().0, csv);
}

#[test]
fn folders_and_globs_are_read_in_order() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
    let read = |name: &str| query(&folder.path().join(name), "SELECT a", &ReadOptions::default()).map(|it| it.0);
    fs::create_dir(folder.path().join("sub")).unwrap();
    write("1.csv", "a,b\n1,x\n");
    write("sub/2.csv", "a,b\n2.5,y\n");
    write("_SUCCESS", "done");
    assert_eq!(read("").unwrap(), "a\n1.0\n2.5\n");
    assert_eq!(read("**/*.csv").unwrap(), "a\n1.0\n2.5\n");
    assert_eq!(read("*.csv").unwrap(), "a\n1\n");
    assert!(read("*.tsv").unwrap_err().ends_with("no file matches this pattern"));
    for (text, problem) in [("a,c\n1,x\n", "3.csv: has another header"), ("a,b\n1\n", "3.csv)")] {
        write("3.csv", text);
        let error = read("").unwrap_err();
        assert!(error.contains(problem), "{error}");
    }
    write("3.jsonl", "{}");
    fs::remove_file(folder.path().join("3.csv")).unwrap();
    assert!(read("").unwrap_err().contains("3.jsonl: has another format"));
}

/// Writes one column `v`. Its Arrow type is `arrow`, if that is given.
fn write_parquet(path: &Path, column: &str, arrow: Option<DataType>, values: &[&str]) {
    let schema = Arc::new(parse_message_type(&format!("message m {{ {column} }}")).unwrap());
    let is_list = column.contains("LIST");
    let mut writer = SerializedFileWriter::new(fs::File::create(path).unwrap(), schema, Arc::default()).unwrap();
    if let Some(data_type) = arrow {
        let schema = arrow_schema::Schema::new(vec![Field::new("v", data_type, false)]);
        let stream = arrow_ipc::writer::StreamWriter::try_new(Vec::new(), &schema).unwrap().into_inner().unwrap();
        writer.append_key_value_metadata(KeyValue::new("ARROW:schema".to_owned(), STANDARD.encode(stream)));
    }
    let mut group = writer.next_row_group().unwrap();
    let mut leaf = group.next_column().unwrap().unwrap();
    match leaf.untyped() {
        ColumnWriter::Int64ColumnWriter(out) => {
            let numbers: Vec<i64> = values.iter().map(|value| value.parse().unwrap()).collect();
            out.write_batch(&numbers, is_list.then_some(&[1]), is_list.then_some(&[0]))
        }
        ColumnWriter::ByteArrayColumnWriter(out) => {
            let bytes = |value: &&str| match value.parse::<i128>() {
                Ok(number) if column.contains("DECIMAL") => number.to_be_bytes().to_vec().into(),
                _ => (*value).into(),
            };
            out.write_batch(&values.iter().map(bytes).collect::<Vec<_>>(), None, None)
        }
        _ => unreachable!("no test has another type"),
    }
    .unwrap();
    leaf.close().unwrap();
    group.close().unwrap();
    writer.close().unwrap();
}

#[test]
fn parquet_types_are_kept_as_declared() {
    let file = tempfile::Builder::new().suffix(".parquet").tempfile().unwrap();
    let list = "required group v (LIST) { repeated group list { required int64 e (TIMESTAMP(NANOS,false)); } }";
    let strings = "required binary v (STRING);";
    let dates = "2024-01-01 2024-01-01T01:00:00+01:00";
    for (column, values, items, expected) in [
        ("required int64 v (TIME(NANOS,false));", "34200000000000", "v", "09:30:00"),
        ("required int64 v;", "300000", "v", "00:05:00"),
        (list, "1704067200000000000", "v", r#""[""2024-01-01T00:00:00Z""]""#),
        ("required int64 v (DECIMAL(9,2));", "10 20", "sum(v)", "0.30"),
        ("required binary v (DECIMAL(38,2));", "10 20", "sum(v)", "0.30"),
        ("required binary v (DECIMAL(38,18));", "1000000000000000001 -5", "max(v)", "1.000000000000000001"),
        (strings, dates, "count(DISTINCT v), max(year(v))", "2,2024"),
        (strings, "9 100", "max(v)", "9"),
    ] {
        let arrow = (column == "required int64 v;").then_some(DataType::Duration(TimeUnit::Millisecond));
        write_parquet(file.path(), column, arrow, &values.split(' ').collect::<Vec<_>>());
        let (csv, warnings) = query(file.path(), &format!("SELECT {items}"), &ReadOptions::default()).unwrap();
        assert_eq!((csv.lines().nth(1).unwrap(), warnings.as_str()), (expected, ""), "{column}");
    }
}
