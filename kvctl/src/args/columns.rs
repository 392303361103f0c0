//! Commands that compute over columns: aggregate and correlate.

use clap::{Args, ValueEnum};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub struct Aggregate {
    /// What to compute: 'count(), avg(dep_delay), quantile(dep_delay, 0.9) as late'
    pub aggregates: String,
    #[command(flatten)]
    pub source: Source,
    /// Which rows count, in SQL expression syntax: "origin = 'JFK' and month <= 6"
    #[arg(long = "where", value_name = "EXPRESSION")]
    pub filter: Option<String>,
    /// One answer for each combination of these columns
    #[arg(long, value_name = "COLUMNS")]
    pub group_by: Option<String>,
    /// Which kernel answers
    #[arg(long, value_enum, value_name = "KERNEL", default_value_t = Kernel::Auto)]
    pub executor: Kernel,
    /// Which replica of each shard answers [default: dynamic]
    #[arg(long, value_enum, value_name = "RULE", conflicts_with = "from")]
    pub distribution: Option<Distribution>,
    /// Threads of the processor, with --from [default: all cores]
    #[arg(long, value_name = "N", requires = "from", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub threads: Option<u16>,
    /// Print on stderr the node, source, executor, rows and time of each shard, or the stages of a file
    #[arg(long)]
    pub explain: bool,
    /// Write the columns to this file, which --from reads back faster
    #[arg(long, value_name = "FILE", requires = "from")]
    pub keep: Option<PathBuf>,
    /// Print the answer as CSV, or as an Arrow IPC stream, instead of a table
    #[arg(long = "as", value_enum, value_name = "FORM")]
    pub form: Option<AnswerForm>,
}

/// Where rows come from.
#[derive(Debug, Args)]
pub struct Source {
    /// CSV, TSV or JSON Lines, also gzipped, or columns that --keep wrote [default: the keyspace]
    #[arg(long, value_name = "FILE")]
    pub from: Option<PathBuf>,
    /// Columns and kinds, instead of looking at the data: "origin:text,distance:i64"; the kinds are i64, f64, bool,
    /// timestamp, text
    #[arg(long, value_name = "COLUMNS")]
    pub schema: Option<String>,
    /// A cell of this text is missing, like an empty one; may be given more than once (CSV and TSV) [default: NA]
    #[arg(long, value_name = "TEXT", requires = "from")]
    pub null: Vec<String>,
    /// Format of the file [default: from its name and first bytes]
    #[arg(long, value_enum, value_name = "FORMAT", requires = "from")]
    pub format: Option<ColumnsFormat>,
}

#[derive(Debug, Args)]
pub struct Correlate {
    #[command(flatten)]
    pub source: Source,
    /// The series, as column names separated by commas [default: every column of numbers]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    pub columns: Vec<String>,
    /// Rows of a window [default: all rows]
    #[arg(long, value_name = "ROWS")]
    pub window: Option<usize>,
    /// A matrix for every window, this many rows apart, instead of the last one alone
    #[arg(long, value_name = "ROWS", requires = "window", value_parser = clap::value_parser!(u32).range(1..))]
    pub step: Option<u32>,
    /// Correlate changes from row to row, or the values themselves
    #[arg(long, value_enum, value_name = "MEASURE", default_value_t = Measure::Returns)]
    pub of: Measure,
    /// Which kernel computes
    #[arg(long, value_enum, value_name = "KERNEL", default_value_t = Kernel::Auto)]
    pub executor: Kernel,
    /// Threads of the processor [default: all cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub threads: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kernel {
    /// The cheapest that is there
    Auto,
    /// An NVIDIA GPU
    Cuda,
    /// The processor, all cores
    Cpu,
    /// One row after the other: the specification
    Scalar,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Distribution {
    /// Small mirrors on the node that is asked, the rest as load-balanced
    Dynamic,
    /// The replicas in turn
    RoundRobin,
    /// The node with the fewest shards in flight
    LoadBalanced,
    /// The same replica every time, which keeps its caches and GPU memory warm
    Affinity,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum AnswerForm {
    Csv,
    Arrow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ColumnsFormat {
    Csv,
    Tsv,
    Jsonl,
    Chunks,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Measure {
    Returns,
    Levels,
}
