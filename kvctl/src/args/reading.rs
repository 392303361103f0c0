//! The flags that control how a file is read, the same for `import`, `aggregate`, `query` and `correlate`.

use super::parse;
use crate::exit::Usage;
use clap::{Args, ValueEnum};
use kvorum_analytics::{
    reader::{self, ReadOptions},
    schema::Schema,
};

#[derive(Debug, Args)]
#[command(next_help_heading = "Reading a file")]
pub struct Reading {
    /// Types of some columns, instead of inferring them: "zip:text,price:f64"; the types are i64, f64, bool,
    /// text, timestamp, date, time, interval, decimal(P,S), json
    #[arg(long, value_name = "COLUMNS")]
    pub schema: Option<String>,
    /// A cell of this text is null, like an empty one; may be given more than once [default: NA, N/A, \N, NULL and the
    /// like, except in a column of text]
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub null: Vec<String>,
    /// Format of the file [default: from its name and first bytes]
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub format: Option<Format>,
    /// The character between cells, or `tab` [default: detected among , ; | and tab]
    #[arg(long, value_name = "CHARACTER", value_parser = delimiter)]
    pub delimiter: Option<u8>,
    /// The text encoding, such as windows-1252, utf-16le or shift_jis, of a file without a byte order mark [default:
    /// utf-8]
    #[arg(long, value_name = "NAME")]
    pub encoding: Option<String>,
    /// Lines to skip before the header, empty ones included
    #[arg(long, value_name = "LINES")]
    pub skip_rows: Option<u64>,
    /// The first row is data; the columns are called column1, column2, …
    #[arg(long)]
    pub no_header: bool,
    /// The first row names the columns, even if it looks like data
    #[arg(long, conflicts_with = "no_header")]
    pub header: bool,
    /// What to do with the row below the header [default: fail if it seems to hold units]
    #[arg(long, value_enum, value_name = "CHOICE", conflicts_with = "no_header")]
    pub units_row: Option<RowChoice>,
    /// What to do with rows that begin with Total or Sum [default: fail if one is at the end]
    #[arg(long, value_enum, value_name = "CHOICE")]
    pub total_rows: Option<RowChoice>,
    /// A quoted cell may span lines that look like rows
    #[arg(long)]
    pub multiline: bool,
    /// Drop the spaces around text without quotes [default: only if the header has them around each delimiter]
    #[arg(long)]
    pub trim: bool,
    /// Numbers are written as 1.234,5
    #[arg(long)]
    pub decimal_comma: bool,
    /// Numbers are written as 1,234.5
    #[arg(long, conflicts_with = "decimal_comma")]
    pub decimal_point: bool,
    /// How dates are written: %d/%m/%Y, or DD/MM/YYYY; a time of day may follow [default: detected]
    #[arg(long, value_name = "FORMAT")]
    pub date_format: Option<String>,
    /// Memory for the large pages of a Parquet file [default: 100MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse::size)]
    pub page_memory_max: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RowChoice {
    Keep,
    Skip,
}

impl From<RowChoice> for reader::RowChoice {
    fn from(choice: RowChoice) -> reader::RowChoice {
        match choice {
            RowChoice::Keep => reader::RowChoice::Keep,
            RowChoice::Skip => reader::RowChoice::Skip,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Csv,
    Tsv,
    /// JSON Lines, or a JSON array of objects
    #[value(alias = "json")]
    Jsonl,
    Parquet,
    /// What --keep wrote
    Chunks,
}

fn delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !matches!(byte, b'"' | b'\n' | b'\r') => Ok(*byte),
        _ => Err("a delimiter is one ASCII character other than a quote or a line end, or `tab`"),
    }
}

impl Reading {
    pub fn options(&self) -> Result<ReadOptions, Usage> {
        let mut options = self.file_options();
        let schema = self.schema.as_deref().map(Schema::parse).transpose();
        options.schema = schema.map_err(|error| Usage(format!("--schema: {error}")))?;
        Ok(options)
    }

    /// The options without the schema, which a keyspace takes too.
    fn file_options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.format = self.format.map(|format| match format {
            Format::Csv | Format::Tsv => reader::Format::Delimited,
            Format::Jsonl => reader::Format::Json,
            Format::Parquet => reader::Format::Parquet,
            Format::Chunks => reader::Format::Chunks,
        });
        options.delimiter = match self.delimiter {
            None if self.format == Some(Format::Tsv) => Some(b'\t'),
            given => given,
        };
        options.encoding = self.encoding.clone();
        options.date_format = self.date_format.clone();
        options.no_header = self.no_header;
        options.header = self.header;
        options.units_row = self.units_row.map(Into::into);
        options.total_rows = self.total_rows.map(Into::into);
        options.multiline = self.multiline;
        options.trim = self.trim;
        options.decimal_comma = self.decimal_comma;
        options.decimal_point = self.decimal_point;
        options.page_memory_max = self.page_memory_max;
        options.skip_rows = self.skip_rows;
        options.nulls = self.null.clone();
        options
    }

    /// A flag that was given and has no meaning for a keyspace.
    pub fn file_flag(&self) -> Option<&'static str> {
        let flags = [
            ("--null", !self.null.is_empty()),
            ("--format", self.format.is_some()),
            ("--encoding", self.encoding.is_some()),
            ("--skip-rows", self.skip_rows.is_some()),
            ("--page-memory-max", self.page_memory_max.is_some()),
            ("--date-format", self.date_format.is_some()),
        ];
        flags.into_iter().find(|(_, is_given)| *is_given).map(|(flag, _)| flag).or(self.file_options().delimited_flag())
    }
}
