//! Rows: from the records of a file to keys and JSON values, a chunk at a time.
//!
//! **Invariant.** A row that cannot be read is a [`Bad`] row with its line number; the rows after it are read. Only an
//! input that cannot be read on (a broken disk, a cut gzip, a quote left open) ends the import, and reports where.

use super::{
    assembly::{Assembly, PartLine},
    sorted::SortedRows,
    template::Template,
};
use crate::{
    args::Import,
    commands::{
        analytics::{read_error, warn},
        export::{
            line::{ExportedEntry, LINE_BYTES_MAX, Values, parse},
            spool::Spool,
        },
    },
    exit::Usage,
    output::escaped,
};
use bytes::Bytes;
use kvorum_analytics::reader::{Cells, ColumnType, Format, LoadError, ReadError, Reader, Record, for_each_field};
use kvorum_api::{MergeRule, Refused, limits::EXPIRES_MS_MAX};
use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

/// Rows of one chunk.
const CHUNK_ROWS_MAX: usize = 512;

/// Bytes of one chunk, about.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// Characters of a bad row that are kept to show it.
const SHOWN_CHARS_MAX: usize = 200;

/// A row to be stored.
#[derive(Clone, Debug)]
pub struct Row {
    /// Its first line; for a key from Redis, its number in the scan.
    pub line: u64,
    pub key: Bytes,
    /// Empty if the row has `values` or a collection.
    pub value: Bytes,
    /// For a keyspace of sets or siblings; else empty.
    pub values: Vec<Bytes>,
    pub collection: Option<Arc<RowCollection>>,
    /// Unix milliseconds at which it goes; `None` = it stays.
    pub expires_ms: Option<u64>,
    /// The chunk it came in.
    pub chunk: u64,
}

/// The hash, set, sorted set or list of a row.
#[derive(Debug)]
pub struct RowCollection {
    /// Redis may return an element twice.
    pub elements: Spool,
    /// The number of distinct elements, or of all in a list; `None` if the source changed while it was read.
    pub total: Option<u64>,
}

impl Row {
    pub fn new(line: u64, key: Bytes, value: Bytes) -> Row {
        Row { line, key, value, values: Vec::new(), collection: None, expires_ms: None, chunk: 0 }
    }

    /// The size of its key, values and elements.
    pub fn bytes(&self) -> usize {
        let elements = self.collection.as_ref().map_or(0, |collection| collection.elements.bytes());
        self.key.len() + self.value.len() + self.values.iter().map(Bytes::len).sum::<usize>() + elements
    }

    /// What it counts towards the size of a chunk, a load or a request.
    pub fn weight(&self) -> usize {
        match &self.collection {
            Some(collection) => self.key.len() + collection.elements.weight(),
            None => self.bytes(),
        }
    }

    /// Its collection, if that takes more than one request.
    pub fn large_collection(&self) -> Option<&RowCollection> {
        self.collection.as_deref().filter(|collection| collection.elements.part_count() > 1)
    }
}

/// The number in a row for a counter.
pub fn counter_value(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// A row that is not stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bad {
    pub line: u64,
    pub problem: String,
    /// The beginning of its text.
    pub text: String,
}

/// Some rows, in file order.
#[derive(Default)]
pub struct Chunk {
    /// All rows before these, if they were sorted.
    pub sorted: Option<SortedRows>,
    pub rows: Vec<Row>,
    pub bad: Vec<Bad>,
    /// Of the rows.
    weight: usize,
}

impl Chunk {
    pub fn push(&mut self, row: Row) {
        self.weight += row.weight();
        self.rows.push(row);
    }

    pub fn is_full(&self) -> bool {
        self.len() >= CHUNK_ROWS_MAX || self.weight >= CHUNK_BYTES_MAX
    }

    pub fn len(&self) -> usize {
        self.rows.len() + self.bad.len()
    }
}

/// All rows of a file.
pub struct Rows {
    pub reader: Reader,
    path: PathBuf,
    encoder: Encoder,
    assembly: Assembly,
    /// Ends the reading after the rows before it.
    error: Option<ReadError>,
}

/// What a record holds.
enum Parsed {
    Row(Row),
    Part(PartLine),
}

/// Makes the key and the value of a record.
struct Encoder {
    /// `None` = the lines of an export, which bring their keys.
    template: Option<Template>,
    /// The place of each column of the template.
    places: BTreeMap<String, usize>,
    /// Each column's `"name":` as JSON, and its type.
    columns: Vec<(String, ColumnType)>,
    /// Of the keyspace.
    rule: MergeRule,
    value_bytes_max: u64,
}

/// The entry that a template means by `wanted`: names match as they are, else without regard to case.
fn find<'a, T>(entries: impl Iterator<Item = (&'a str, T)> + Clone, wanted: &str) -> Option<T> {
    let exact = entries.clone().find(|(name, _)| *name == wanted);
    exact.or_else(|| entries.clone().find(|(name, _)| name.eq_ignore_ascii_case(wanted.trim()))).map(|(_, it)| it)
}

fn listed<'a>(names: impl Iterator<Item = &'a str>) -> String {
    escaped(names.take(100).collect::<Vec<_>>().join(", ").as_bytes())
}

impl Rows {
    /// Reads the header, and for CSV the types of the columns.
    pub fn open(import: &Import) -> anyhow::Result<Rows> {
        let template = import.key.as_deref().map(Template::parse).transpose().map_err(Usage)?;
        let mut options = import.reading.options()?;
        let path = import.file.clone();
        options.row_bytes_max = if template.is_none() { Some(LINE_BYTES_MAX) } else { None };
        // The lines of an export have fixed members.
        options.no_partitions = template.is_none();
        let mut reader = Reader::open(&path, &options).map_err(|error| read_error(error, &path, false))?;
        let conversions = [
            ("--null", options.nulls.iter().any(|null| null != "NaN")),
            ("--schema", options.schema.is_some()),
            ("--date-format", options.date_format.is_some()),
        ];
        let is_delimited = reader.format() == Format::Delimited;
        if let Some((flag, _)) = conversions.iter().find(|(_, is_given)| *is_given && !is_delimited) {
            return Err(
                Usage(format!("{flag} is for csv and tsv: JSON and Parquet rows are stored as they are")).into()
            );
        }
        if template.is_none() && matches!(reader.format(), Format::Delimited | Format::Parquet) {
            return Err(
                Usage("rows need --key: how their keys are made of their columns, as in --key '{id}'".into()).into()
            );
        }
        let names = reader.columns().to_vec();
        let mut places = BTreeMap::new();
        if let Some(template) = &template
            && is_delimited
        {
            for column in template.columns() {
                let Some(place) = find(names.iter().map(String::as_str).zip(0..), column) else {
                    let name = super::name_of(&path);
                    let there = listed(names.iter().map(String::as_str));
                    return Err(Usage(format!("--key: unknown column {column:?}: {name} has {there}")).into());
                };
                places.insert(column.to_owned(), place);
            }
        }
        let (types, warnings) = reader.infer_types().map_err(|error| {
            let is_usage = matches!(error, ReadError::Load(LoadError::NoColumn { .. }));
            read_error(error, &path, is_usage)
        })?;
        for warning in &warnings {
            warn(&warning.message);
        }
        let columns = names.into_iter().map(|name| format!("{}:", serde_json::Value::from(name))).zip(types).collect();
        let encoder = Encoder { template, places, columns, rule: MergeRule::Lww, value_bytes_max: u64::MAX };
        Ok(Rows { reader, path, encoder, assembly: Assembly::default(), error: None })
    }

    /// Sets what the rows must fit.
    pub fn set_keyspace(&mut self, rule: MergeRule, value_bytes_max: u64) {
        self.encoder.rule = rule;
        self.encoder.value_bytes_max = value_bytes_max;
    }

    /// The next rows; `None` at the end.
    pub fn next_chunk(&mut self) -> anyhow::Result<Option<Chunk>> {
        let mut chunk = Chunk::default();
        while !chunk.is_full() && self.error.is_none() {
            match self.reader.next_record().map(|found| found.map(|(line, record)| self.encoder.row(line, record))) {
                Ok(Some(Ok(Parsed::Row(row)))) => {
                    self.assembly.end(&mut chunk);
                    match self.encoder.check_size(&row) {
                        Ok(()) => chunk.push(row),
                        Err(bad) => chunk.bad.push(bad),
                    }
                }
                Ok(Some(Ok(Parsed::Part(part)))) => self.assembly.add(part, &mut chunk)?,
                Ok(Some(Err(bad))) => chunk.bad.push(bad),
                Ok(None) => {
                    self.assembly.end(&mut chunk);
                    break;
                }
                Err(error) => self.error = Some(error),
            }
        }
        if chunk.len() > 0 {
            return Ok(Some(chunk));
        }
        match self.error.take() {
            Some(error) => Err(read_error(error, &self.path, false)),
            None => Ok(None),
        }
    }
}

impl Encoder {
    fn row(&self, line: u64, record: Record<'_>) -> Result<Parsed, Bad> {
        let bad = |problem, text: &str| Bad { line, problem, text: text.chars().take(SHOWN_CHARS_MAX).collect() };
        let row = |key, value| Parsed::Row(Row::new(line, key, value));
        match (record, &self.template) {
            (Record::Cells(cells), Some(template)) => match self.key_of_cells(template, cells) {
                Ok(key) => Ok(row(key.into(), self.value_of(cells))),
                Err(problem) => Err(bad(problem, &cells.iter().collect::<Vec<_>>().join(","))),
            },
            (Record::Object(text), Some(template)) => match key_of_object(template, text) {
                Ok(key) => Ok(row(key.into(), Bytes::copy_from_slice(text.as_bytes()))),
                Err(problem) => Err(bad(problem, text)),
            },
            (Record::Object(text), None) => {
                let row = parse(text.as_bytes()).and_then(|entry| self.row_of_entry(line, entry));
                row.map_err(|problem| bad(problem, text))
            }
            (Record::Ragged { cells, columns, hint, text }, _) => {
                Err(bad(format!("{cells} fields, the header has {columns}{hint}"), &text))
            }
            (Record::Bad { problem, text }, _) => Err(bad(problem, &text)),
            _ => Err(bad("the row needs --key".to_owned(), "")),
        }
    }

    /// A node would refuse the value too, but until then every lane could hold several of that size.
    fn check_size(&self, row: &Row) -> Result<(), Bad> {
        if row.value.len() as u64 <= self.value_bytes_max {
            return Ok(());
        }
        let refusal = Refused::OverLimit {
            field: "value",
            actual: row.value.len() as u64,
            limit: "value_bytes_max",
            max: self.value_bytes_max,
            fix: "raise it with `kvctl keyspace alter --value-bytes-max`",
        };
        let text = String::from_utf8_lossy(&row.value[..row.value.len().min(SHOWN_CHARS_MAX)]).into_owned();
        Err(Bad { line: row.line, problem: refusal.to_string(), text })
    }

    /// Fits a line of an export to the keyspace's merge rule.
    fn row_of_entry(&self, line: u64, entry: ExportedEntry) -> Result<Parsed, String> {
        // A node would refuse it too, but in a sort the row would by then have replaced an earlier one of its key.
        if let Some(expires_ms) = entry.expires_ms.filter(|expires_ms| *expires_ms > EXPIRES_MS_MAX) {
            return Err(format!("expires_ms is {expires_ms}, which is after the year 9999: write Unix milliseconds"));
        }
        let rule = self.rule;
        let mut row = Row { expires_ms: entry.expires_ms, ..Row::new(line, entry.key, Bytes::new()) };
        let takes_several = matches!(rule, MergeRule::Set | MergeRule::Siblings);
        match entry.values {
            Values::Part(part) => {
                return Ok(Parsed::Part(PartLine { line, key: row.key, expires_ms: row.expires_ms, part }));
            }
            Values::One(value) if takes_several => row.values = vec![value],
            Values::One(value) => row.value = value,
            Values::Several(values) if takes_several => row.values = values,
            Values::Several(mut values) if values.len() == 1 => row.value = values.remove(0),
            Values::Several(values) => {
                return Err(format!(
                    "the key has {} values: import into a keyspace that merges by set or siblings",
                    values.len()
                ));
            }
        }
        if rule == MergeRule::Counter && counter_value(&row.value).is_none() {
            return Err("the keyspace merges by counter, and the value is not a whole number of 64 bits".to_owned());
        }
        Ok(Parsed::Row(row))
    }

    fn key_of_cells(&self, template: &Template, cells: &Cells) -> Result<String, String> {
        template.render(|name| {
            let (_, column) = &self.columns[self.places[name]];
            let cell = cells.get(self.places[name]);
            if column.is_null(cell) || cell.trim_ascii().is_empty() {
                return Err(format!("column {name} is empty, and the key needs it"));
            }
            Ok(column.key_text(cell))
        })
    }

    fn value_of(&self, cells: &Cells) -> Bytes {
        let fields = || self.columns.iter().zip(cells.iter()).filter(|(it, cell)| !it.1.omits(cell));
        // Room for two quotes and a comma in each field, so that the buffer seldom grows.
        let bytes: usize = fields().map(|((label, _), cell)| label.len() + cell.len() + 3).sum();
        let mut value = Vec::with_capacity(bytes + 2);
        value.push(b'{');
        for ((label, column), cell) in fields() {
            if value.len() > 1 {
                value.push(b',');
            }
            value.extend_from_slice(label.as_bytes());
            column.write_json(cell, &mut value);
        }
        value.push(b'}');
        value.into()
    }
}

/// Text without its quotes; numbers and truth values as they are written.
fn key_of_object(template: &Template, text: &str) -> Result<String, String> {
    let mut fields = Vec::new();
    let is_named = |name: &str| template.columns().any(|column| column.trim().eq_ignore_ascii_case(name.trim()));
    let collect = |name: &str, json| {
        if is_named(name) {
            fields.push((name.to_owned(), json));
        }
    };
    for_each_field(text, collect).map_err(|error| error.to_string())?;
    template.render(|name| {
        let Some(json) = find(fields.iter().rev().map(|(name, json)| (name.as_str(), *json)), name) else {
            let mut known = std::collections::BTreeSet::new();
            let _ = for_each_field(text, |name, _| {
                if known.len() < 100 {
                    known.insert(name.to_owned());
                }
            });
            return Err(format!("no field {name:?}: the row has {}", listed(known.iter().map(String::as_str))));
        };
        match json.as_bytes().first() {
            Some(b'"') => serde_json::from_str(json).map_err(|error| format!("field {name}: {error}")),
            Some(b'n') => Err(format!("field {name} is null, and the key needs it")),
            Some(b'{' | b'[') => Err(format!("field {name} is not a single value: a key needs text or a number")),
            _ => Ok(json.to_owned()),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        import: Import,
    }

    /// `key = value` of each row, then `line N: problem` of each bad one, chunk by chunk.
    fn read(name: &str, bytes: &[u8], flags: &[&str]) -> anyhow::Result<Vec<String>> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        let line = Line::parse_from([&["import", path.to_str().unwrap()], flags].concat());
        let mut rows = Rows::open(&line.import)?;
        let mut found = Vec::new();
        while let Some(chunk) = rows.next_chunk()? {
            let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
            found.extend(chunk.rows.iter().map(|row| format!("{} = {}", text(&row.key), text(&row.value))));
            found.extend(chunk.bad.iter().map(|bad| format!("line {}: {}", bad.line, bad.problem)));
        }
        Ok(found)
    }

    #[test]
    fn cells_become_json_by_the_type_of_their_column() {
        let text = "\u{feff}Id, zip, x, ok, day, tail, note,,\r\n\
                    1, 01067, 0.30000000000000004, TRUE, 31.01.2024, NA, \"a \"\"b\"\", c\",,\r\n\
                    2, 1067, NA, false, 01.02.2024, N1,\"two\nlines\",,\r\n,,,,,,,,\r\n";
        let expected = [
            r#"1 = {"Id":1,"zip":"01067","x":0.30000000000000004,"ok":true,"day":"2024-01-31","tail":"NA","note":"a \"b\", c"}"#,
            r#"2 = {"Id":2,"zip":"1067","x":null,"ok":false,"day":"2024-02-01","tail":"N1","note":"two\nlines"}"#,
        ];
        assert_eq!(read("f.csv", text.as_bytes(), &["--key", "{id}"]).unwrap(), expected);
        let declared = read("f.csv", b"zip,country\n1067,NA\n", &["--key", "{zip}", "--schema", "zip:text"]);
        assert_eq!(declared.unwrap(), [r#"1067 = {"zip":"1067","country":"NA"}"#]);
    }

    #[test]
    fn text_is_stored_as_it_stands() {
        let text = "code,name,part,grade,age\nNA,  padded ,12E3,t, 41 \nDE,NULL,7,f,NA\nUS,5,1E2,f,NULL\n";
        let expected = [
            r#"NA = {"code":"NA","name":"  padded ","part":"12E3","grade":"t","age":41}"#,
            r#"DE = {"code":"DE","name":"NULL","part":"7","grade":"f","age":null}"#,
            r#"US = {"code":"US","name":"5","part":"1E2","grade":"f","age":null}"#,
        ];
        assert_eq!(read("f.csv", text.as_bytes(), &["--key", "{code}"]).unwrap(), expected);
        let flags = ["--key", "{age}", "--trim", "--null", "NA", "--null", "NULL", "--schema", "grade:bool,part:f64"];
        let asked = read("f.csv", text.as_bytes(), &flags).unwrap();
        assert_eq!(asked[0], r#"41 = {"code":null,"name":"padded","part":12E3,"grade":true,"age":41}"#);
        let by_age = read("f.csv", text.as_bytes(), &["--key", "{age}"]).unwrap();
        assert!(by_age[0].starts_with("41 = ") && by_age[1].starts_with("line 3: column age is empty"), "{by_age:?}");
    }

    #[test]
    fn ambiguous_file_is_refused_before_its_first_row() {
        for (text, flags, row) in [
            ("id;n\n1;1.200\n", &["--decimal-comma"][..], r#"1 = {"id":1,"n":1200}"#),
            ("id,n\n1,\"1,200\"\n", &["--decimal-point"], r#"1 = {"id":1,"n":1200}"#),
            ("id,n\n1,02/03/2024\n", &["--date-format", "%d/%m/%Y"], r#"1 = {"id":1,"n":"2024-03-02"}"#),
            ("id,n\n1,5\nTotal,5\n", &["--total-rows", "skip"], r#"1 = {"id":1,"n":5}"#),
        ] {
            let error = read("f.csv", text.as_bytes(), &["--key", "{id}"]).unwrap_err().to_string();
            assert!(error.contains(flags[0]), "{error}");
            assert_eq!(read("f.csv", text.as_bytes(), &[&["--key", "{id}"], flags].concat()).unwrap(), [row]);
        }
    }

    #[test]
    fn bad_rows_are_reported_with_their_lines_and_the_rest_is_read() {
        let rows =
            read("f.csv", b"a,b\r\n1,\xc3\xa9\r\n3\r\n\xff,7\r\nNA,8\r\n9,x\r\n", &["--key", "{a}", "--null", "NA"]);
        let starts = ["1 = ", "9 = ", "line 3: 1 fields", "line 4: not UTF-8", "line 5: column a is empty"];
        let rows = rows.unwrap();
        assert!(rows.len() == 5 && rows.iter().zip(starts).all(|(row, start)| row.starts_with(start)), "{rows:?}");
        let text = b"{\"a\":1}\nnonsense\n{\"a\":\n{\"\\u001b\":1}\n{\"a\":null}\n\n{\"a\":[]}\n{\"A\":2}\n";
        let rows = read("f.jsonl", text, &["--key", "{a}"]).unwrap();
        assert_eq!(rows[..3], [r#"1 = {"a":1}"#, r#"2 = {"A":2}"#, "line 2: not a JSON object"]);
        assert_eq!(rows[4], r#"line 4: no field "a": the row has \u{1b}"#);
        assert!(rows[3].starts_with("line 3: not JSON") && rows[6].starts_with("line 7: field a is not a single"));
    }

    #[test]
    fn json_is_stored_as_it_stands() {
        let row = r#"{"user": {"id": 10000000000000000001}, "n": 1.10, "name": "\u00fc"}"#;
        for text in [format!(" {row} \r\n\n"), format!("\u{feff}[\n{row}\n]")] {
            let rows = read("f.json", text.as_bytes(), &["--key", "{user.id}/{name}/{n}"]).unwrap();
            assert_eq!(rows, [format!("10000000000000000001/ü/1.10 = {row}")]);
        }
    }

    #[test]
    fn lines_of_an_export_bring_their_keys() {
        let rows = read("f.jsonl", b"{\"key\":\"a\",\"value\":\"1\"}\n{\"id\":5}\n", &[]).unwrap();
        assert!(rows[0] == "a = 1" && rows[1].starts_with("line 2") && rows[1].contains("--key"), "{rows:?}");
    }

    #[test]
    fn collection_without_all_its_parts_is_one_bad_row() {
        let parts = [("a", 1, 2), ("a", 2, 2), ("b", 1, 4), ("b", 3, 4), ("b", 4, 4), ("c", 2, 2), ("d", 1, 2)];
        let mut text = String::new();
        for (key, part, total) in parts {
            text += &format!(r#"{{"key":"{key}","type":"list","part":{part},"total":{total},"elements":["x"]}}"#);
            text.push('\n');
        }
        let rows = read("f.jsonl", text.as_bytes(), &[]).unwrap();
        let starts = ["a = ", "line 3: the list b has 1 of 4", "line 6: part 2 of the list c", "line 7: the list d"];
        assert!(rows.len() == 4 && rows.iter().zip(starts).all(|(row, start)| row.starts_with(start)), "{rows:?}");
    }

    #[test]
    fn line_beyond_the_limit_is_a_bad_row_and_an_open_quote_is_an_error() {
        let long = vec![b'x'; kvorum_analytics::reader::ROW_BYTES_MAX + (1 << 20)];
        let rows = read("f.jsonl", &[&long, &b"\n{\"a\":1}\n"[..]].concat(), &["--key", "{a}"]).unwrap();
        assert!(rows.len() == 2 && rows[1].starts_with("line 1: the row is longer than the limit"), "{rows:?}");
        for rest in [&b"2,x\n"[..], &long] {
            let error = read("f.csv", &[b"a,b\n1,\"open\n", rest].concat(), &["--key", "{a}"]).unwrap_err().to_string();
            assert!(error.contains("line 2: the quote") && error.contains("never closed"), "{error}");
        }
    }

    #[test]
    fn unknown_key_column_is_named_with_the_columns_there_are() {
        let error = read("f.csv", b"a,\x1bb\n", &["--key", "{a}{c}"]).unwrap_err().to_string();
        assert!(error.starts_with("--key: unknown column \"c\": ") && error.ends_with("has a, \\u{1b}b"), "{error}");
    }

    #[test]
    fn fuzz_any_file_is_refused_or_gives_json_objects() {
        let samples =
            [("f.csv", "a,b\n1,x\n\"2\",\"y \"\"q\"\"\"\n3,NA\r\n,5\n"), ("f.json", "[{\"a\":1},\n{\"a\":\"}\"}]")];
        bolero::check!().with_iterations(1_000).with_max_len(60).for_each(|input: &[u8]| {
            for (name, sample) in samples {
                let rows =
                    read(name, &crate::args::fuzz::mutate(sample, input), &["--key", "k{a}"]).unwrap_or_default();
                for (_, value) in
                    rows.iter().filter(|row| row.starts_with('k')).filter_map(|row| row.split_once(" = {"))
                {
                    assert!(serde_json::from_str::<serde::de::IgnoredAny>(&format!("{{{value}")).is_ok(), "{value}");
                }
            }
        });
    }
}
