//! Files as people and programs save them, through `kvctl aggregate`, `query` and `correlate`: each gives the right
//! answer, or a message that names the cause.
#![allow(clippy::unwrap_used, reason = "test helpers panic as tests do")]

use std::{
    fs,
    io::Write as _,
    process::{Command, Stdio},
};

struct Run {
    code: i32,
    out: String,
    err: String,
}

/// Runs `kvctl` in a directory with these files; the first is also its stdin. Arguments are separated by `|`.
fn kvctl_among(files: &[(&str, &[u8])], line: &str) -> (Run, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    files.iter().for_each(|(name, bytes)| fs::write(directory.path().join(name), bytes).unwrap());
    let stdin = fs::File::open(directory.path().join(files[0].0)).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    let output = command.args(line.split('|')).current_dir(directory.path()).stdin(stdin).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (Run { code: output.status.code().unwrap(), out: text(output.stdout), err: text(output.stderr) }, directory)
}

fn aggregate(name: &str, bytes: impl AsRef<[u8]>, question: &str) -> Run {
    kvctl_among(&[(name, bytes.as_ref())], &format!("aggregate|-q|--as|csv|--from|{name}|{question}")).0
}

fn query(csv: &str, statement: &str) -> Run {
    kvctl_among(
        &[("t.csv", csv.as_bytes())],
        &format!("query|--as|csv|{}", statement.replace("FROM t", "FROM 't.csv'")),
    )
    .0
}

impl Run {
    /// The rows are separated by spaces. Without `warnings` there are none.
    #[track_caller]
    fn gives(&self, rows: &str, warnings: &[&str]) {
        let found = self.out.lines().skip(1).collect::<Vec<_>>().join(" ");
        assert_eq!((self.code, found.as_str()), (0, rows), "{}", self.err);
        assert_eq!(self.err.is_empty(), warnings.is_empty(), "{}", self.err);
        self.mentions(warnings);
    }

    #[track_caller]
    fn refused(&self, parts: &[&str]) {
        assert_eq!((self.code, self.out.as_str()), (2, ""), "{}", self.err);
        self.mentions(parts);
    }

    #[track_caller]
    fn mentions(&self, parts: &[&str]) {
        assert!(parts.iter().all(|part| self.err.contains(part)), "{parts:?} in {}", self.err);
        assert!(!(self.out.clone() + &self.err).contains('\u{1b}'), "an escape character reached the terminal");
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

const SALES: &str = "id,town,total\n1,Malmö,1.5\n2,Bath,20\n";

#[test]
fn delimiters_byte_order_marks_and_padding_are_detected() {
    let lines = "{\"town\":\"Malmö\",\"total\":1.5}\n{\"town\":\"Bath\",\"total\":20}";
    let mut files: Vec<(&str, Vec<u8>)> = vec![
        ("a.csv", utf16(&format!("\u{feff}{SALES}"), u16::to_le_bytes)),
        ("a.csv", utf16(&format!("\u{feff}{SALES}"), u16::to_be_bytes)),
        ("a.csv.gz", gzip(format!("\u{feff}{SALES}").as_bytes())),
        ("a.zst", zstd::encode_all(SALES.as_bytes(), 1).unwrap()),
        ("a.json", utf16(&format!("\u{feff}{lines}"), u16::to_le_bytes)),
    ];
    let texts = [
        ("a.csv", SALES.replace(',', ";")),
        ("a.csv", SALES.replace(',', "|")),
        ("a.txt", SALES.replace(',', "\t")),
        ("a.csv", format!("sep=:\r\n{}", SALES.replace(',', ":"))),
        ("a.csv", SALES.replace(',', ", ").replace("Bath", "\"Bath\" ").replace("town", "TOWN")),
        ("a.csv", SALES.replace('\n', ",,\r\n") + ",,,,\r\n,\r\n"),
        ("a.csv", SALES.replace('\n', ",\n").replacen(",\n", "\n", 1)),
        ("a.csv", SALES.replace('\n', "\r  \r")),
        ("a.jsonl", format!("\u{feff}{lines}")),
        ("a.json", format!("[\n{}\n]", lines.replace('\n', ",\n"))),
        ("a", format!("[{}]", lines.replace('\n', ","))),
        ("a.json", lines.replace('{', "{\n  ")),
    ];
    files.extend(texts.map(|(name, text)| (name, text.into_bytes())));
    for (name, bytes) in files {
        aggregate(name, &bytes, "count(), sum(total), max(town)").gives("2,21.5,Malmö", &[]);
    }
    aggregate("a.csv", "1:2\n3:4\n", "sum(column2)|--no-header|--delimiter|:").gives("6", &[]);
    aggregate("a.csv", "1,2\n3,4\n", "count()").refused(&["line 1", "--no-header", "--header"]);
    aggregate("a.csv", "1,2\n3,4\n", "count()|--header").gives("1", &[]);
    kvctl_among(&[("a", &gzip(SALES.as_bytes()))], "aggregate|--from|-|count()|--as|csv").0.gives("2", &[]);
}

#[test]
fn other_encodings_are_read_only_with_the_flag() {
    let latin = |text: &str| text.chars().map(|letter| letter as u8).collect::<Vec<u8>>();
    aggregate("a.csv", latin(SALES), "max(town)").refused(&["a.csv: line 2: not UTF-8", "--encoding"]);
    aggregate("a.csv", latin("größe\n1\n"), "count()").refused(&["a.csv: line 1: not UTF-8", "--encoding"]);
    aggregate("a.csv", latin(SALES), "max(town)|--encoding|windows-1252").gives("Malmö", &[]);
    aggregate("a.csv", latin(SALES), "max(town)|--encoding|windows-1251").gives("Malmц", &[]);
    let unmarked = utf16(SALES, u16::to_be_bytes);
    aggregate("a.csv", &unmarked, "max(town)").refused(&["a.csv", "--encoding"]);
    aggregate("a.csv", &unmarked, "max(town)|--encoding|utf-16be").gives("Malmö", &[]);
    let marked = [b"\xfe\xff".to_vec(), unmarked].concat();
    aggregate("a.csv", marked, "max(town)|--encoding|utf-16").gives("Malmö", &[]);
}

#[test]
fn invalid_bytes_never_become_replacement_characters() {
    let in_shift_jis = |name, bytes: &[u8]| aggregate(name, bytes, "count()|--encoding|shift_jis");
    in_shift_jis("a.csv", b"a\xff\n1\n").refused(&["a.csv: line 1: not Shift_JIS", "--encoding"]);
    in_shift_jis("a.csv", b"a\nb\xff\n").refused(&["a.csv: line 2: not Shift_JIS", "--encoding"]);
    in_shift_jis("a.jsonl", b"{\"a\":\"\xff\"}\n").refused(&["a.jsonl: line 1: not Shift_JIS", "--encoding"]);
    aggregate("a.csv", b"\xef\xbb\xbfa\nb\xf6\n", "count()").refused(&["line 2: not UTF-8", "byte order mark"]);
    let marked = utf16("\u{feff}a\nb", u16::to_le_bytes);
    for end in [&b"\x00\xd8\n\x00"[..], b"c"] {
        aggregate("a.csv", [&marked[..], end].concat(), "count()").refused(&["line 2: not UTF-16LE", "--encoding"]);
    }
    aggregate("a.csv", "a\n\u{fffd}\n", "max(a)").gives("\u{fffd}", &[]);
}

#[test]
fn unreadable_files_are_refused_with_line_and_cause() {
    let count = |name, bytes: &[u8]| aggregate(name, bytes, "count()");
    count("a.csv", b"n,note\n1,ok\n2,\"rush\n3,ok\n").refused(&["line 3", "quote", "never closed"]);
    count("a.csv", b"n,note\n1,\"rush\n2,\"ok\"\n").refused(&["line 2", "quote"]);
    count("a.csv", b"n,note\r\n1,\"a\r\nb\"\r\n2,b,c\r\n").refused(&["line 4: 3 cells"]);
    for title in ["Stock\n\n", "Stock,,\n,,\n", "Made by,ERP\nRows,2\n"] {
        let titled = format!("{title}{SALES}");
        count("a.csv", titled.as_bytes()).refused(&["line 3", "title", "--skip-rows 2"]);
        count("a.csv", titled.replace(',', ";").as_bytes()).refused(&["--skip-rows 2"]);
        aggregate("a.csv", titled, "sum(total)|--skip-rows|2").gives("21.5", &[]);
    }
    count("a.csv", b"PK\x03\x04\x14\0\x1b").refused(&["a zip archive (or a workbook), not CSV"]);
    count("a.jsonl", b"{\"a\":1}\n{\"a\":\"\xf6\"}\n").refused(&["line 2: not UTF-8", "--encoding"]);
    count("a.json", b"[{\"a\":1},\n").refused(&["line 2", "never closed"]);
    count("a.parquet", b"PAR1\x15\0").refused(&["cannot be read as Parquet"]);
    count("a.zst", &zstd::encode_all(SALES.as_bytes(), 1).unwrap()[..20]).refused(&["zstd stream is truncated"]);
    aggregate("a.jsonl", "{}", "count()|--delimiter|;").refused(&["--delimiter is for CSV"]);
    aggregate("a.csv", SALES, "count()|--encoding|klingon").refused(&["--encoding", "unknown"]);
    aggregate("a.csv", SALES, "count()|--date-format|soon").refused(&["--date-format"]);
}

#[test]
fn rows_that_may_not_be_data_need_a_flag() {
    let tsv = "n\ttitle\tcopies\n1\t\"Odd\t1\n2\tA 7\"\t2\n3\t\"So\" long\t4\n4\t\"a\tb\"\t8\n";
    aggregate("a.tsv", tsv, "sum(copies), min(title), max(length(title))").gives("15,\"\"\"Odd\",9", &[]);
    let open_quote = "n,size\n1,\"big\n2,7\"\n";
    aggregate("a.csv", open_quote, "count()").refused(&["line 2", "to line 3", "--multiline"]);
    aggregate("a.csv", open_quote, "count()|--multiline").gives("1", &[]);
    aggregate("a.csv", "n,address\n1,\"Main St\nSalem, OR\"\n", "count()").gives("1", &[]);
    for (text, flag, kept, skipped) in [
        ("town,n\nBath,1\nTotal,1\n", "--total-rows", "2", "1"),
        ("a,b\nkg,m\n1,2\n3,4\n", "--units-row", "3", "2"),
        ("town,a,b,note\n,kg,-,\nBath,1,2,x\nYork,3,4,y\n", "--units-row", "3", "2"),
    ] {
        aggregate("a.csv", text, "count()").refused(&[flag]);
        aggregate("a.csv", text, &format!("count()|{flag}|keep")).gives(kept, &[]);
        aggregate("a.csv", text, &format!("count()|{flag}|skip")).gives(skipped, &[]);
    }
    aggregate("a.csv", "n,total\n", "count(), sum(total), max(year(n))").gives("0,,", &[]);
}

#[test]
fn codes_keep_their_digits_and_still_compute() {
    let zips = "zip,month,n\n04109,07,1\n4109,11,2\n80331,07,4\n";
    aggregate("a.csv", zips, "sum(n)|--group-by|zip").gives("04109,1 4109,2 80331,4", &[]);
    aggregate("a.csv", zips, "sum(month)").gives("25", &[]);
    aggregate("a.csv", zips, "min(zip)").refused(&["`zip` would be compared as text", "`04109` in line 2"]);
    aggregate("a.csv", zips, "sum(month), min(zip)|--where|month < 10|--schema|zip:text").gives("14,04109", &[]);
    aggregate("a.csv", zips, "sum(n)|--group-by|zip|--schema|zip:i64").gives("4109,3 80331,4", &[]);
    let ids = ["18446744073709551613", "18446744073709551614"];
    for (name, text) in
        [("a.csv", format!("id\n{}\n", ids.join("\n"))), ("a.jsonl", format!("{{\"id\":{}}}", ids.join("}\n{\"id\":")))]
    {
        aggregate(name, text, "id|--group-by|id").gives(&ids.join(" "), &[]);
    }
    aggregate("a.jsonl", "{\"x\":0.9999999999999999}", "count()|--where|x < 1").gives("1", &[]);
    aggregate("a.csv", "x\n9007199254740993\n0.5\n", "x|--group-by|x").gives("0.5 9007199254740993", &[]);
}

#[test]
fn cells_that_are_no_numbers_are_named() {
    let range = |cell: &str| aggregate("a.csv", format!("k,cost\na,8\nb,{cell}\nc,300\n"), "min(cost), max(cost)");
    for cell in ["NA", "N/A", "\\N", "NaN", "null", " NA", " "] {
        range(cell).gives("8,300", &[]);
    }
    for cell in ["#DIV/0!", "ca. 12"] {
        range(cell).refused(&[cell, "line 3", "--null"]);
    }
    range("\"4,500\"").refused(&["`4,500` in line 3", "--decimal-point", "--decimal-comma"]);
    range("\"4,500.5\"").gives("8.0,4500.5", &[]);
    aggregate("a.csv", "x,y\n\"4,500\",0.5\n", "sum(x)").gives("4500", &[]);
    aggregate("a.csv", "k;x\na;1.200\nb;3\n", "sum(x)").refused(&["`1.200` in line 2", "--decimal-comma"]);
    aggregate("a.csv", "k;x\na;1.200\nb;3\n", "count(k)").gives("2", &[]);
    aggregate("a.csv", "k;x\na;1.200\nb;3\n", "sum(x)|--decimal-point").gives("4.2", &[]);
    range("\"4,5\"").refused(&["`4,5` in line 3", "--decimal-comma"]);
    aggregate("a.csv", "k;x\na;1.200\nb;3\n", "sum(x)|--decimal-comma").gives("1203", &[]);
    aggregate("a.csv", "x;y\n1.200;0,5\n3;1\n", "sum(x), sum(y)").gives("1203,1.5", &[]);
    aggregate("a.csv", "x\n8 kg\n30 kg\n", "sum(x)").refused(&["`x` is text because of `8 kg` in line 2"]);
    aggregate("a.csv", "x\n8 kg\n30 kg\n", "max(x)").refused(&["compared as text", "--schema 'x:text'"]);
    aggregate("a.csv", "x\n8 kg\n30 kg\n", "max(x)|--schema|x:text").gives("8 kg", &[]);
    aggregate("a.csv", "x\n8 Main Street\n30 Elm Street\n", "max(x)").gives("8 Main Street", &[]);
    aggregate("a.csv", "seat\n12\n14\n12A\n", "seat|--group-by|seat").gives("12 12A 14", &[]);
    aggregate("a.jsonl", "{\"x\":8}\n{\"x\":\"30\"}\n{\"x\":100}\n", "min(x), max(x)").gives("8,100", &[]);
    aggregate("a.csv", "land,n\nNA,1\n,2\n", "sum(n)|--group-by|land").gives("NA,1 ,2", &[]);
    aggregate("a.csv", "tail,n\nNA,1\nN1,NA\n", "count(tail)").gives("2", &["`NA` in line 2 stays text", "--null"]);
    aggregate("a.csv", "tail,n\nNA,1\nN1,?\n", "count(tail), count(n)|--null|?").gives("2,1", &[]);
}

#[test]
fn later_rows_widen_a_column() {
    let after = |first: &dyn Fn(u32) -> String, last: &str| (0..70_000).map(first).collect::<String>() + last;
    let whole = |row| format!("{row},\n");
    let widened = format!("x,y\n{}", after(&whole, "0.5,9\n1,10\n"));
    aggregate("a.csv", widened, "min(x + 1), sum(x), min(y), max(y)").gives("1.0,2449965001.5,9,10", &[]);
    aggregate("a.csv", format!("x,y\n{}", after(&whole, "007,\n")), "max(x)").refused(&["`007` in line 70002"]);
    let late = after(&|_| "{\"a\":1}\n".to_owned(), "{\"user\":{\"age\":5}}\n");
    aggregate("a.jsonl", late, "count(), sum(user.age)").gives("70001,5", &[]);
}

#[test]
fn dates_are_read_or_refused() {
    let range =
        |cells: &str, flags: &str| aggregate("a.csv", format!("at;n\n{cells}"), &format!("min(at), max(at){flags}"));
    range("2025-05-01 22:00:00-04;1\n2025-05-02 01:00:00+0000;2\n", "")
        .gives("2025-05-02T01:00:00Z,2025-05-02T02:00:00Z", &[]);
    let days = "2024-12-01,2025-02-13";
    for cells in ["2/13/2025;1\n12/1/2024;2\n", "13.02.2025;1\n01.12.2024;2\n", "13 Feb 2025;1\n1 December 2024;2\n"] {
        range(cells, "").gives(days, &[]);
    }
    range("2/3/2025;1\n12/1/2024;2\n", "").refused(&["`2/3/2025` in line 2", "--date-format"]);
    range("13/2/25;1\n1/12/24;2\n", "").refused(&["`13/2/25` in line 2", "--date-format"]);
    range("13/2/25;1\n", "|--date-format|%Y%m%d").refused(&["fits no column"]);
    aggregate("a.csv", "a,b\n2/3/2025,2/13/2025\n", "max(a)").gives("2025-02-03", &[]);
    let lines = "{\"at\":\"13/02/2025\",\"n\":1}\n{\"at\":\"14/12/2024\"}";
    aggregate("a.jsonl", lines, "min(at), max(at)").refused(&["`13/02/2025`", "--date-format"]);
    let after_a_blank = format!("{{\"at\":\"\"}}\n{lines}");
    aggregate("a.jsonl", after_a_blank, "max(at)").refused(&["`13/02/2025`", "--date-format"]);
    aggregate("a.csv", "at\nunknown\n9/30/2023\n12/1/2024\n", "max(at)").refused(&["as a date", "--null"]);
    aggregate("a.jsonl", lines, "max(at)|--date-format|DD/MM/YYYY").gives("2025-02-13", &[]);
    aggregate("a.jsonl", lines, "sum(n)|--date-format|DD/MM/YYYY").gives("1", &[]);
    range("13/2/25;1\n1/12/24;2\n", "|--date-format|DD/MM/YY").gives(days, &[]);
    range("20250213;1\n20241201;2\n", "|--date-format|%Y%m%d").gives(days, &[]);
}

#[test]
fn parquet_keeps_its_types() {
    let file = include_bytes!("data/orders.parquet");
    let question = "count(), min(zip), sum(price), min(ratio), max(at), min(day), avg(user.age), min(tags)";
    let expected = "3,01067,19.94,0.1,2024-03-02T04:30:00.000005Z,1969-12-31,35.0,[]";
    aggregate("a.parquet", file, question).gives(expected, &[]);
    aggregate("a", file, "count()").gives("3", &[]);
    aggregate("a.parquet", file, "sum(prize)").refused(&["did you mean `price`?"]);
}

#[test]
fn globs_are_one_table_and_kept_columns_keep_their_types() {
    let files: [(&str, &[u8]); 2] = [("1.csv", b"day,p\n2024-01-01,0.1\n"), ("2.csv", b"day,p\n2024-01-02,0.2\n")];
    let question = "aggregate|-q|--as|csv|max(day), sum(p)|--from";
    let (run, directory) = kvctl_among(&files, &format!("{question}|*.csv|--schema|p:decimal(5,2)|--keep|kept"));
    run.gives("2024-01-02,0.30", &[]);
    let kept = fs::read(directory.path().join("kept")).unwrap();
    aggregate("kept", kept, "max(day), sum(p)").gives("2024-01-02,0.30", &[]);
}

#[test]
fn quantiles_and_distinct_counts_are_exact_or_refused() {
    aggregate("a.csv", "x\n24.99\n24.99\n24.99\n", "median(x)").gives("24.99", &[]);
    aggregate("a.csv", "x\n70001\n70002\n", "median(x), quantile(x, 0.5), approx_median(x)")
        .gives("70001.5,70001.0,69888.0", &[]);
    aggregate("a.csv", "x\n3\n5\n", "sum(cast(x / 2 as bigint))").gives("4", &[]);
    let ids = (0..6_000).fold("id\n".to_owned(), |text, id| format!("{text}{id}\n"));
    aggregate("a.csv", &ids, "count(distinct id)").gives("6000", &[]);
    aggregate("a.csv", &ids, "count(distinct id)|--memory-max|100KiB")
        .refused(&["approx_count_distinct", "--memory-max"]);
    assert_eq!(aggregate("a.csv", &ids, "approx_count_distinct(id)|--memory-max|100KiB").code, 0);
}

#[test]
fn over_a_million_groups_are_limited_only_by_memory() {
    let ids: Vec<String> = (1..=1_100_000).map(|id| id.to_string()).collect();
    let visits = format!("id\n{}\n7\n", ids.join("\n"));
    let top = "SELECT id, count(*) FROM t GROUP BY 1 ORDER BY 2 DESC LIMIT 3";
    query(&visits, &format!("{top}|-q")).gives("7,2 1,1 2,1", &[]);
    query(&visits, &format!("{top}|--memory-max|10MiB")).refused(&["memory_max (10485760)", "raise --memory-max"]);
    let few = format!("id\n{}\n", ids[..1_000].join("\n"));
    query(&few, &format!("{top}|-q|--memory-max|1KiB")).gives("1,1 2,1 3,1", &[]);
}

#[test]
fn sql_beyond_one_table_is_refused_by_name() {
    for (statement, expected) in [
        ("SELECT 1 FROM t JOIN u ON 1 = 1", "joins are not supported"),
        ("SELECT 1 FROM t, u", "joins are not supported"),
        ("SELECT 1 FROM (SELECT 1)", "subqueries are not supported"),
        ("SELECT id FROM t WHERE id IN (SELECT 1)", "subqueries are not supported"),
        ("WITH u AS (SELECT 1) SELECT 1 FROM u", "WITH clauses"),
        ("SELECT 1 FROM t UNION SELECT 2", "UNION"),
        ("SELECT sum(id) OVER () FROM t", "window functions"),
        ("SELECT town, count(*) FROM t", "`town` is no aggregate and no group"),
        ("SELECT id FROM t WHERE sum(id) > 1", "belongs in having"),
        ("SELECT id FROM t ORDER BY 2", "no column at position 2"),
        ("SELECT lowr(town) FROM t", "did you mean `lower`?"),
        ("SELECT town::int FROM t", "`Malmö` cannot be cast to i64"),
        ("SELECT concat(top_k(id, 1)) FROM t", "is a list"),
        ("SELECT id FROM t LIMIT -1", "whole number"),
        ("DROP TABLE t", "expected SELECT"),
    ] {
        query(SALES, statement).refused(&[expected]);
    }
}

#[test]
fn rows_keep_the_order_of_the_file_and_only_rows_that_count_can_fail() {
    query(SALES, "SELECT * FROM t").gives("1,Malmö,1.5 2,Bath,20.0", &[]);
    query("x\nb\na\nb\nc\n", "SELECT x FROM t LIMIT 2 OFFSET 1").gives("a b", &[]);
    query("x\n4\nfour\nvier\n", "SELECT sum(x::int) FROM t WHERE length(x) = 1").gives("4", &[]);
    query("x\n4\n-1\n", "SELECT sum(CASE WHEN x > 0 THEN round(sqrt(x)) END) FROM t").gives("2.0", &[]);
    aggregate("a.csv", SALES, "count(), town|--group-by|town|--order-by|2 desc|--limit|1").gives("1,Malmö", &[]);
}

#[test]
fn text_stays_text_in_terminals_and_spreadsheets() {
    let file = [("a.csv", "\u{1b}[2Ja,b,name\n1,2,\u{1b}[2J\n2,1,\"x\ny\"\n4,\u{1b}c,z\n3,7,z\n".as_bytes())];
    let table = kvctl_among(&file, "aggregate|--from|a.csv|sum(b)|--group-by|name|--schema|b:i64").0;
    assert!(table.out.contains("\\u{1b}[2J") && table.out.contains("x\\ny"), "{}", table.out);
    table.mentions(&["`\\u{1b}c` in line 5"]);
    kvctl_among(&file, "correlate|--from|a.csv").0.mentions(&["line 5"]);
    aggregate("a.csv", file[0].1, "sum(nope)").refused(&["there is no column"]);
    let formulas = |flags: &str| aggregate("a.csv", "f\n=A1\n@A1\n-A1\n+A1\n-2\n", &format!("f|--group-by|f{flags}"));
    formulas("").gives("'+A1 -2 '-A1 '=A1 '@A1", &["4 cells", "--keep-formulas"]);
    formulas("|--keep-formulas").gives("+A1 -2 -A1 =A1 @A1", &[]);
    let twice = "aggregate|--from|a.csv|count(b) as name|--group-by|name|-o|json";
    kvctl_among(&file, twice).0.refused(&["two columns are named `name`"]);
}

#[test]
fn no_output_replaces_the_input_or_a_foreign_file() {
    let files = [("a.csv", SALES.as_bytes()), ("notes.txt", b"mine"), ("old.chunks", b"KVCHUNKS")];
    for (line, expected) in [
        ("aggregate|--from|a.csv|count()|--keep|./a.csv", "this is the input"),
        ("aggregate|--from|-|count()|--keep|a.csv", "this is the input"),
        ("aggregate|--from|a.csv|count()|--keep|notes.txt", "the file exists"),
        ("aggregate|--from|a.csv|sum(nope)|--keep|old.chunks", "no column"),
        ("import|a.csv|--key|{id}|--errors|a.csv|-e|127.0.0.1:1", "this is the input"),
        ("import|a.csv|--key|{id}|--errors|notes.txt|-e|127.0.0.1:1", "the file exists"),
    ] {
        let (run, directory) = kvctl_among(&files, line);
        run.refused(&[expected]);
        assert!(files.iter().all(|(name, bytes)| fs::read(directory.path().join(name)).unwrap() == *bytes), "{line}");
    }
    let (run, directory) = kvctl_among(&files, "aggregate|--from|a.csv|count()|--keep|old.chunks|--as|csv");
    run.gives("2", &[]);
    aggregate("b", fs::read(directory.path().join("old.chunks")).unwrap(), "sum(total)").gives("21.5", &[]);
}

#[test]
fn correlate_follows_time_and_keeps_series_with_gaps() {
    let days = ["01,10,20,1", "02,12,16,null", "03,10,20,3", "04,11,22,4", "05,13,26,2", "06,12,24,5"];
    let matrix = |rows: Vec<&&str>| {
        let text = rows.iter().fold("day,A,B,C\n".to_owned(), |text, row| format!("{text}2025-03-{row}\n"));
        kvctl_among(&[("a.csv", text.as_bytes())], "correlate|--from|a.csv|--window|3|-q").0
    };
    let ascending = matrix(days.iter().collect());
    let descending = matrix(days.iter().rev().collect());
    assert!(ascending.out == descending.out && ascending.out.lines().count() == 4, "{}", descending.out);
}

#[test]
fn endless_input_is_refused_at_its_limit() {
    let endless = |line: &str, start: &'static [u8], filler: u8| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        let mut child = command.args(line.split('|')).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let block = vec![filler; 1 << 20];
        stdin.write_all(start).unwrap();
        let mebibytes = (0..200).take_while(|_| stdin.write_all(&block).is_ok()).count();
        drop(stdin);
        let output = child.wait_with_output().unwrap();
        assert!(mebibytes < 40, "{line} read {mebibytes} MiB");
        Run { code: output.status.code().unwrap(), out: String::new(), err: String::from_utf8(output.stderr).unwrap() }
    };
    endless("put|k|-|-e|127.0.0.1:1", b"", b'x').refused(&["value_bytes_max"]);
    for (start, filler) in
        [(&b""[..], b'x'), (b"a,b\n1,", b','), (b"a,b\n1,\"", b'\n'), (b"{\"a\":", b'['), (b"[{\"a\":\"", b'x')]
    {
        endless("aggregate|--from|-|count()", start, filler).refused(&["17825792 bytes"]);
    }
    let deep = format!("{}1{}", "{\"a\":".repeat(200), "}".repeat(200));
    aggregate("a.jsonl", deep, "count()").refused(&["line 1", "128 levels"]);
    aggregate("a.csv", SALES, &format!("max(id{})", "+1".repeat(2_000))).gives("2002", &[]);
    aggregate("a.csv", SALES, &format!("max(id{})", "+1".repeat(20_000))).refused(&["terms_max"]);
}

#[test]
fn detection_is_certain_or_asks_for_a_flag() {
    let by_r = "\"\",\"ret\"\n\"2024-01-01\",NA\n\"2024-01-02\",0.5\n\"2024-01-03\",0.25\n";
    aggregate("a.csv", by_r, "count(), sum(ret)").gives("3,0.75", &[]);
    aggregate("a.csv", "title\nWar; Peace\n1984; Orwell\nDune; 2\n", "count()|--skip-rows|0").gives("3", &[]);
    aggregate("a.csv", "1;2,5\n2;3,5\n", "sum(column2)|--no-header").refused(&["--delimiter"]);
    aggregate("a.csv", "1;2,5\n2;3,5\n", "sum(column2)|--no-header|--delimiter|;").gives("6.0", &[]);
    aggregate("a.tsv", "x\ty\n1.250\t1,2\n2.375\t3,4\n", "sum(x)").refused(&["--decimal-point"]);
    aggregate("a.tsv", "ip\n192.168.100.200\n", "ip|--group-by|ip").gives("192.168.100.200", &[]);
    let dirty = "n;v;w\n1;k.A.;0,5\n2;1.200;1\n3;7,5;1\n";
    aggregate("a.csv", dirty, "sum(try_cast(v as double))").refused(&[
        "`1.200` in line 3",
        "`k.A.` in line 2",
        "--null",
    ]);
    aggregate("a.csv", dirty, "sum(v)|--null|k.A.").gives("1207.5", &[]);
    aggregate("a.csv", "at\n2024-01-05\n2024-1-6\n\u{1a}", "max(at)").gives("2024-01-06", &[]);
    query("x,x.1\n1,2\n", "SELECT * FROM t").gives("1,2", &[]);
}

#[test]
fn numbers_are_neither_sorted_as_text_nor_merged() {
    aggregate("a.csv", "t\n0517\n1230\n900\n", "max(t)").refused(&["compared as text because of `0517` in line 2"]);
    query("v\n10\n9\nx\n", "SELECT v FROM t ORDER BY v").refused(&["`x` in line 4"]);
    aggregate("a.csv", "z\n01067\n1067\n", "count()|--where|z > 5|--group-by|z").gives("01067,1 1067,1", &[]);
    query("x\n1\n2\n", "SELECT count(*) AS n, n / 4 FROM t").gives("2,0.5", &[]);
}
